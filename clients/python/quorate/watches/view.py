"""A local copy of names and groups that a watch keeps up to date."""

from __future__ import annotations

import asyncio
import math
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Callable

from .. import aio
from ..entries import Entry, Event
from ..listing import Listing
from ..runtime import background
from .watch import Watch

if TYPE_CHECKING:
    from ..client import Client

#: The longest single wait. A signal that another thread receives is handled only between waits.
WAIT_MAX = 0.25
#: The group, the member and the name of an entry.
Key = tuple[str, str, str]


class View:
    """A local copy of some names and groups. Iterate with `for` or `async for`.

    Each list has first the names, then the members, in byte order. A thread applies the
    changes as they arrive, so a slow reader skips to the newest list. The thread starts with the
    first read, and ends when the view is closed or garbage collected.

    Each loop starts with the current list, and is independent of all other loops.
    """

    def __init__(self, client: Client, wanted: list[tuple[str, str]], grace: float = 0.0) -> None:
        client._check_open()
        self._client = client
        self._grace = grace
        self._wanted = wanted
        #: The replicas by process id, because a forked process lacks its parent's thread.
        self._replicas: dict[int, Replica] = {}
        self._returned: list[Entry] | None = None
        self._is_closed = False
        client._resources.get().add_watch(self)

    def __repr__(self) -> str:
        return f"<View {self._wanted or 'of everything'}>"

    @property
    def entries(self) -> Listing:
        """The newest list, without a request. Only the first read waits for the registry, and
        raises `TimeoutError` after the client's timeout."""
        replica = self._replica()
        entries = replica.wait_for_change(None, self._client.timeout)
        if replica.is_closed:
            raise RuntimeError(f"{self!r} is closed: read it inside its `with` block")
        if entries is None:
            raise TimeoutError(f"{self!r} has no data yet: check that the servers are reachable")
        return entries.copy()

    def next(self, timeout: float | None = None) -> Listing | None:
        """Waits until the list differs from the one that this method returned last. Returns None
        after `timeout` seconds, or if the view is closed."""
        entries = self._replica().wait_for_change(self._returned, timeout)
        if entries is None:
            return None
        self._returned = entries
        return entries.copy()

    def close(self) -> None:
        """Stops watching, and wakes up any thread that waits for a list."""
        self._is_closed = True
        for replica in list(self._replicas.values()):
            replica.close()

    def __iter__(self) -> Iterator[Listing]:
        known = None
        while (known := self._replica().wait_for_change(known, None)) is not None:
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
            known = await self._replica().wait_for_change_async(known)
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

    def _replica(self) -> Replica:
        process = os.getpid()
        if process not in self._replicas:
            watch = Watch(
                self._client, self._wanted, initial=True, position=None, grace=self._grace
            )
            replica = Replica(watch)
            self._replicas.setdefault(process, replica)
            # A daemon thread may still be reading at exit, and must not see its view end.
            finalizer: Any = weakref.finalize(self, replica.close)
            finalizer.atexit = False
            if self._is_closed or self._client._is_closed:
                self.close()
        return self._replicas[process]


class Replica:
    """The state that a view shares with its thread.

    - Readers never see a partial state, because its pages are collected and applied together.
    - An unsure server may be missing live entries, because their holders have failed over or have
      not yet restored them after a restart. So unless an entry was explicitly deleted, it stays
      listed until a sure server confirms that it is gone.
    """

    def __init__(self, watch: Watch) -> None:
        self.is_closed = False
        #: Called after each change, an error or `close`. They must not block.
        self.listeners: set[Callable[[], None]] = set()
        self._watch = watch
        self._process = os.getpid()
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self.error: Exception | None = None
        self._entries: dict[Key, Entry] = {}
        #: The sorted entries, computed only when somebody reads them.
        self._sorted: Listing | None = None
        #: The pages of the state that is being received, or None once the state is complete.
        self._pages: list[Entry] | None = []
        #: The entries that the server does not show.
        self._missing: set[Key] = set()
        self._has_state = False
        self._is_sure = True
        #: Follows `_is_sure` only once the state of that server has arrived.
        self._are_entries_sure = True

    def wait_for_change(self, known: list[Entry] | None, timeout: float | None) -> Listing | None:
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        with self._lock:
            while not self.is_closed:
                self._thread = self._thread or background.start("view", self._follow)
                if self.error:
                    raise self.error.with_traceback(None)
                if self._has_state and self._sorted is None:
                    entries = [self._entries[key] for key in sorted(self._entries)]
                    self._sorted = Listing(entries, self._are_entries_sure)
                if self._has_state and self._sorted != known:
                    return self._sorted
                if time.monotonic() >= deadline:
                    break
                self._changed.wait(min(deadline - time.monotonic(), WAIT_MAX))
        return None

    async def wait_for_change_async(self, known: list[Entry] | None) -> Listing | None:
        # A reader that always finds a change must not starve the other tasks.
        await asyncio.sleep(0)
        while True:
            changed = aio.Signal()
            self.listeners.add(changed.set)
            try:
                entries = self.wait_for_change(known, 0)
                if entries is not None or self.is_closed:
                    return entries
                await changed.wait_async()
            finally:
                self.listeners.discard(changed.set)

    def find(self, *, group: str = "", member: str = "", name: str = "") -> Entry | None:
        with self._lock:
            return self._entries.get((group, member, name))

    def close(self) -> None:
        # A forked process must not shut down its parent's connection.
        if self._process == os.getpid():
            self._watch.close()
            self.is_closed = True
            self._notify()

    def _follow(self) -> None:
        try:
            for event in self._watch:
                with self._lock:
                    self._apply(event)
                    self._sorted = None
                self._notify()
            self.close()
        except Exception as error:
            self.error = error
            self._notify()

    def _notify(self) -> None:
        with self._lock:
            self._changed.notify_all()
        for listener in self.listeners.copy():
            listener()

    def _apply(self, event: Event) -> None:
        if event.kind in ("sure", "unsure"):
            self._is_sure = event.kind == "sure"
        elif event.kind == "resync":
            self._pages = []

        if self._pages is not None:
            self._pages += event.entries
            if event.kind != "synced":
                return
            state = {_key(entry): entry for entry in self._pages}
            self._missing = self._entries.keys() - state.keys()
            self._entries.update(state)
            self._pages = None
            self._has_state = True

        for change in event.changes:
            if not change.entry:
                continue
            key = _key(change.entry)
            if change.kind in ("registered", "updated", "joined"):
                self._entries[key] = change.entry
                self._missing.discard(key)
            elif change.data.get("reason") == "lease_expired":
                self._missing.add(key)
            elif change.kind in ("ended", "left"):
                self._entries.pop(key, None)

        self._are_entries_sure = self._is_sure
        while self._is_sure and self._missing:
            self._entries.pop(self._missing.pop(), None)


def _key(entry: Entry) -> Key:
    return entry.group, entry.member, entry.name
