"""Whole lists, each of which is one response, and says whether it is complete.

In `ap`, a server is *unsure* while it may be missing live entries, for example after a restart. Its
lists are still returned, but are marked, so that nobody mistakes a missing entry for a deleted one.
"""

from __future__ import annotations

import functools
import json
import logging
import time
from collections.abc import AsyncIterator, Iterable, Iterator

from .entries import Entry
from .errors import NoAnswer
from .runtime.background import log
from .runtime.steps import Steps, run
from .session import Session
from .transport.connection import TransportError
from .transport.request import Request
from .transport.response import UNREADABLE, Health, error_without_response

#: The bytes of a list that have to arrive within each of the client's timeouts.
PROGRESS_MIN = 65536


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
    """An iterator over a list, which reads the whole list when its first entry is needed.

    From then on, `is_sure` is false if the list came from an unsure server.
    """

    def __init__(self, client: Session, path: str, key: str, meta: bool) -> None:
        self.is_sure = True
        self._read = functools.partial(read_list, client, path, key, meta)
        self._client = client
        self._entries: Iterator[Entry] | None = None

    def __next__(self) -> Entry:
        return next(self._entries or self._begin(run(self._read())))

    async def __anext__(self) -> Entry:
        entries = self._entries or self._begin(await self._client._run_async(self._read()))
        if entry := next(entries, None):
            return entry
        raise StopAsyncIteration

    def _begin(self, listing: Listing) -> Iterator[Entry]:
        self.is_sure = listing.is_sure
        self._entries = iter(listing)
        return self._entries


def read_list(client: Session, path: str, key: str, meta: bool) -> Steps[Listing]:
    """Lists names or members, and logs one warning for each series of unsure lists."""
    query = "" if meta else "&meta=false"
    try:
        listing = yield from download(client, path + query, key, "Quorate-Rows")
    except NoAnswer as error:
        if error.code == "malformed" and not meta:
            error.detail += ". If the server does not know `meta`, upgrade the servers."
        raise

    if client._was_last_list_sure and not listing.is_sure:
        reason = "the server is unsure, for example after a restart or in a network partition"
        log(logging.WARNING, f"A list of {key} may be incomplete, because {reason}.")
    client._was_last_list_sure = listing.is_sure
    return listing


def download(client: Session, path: str, key: str, header: str) -> Steps[Listing]:
    """Reads a list as one response. `path` has to contain a `?`, `key` is the field that has the
    entries in JSON, and `header` asks for the whole list.

    Only the wait for the beginning of the response is hedged, so a long list is sent once. Each
    `PROGRESS_MIN` bytes restart the client's timeout. A list that breaks off is read again from the
    start, but at most once for each server, because progress could otherwise prolong it forever.
    """
    # Only a server that cannot send whole lists obeys the limit.
    request = Request("GET", f"{path}&limit=1000", headers={header: "true"}, is_list=True)
    deadline = time.monotonic() + client.timeout
    retries = 0
    while True:
        left = deadline - time.monotonic()
        reply = yield from client.call_steps(request, lambda begun: begun, left)
        server, body = reply.get()

        parser = _Parser()
        uncounted = 0
        try:
            # A server that falls silent leaves time for another one.
            while part := (yield from body.read_part(client.endpoints.attempt_deadline(deadline))):
                parser.feed(part)
                uncounted += len(part)
                if uncounted >= PROGRESS_MIN:
                    uncounted = 0
                    deadline = time.monotonic() + client.timeout
            return Listing(parser.finish(key, server.name), reply.health is Health.SURE)
        except TransportError as error:
            broken = error
        except UNREADABLE as error:
            broken = TransportError("unreadable", repr(error), is_sent=True)
        finally:
            body.close()

        server.close_idle()
        client.endpoints.mark_failed(server)
        retries += 1
        if retries > len(client.endpoints) or time.monotonic() >= deadline:
            raise error_without_response(request, broken, server.name)


class _Parser:
    """Parses rows while the server is still sending, so that no step blocks an event loop long."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []
        #: An incomplete row, the empty line that ends the list, or all of a response in JSON.
        self._rest = bytearray()

    def feed(self, part: bytes) -> None:
        self._rest += part
        if self._rest.startswith(b"{"):
            return

        end = self._rest.rfind(b"\n")
        if end > 0 and self._rest.startswith(b"\n", end - 1):
            end -= 1
        if end > 0:
            # `splitlines` would also split at the Unicode separators that a field may contain.
            self._entries += Entry.read_rows(self._rest[:end].decode().split("\n"))
            del self._rest[: end + 1]

    def finish(self, key: str, server: str) -> list[Entry]:
        if self._rest == b"\n":
            return self._entries
        if self._entries or not self._rest.startswith(b"{"):
            raise TransportError("connection_lost", "the list was cut off", is_sent=True)

        page = json.loads(self._rest)
        if page["next"] is not None:
            title = "The server is too old to send a long list in one piece."
            raise NoAnswer("outdated", title, "Upgrade the servers to 0.8.0 or later.", server)
        return [Entry.read(entry) for entry in page[key]]
