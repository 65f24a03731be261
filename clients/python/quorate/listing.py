"""Lists of entries that say whether they are complete.

In `ap`, a server is *unsure* while it may be missing live entries, for example after a restart. Its
lists are still returned, but are marked, so that nobody mistakes a missing entry for a deleted one.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any

from .encoding import segment
from .entries import Entry
from .runtime.background import log
from .runtime.steps import Steps, run
from .session import Session
from .transport.request import Request
from .transport.response import Health

#: The number of entries that one request asks for.
PAGE_SIZE = 1000


class Listing(list[Entry]):
    """A list of entries. Unless `is_sure`, it came from a server that may miss live entries."""

    def __init__(self, entries: Iterable[Entry] = (), is_sure: bool = True) -> None:
        super().__init__(entries)
        self.is_sure = is_sure

    def __repr__(self) -> str:
        return super().__repr__() + ("" if self.is_sure else " (may be incomplete)")

    def copy(self) -> Listing:
        return Listing(self, self.is_sure)


class Pages(Iterator[Entry], AsyncIterator[Entry]):
    """An iterator over a list, which requests each page when it is needed.

    Read `is_sure` after the last entry. It is false if any page came from an unsure server.
    """

    def __init__(self, client: Session, path: str, key: str, warns: bool = True) -> None:
        """`path` has to contain a `?`. `key` is the field of a response that has the entries."""
        self.is_sure = True
        self._client = client
        self._path = path
        self._key = key
        self._warns = warns
        self._page: Iterator[Entry] = iter(())
        #: The cursor of the next page: empty before the first page, and None after the last.
        self._after: str | None = ""

    def __next__(self) -> Entry:
        # A page can be empty although more pages follow.
        while (entry := next(self._page, None)) is None:
            if self._after is None:
                raise StopIteration
            run(self._fetch(self._after))
        return entry

    async def __anext__(self) -> Entry:
        while (entry := next(self._page, None)) is None:
            if self._after is None:
                raise StopAsyncIteration
            await self._client._run_async(self._fetch(self._after))
        return entry

    def _fetch(self, after: str) -> Steps[None]:
        cursor = f"&after={segment(after)}" if after else ""
        request = Request("GET", f"{self._path}&limit={PAGE_SIZE}{cursor}")
        reply = yield from self._client.call_steps(request, self._read)

        entries, self._after = reply.get()
        self._page = iter(entries)
        self.is_sure &= reply.health is Health.SURE
        if self._warns:
            self._warn_once()

    def _read(self, body: Any) -> tuple[list[Entry], str | None]:
        return [Entry.read(entry) for entry in body[self._key]], body["next"]

    def _warn_once(self) -> None:
        """Logs one warning for each series of unsure lists that the client gets."""
        if self._client._was_last_list_sure and not self.is_sure:
            reason = "the server is unsure, for example after a restart or in a network partition"
            log(logging.WARNING, f"A list of {self._key} may be incomplete, because {reason}.")
        self._client._was_last_list_sure = self.is_sure
