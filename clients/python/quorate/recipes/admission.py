"""Local FIFO queues that limit how many threads or tasks do the same thing at a time."""

from __future__ import annotations

import os
import threading
from collections.abc import Hashable

from ..aio import Signal

#: The slots that have entered and not left, oldest first. Empty queues are removed.
_queues: dict[Hashable, list[Slot]] = {}
#: One lock for each process id, because a lock may be inherited in the locked state by a fork.
_locks: dict[int, threading.RLock] = {}


class Slot:
    """A place in the queue for `key`, whose first `capacity` slots are admitted."""

    def __init__(self, key: Hashable, capacity: int) -> None:
        # A forked process must not wait for the threads of its parent.
        self._key = (os.getpid(), key, capacity)
        self._lock = _locks.setdefault(os.getpid(), threading.RLock())
        self._capacity = capacity
        self.admitted = Signal()

    def enter(self) -> None:
        with self._lock:
            queue = _queues.setdefault(self._key, [])
            queue.append(self)
            if len(queue) <= self._capacity:
                self.admitted.set()

    def close(self) -> None:
        """Leaves the queue. This is safe to repeat, and if a signal has interrupted `enter`."""
        with self._lock:
            queue = _queues.get(self._key, [])
            if self in queue:
                queue.remove(self)
            if len(queue) >= self._capacity:
                queue[self._capacity - 1].admitted.set()
            if not queue:
                _queues.pop(self._key, None)
