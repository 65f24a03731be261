"""The face for asyncio. The blocking code runs in threads, and this module ties them to a task.

The threads are not those of the loop's executor, which `asyncio.run` would wait for.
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

#: A block notices within so many seconds that its loop was closed.
POLL_PERIOD = 0.1
#: A body that goes on after its cancellation is cancelled again after so many seconds.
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
    """A request that a thread should stop waiting. A closed loop counts as one."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self._event = threading.Event()
        self._watch: Closable | None = None

    def set(self) -> None:
        self._event.set()
        if self._watch:
            self._watch.close()

    def wait(self, timeout: float = 0.0) -> bool:
        """Returns true if the thread should stop, after `timeout` seconds at most."""
        return self._event.wait(timeout) or bool(self._loop and self._loop.is_closed())

    def closes(self, watch: Held) -> Held:
        """Lets the request end the wait for a watch."""
        self._watch = watch
        if self.wait():
            watch.close()
        return watch


class Block(Generic[Held]):
    """One `async with` block.

    One thread acquires what the block holds, waits for the end of the block, and closes it. The
    task only asks that thread to stop, which needs no `await`. So wherever the task is cancelled,
    and even if it never runs again, nothing stays held.
    """

    def __init__(self, acquire: Callable[[Stop], Held]) -> None:
        self._loop = asyncio.get_running_loop()
        self._task = cast("asyncio.Task[object]", asyncio.current_task())
        self._stop = Stop(self._loop)
        self._acquired: _Result[Held] = _Result()
        self._closed: _Result[None] = _Result()
        #: How often this block has cancelled the task, and how often others had before the block.
        self._cancels = 0
        self._earlier_cancels = 0
        if sys.version_info >= (3, 11):
            self._earlier_cancels = self._task.cancelling()
        self._thread = background.start("block", lambda: self._hold(acquire))

    async def enter(self) -> Held:
        try:
            return await self._acquired.get()
        except BaseException:
            self._give_up()
            raise

    def cancel_body(self, _: object = None) -> None:
        """Cancels the task unless it has left the block. Any thread may call this."""
        _call_soon(self._loop, self._cancel)

    async def exit(self, error: BaseException | None) -> bool:
        """Gives up what is held. Returns true if `error` is this block's own cancellation."""
        self._give_up()
        is_own = isinstance(error, asyncio.CancelledError) and self._cancels > 0
        if sys.version_info >= (3, 11):
            for _ in range(self._cancels):
                self._task.uncancel()
            is_own = is_own and self._task.cancelling() <= self._earlier_cancels
        # A coroutine that is being destroyed must not wait.
        if not isinstance(error, GeneratorExit):
            # Cancellation, Ctrl-C and `sys.exit` do not wait long for a silent server.
            is_urgent = error is not None and not isinstance(error, Exception)
            timeout = background.EXIT_TIMEOUT if is_urgent else None
            await asyncio.wait([self._closed.future], timeout=timeout)
        return is_own

    def _give_up(self) -> None:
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
def _give_up_abandoned() -> None:
    """Gives up the blocks whose tasks will never run again, as after Ctrl-C in `run_forever`."""
    for block in _blocks.copy():
        if not block._loop.is_running():
            block._give_up()


async def iterate(read: Callable[[], T | None], close: Callable[[], None]) -> AsyncIterator[T]:
    """Yields what `read` returns, until that is None. `close` must end a `read` at once."""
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
    """The result of a function that a thread calls, for a task that may be gone by then."""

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
