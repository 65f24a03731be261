"""Repeats failed releases in the background (protocol H12).

In `cp`, a new leader restores the full TTL of every lease. So after an outage, a holder would
otherwise wait for the lease that it has itself given up.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import threading
import time
from collections import deque
from typing import Callable, NamedTuple

from ..errors import Error, NotApplied
from ..runtime import background
from ..runtime.scheduling import Job

#: The longest pause after a failed attempt, in seconds.
PAUSE_MAX = 0.25


def is_undecided(error: Exception) -> bool:
    """Returns true if no server has responded definitively to a release."""
    return isinstance(error, Error) and (error.retryable or error.outcome == "unknown")


class _Pending(NamedTuple):
    release: Job
    #: The time of `time.monotonic` at which the release is dropped.
    until: float
    is_urgent: bool


class Cleanup:
    """The pending releases of one client. They do not delay the exit of the process.

    Each success adds a thread, and each failure ends one, except for the last. So a dead cluster
    gets one release at a time, however many are pending.
    """

    def __init__(self, threads_max: int) -> None:
        self._threads_max = threads_max
        self._threads = 0
        self._lock = threading.RLock()
        self._pending: deque[_Pending] = deque()

    def add(self, release: Job, until: float = math.inf, is_urgent: bool = False) -> None:
        """Repeats a release until a server responds, or until that time of the monotonic clock."""
        pending = _Pending(release, until, is_urgent)
        with self._lock:
            if is_urgent:
                self._pending.appendleft(pending)
            else:
                self._pending.append(pending)
            self._add_thread(limit=1)

    def _add_thread(self, limit: int) -> None:
        # Threads cannot be started during interpreter shutdown.
        with self._lock, contextlib.suppress(RuntimeError):
            if self._pending and self._threads < limit:
                background.start("cleanup", self._work)
                self._threads += 1

    def _work(self) -> None:
        while pending := self._take_or_retire():
            if _attempt(pending.release):
                self._add_thread(self._threads_max)
                continue

            # The cluster seems to be unavailable, so only the last thread keeps trying.
            with self._lock:
                self.add(pending.release, pending.until, pending.is_urgent)
                if self._threads > 1:
                    self._threads -= 1
                    return
            time.sleep(PAUSE_MAX * random.uniform(0.5, 1))

    def _take_or_retire(self) -> _Pending | None:
        """Returns the next release. If there is none, the calling thread no longer counts."""
        with self._lock:
            while self._pending:
                pending = self._pending.popleft()
                if time.monotonic() < pending.until:
                    return pending
            self._threads -= 1
            return None


def _attempt(release: Job) -> bool:
    """Returns false if the release has to be repeated."""
    try:
        release()
    except Exception as error:
        if is_undecided(error):
            return False
        level = logging.INFO if isinstance(error, Error) else logging.ERROR
        background.log(level, f"A release has failed, and is not repeated: {error}")
    return True


class Orphan:
    """An entry that was given up, but that its live lease may still keep in the registry.

    It must be deleted before the lease binds the same key again. The new entry would otherwise get
    the same fencing token, and a late deletion would remove it under its holder (protocol H6).
    """

    def __init__(self, delete: Callable[[float], object]) -> None:
        self._delete = delete
        #: Held during a deletion, so that none is still in flight when `delete` returns.
        self._lock = threading.Lock()
        self._is_decided = False

    def delete(self, deadline: float) -> None:
        """Raises an error unless a server has responded definitively, now or earlier."""
        if not self._lock.acquire(timeout=max(deadline - time.monotonic(), 0)):
            raise _still_releasing("timed_out", "")

        try:
            if not self._is_decided:
                self._delete(deadline)
        except Error as error:
            if is_undecided(error):
                raise _still_releasing(error.code, str(error)) from None
            background.log(logging.INFO, f"A release was rejected: {error}")
            self._is_decided = True
        else:
            self._is_decided = True
        finally:
            self._lock.release()


def _still_releasing(code: str, detail: str) -> Error:
    title = "An earlier release of this entry has not succeeded yet."
    return NotApplied(code, title, detail, retryable=True)
