"""Limits how many threads or tasks of this process try to acquire something at a time.

Thousands of tasks may wait for the same semaphore. A waiter in the registry needs a thread, a
connection and a lease, so only the first few queue there. The others wait in a local FIFO queue.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Hashable

from ..aio import Signal
from ..runtime.scheduling import Pool
from ..session import POOL_SIZE

#: The slots that have entered and not left, oldest first. Empty queues are removed.
_queues: dict[Hashable, list[Slot]] = {}
#: One lock for each process id, because a lock may be inherited in the locked state by a fork.
_locks: dict[int, threading.RLock] = {}


class AcquisitionPool(Pool):
    """The threads that acquire names and permits for the `async with` blocks of one client. An
    acquisition that has to wait detaches its thread, so that it does not hold up the others."""

    def __init__(self) -> None:
        super().__init__("block", POOL_SIZE)


class Slot:
    """A place in the queue for `key`, whose first `capacity` slots are admitted."""

    def __init__(self, key: Hashable, capacity: int) -> None:
        # A forked process must not wait for the threads of its parent.
        self._key = (os.getpid(), key, capacity)
        self._lock = _locks.setdefault(os.getpid(), threading.RLock())
        self._capacity = capacity
        self.admitted = Signal()

    def enter(self) -> None:
        """Joins the back of the queue. `admitted` is set once this slot is among the first."""
        with self._lock:
            queue = _queues.setdefault(self._key, [])
            queue.append(self)
            if len(queue) <= self._capacity:
                self.admitted.set()

    def close(self) -> None:
        """Leaves the queue. This is idempotent, and works if a signal has interrupted `enter`."""
        with self._lock:
            queue = _queues.get(self._key, [])
            if self in queue:
                queue.remove(self)

            # At most one slot has moved up among the admitted ones.
            if len(queue) >= self._capacity:
                queue[self._capacity - 1].admitted.set()
            if not queue:
                _queues.pop(self._key, None)
