"""Asks a thread to give up a blocking operation, such as a campaign.

Python cannot cancel a thread. So the operation gets a `Stop`, which it checks between its steps.
The operation also records there what it has opened so far, so that its caller can clean up if an
exception interrupts the operation.
"""

from __future__ import annotations

import asyncio
import threading
from typing import Callable, Protocol, TypeVar


class Closable(Protocol):
    """An object that a thread waits on, such as a watch. Closing the object ends the wait."""

    def close(self) -> None: ...


class Releasable(Protocol):
    """An object that holds entries in the registry: a lease or a membership."""

    def _close_later(self, done: Callable[[], object]) -> None:
        """Starts the release without waiting, and calls `done` afterwards."""


AnyClosable = TypeVar("AnyClosable", bound=Closable)


class Stop:
    """A signal that tells a thread to stop waiting. Closing the event loop has the same effect."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self._event = threading.Event()
        #: The object that the thread waits on, as it was last passed to `closes`.
        self._awaited: Closable | None = None
        #: The lease that the thread is acquiring. It is recorded before its keep-alives begin.
        self.lease: Releasable | None = None

    def set(self) -> None:
        """Asks the thread to stop, and interrupts its current wait."""
        self._event.set()
        if self._awaited:
            self._awaited.close()

    def wait(self, timeout: float = 0.0) -> bool:
        """Waits up to `timeout` seconds, and returns true if the thread should stop."""
        return self._event.wait(timeout) or bool(self._loop and self._loop.is_closed())

    def closes(self, watch: AnyClosable) -> AnyClosable:
        """Closes `watch` when the signal is set, which interrupts a thread that waits on it."""
        # `set` takes these two steps in the opposite order, so at least one side closes the watch.
        self._awaited = watch
        if self.wait():
            watch.close()
        return watch

    def release(self) -> None:
        """Releases what an interrupted acquisition has left behind, without waiting."""
        if self.lease:
            self.lease._close_later(lambda: None)
        if self._awaited:
            self._awaited.close()
