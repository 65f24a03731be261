"""The pause between the attempts of a request or a stream."""

import random

#: The longest pause after one round is twice this many seconds. Each further round doubles it.
PAUSE_BASE = 0.01
#: The longest pause of all, in seconds.
PAUSE_MAX = 0.5
#: Maximum number of doublings, which keeps a long outage from overflowing a float.
DOUBLINGS_MAX = 16


def backoff(rounds: int, *, is_overloaded: bool = False) -> float:
    """Returns the seconds to wait once every server has failed `rounds` times."""
    # A server that has not been tried yet may well work.
    if not rounds:
        return 0.0

    # Overloaded servers get the longest pause from the start (protocol M6).
    if is_overloaded:
        longest = PAUSE_MAX
    else:
        longest = min(PAUSE_BASE * 2 ** min(rounds, DOUBLINGS_MAX), PAUSE_MAX)

    # Jitter keeps the clients of a failed server from retrying in step.
    return longest * random.uniform(0.5, 1)
