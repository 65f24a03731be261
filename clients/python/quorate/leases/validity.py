"""Tracks how long the client may rely on a lease. Callers pass in the current time.

The server keeps a lease's entries for at least `expires_in` after the last acknowledged keep-alive
was *sent*. The client therefore measures from the send time. It subtracts a safety margin, because
its clock may run slower than the server's.
"""

from __future__ import annotations

import sys
import time

#: The fraction of `expires_in` that the client relies on, which allows for 10% of clock drift.
TRUSTED = 0.9
#: The number of keep-alives per TTL, chosen so that one or two can be lost.
KEEP_ALIVES = 3
#: Maximum seconds between keep-alives, which bounds the time to notice a deleted name.
KEEP_ALIVE_PERIOD_MAX = 5.0


def now() -> float:
    """Returns the time in seconds, on a clock that keeps running while the machine is suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        # On macOS, time.monotonic() stops during sleep.
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


class Validity:
    """The validity of one lease. Expiry is permanent, because the holder may have acted on it."""

    def __init__(self, sent: float, expires_in: float) -> None:
        self.sent = sent
        self.until = sent + TRUSTED * expires_in
        self._is_over = False

    def renew(self, sent: float, expires_in: float) -> None:
        """Records the acknowledgement of a keep-alive that was sent at the time `sent`."""
        self.until = max(self.until, sent + TRUSTED * expires_in)
        self.sent = max(self.sent, sent)

    def end(self) -> None:
        """Invalidates the lease, for example because a server does not know it."""
        self._is_over = True

    def remaining(self, at: float) -> float:
        """Returns the number of seconds left at the time `at`, without another keep-alive."""
        if at >= self.until:
            self._is_over = True
        return 0.0 if self._is_over else self.until - at
