"""`Shards`, with which the application runs and stops one worker of a pool.

The caller of `run` only starts the worker's coordinator thread, and waits for it. So Ctrl-C or a
cancellation interrupts nothing but that wait, and the worker still hands its shards over in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import logging
import math
import time
from collections.abc import Awaitable
from typing import Callable

from ... import aio
from ...entries import check_recipe_name
from ...runtime import background
from ...runtime.background import log
from ...session import Session
from .handlers import STUCK_MIN, Handler, Shard, TaskHandler, ThreadHandler, is_in_handler
from .run import Coordinator
from .worker import Settings, Worker

#: The seconds between two checks whether a worker has finished.
WAIT_PERIOD = 0.05


class Shards:
    """One worker of a pool. It can be run once."""

    def __init__(
        self,
        client: Session,
        pool: str,
        count: int,
        worker: str,
        ttl: float,
        ready_after: float,
        grace: float,
    ) -> None:
        if client.mode != "cp":
            raise ValueError("shards are not safe in 'ap': use a client with mode='cp'")
        if type(count) is not int or count < 1:
            raise ValueError(f"count must be an integer of at least 1, not {count!r}")
        if not (ready_after >= 0 and grace >= 0):
            raise ValueError("ready_after and grace must be at least 0 seconds")
        check_recipe_name(pool)

        self.pool = pool
        self.count = count
        self.worker = worker
        self._grace = grace
        self._worker = Worker(client, Settings(pool, count, worker, ttl, ready_after, grace))
        self._is_started = False

    def __repr__(self) -> str:
        return repr(self._worker)

    def run(self, handler: Callable[[Shard], object]) -> None:
        """Calls `handler` in a thread for each shard that this worker gets, until `stop` or Ctrl-C.
        Then waits for the handlers. Raises `HandlerStuck` if one outlives its grace period."""
        if inspect.iscoroutinefunction(handler):
            raise TypeError("the handler is a coroutine function: use `await run_async(handler)`")
        worker = self._worker

        self._start(lambda shard: ThreadHandler(shard, self._grace, worker.wake).start(handler))
        try:
            _wait_until_finished(worker)
        finally:
            # After Ctrl-C, the handlers still get their grace period.
            self.stop()
            _wait_until_finished(worker)
            if worker.error:
                raise worker.error

    async def run_async(self, handler: Callable[[Shard], Awaitable[object]]) -> None:
        """Like `run`, but runs each handler in a task, which is cancelled after its grace period.
        Cancelling this method stops the worker in the same way as `stop`."""
        # A lambda or another callable may well return a coroutine.
        is_named_function = inspect.isfunction(handler) and handler.__name__ != "<lambda>"
        if is_named_function and not inspect.iscoroutinefunction(inspect.unwrap(handler)):
            advice = "If it blocks, it freezes the event loop: use `run(handler)` instead."
            log(logging.WARNING, f"The handler of {self!r} is not an `async def`. {advice}")

        worker = self._worker
        loop = asyncio.get_running_loop()
        context = contextvars.copy_context()

        def start_handler(shard: Shard) -> Handler:
            return TaskHandler(shard, self._grace, worker.wake, loop).start(handler, context)

        self._start(start_handler, loop)
        try:
            await worker.finished.wait_async()
        except asyncio.CancelledError:
            self.stop()
            # anyio repeats its cancellation at every `await`. The grace period bounds this wait.
            while not worker.finished.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await worker.finished.wait_async()
            if not worker.error:
                raise

        if worker.error:
            raise worker.error

    def stop(self) -> None:
        """Asks the worker to stop, without waiting. It takes no lock, so it is safe in signals."""
        self._worker.stop()

    def _start(
        self,
        start_handler: Callable[[Shard], Handler],
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        if self._is_started:
            raise RuntimeError(f"{self!r} was run before: call client.shards() for each run")
        self._is_started = True

        self._worker.loop = loop
        coordinator = Coordinator(self._worker, start_handler)
        background.start("shards", lambda: self._coordinate(coordinator))

    def _coordinate(self, coordinator: Coordinator) -> None:
        running = self._worker.client._shared(RunningWorkers)
        running.workers.add(self._worker)
        try:
            coordinator.run()
        finally:
            running.workers.discard(self._worker)
            self._worker.finished.set()


class RunningWorkers:
    """The workers that `Client.close` has to stop."""

    def __init__(self) -> None:
        self.workers: set[Worker] = set()

    def stop_all(self) -> None:
        """Stops all workers, and waits for as long as an orderly stop can take."""
        workers = self.workers.copy()
        for worker in workers:
            worker.stop()

        for worker in workers:
            if _can_finish_while_caller_waits(worker):
                timeout = 2 * (worker.settings.grace + STUCK_MIN + worker.client.timeout)
                _wait_until_finished(worker, timeout)


def _can_finish_while_caller_waits(worker: Worker) -> bool:
    """Returns false if the caller is a handler, or if the handlers' event loop cannot run."""
    loop = worker.loop
    if loop and (loop is aio.running_loop() or not loop.is_running()):
        return False
    return not is_in_handler.get()


def _wait_until_finished(worker: Worker, timeout: float = math.inf) -> None:
    # Polling notices a signal that was delivered to another thread, and holds no lock that a
    # signal handler could need.
    deadline = time.monotonic() + timeout
    while not worker.finished.is_set() and time.monotonic() < deadline:
        time.sleep(WAIT_PERIOD)
