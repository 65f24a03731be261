"""Runs the application's handler for one shard, in a thread or in a task, and stops it.

A shard must not be released while its handler is running. So a handler is stopped in stages:

1. `shard.valid` becomes false, and the handler has a grace period in which to return.
2. A task is then cancelled. A thread cannot be.
3. A handler that still has not ended is *stuck*. It keeps its shard, and its worker gives up.

A task that was cancelled in `to_thread` has not ended until that thread has.
"""

from __future__ import annotations

import abc
import asyncio
import contextvars
import logging
import math
import time
import traceback
from collections.abc import Awaitable
from typing import Callable

from ... import aio
from ...entries import Guard
from ...leases.lease import Lease
from ...runtime import background
from ...runtime.background import log

#: A handler gets at least this many seconds before it counts as stuck, even without a grace period.
STUCK_MIN = 1.0
#: The `ending` of a handler that has returned normally. It is logged only if that was a failure.
RETURNED_EARLY = "returned early: it should run while shard.valid is true"

#: True in a handler, which must not wait for its own worker to stop.
is_in_handler = contextvars.ContextVar("is_in_handler", default=False)


class Shard:
    """A shard that this worker owns. Its handler has to return once `valid` is false.

    To test a handler without a server, pass it `quorate.testing.shard()`.
    """

    def __init__(
        self, index: int, token: int, *, _name: str = "shard", _lease: Lease | None = None
    ) -> None:
        self.index = index
        #: The fencing token, which is greater than that of every earlier owner of this shard.
        self.token = token
        #: Lets a write succeed only while this worker owns the shard.
        self.guard = Guard(_name, token=token)
        self._lease = _lease
        self._stopping = aio.Signal()

    def __repr__(self) -> str:
        return f"<Shard {self.index}, token {self.token}>"

    @property
    def valid(self) -> bool:
        """False once the shard is lost, has to move to another worker, or the worker stops."""
        return not self._stopping.is_set() and self.owned

    @property
    def owned(self) -> bool:
        """Stays true during an orderly handover, so that the handler can still save its state."""
        return self._lease is None or self._lease.owned

    def sleep(self, seconds: float | None = None) -> bool:
        """Sleeps for this long, but only until the handler has to stop. Returns `valid`."""
        self._stopping.wait(seconds)
        return self.valid

    async def sleep_async(self, seconds: float | None = None) -> bool:
        """Like `sleep`, for asyncio."""
        await self._stopping.wait_async(seconds)
        return self.valid

    def stop(self) -> None:
        """Makes `valid` false and wakes up the handler, as at the start of a handover."""
        self._stopping.set()


class Handler(abc.ABC):
    """One call of the user's function. The shard is released only once `has_ended` is true."""

    def __init__(self, shard: Shard, grace: float, wake: Callable[[], None]) -> None:
        self.shard = shard
        self.started_at = time.monotonic()
        self.has_ended = False
        #: True if the handler has ended while its shard was still wanted and held.
        self.has_failed = False
        #: The way in which the handler has ended, as a phrase for the log.
        self.ending = RETURNED_EARLY
        self._grace = grace
        self._wake = wake
        #: The start of the grace period, or infinity if the handler has not been stopped.
        self._stopped_at = math.inf

    def stop(self) -> None:
        """Signals the handler, and starts its grace period. Any thread may call this."""
        self._stopped_at = min(self._stopped_at, time.monotonic())
        self.shard.stop()

    @abc.abstractmethod
    def enforce(self) -> bool:
        """Forces a stopped handler if that is due. Returns true if the handler is stuck."""

    def _record_failure(self) -> None:
        self.has_failed = self._stopped_at == math.inf and self.shard.owned

    def _end(self) -> None:
        self.has_ended = True
        self._wake()


class ThreadHandler(Handler):
    """A handler in a daemon thread, which cannot be forced, but lets the process exit."""

    #: True if the shard was still owned `STUCK_MIN` after the handler was stopped.
    _had_notice = False

    def start(self, function: Callable[[Shard], object]) -> Handler:
        try:
            background.start(f"shard {self.shard.index}", lambda: self._run(function))
        except RuntimeError as error:
            self.ending = f"could not be started: {error}"
            self._record_failure()
            self._end()
        return self

    def enforce(self) -> bool:
        at = time.monotonic()
        # After a yield, the lease may end first, and another worker is about to get the shard.
        if self.shard.owned:
            self._had_notice = at >= self._stopped_at + STUCK_MIN
        elif self._had_notice:
            return True
        return at >= self._stopped_at + max(self._grace, STUCK_MIN)

    def _run(self, function: Callable[[Shard], object]) -> None:
        is_in_handler.set(True)
        try:
            if self.shard.valid:
                function(self.shard)
        except BaseException:
            self.ending = f"failed:\n{traceback.format_exc()}"
        self._record_failure()
        self._end()


class TaskHandler(Handler):
    """A handler in a task. It is cancelled once after the grace period, so that it can still clean
    up, and every second after its shard is lost."""

    def __init__(
        self, shard: Shard, grace: float, wake: Callable[[], None], loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(shard, grace, wake)
        self._loop = loop
        self._task: asyncio.Task[None] | None = None
        #: True once the cancellation at the end of the grace period has been requested.
        self._is_forced = False
        self._is_stuck = False
        self._threads = aio.AbandonedThreads()
        #: Once the task is done, the time from which the handler ends with its last thread.
        self._ends_at: float | None = None
        self._next_cancel_after_loss = -math.inf
        #: The time at which the loop first cancelled the task. The handler's time to react begins
        #: only then, because a busy loop is not its fault.
        self._cancelled_at = math.inf

    def start(
        self, function: Callable[[Shard], Awaitable[object]], context: contextvars.Context
    ) -> Handler:
        def create_task() -> None:
            self._task = context.run(self._loop.create_task, self._run(function))
            self._task.add_done_callback(self._on_done)

        aio.call_soon(self._loop, create_task)
        return self

    def enforce(self) -> bool:
        at = time.monotonic()
        is_grace_over = at >= self._stopped_at + self._grace

        if self._ends_at is not None:
            if at >= self._ends_at and not self._threads.may_run():
                self._end()
                return False
        elif self._loop.is_closed():
            # The task will never run again, but a stuck task may have been waiting for a thread.
            if not self._is_stuck:
                self._end()
        elif not self.shard.owned:
            # Another worker may already have the shard, so there is no grace period.
            if at >= self._next_cancel_after_loss:
                self._next_cancel_after_loss = at + aio.CANCEL_PERIOD
                aio.call_soon(self._loop, self._cancel)
        elif is_grace_over and not self._is_forced:
            self._is_forced = True
            problem = f"has not returned within its grace period of {self._grace:g} s"
            log(logging.WARNING, f"The handler of {self.shard!r} {problem}, and is cancelled.")
            aio.call_soon(self._loop, self._cancel)

        if not self._is_stuck and at >= self._cancelled_at + max(self._grace, STUCK_MIN):
            self._is_stuck = True
            aio.call_soon(self._loop, self._disown)
        return self._is_stuck

    async def _run(self, function: Callable[[Shard], Awaitable[object]]) -> None:
        is_in_handler.set(True)
        try:
            # The shard may have been lost while the event loop was blocked.
            if self.shard.valid:
                await function(self.shard)
        except BaseException as error:
            self._threads = aio.AbandonedThreads(error)
            if not isinstance(error, Exception):
                raise
            self.ending = f"failed:\n{traceback.format_exc()}"

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._record_failure()
        at = time.monotonic()
        if task.cancelled() and self._cancelled_at == math.inf:
            # `asyncio.run` cancels all tasks when it ends. A thread that the handler has started
            # in any other way than `to_thread` still gets the grace period.
            self.ending = "was cancelled by other code"
            self.stop()
            self._ends_at = self._stopped_at + self._grace
            self._cancelled_at = at
        elif self._threads:
            self._ends_at = at
            self._cancelled_at = min(self._cancelled_at, at)
        else:
            self._end()

    def _cancel(self) -> None:
        if self._task and self._task.cancel():
            self._cancelled_at = min(self._cancelled_at, time.monotonic())

    def _disown(self) -> None:
        """Hides the task from `asyncio.run`, which would wait for it forever instead of raising.
        The function is documented under "Extending asyncio"."""
        if self._task:
            asyncio._unregister_task(self._task)  # noqa: SLF001
