"""Finds a responsive server after a timeout, so that timeouts do not add up (protocol H10).

A *probe* is a request that only checks whether a server responds. The probes start one after
another, and run in parallel. For example, if the first two candidates are silent, the third is
probed after 100 ms and wins, whereas a real request would have waited seconds for each of them.
"""

from __future__ import annotations

import contextlib
import functools
import queue
import time
from typing import Callable

from ..runtime import background
from .connection import TransportError
from .endpoint import Endpoint
from .request import PLAIN_GET

#: The head start of each probe over the next one, as in Happy Eyeballs (RFC 8305), in seconds. It
#: keeps the order of the servers, so that a silent server's clients do not all move to the nearest.
PROBE_DELAY = 0.05
#: The longest wait for a response to any probe, in seconds.
PROBE_TIMEOUT = 1.0


def find_responsive(
    candidates: list[Endpoint], limit: float, is_obsolete: Callable[[], bool]
) -> Endpoint | None:
    """Returns the first server that responds to a probe within `limit` seconds. Gives up early
    if `is_obsolete` returns true."""
    # Without a choice, a probe would only take time away from the request.
    if len(candidates) < 2:
        return None

    deadline = time.monotonic() + min(limit, PROBE_TIMEOUT)
    responsive: queue.SimpleQueue[Endpoint] = queue.SimpleQueue()
    unprobed = iter(candidates)
    not_failed = set(candidates)

    def probe(endpoint: Endpoint) -> None:
        try:
            send_probe(endpoint, deadline)
            responsive.put(endpoint)
        except TransportError:
            not_failed.remove(endpoint)

    while not_failed and time.monotonic() < deadline and not is_obsolete():
        if endpoint := next(unprobed, None):
            try:
                background.start("probe", functools.partial(probe, endpoint))
            except RuntimeError:
                # No thread can be started, so the request has to try the servers in turn.
                return None

        head_start = min(deadline - time.monotonic(), PROBE_DELAY)
        with contextlib.suppress(queue.Empty):
            return responsive.get(timeout=max(head_start, 0))
    return None


def send_probe(endpoint: Endpoint, deadline: float) -> None:
    """Raises `TransportError` unless the server responds in time."""
    # Any status counts, because a proxy may not forward this path.
    endpoint.send(PLAIN_GET, "/livez", deadline, deadline)
