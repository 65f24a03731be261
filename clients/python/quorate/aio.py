"""Support for asyncio. Blocking code runs in threads, and this module ties each thread to a task.

It does not use the loop's executor, because `asyncio.run` waits for the executor's threads.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import contextvars
import sys
import threading
from collections.abc import AsyncIterator, Awaitable
from typing import Any, Callable, Generic, Protocol, TypeVar, cast

from .runtime import background
from .runtime.scheduling import PerProcess, Pool, call_later, spawn

#: How often the event loops of all blocks are checked for being closed, in seconds.
SWEEP_PERIOD = 1.0
#: How often a body that ignores its cancellation is cancelled again, in seconds.
CANCEL_PERIOD = 1.0


class Closable(Protocol):
    def close(self) -> None: ...


class Releasable(Protocol):
    def _close_later(self, done: Callable[[], object]) -> None: ...


T = TypeVar("T")
Watched = TypeVar("Watched", bound=Closable)
Held = TypeVar("Held", bound=Releasable)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the loop that runs in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class Signal(threading.Event):
    """An event that tasks can wait for too, without a thread."""

    def __init__(self) -> None:
        super().__init__()
        self._waiters: list[_Result[None]] = []

    def set(self) -> None:
        if not self.is_set():
            super().set()
            for waiter in self._waiters.copy():
                waiter.resolve(None)

    async def wait_async(self, timeout: float | None = None) -> bool:
        """Like `wait`. It always yields, so that a loop around it can still be cancelled."""
        waiter: _Result[None] = _Result()
        self._waiters.append(waiter)
        try:
            await asyncio.wait([waiter.future], timeout=0 if self.is_set() else timeout)
        finally:
            self._waiters.remove(waiter)
        return self.is_set()


class Stop:
    """A signal that tells a thread to stop waiting. Closing the event loop has the same effect."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self._event = threading.Event()
        self._watch: Closable | None = None
        #: The lease that the thread is acquiring. It is recorded before its keep-alives begin.
        self.lease: Releasable | None = None

    def set(self) -> None:
        self._event.set()
        if self._watch:
            self._watch.close()

    def wait(self, timeout: float = 0.0) -> bool:
        """Waits up to `timeout` seconds, and returns true if the thread should stop."""
        return self._event.wait(timeout) or bool(self._loop and self._loop.is_closed())

    def closes(self, watch: Watched) -> Watched:
        """Closes `watch` when the signal is set, which interrupts a thread that waits on it."""
        self._watch = watch
        if self.wait():
            watch.close()
        return watch

    def release(self) -> None:
        """Releases what an interrupted acquisition has left behind, without waiting."""
        if self.lease:
            self.lease._close_later(lambda: None)
        if self._watch:
            self._watch.close()


class Block(Generic[Held]):
    """One `async with` block.

    Threads acquire and release the resource, but holding it needs none. Starting the release needs
    no `await`. The resource is therefore released regardless of where the task is cancelled, and
    even if the task never runs again.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task = cast("asyncio.Task[object]", asyncio.current_task())
        self.stop = Stop(self._loop)
        self._acquired: _Result[Held] = _Result()
        self._closed = Signal()
        #: Ensures that the later of `release` and the end of the acquisition closes the resource.
        self._lock = threading.RLock()
        self._held: Held | None = None
        self._is_acquiring = False
        self._is_released = False
        self._allow_exit: Callable[[], None]
        #: The number of cancellations by this block, and by other code before the block began.
        self._cancels = 0
        self._earlier_cancels = 0
        if sys.version_info >= (3, 11):
            self._earlier_cancels = self._task.cancelling()
        _blocks.get().add(self)

    def start(self, acquire: Callable[[Stop], Held], pool: Pool | None = None) -> None:
        """Calls `acquire` in the pool, or else in a new thread."""
        self._is_acquiring = True
        if pool:
            pool.submit(lambda: self._acquire(acquire))
        else:
            spawn("block", lambda: self._acquire(acquire))

    async def enter(self) -> Held:
        try:
            return await self._acquired.get()
        except BaseException:
            self.release()
            raise

    def cancel_body(self, delay: float = 0.0) -> None:
        """Cancels the task unless it has left the block by then. Any thread may call this."""
        if delay:
            call_soon(self._loop, lambda: self._loop.call_later(delay, self._cancel))
        else:
            call_soon(self._loop, self._cancel)

    async def exit(self, error: BaseException | None) -> bool:
        """Releases the resource. Returns true if `error` is this block's own cancellation."""
        self.release()
        is_own = self.uncancel(error)
        # A coroutine that is being destroyed must not wait.
        if not isinstance(error, GeneratorExit):
            # Cancellation, Ctrl-C and `sys.exit` must not wait long for an unresponsive server.
            is_urgent = error is not None and not isinstance(error, Exception)
            timeout = background.EXIT_TIMEOUT if is_urgent else None
            await self._closed.wait_async(timeout)
        return is_own

    def uncancel(self, error: BaseException | None) -> bool:
        """Withdraws this block's cancellations. Returns true if only they have caused `error`."""
        is_own = isinstance(error, asyncio.CancelledError) and self._cancels > 0
        if sys.version_info >= (3, 11):
            for _ in range(self._cancels):
                self._task.uncancel()
            is_own = is_own and self._task.cancelling() <= self._earlier_cancels
        return is_own

    def release_after(self, delay: float) -> None:
        """Leaves the block, but keeps the resource until then, or until the loop is closed."""
        self.stop.set()
        call_later(delay, self.release)

    async def wait_closed(self, timeout: float) -> None:
        """Waits for the release, unless the caller is the body of this block."""
        if self._task is not asyncio.current_task():
            await self._closed.wait_async(timeout)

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

    def _cancel(self) -> None:
        if not self.stop.wait() and self._task.cancel():
            self._cancels += 1
            # Code may swallow a cancellation, as `asyncio.wait_for` does before Python 3.12.
            self._loop.call_later(CANCEL_PERIOD, self._cancel)

    def _acquire(self, acquire: Callable[[Stop], Held]) -> None:
        self._held = self._acquired.compute(lambda: acquire(self.stop))
        with self._lock:
            self._is_acquiring = False
            is_released = self._is_released
        if is_released:
            self._close()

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
            if block._loop.is_closed():
                block.release()


_blocks = PerProcess(_Blocks)


@atexit.register
def _release_abandoned() -> None:
    """Releases the blocks whose tasks will never run again, as after Ctrl-C in `run_forever`."""
    for block in _blocks.get().open.copy():
        if not block._loop.is_running():
            block.release()


class Reader(AsyncIterator[T]):
    """An iterator over the results of `read`. Unlike a generator, it survives a cancellation, for
    example by `wait_for(anext(reader), timeout)`."""

    def __init__(self, read: Callable[[], Awaitable[T]]) -> None:
        self._read: Callable[[], Awaitable[T]] | None = read

    async def __anext__(self) -> T:
        if not self._read:
            raise StopAsyncIteration
        return await self._read()

    async def aclose(self) -> None:
        """Ends this iterator, for `contextlib.aclosing`."""
        self._read = None


async def in_thread(name: str, function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but the thread does not keep the process alive."""
    result: _Result[T] = _Result()
    context = contextvars.copy_context()
    background.start(name, lambda: context.run(result.compute, function))
    return await result.get()


class _Result(Generic[T]):
    """Passes a function's result from a thread to a task, which may no longer be waiting."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.future: asyncio.Future[tuple[Any, Exception | None]] = self._loop.create_future()

    def compute(self, function: Callable[[], T]) -> T | None:
        value, error = None, None
        try:
            value = function()
        except Exception as raised:
            error = raised
        self.resolve(value, error)
        return value

    def resolve(self, value: T | None, error: Exception | None = None) -> None:
        call_soon(self._loop, lambda: self._set(value, error))

    def _set(self, value: T | None, error: Exception | None) -> None:
        if not self.future.done():
            self.future.set_result((value, error))

    async def get(self) -> T:
        value, error = await self.future
        if error:
            raise error
        return value  # type: ignore[no-any-return]


def call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedules a callback from any thread, unless the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback)
