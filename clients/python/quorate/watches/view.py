"""`View`, from which threads and tasks read the entries of a `LocalCopy`.

The copy's thread refers only to the copy, and never to the view. So a view that the application has
dropped can be garbage collected, which closes the copy and ends the thread.
"""

from __future__ import annotations

import math
import os
import weakref
from collections.abc import AsyncIterator, Iterator
from typing import Any

from .. import aio
from ..entries import Entry
from ..listing import Listing
from ..session import Session
from .local_copy import LocalCopy
from .stream import Filters
from .watch import OpenWatches, Watch


class View:
    """A local copy of some names and groups. Iterate with `for` or `async for`.

    Each list has first the names, then the members, in byte order. A thread applies the
    changes as they arrive, so a slow reader skips to the newest list. The thread starts with the
    first read, and ends when the view is closed or garbage collected.

    In `cp`, each list shows one revision, and so no part of a transaction. Once a server has
    accepted it, the view keeps trying until it is closed, even if its access token is rejected.
    Meanwhile it keeps its entries, and `is_current` is false.

    Each loop starts with the current list, and is independent of all other loops.
    """

    def __init__(self, client: Session, wanted: Filters, grace: float = math.inf) -> None:
        client._check_open()
        self._client = client
        self._grace = grace
        self._wanted = wanted
        #: The copies by process id, because a forked process lacks its parent's thread.
        self._copies: dict[int, LocalCopy] = {}
        #: The list that `next` has returned last.
        self._returned: list[Entry] | None = None
        self._is_closed = False
        client._shared(OpenWatches).add(self)

    def __repr__(self) -> str:
        return f"<View {self._wanted or 'of everything'}>"

    @property
    def entries(self) -> Listing:
        """The newest list, without a request. Only the first read waits for the registry, and
        raises `TimeoutError` after the client's timeout."""
        copy = self._local_copy()
        entries = copy.wait_for_change(None, self._client.timeout)
        if copy.is_closed:
            raise RuntimeError(f"{self!r} is closed: read it inside its `with` block")
        if entries is None:
            raise TimeoutError(f"{self!r} has no data yet: check that the servers are reachable")
        return entries.copy()

    @property
    def is_current(self) -> bool:
        """True while the view is connected to a server that reaches a quorum (`cp`) or is sure
        (`ap`), and is less than 4 s behind it. If this is the first read, it waits for the state,
        for up to the client's timeout."""
        is_first_read = os.getpid() not in self._copies
        copy = self._local_copy()
        if is_first_read:
            copy.wait_for_change(None, self._client.timeout)
        return copy.is_current()

    def next(self, timeout: float | None = None) -> Listing | None:
        """Waits until the list differs from the one that this method returned last. Returns None
        after `timeout` seconds, or if the view is closed."""
        entries = self._local_copy().wait_for_change(self._returned, timeout)
        if entries is None:
            return None
        self._returned = entries
        return entries.copy()

    def close(self) -> None:
        """Stops watching, and wakes up any thread that waits for a list."""
        self._is_closed = True
        for copy in list(self._copies.values()):
            copy.close()

    def __iter__(self) -> Iterator[Listing]:
        known = None
        while (known := self._local_copy().wait_for_change(known, None)) is not None:
            yield known.copy()

    def __next__(self) -> Listing:
        entries = self.next()
        if entries is None:
            raise StopIteration
        return entries

    def __aiter__(self) -> AsyncIterator[Listing]:
        known = None

        async def read() -> Listing:
            nonlocal known
            known = await self._local_copy().wait_for_change_async(known)
            if known is None:
                raise StopAsyncIteration
            return known.copy()

        return aio.Reader(read)

    def __enter__(self) -> View:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> View:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def _local_copy(self) -> LocalCopy:
        """Returns this process's copy, which the first call creates."""
        process = os.getpid()
        if process in self._copies:
            return self._copies[process]

        # If two threads get here, both use the copy that was stored first.
        watch = Watch(self._client, self._wanted, initial=True, position=None, grace=self._grace)
        copy = LocalCopy(self._client, watch)
        self._copies.setdefault(process, copy)

        # A daemon thread may still be reading at exit, and must not see its view end.
        finalizer: Any = weakref.finalize(self, copy.close)
        finalizer.atexit = False

        # An earlier or concurrent `close` has missed this copy.
        if self._is_closed or self._client._is_closed:
            self.close()
        return self._copies[process]
