"""How long a lease may be relied upon. The time is an argument.

What is bound to a lease stays for at least `expires_in` after the last acknowledged keep-alive was
*sent*. So the client counts from there, and it counts less, as its clock may run slower than the
server's.
"""

from __future__ import annotations

import sys
import time

#: The part of `expires_in` that is relied upon. Clocks may differ by a tenth.
TRUSTED = 0.9
#: Keep-alives within one ttl, so that one or two may be lost.
KEEP_ALIVES = 3
#: The longest time between two keep-alives, and so until a holder hears that its name was ended.
KEEP_ALIVE_PERIOD_MAX = 5.0


def now() -> float:
    """Returns the seconds on a clock that runs on while the machine sleeps."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        # time.monotonic() stands still there during sleep.
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


class Validity:
    """The validity of one lease. Once over, it stays over: its owner may have acted on that."""

    def __init__(self, sent: float, expires_in: float) -> None:
        self.sent = sent
        self.until = sent + TRUSTED * expires_in
        self._is_over = False

    def renew(self, sent: float, expires_in: float) -> None:
        """Takes in that a keep-alive was acknowledged, which was sent then."""
        self.until = max(self.until, sent + TRUSTED * expires_in)
        self.sent = max(self.sent, sent)

    def end(self) -> None:
        """Takes in that a server does not know the lease."""
        self._is_over = True

    def remaining(self, at: float) -> float:
        """Returns how many seconds are left if no keep-alive comes through any more."""
        self._is_over = self._is_over or at >= self.until
        return 0.0 if self._is_over else self.until - at
