"""Thread pools and timers, which have threads only while they have work.

`concurrent.futures` does not fit, because its threads never end, and keep the process from exiting.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import math
import os
import threading
import time
import traceback
from collections import deque
from typing import Callable, Generic, NamedTuple, TypeVar

from ..errors import Error
from . import background

T = TypeVar("T")
Job = Callable[[], object]


class PerProcess(Generic[T]):
    """A value that a forked process creates anew, because it lacks its parent's threads, and may
    have inherited locks in the locked state."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}

    def get(self) -> T:
        process = os.getpid()
        if process not in self._values:
            # If two threads get here, both use the value that was stored first.
            self._values.setdefault(process, self._create())
        return self._values[process]


class Pool:
    """A queue of jobs, of which at most `size` run at a time, not counting detached jobs.

    A worker thread finds the queue empty and retires under one hold of the lock. So a new job is
    either taken by a running worker, or finds room for a new one.
    """

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._lock = threading.RLock()
        self._jobs: deque[Job] = deque()
        self._workers = 0
        #: Has `is_worker` set in the threads that `_workers` counts.
        self._local = threading.local()

    def submit(self, job: Job, is_urgent: bool = False) -> None:
        """Queues a job, at the front if it is urgent."""
        with self._lock:
            if is_urgent:
                self._jobs.appendleft(job)
            else:
                self._jobs.append(job)
        self._add_worker()

    def detach(self) -> None:
        """Takes the calling thread out of the pool, because its job is about to wait for long."""
        if getattr(self._local, "is_worker", False):
            self._retire()
            self._add_worker()

    def _add_worker(self) -> None:
        with self._lock:
            if not self._jobs or self._workers >= self._size:
                return
            self._workers += 1
        spawn(self._name, self._work)

    def _retire(self) -> None:
        with self._lock:
            self._local.is_worker = False
            self._workers -= 1

    def _work(self) -> None:
        self._local.is_worker = True
        while self._local.is_worker:
            with self._lock:
                if not self._jobs:
                    self._retire()
                    return
                job = self._jobs.popleft()
            _run(job)


class CircuitBreaker:
    """Lets queued requests fail together in an outage, instead of timing out one after another.

    After `threshold` failures in a row, the requests that were queued before the last failure are
    not sent. A request that is queued later is always sent, so the breaker needs no reset.
    """

    def __init__(self, threshold: int) -> None:
        self._threshold = threshold
        self._failures_in_a_row = 0
        self._failed_at = -math.inf
        self._error: Error | None = None

    def record(self, error: Error | None) -> None:
        """Records the result of a request. A rejection shows that the registry is available."""
        if error and error.retryable:
            self._failures_in_a_row += 1
            self._failed_at = time.monotonic()
            self._error = error
        else:
            self._failures_in_a_row = 0

    def outage_since(self, queued_at: float) -> Error | None:
        """Returns the latest error if a request that was queued at that time should not be sent."""
        is_open = self._failures_in_a_row >= self._threshold and self._failed_at > queued_at
        return self._error if is_open else None


class _Timer(NamedTuple):
    due: float
    #: Breaks ties between equal times, because jobs cannot be compared.
    order: int
    job: Job


class _Timers:
    """The timers of this process. Their thread runs exactly while a timer is pending or running."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._heap: list[_Timer] = []
        self._order = itertools.count()
        self._thread: threading.Thread | None = None

    def add(self, delay: float, job: Job) -> None:
        with self._lock:
            self._thread = self._thread or background.start("timers", self._work)
            heapq.heappush(self._heap, _Timer(time.monotonic() + delay, next(self._order), job))
            self._changed.notify()

    def _work(self) -> None:
        while job := self._wait_for_job():
            _run(job)

    def _wait_for_job(self) -> Job | None:
        with self._lock:
            while self._heap:
                left = self._heap[0].due - time.monotonic()
                if left <= 0:
                    return heapq.heappop(self._heap).job
                self._changed.wait(left)
            self._thread = None
            return None


_timers = PerProcess(_Timers)


def call_later(delay: float, job: Job) -> None:
    """Runs a job after `delay` seconds. It must not block, because all timers share a thread."""
    _timers.get().add(delay, job)


def spawn(name: str, job: Job) -> None:
    """Runs a job in a new thread. If none can be started, as during interpreter shutdown, it
    borrows the thread of the timers, or else the calling thread."""
    try:
        background.start(name, job)
    except RuntimeError:
        try:
            call_later(0, job)
        except RuntimeError:
            _run(job)


def _run(job: Job) -> None:
    try:
        job()
    except Exception:
        # Other jobs depend on this thread.
        background.log(logging.ERROR, f"A background job failed:\n{traceback.format_exc()}")
