"""The settings and flags that all threads of one worker share.

A worker has one *coordinator* thread, which makes all decisions. Other threads send the requests
and run the handlers. They report back by setting a flag and calling `wake`. Nothing here takes a
lock, because `stop` may be called from a signal handler.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import queue
from dataclasses import dataclass

from ... import aio
from ...errors import Error
from ...runtime.background import log
from ...session import Session

#: The pause after a failed request or handler, in seconds.
RETRY_PAUSE = 1.0


@dataclass(frozen=True)
class Settings:
    """The arguments of `Client.shards`, which explains them."""

    pool: str
    count: int
    worker: str
    ttl: float
    ready_after: float
    grace: float

    def shard_prefix(self) -> str:
        return f"{self.pool}/shards/"

    def group(self) -> str:
        return f"{self.pool}/workers"


class Worker:
    """The shared state of a worker. Once `is_running` has returned false, it always does."""

    def __init__(self, client: Session, settings: Settings) -> None:
        self.client = client
        self.settings = settings
        #: The event loop of the handlers, if they are tasks.
        self.loop: asyncio.AbstractEventLoop | None = None
        #: The error that stops the worker, and that `run` raises.
        self.error: Exception | None = None
        #: Set once `run` may return: everything is released, or only stuck handlers are left.
        self.finished = aio.Signal()

        self._is_stopped = False
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        #: The last transient error that was logged, which is not logged again.
        self._logged = ""

    def __repr__(self) -> str:
        return f"<Shards {self.settings.pool!r}, worker {self.settings.worker!r}>"

    def is_running(self) -> bool:
        """Returns false if the worker has to give up its shards."""
        is_closed = self.client._is_closed or (self.loop and self.loop.is_closed())
        return not (self._is_stopped or self.error or is_closed)

    def stop(self) -> None:
        self._is_stopped = True
        self.wake()

    def wake(self) -> None:
        """Makes the coordinator take its next step soon."""
        self._wakeups.put(None)

    def wait_for_wakeup(self, timeout: float) -> None:
        """Waits for a call of `wake`. One step of the coordinator serves all calls so far."""
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=timeout)
            while True:
                self._wakeups.get_nowait()

    def report(self, error: Exception) -> None:
        """Logs a transient error. Any other error stops the worker."""
        if not self.is_running():
            return

        if not isinstance(error, Error) or not self.client.is_transient(error):
            self.error = error
        elif str(error) != self._logged:
            self._logged = str(error)
            log(logging.WARNING, f"{self!r} keeps trying: {error}")

    def report_success(self) -> None:
        """Records that the registry works, so that the next outage is logged again."""
        self._logged = ""
