"""Judges by its handlers whether a worker should get shards. Callers pass in the time.

A handler may fail because of its shard, and would then fail at any worker. But if a worker fails on
as many different shards as its share, and has no handler that kept running meanwhile, the worker
itself is probably broken. It then counts as *failing* for a *pause*, in which ready workers take
its shards. The pause doubles if the worker soon fails again.
"""

from __future__ import annotations

import heapq
import math

#: Failures of handlers count for this many seconds.
FAILURE_WINDOW = 60.0
#: The first and the longest time for which a worker is failing, in seconds.
PAUSE_MIN = 30.0
PAUSE_MAX = 300.0
#: A handler that runs for this many seconds shows that a failure of the whole pool is over.
RECOVERY_TIME = 5.0


class Failures:
    """Distinguishes a worker whose handlers all fail from a worker with a few poisoned shards."""

    def __init__(self) -> None:
        #: The length of the current or latest pause, in seconds.
        self.pause = PAUSE_MIN
        self._pause_end = -math.inf
        #: The time of the last failure of each shard, by its index.
        self._failed_at: dict[int, float] = {}

    def is_failing(self, at: float) -> bool:
        return at < self._pause_end

    def recover(self, at: float, oldest_start: float) -> None:
        """Forgets the pause if a handler works again. This is for a pool without a ready worker,
        whose shares would otherwise keep going to workers that really are broken."""
        if at - oldest_start >= RECOVERY_TIME:
            self._pause_end = -math.inf

    def record(self, index: int, at: float, share: int, oldest_start: float) -> bool:
        """Records that a handler has failed, and returns true if the worker begins to fail.
        `oldest_start` is when the oldest running handler started, or infinity."""
        self._failed_at[index] = at

        # Look at the latest failures of as many different shards as the worker should have.
        needed = max(1, share)
        if len(self._failed_at) < needed:
            return False
        since = heapq.nlargest(needed, self._failed_at.values())[-1]

        # A handler that has outlived all those failures shows that the worker itself is fine.
        if at - since > FAILURE_WINDOW or oldest_start < since:
            return False

        self._failed_at.clear()
        begins = not self.is_failing(at)
        if begins:
            is_repeated = at - self._pause_end < PAUSE_MAX
            self.pause = min(2 * self.pause, PAUSE_MAX) if is_repeated else PAUSE_MIN
        self._pause_end = at + self.pause
        return begins
