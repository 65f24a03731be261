"""Holds a resource, such as a lease, for the duration of an `async with` block.

A task can be cancelled at any `await`, and is never resumed if its event loop stops. The resource
must be released in either case, even if a thread is still acquiring it. So threads acquire and
release the resource, and starting the release needs no `await`. Holding it needs no thread.

For example, a task is cancelled while its thread registers a name. The task calls `release` and
goes on. The thread then gets the name, finds that the block was released, and closes the lease.

The *body* is the application's code inside the block.
"""

from __future__ import annotations

import asyncio
import atexit
import threading
from typing import Any, Callable, Generic, TypeVar

from ..runtime import background
from ..runtime.scheduling import PerProcess, Pool, call_later, spawn
from .abandoned import AbandonedThreads
from .body import Body
from .bridge import Signal, ThreadResult, call_soon
from .stop import Releasable, Stop

#: The seconds between two checks for blocks whose event loop or abandoned thread has ended.
SWEEP_PERIOD = 1.0
#: The seconds after which a body that ignores its cancellation is cancelled again.
CANCEL_PERIOD = 1.0

Held = TypeVar("Held", bound=Releasable)


class Block(Generic[Held]):
    """One `async with` block of the current task, which calls `start`, `enter` and `exit`.

    The resource is closed exactly once: by `release` or at the end of the acquisition, whichever
    comes later. The constructor registers the block, so that it is released if its loop is closed.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.body = Body()
        #: Set once the task has left the block.
        self.stop = Stop(self.loop)
        self._acquired: ThreadResult[Held] = ThreadResult()
        self._closed = Signal()

        #: Guards the two flags, which decide who closes the resource.
        self._lock = threading.RLock()
        self._is_acquiring = False
        self._is_released = False
        self._held: Held | None = None
        self._allow_exit: Callable[[], None]
        self._threads = AbandonedThreads()

        _blocks.get().add(self)

    def start(self, acquire: Callable[[Stop], Held], pool: Pool | None = None) -> None:
        """Calls `acquire` in the pool, or else in a new thread."""
        self._is_acquiring = True
        if pool:
            pool.submit(lambda: self._acquire(acquire))
        else:
            spawn("block", lambda: self._acquire(acquire))

    def _acquire(self, acquire: Callable[[Stop], Held]) -> None:
        self._held = self._acquired.compute(lambda: acquire(self.stop))

        with self._lock:
            self._is_acquiring = False
            is_released = self._is_released
        if is_released:
            self._close()

    async def enter(self) -> Held:
        """Waits for the resource. Releases the block after an error or a cancellation."""
        try:
            return await self._acquired.get()
        except BaseException:
            self.release()
            raise

    async def exit(self, error: BaseException | None) -> bool:
        """Releases the resource. Returns true if `error` is this block's own cancellation."""
        self.release()
        is_own = self.body.uncancel(error)

        # A coroutine that is being destroyed must not wait.
        if isinstance(error, GeneratorExit):
            return is_own

        # Cancellation, Ctrl-C and `sys.exit` must not wait long for an unresponsive server.
        is_urgent = error is not None and not isinstance(error, Exception)
        await self._closed.wait_async(background.EXIT_TIMEOUT if is_urgent else None)
        return is_own

    def cancel_body(self, delay: float = 0.0, is_repeated: bool = True) -> None:
        """Cancels the body unless it has left the block by then. Any thread may call this."""

        def cancel() -> None:
            if not self.stop.wait() and self.body.cancel() and is_repeated:
                # Code may swallow a cancellation, as `asyncio.wait_for` does before Python 3.12.
                self.loop.call_later(CANCEL_PERIOD, cancel)

        call_soon(self.loop, (lambda: self.loop.call_later(delay, cancel)) if delay else cancel)

    def release(self) -> None:
        """Starts the release without waiting. Any thread may call this, and more than once."""
        with self._lock:
            if self._is_released:
                return
            self._allow_exit = background.delay_exit()
            self._is_released = True
            is_acquiring = self._is_acquiring

        self.stop.set()
        if not is_acquiring:
            self._close()

    def release_after(self, threads: AbandonedThreads, delay: float) -> None:
        """Leaves the block, but keeps the resource until these threads have ended, and either the
        delay has passed or the loop is closed."""
        self._threads = threads
        self.stop.set()
        call_later(delay, self._release_when_unused)

    def _release_when_unused(self) -> None:
        if self.has_running_thread():
            call_later(SWEEP_PERIOD, self._release_when_unused)
        else:
            self.release()

    def has_running_thread(self) -> bool:
        return self._threads.may_run()

    async def wait_closed(self, timeout: float) -> None:
        """Waits for the release, unless the caller is the body of this block."""
        if not self.body.is_current():
            await self._closed.wait_async(timeout)

    def _close(self) -> None:
        if self._held is None:
            self._finish()
        else:
            self._held._close_later(self._finish)

    def _finish(self) -> None:
        _blocks.get().open.discard(self)
        self._allow_exit()
        self._closed.set()


class _Blocks:
    """The blocks of this process. One timer releases the blocks of closed event loops."""

    def __init__(self) -> None:
        self.open: set[Block[Any]] = set()
        self._lock = threading.RLock()
        self._has_timer = False

    def add(self, block: Block[Any]) -> None:
        with self._lock:
            if not self._has_timer:
                call_later(SWEEP_PERIOD, self._sweep)
                self._has_timer = True
            self.open.add(block)

    def _sweep(self) -> None:
        with self._lock:
            self._has_timer = bool(self.open)
            if self._has_timer:
                call_later(SWEEP_PERIOD, self._sweep)

        for block in self.open.copy():
            if block.loop.is_closed() and not block.has_running_thread():
                block.release()


_blocks = PerProcess(_Blocks)


@atexit.register
def _release_abandoned() -> None:
    """Releases the blocks whose tasks will never run again, as after Ctrl-C in `run_forever`."""
    for block in _blocks.get().open.copy():
        if not block.loop.is_running():
            block.release()
