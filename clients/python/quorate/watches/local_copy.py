"""A copy of some entries, which a thread keeps up to date from the events of a watch.

The copy avoids three false pictures of the registry:

- The state arrives in pages. They are collected and applied together, so that readers never see a
  partial state. Each event, and so each transaction, is applied under one hold of the lock.
- A stream omits large values. They are looked up before their event is applied.
- An unsure server may be missing live entries, because their holders have failed over or have not
  yet restored them after a restart. So unless an entry was explicitly deleted, it stays listed
  until a sure server confirms that it is gone (protocol H4). A `cp` server is always sure.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import math
import os
import threading
import time
from typing import Callable

from .. import aio
from ..entries import Change, Entry, Event, entry_path
from ..errors import Error
from ..listing import Listing
from ..runtime import background, clock
from ..session import Session
from ..transport.backoff import backoff
from .watch import Watch

#: The longest single wait, in seconds. A signal that another thread receives is handled only
#: between waits.
WAIT_MAX = 0.25
#: The kinds of changes that add or replace an entry.
STORED = ("registered", "updated", "joined")


def _key(entry: Entry) -> str:
    """Returns the identity of an entry, by which names sort before members. No part of it can have
    a control character. Unlike a tuple, a string costs the garbage collector nothing."""
    return f"\0{entry.name}" if entry.name else f"{entry.group}\0{entry.member}"


class LocalCopy:
    """The state that a view shares with its thread. The first wait starts that thread."""

    def __init__(self, client: Session, watch: Watch) -> None:
        self.is_closed = False
        #: The error that has ended the watch. Every later wait raises it.
        self.error: Exception | None = None
        #: Called after each change, an error or `close`. They must not block.
        self.listeners: set[Callable[[], None]] = set()

        self._client = client
        self._watch = watch
        self._process = os.getpid()
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None

        self._entries: dict[str, Entry] = {}
        #: The sorted entries, computed only when somebody reads them.
        self._sorted: Listing | None = None
        #: The entries that are still listed here, although the server does not show them.
        self._missing: set[str] = set()
        #: The pages of the state that is being received, or None once the state is complete.
        self._pages: list[Entry] | None = []
        #: True once the first state is complete.
        self._has_state = False
        #: True while a failed lookup holds an event back.
        self._is_blocked = False

        self._is_server_sure = True
        #: Follows `_is_server_sure` only once the state of that server has arrived.
        self._are_entries_sure = True

    def check(self) -> None:
        """Starts the thread unless it runs, and raises the error that has ended the watch."""
        with self._lock:
            self._thread = self._thread or background.start("view", self._follow)
        if self.error:
            # The traceback would otherwise grow each time that the error is raised.
            raise self.error.with_traceback(None)

    def is_current(self) -> bool:
        with self._lock:
            if self.is_closed or self.error or self._is_blocked or self._pages is not None:
                return False
            return self._are_entries_sure and clock.now() < self._watch._current_until()

    def wait_for_change(self, known: list[Entry] | None, timeout: float | None) -> Listing | None:
        """Waits until the entries differ from `known`, and returns them. The caller must not change
        the list. Returns None after `timeout` seconds, or if the copy is closed."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        with self._lock:
            while not self.is_closed:
                self.check()
                if self._has_state and self._listing() != known:
                    return self._listing()
                if time.monotonic() >= deadline:
                    break
                self._changed.wait(min(deadline - time.monotonic(), WAIT_MAX))
        return None

    async def wait_for_change_async(self, known: list[Entry] | None) -> Listing | None:
        """Like `wait_for_change`, for asyncio."""
        # A reader that always finds a change must not starve the other tasks.
        await asyncio.sleep(0)

        while True:
            # Listen before looking, so that no change is missed in between.
            changed = aio.Signal()
            self.listeners.add(changed.set)
            try:
                entries = self.wait_for_change(known, timeout=0)
                if entries is not None or self.is_closed:
                    return entries
                await changed.wait_async()
            finally:
                self.listeners.discard(changed.set)

    def find(self, name: str) -> Entry | None:
        with self._lock:
            return self._entries.get(f"\0{name}")

    def close(self) -> None:
        # A forked process must not shut down its parent's connection.
        if self._process == os.getpid():
            self._watch.close()
            self.is_closed = True
            self._notify()

    def _listing(self) -> Listing:
        if self._sorted is None:
            entries = [self._entries[key] for key in sorted(self._entries)]
            self._sorted = Listing(entries, self._are_entries_sure)
        return self._sorted

    def _follow(self) -> None:
        try:
            for received in self._watch:
                event = self._with_values(received)
                with self._lock:
                    self._is_blocked = False
                    self._apply(event)
                    self._sorted = None
                self._notify()
            self.close()
        except Exception as error:
            self.error = error
            self._notify()

    def _with_values(self, event: Event) -> Event:
        """Returns the event with the values that the stream has omitted."""
        changes = list(event.changes)
        for index, change in enumerate(changes):
            if change.kind in STORED and change.entry and change.entry.meta_omitted:
                changes[index] = dataclasses.replace(change, entry=self._fetch(change.entry))
        entries = [self._fetch(entry) if entry.meta_omitted else entry for entry in event.entries]
        return Event(event.kind, tuple(entries), tuple(changes))

    def _fetch(self, omitted: Entry) -> Entry:
        """Returns an entry with its value. If the entry has changed since, its value stays omitted
        until the event of that change, because a newer one would not fit the other entries."""
        found = self._entries.get(_key(omitted))
        if found and found.revision == omitted.revision and not found.meta_omitted:
            return found

        failures = 0
        while not self.is_closed:
            try:
                found = self._client.get(entry_path(omitted))
                return found if found and found.revision == omitted.revision else omitted
            except Error as error:
                if not failures:
                    problem = f"is waiting for the metadata of {omitted!r}: {error}"
                    background.log(logging.WARNING, f"{self._watch!r} {problem}")
            self._is_blocked = True
            failures += 1
            time.sleep(backoff(failures))
        return omitted

    def _notify(self) -> None:
        with self._lock:
            self._changed.notify_all()
        for listener in self.listeners.copy():
            listener()

    def _apply(self, event: Event) -> None:
        if event.kind in ("sure", "unsure"):
            self._is_server_sure = event.kind == "sure"
        elif event.kind == "resync":
            self._pages = []

        # Until the new state is complete, readers keep seeing the previous entries.
        if self._pages is not None:
            self._pages += event.entries
            if event.kind != "synced":
                return
            self._apply_state(self._pages)
            self._pages = None

        for change in event.changes:
            self._apply_change(change)

        # Only a sure server can show that a missing entry is really gone.
        self._are_entries_sure = self._is_server_sure
        while self._is_server_sure and self._missing:
            self._entries.pop(self._missing.pop(), None)

    def _apply_state(self, entries: list[Entry]) -> None:
        state = {_key(entry): entry for entry in entries}
        self._missing = self._entries.keys() - state.keys()
        self._entries.update(state)
        self._has_state = True

    def _apply_change(self, change: Change) -> None:
        if not change.entry:
            return

        key = _key(change.entry)
        if change.kind in STORED:
            self._entries[key] = change.entry
            self._missing.discard(key)
        elif change.data.get("reason") == "lease_expired":
            # The holder may be renewing its lease at a server that this one cannot reach.
            self._missing.add(key)
        elif change.kind in ("ended", "left"):
            self._entries.pop(key, None)
