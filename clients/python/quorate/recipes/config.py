"""Shared configuration: a JSON object in the metadata of a name that has no lease.

An update is a compare-and-set loop. It reads the value, computes a new one, and writes that on the
condition that the entry's revision has not changed. After a conflict, it starts over.
"""

from __future__ import annotations

import copy
import logging
import random
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any, Callable

from .. import aio
from ..entries import Entry, Meta, name_path
from ..errors import Error, Incompatible, NotApplied
from ..runtime.background import log
from ..runtime.steps import Steps, run, sleep
from ..session import Session
from ..transport.request import register_command, register_request
from ..watches.view import View

#: The first and the longest backoff between two attempts of an update, in seconds.
BACKOFF_MIN = 0.01
BACKOFF_MAX = 0.25


class Config:
    """A value that many processes read, update and watch. It is thread-safe."""

    def __init__(self, client: Session, name: str) -> None:
        self.name = name
        self._client = client

    def __repr__(self) -> str:
        return f"<Config {self.name!r}>"

    def get(self) -> Meta | None:
        """Reads the value from the registry. Returns None if there is no value."""
        entry = self._client.get(name_path(self.name))
        return entry.meta if entry else None

    async def get_async(self) -> Meta | None:
        """Like `get`, for asyncio."""
        entry = await self._client._run_async(self._client.get_steps(name_path(self.name)))
        return entry.meta if entry else None

    def update(
        self,
        change: Callable[[dict[str, Any]], Meta],
        *,
        default: Meta | None = None,
        timeout: float = 10.0,
    ) -> Meta:
        """Atomically replaces the value with `change(value)`, and returns the new value.

        If there is no value, `change` gets `default` or an empty dictionary. It is called again
        after each conflict, but at most one of its results is written. Raises `NotApplied` after
        `timeout` seconds, and `OutcomeUnknown` if the write may have been applied.
        """
        return run(self._update(change, default, timeout))

    async def update_async(
        self,
        change: Callable[[dict[str, Any]], Meta],
        *,
        default: Meta | None = None,
        timeout: float = 10.0,
    ) -> Meta:
        """Like `update`, for asyncio. After a cancellation, the outcome is unknown."""
        return await self._client._run_async(self._update(change, default, timeout))

    def _update(
        self, change: Callable[[dict[str, Any]], Meta], default: Meta | None, timeout: float
    ) -> Steps[Meta]:
        if self._client.mode != "cp":
            raise ValueError("compare-and-set is not atomic in 'ap': use a client with mode='cp'")

        deadline = time.monotonic() + timeout
        backoff = BACKOFF_MIN
        while True:
            try:
                entry = yield from self._read(deadline)
            except Error as error:
                yield from self._back_off_or_raise(error, backoff, deadline)
            else:
                # `change` may modify its argument. Its own errors must not cause a retry.
                current = entry.meta if entry else default or {}
                value = change(copy.deepcopy(dict(current)))
                try:
                    return (yield from self._write(entry, value, deadline)).meta
                except Error as error:
                    yield from self._back_off_or_raise(error, backoff, deadline)
            backoff = min(2 * backoff, BACKOFF_MAX)

    def watch(self) -> ConfigWatch:
        """Returns a local copy of the value that stays current."""
        return ConfigWatch(View(self._client, [("name", self.name)]), self._client.timeout)

    def _read(self, deadline: float) -> Steps[Entry | None]:
        entry = yield from self._client.get_steps(name_path(self.name), deadline - time.monotonic())
        if entry and entry.lease:
            title = f"{entry.owner!r} holds the name {self.name!r} with a lease."
            raise Incompatible("name_leased", title, "Use another name for the configuration.")
        return entry

    def _write(self, entry: Entry | None, value: Meta, deadline: float) -> Steps[Entry]:
        """Writes the value if the registry still has `entry`, or still has no entry."""
        if not isinstance(value, Mapping):
            raise TypeError(f"the function must return the new dictionary, not {type(value)}")
        if time.monotonic() >= deadline:
            raise NotApplied("timed_out", "No time was left for the write.", retryable=True)

        command = register_command(
            self.name,
            entry.owner if entry else "config",
            meta=value,
            if_match=entry.revision if entry else None,
            if_absent=not entry,
        )
        request = register_request(command)
        reply = yield from self._client.call_steps(request, Entry.read, deadline - time.monotonic())
        return reply.get()

    def _back_off_or_raise(self, error: Error, backoff: float, deadline: float) -> Steps[None]:
        # After an unknown outcome, another attempt could apply the function to its own result.
        if error.outcome == "unknown":
            raise error
        is_conflict = error.code in ("revision_stale", "name_exists")
        if not is_conflict and not self._client.is_transient(error):
            raise error

        if time.monotonic() + backoff >= deadline:
            title = f"{self!r} was not updated in time. Try again, or raise the timeout."
            raise NotApplied("timed_out", title, str(error), retryable=True) from error

        if not is_conflict:
            log(logging.WARNING, f"{self!r} is retrying an update: {error}")
        yield from sleep(random.uniform(0, backoff))


class ConfigWatch:
    """A local copy of a value. `for` and `async for` yield the value now and after changes."""

    def __init__(self, view: View, timeout: float) -> None:
        self._view = view
        self._timeout = timeout

    @property
    def value(self) -> Meta | None:
        """The newest value, or None if there is no value. Only the first read waits, and one that
        finds a large value being replaced. That raises `MetaOmitted` after the client's timeout."""
        entries = self._view.entries
        deadline = time.monotonic() + self._timeout
        while not _has_value(entries) and (left := deadline - time.monotonic()) > 0:
            later = self._view._local_copy().wait_for_change(entries, left)
            entries = self._view.entries if later is None else later
        return _value(entries)

    @property
    def is_current(self) -> bool:
        """False while the value may be outdated; see `View.is_current`."""
        return self._view.is_current

    def wait(self, timeout: float | None = None) -> bool:
        """Waits for the first value, and in later calls for a change since the previous call.
        Returns false after `timeout` seconds, or if the watch is closed."""
        return self._view.next(timeout) is not None

    def close(self) -> None:
        """Stops watching, and wakes up any thread that waits for a change."""
        self._view.close()

    def __iter__(self) -> Iterator[Meta | None]:
        return map(_value, filter(_has_value, self._view))

    def __aiter__(self) -> AsyncIterator[Meta | None]:
        lists = self._view.__aiter__()

        async def read() -> Meta | None:
            while not _has_value(entries := await lists.__anext__()):
                pass
            return _value(entries)

        return aio.Reader(read)

    def __enter__(self) -> ConfigWatch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> ConfigWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


def _has_value(entries: list[Entry]) -> bool:
    """Returns false for a large value that was replaced before the view could fetch it."""
    return not entries or not entries[0].meta_omitted


def _value(entries: list[Entry]) -> Meta | None:
    return entries[0].meta if entries else None
