"""The clock on which leases are measured.

A lease expires at the servers even while this machine is suspended, so `time.monotonic` does not
fit. The timeouts of requests do use `time.monotonic`. Never compare the readings of the two clocks.
"""

import sys
import time


def now() -> float:
    """Returns the time in seconds, on a clock that keeps running while the machine is suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        # On macOS, time.monotonic() stops during sleep.
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()
