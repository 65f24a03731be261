"""Passes results and events from threads to asyncio tasks.

By the time that a thread has something to report, its task may have been cancelled, and the event
loop may have been closed. The thread never notices either: its report is simply dropped.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import AsyncIterator, Awaitable
from typing import Any, Callable, Generic, TypeVar

from ..runtime import background

T = TypeVar("T")


async def in_thread(name: str, function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but the thread does not keep the process alive."""
    result: ThreadResult[T] = ThreadResult()
    context = contextvars.copy_context()
    background.start(name, lambda: context.run(result.compute, function))
    return await result.get()


class ThreadResult(Generic[T]):
    """A function's result on its way from a thread to the task that has created this object."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        #: The value and the exception. With `set_exception`, asyncio would log an exception that no
        #: task has retrieved.
        self.future: asyncio.Future[tuple[Any, Exception | None]] = self._loop.create_future()

    def compute(self, function: Callable[[], T]) -> T | None:
        """Calls the function in this thread, and passes its result on. Also returns the value, or
        None if the function has raised an exception."""
        value, error = None, None
        try:
            value = function()
        except Exception as raised:
            error = raised
        self.resolve(value, error)
        return value

    def resolve(self, value: T | None, error: Exception | None = None) -> None:
        """Wakes up the task. Any thread may call this."""
        call_soon(self._loop, lambda: self._set(value, error))

    def _set(self, value: T | None, error: Exception | None) -> None:
        # Cancelling the task has also cancelled the future.
        if not self.future.done():
            self.future.set_result((value, error))

    async def get(self) -> T:
        """Waits for the function, and returns its value or raises its exception."""
        value, error = await self.future
        if error:
            raise error
        return value  # type: ignore[no-any-return]


class Signal(threading.Event):
    """An event that tasks can wait for too, without a thread."""

    def __init__(self) -> None:
        super().__init__()
        self._waiters: list[ThreadResult[None]] = []

    def set(self) -> None:
        if not self.is_set():
            super().set()
            for waiter in self._waiters.copy():
                waiter.resolve(None)

    async def wait_async(self, timeout: float | None = None) -> bool:
        """Like `wait`. It always yields, so that a loop around it can still be cancelled."""
        # The waiter is added before the flag is read, so that a concurrent `set` is not missed.
        waiter: ThreadResult[None] = ThreadResult()
        self._waiters.append(waiter)
        try:
            await asyncio.wait([waiter.future], timeout=0 if self.is_set() else timeout)
        finally:
            self._waiters.remove(waiter)
        return self.is_set()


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


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the loop that runs in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedules a callback from any thread, unless the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback)
