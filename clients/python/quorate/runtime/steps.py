"""Code that waits for sockets and timers, without deciding how to wait.

*Steps* are a generator that never blocks, and instead yields a `Wait`. It calls other steps with
`yield from`. A *driver*, which is `run` or `aio.Driver`, does the waiting. `Race` combines steps.

- Steps may be resumed early, so they check their condition again after each `Wait`.
- A driver closes the steps that it abandons, which raises `GeneratorExit` at their `yield`.
"""

from __future__ import annotations

import contextlib
import select
import threading
import time
from collections import deque
from collections.abc import Generator
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")
U = TypeVar("U")
#: The first and the longest pause between two checks of a thread's event, in seconds.
CHECK_PERIOD_MIN = 0.0005
CHECK_PERIOD_MAX = 0.02


class Wait(NamedTuple):
    """A pause until a time of `time.monotonic`, or until one of the file descriptors is ready."""

    until: float
    readable: tuple[int, ...] = ()
    writable: tuple[int, ...] = ()

    def block(self) -> bool:
        """Waits in this thread. Returns true if a file descriptor is ready."""
        timeout = max(self.until - time.monotonic(), 0)
        if not self.readable and not self.writable:
            time.sleep(timeout)
            return False

        # Windows lacks `poll`. Elsewhere, `select` fails in a process with over 1,024 open files.
        if not hasattr(select, "poll"):
            return any(select.select(self.readable, self.writable, self.writable, timeout))
        poll = select.poll()
        for descriptor in self.readable:
            poll.register(descriptor, select.POLLIN)
        for descriptor in self.writable:
            poll.register(descriptor, select.POLLOUT)
        return bool(poll.poll(1000 * timeout))


class Turn(Wait):
    """Precedes a request, so that a driver can limit their number. The driver raises `NoTurn` at
    the `yield` if it has no room by `until`."""

    def block(self) -> bool:
        # The application's threads limit themselves.
        return False


class NoTurn(Exception):
    """The driver had no room for a request in time."""


Steps = Generator[Wait, None, T]


def run(steps: Steps[T]) -> T:
    """Runs steps in this thread, and returns their result."""
    try:
        while True:
            next(steps).block()
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    finally:
        # A signal handler may have raised an exception during the wait.
        steps.close()


def sleep(seconds: float) -> Steps[None]:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        yield Wait(until)


def wait_for(event: threading.Event, deadline: float) -> Steps[None]:
    """Waits for another thread. This is rare and brief, so polling is cheap enough."""
    period = CHECK_PERIOD_MIN
    while not event.is_set() and time.monotonic() < deadline:
        yield Wait(min(time.monotonic() + period, deadline))
        period = min(1.5 * period, CHECK_PERIOD_MAX)


class Race(Generic[T]):
    """Steps that run concurrently, but only while their owner is in `wait` or `during`. Leaving the
    `with` block abandons those that are still running."""

    def __init__(self) -> None:
        self.running: dict[Steps[T], Wait] = {}
        #: The results that the owner has not taken yet, oldest first.
        self.finished: deque[T] = deque()

    def __enter__(self) -> Race[T]:
        return self

    def __exit__(self, *_: object) -> None:
        for steps in self.running:
            steps.close()

    def advance(self, steps: Steps[T]) -> None:
        """Starts or resumes steps, and runs them up to their next wait."""
        try:
            self.running[steps] = next(steps)
        except StopIteration as end:
            self.running.pop(steps, None)
            self.finished.append(end.value)

    def wait(self, own: Wait) -> Steps[None]:
        """Waits until the owner or any of the steps can continue, and resumes the steps."""
        until, readable, writable = own
        for wait in self.running.values():
            until = min(until, wait.until)
            readable += wait.readable
            writable += wait.writable
        yield Wait(until, readable, writable)

        for steps in list(self.running):
            self.advance(steps)

    def during(self, own: Steps[U]) -> Steps[U]:
        """Returns the owner's steps in a form that keeps the race going."""
        return self._interleave(own) if self.running else own

    def _interleave(self, own: Steps[U]) -> Steps[U]:
        with contextlib.closing(own):
            while True:
                try:
                    wait = next(own)
                except StopIteration as end:
                    return end.value  # type: ignore[no-any-return]
                yield from self.wait(wait)
