"""Measures how far a stream is behind its server (protocol M4).

The server cannot see what is queued in proxies and sockets. That delay shows in heartbeats that
arrive further apart than they were sent, so the two clocks need not agree.
"""

from __future__ import annotations

import math

#: The age of a possibly missing change from which a stream is behind, in seconds.
BEHIND_AGE = 4.0


class LagMeter:
    """The heartbeats of one connection. All times are in seconds."""

    def __init__(self) -> None:
        #: The time at which the stream is behind, unless another heartbeat arrives first.
        self.current_until = -math.inf
        #: The server's and the client's time of the last heartbeat.
        self._last: tuple[float, float] | None = None
        #: The time by which that heartbeat has travelled longer than the fastest one.
        self._delay = 0.0

    def record(self, sent: float, lag: float, arrived: float) -> None:
        if self._last:
            # Without the allowance, a slow server clock would add up to a large delay over time.
            sent_apart = 1.01 * (sent - self._last[0])
            self._delay = max(self._delay + arrived - self._last[1] - sent_apart, 0)
        self._last = (sent, arrived)
        self.current_until = arrived + BEHIND_AGE - self._delay - lag
