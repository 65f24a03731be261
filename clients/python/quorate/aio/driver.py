"""Runs `runtime.steps` in an event loop, which watches their sockets.

The sockets belong to no loop, so all threads and loops of a client share its idle connections, and
a loop that ends leaves nothing to close.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import TypeVar

from ..runtime.steps import NoTurn, Steps, Turn, Wait
from .bridge import in_thread

T = TypeVar("T")
#: Maximum number of a client's calls that run at a time in one loop. Each needs a connection, and
#: a `gather` of thousands must not use up the file descriptors that the keep-alives need too.
CALLS_MAX = 64


class Driver:
    """Runs the awaited calls of one client. Each loop touches only its own entry."""

    def __init__(self) -> None:
        #: The turns of the loops in which calls are running.
        self._turns: dict[asyncio.AbstractEventLoop, _Turns] = {}

    async def run(self, steps: Steps[T]) -> T:
        """Returns the result of the steps. A cancellation abandons them before it propagates."""
        loop = asyncio.get_running_loop()
        turns = self._turns.get(loop) or self._turns.setdefault(loop, _Turns(loop))
        turns.users += 1
        has_turn = False
        try:
            wait = next(steps)
            while True:
                if not isinstance(wait, Turn):
                    await _wait(loop, wait)
                else:
                    # Each request queues anew, so that a long call cannot starve the others.
                    if has_turn:
                        has_turn = False
                        turns.pass_on()
                    has_turn = await turns.take(wait.until)
                    if not has_turn:
                        wait = steps.throw(NoTurn())
                        continue
                wait = next(steps)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        finally:
            steps.close()
            if has_turn:
                turns.pass_on()
            turns.users -= 1
            if not turns.users:
                del self._turns[loop]


class _Turns:
    """A fair semaphore with a deadline. Before Python 3.12, `asyncio.wait_for` can lose a
    cancellation or a permit."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        #: The number of calls that have a turn, or may still ask for one.
        self.users = 0
        self._loop = loop
        self._free = CALLS_MAX
        #: The waiters' futures. Those that are done have given up.
        self._queue: deque[asyncio.Future[bool]] = deque()

    async def take(self, deadline: float) -> bool:
        if self._free:
            self._free -= 1
            return True

        future: asyncio.Future[bool] = self._loop.create_future()
        self._queue.append(future)
        timer = self._loop.call_later(deadline - time.monotonic(), _resolve, future)
        try:
            return await future
        except asyncio.CancelledError:
            # The turn may have arrived together with the cancellation.
            if future.done() and not future.cancelled() and future.result():
                self.pass_on()
            raise
        finally:
            timer.cancel()

    def pass_on(self) -> None:
        while self._queue and not self._loop.is_closed():
            future = self._queue.popleft()
            if not future.done():
                future.set_result(True)
                return
        self._free += 1


async def _wait(loop: asyncio.AbstractEventLoop, wait: Wait) -> None:
    future: asyncio.Future[bool] = loop.create_future()
    timer = loop.call_later(wait.until - time.monotonic(), _resolve, future)
    try:
        try:
            for descriptor in wait.readable:
                loop.add_reader(descriptor, _resolve, future)
            for descriptor in wait.writable:
                loop.add_writer(descriptor, _resolve, future)
            await future
        finally:
            timer.cancel()
            for descriptor in wait.readable:
                loop.remove_reader(descriptor)
            for descriptor in wait.writable:
                loop.remove_writer(descriptor)
    except NotImplementedError:
        # The default loop of Windows cannot watch a socket.
        await in_thread("wait", wait.block)


def _resolve(future: asyncio.Future[bool]) -> None:
    if not future.done():
        future.set_result(False)
