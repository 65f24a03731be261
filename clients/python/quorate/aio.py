"""Support for asyncio. Blocking code runs in threads, and this module ties each thread to a task.

It does not use the loop's executor, because `asyncio.run` waits for the executor's threads.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import sys
import threading
from collections.abc import AsyncIterator
from typing import Any, Callable, Generic, Protocol, TypeVar, cast

from . import background

#: How often a block checks whether its event loop was closed, in seconds.
POLL_PERIOD = 0.1
#: How often a body that ignores its cancellation is cancelled again, in seconds.
CANCEL_PERIOD = 1.0


class Closable(Protocol):
    def close(self) -> None: ...


T = TypeVar("T")
Held = TypeVar("Held", bound=Closable)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the loop that runs in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class Stop:
    """A signal that tells a thread to stop waiting. Closing the event loop has the same effect."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self._event = threading.Event()
        self._watch: Closable | None = None

    def set(self) -> None:
        self._event.set()
        if self._watch:
            self._watch.close()

    def wait(self, timeout: float = 0.0) -> bool:
        """Waits up to `timeout` seconds, and returns true if the thread should stop."""
        return self._event.wait(timeout) or bool(self._loop and self._loop.is_closed())

    def closes(self, watch: Held) -> Held:
        """Closes `watch` when the signal is set, which interrupts a thread that waits on it."""
        self._watch = watch
        if self.wait():
            watch.close()
        return watch


class Block(Generic[Held]):
    """One `async with` block.

    One thread acquires the resource, waits until the block exits, and closes the resource. The task
    only signals that thread, which needs no `await`. The resource is therefore released regardless
    of where the task is cancelled, and even if the task never runs again.
    """

    def __init__(self, acquire: Callable[[Stop], Held]) -> None:
        self._loop = asyncio.get_running_loop()
        self._task = cast("asyncio.Task[object]", asyncio.current_task())
        self._stop = Stop(self._loop)
        self._acquired: _Result[Held] = _Result()
        self._closed: _Result[None] = _Result()
        #: The number of cancellations by this block, and by other code before the block began.
        self._cancels = 0
        self._earlier_cancels = 0
        if sys.version_info >= (3, 11):
            self._earlier_cancels = self._task.cancelling()
        self._thread = background.start("block", lambda: self._hold(acquire))

    async def enter(self) -> Held:
        try:
            return await self._acquired.get()
        except BaseException:
            self._release()
            raise

    def cancel_body(self, _: object = None) -> None:
        """Cancels the task unless it has left the block. Any thread may call this."""
        _call_soon(self._loop, self._cancel)

    async def exit(self, error: BaseException | None) -> bool:
        """Releases the resource. Returns true if `error` is this block's own cancellation."""
        self._release()
        is_own = isinstance(error, asyncio.CancelledError) and self._cancels > 0
        if sys.version_info >= (3, 11):
            for _ in range(self._cancels):
                self._task.uncancel()
            is_own = is_own and self._task.cancelling() <= self._earlier_cancels
        # A coroutine that is being destroyed must not wait.
        if not isinstance(error, GeneratorExit):
            # Cancellation, Ctrl-C and `sys.exit` must not wait long for an unresponsive server.
            is_urgent = error is not None and not isinstance(error, Exception)
            timeout = background.EXIT_TIMEOUT if is_urgent else None
            await asyncio.wait([self._closed.future], timeout=timeout)
        return is_own

    def _release(self) -> None:
        background.finish_before_exit(self._thread)
        self._stop.set()

    def _cancel(self) -> None:
        if not self._stop.wait() and self._task.cancel():
            self._cancels += 1
            # Code may swallow a cancellation, as `asyncio.wait_for` does before Python 3.12.
            self._loop.call_later(CANCEL_PERIOD, self._cancel)

    def _hold(self, acquire: Callable[[Stop], Held]) -> None:
        _blocks.add(self)
        held = self._acquired.compute(lambda: acquire(self._stop))
        if held is not None:
            while not self._stop.wait(POLL_PERIOD):
                pass
            self._closed.compute(held.close)
        _blocks.discard(self)


_blocks: set[Block[Any]] = set()


@atexit.register
def _release_abandoned() -> None:
    """Releases the blocks whose tasks will never run again, as after Ctrl-C in `run_forever`."""
    for block in _blocks.copy():
        if not block._loop.is_running():
            block._release()


async def iterate(read: Callable[[], T | None], close: Callable[[], None]) -> AsyncIterator[T]:
    """Yields the results of `read` until one is None. `close` must interrupt a blocked `read`."""
    try:
        while True:
            result: _Result[T | None] = _Result()
            background.start("watch", functools.partial(result.compute, read))
            item = await result.get()
            if item is None:
                return
            yield item
    finally:
        close()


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
        _call_soon(self._loop, lambda: self._set(value, error))
        return value

    def _set(self, value: T | None, error: Exception | None) -> None:
        if not self.future.done():
            self.future.set_result((value, error))

    async def get(self) -> T:
        value, error = await self.future
        if error:
            raise error
        return value  # type: ignore[no-any-return]


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    # The loop may be closed.
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback)
