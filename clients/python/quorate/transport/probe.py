"""Finds a responsive server after a timeout, so that timeouts do not add up (protocol H10).

A *probe* is a request that only checks whether a server responds. The probes start one after
another, and run in parallel. For example, if the first two candidates are silent, the third is
probed after 100 ms and wins, whereas a real request would have waited seconds for each of them.
"""

from __future__ import annotations

import contextlib
import socket
import time
from typing import Callable, TypeVar

from ..runtime.steps import Race, Steps, Wait, sleep
from .connection import TransportError
from .endpoint import Endpoint
from .request import PLAIN_GET

T = TypeVar("T")
#: The head start of each probe over the next one, as in Happy Eyeballs (RFC 8305), in seconds. It
#: keeps the order of the servers, so that a silent server's clients do not all move to the nearest.
PROBE_DELAY = 0.05
#: The longest wait for a response to any probe, in seconds.
PROBE_TIMEOUT = 1.0


def find_responsive(
    candidates: list[Endpoint], limit: float, is_obsolete: Callable[[], bool]
) -> Steps[Endpoint | None]:
    """Returns the first server that responds to a probe within `limit` seconds. Gives up early
    if `is_obsolete` returns true."""
    # Without a choice, a probe would only take time away from the request.
    if len(candidates) < 2:
        return None

    deadline = time.monotonic() + min(limit, PROBE_TIMEOUT)
    unprobed = candidates.copy()
    next_at = 0.0

    def probe(endpoint: Endpoint) -> Steps[Endpoint | None]:
        try:
            yield from send_probe(endpoint, deadline)
        except TransportError:
            return None
        return endpoint

    probes: Race[Endpoint | None] = Race()
    with probes:
        while (unprobed or probes.running) and time.monotonic() < deadline and not is_obsolete():
            if time.monotonic() >= next_at:
                next_at = time.monotonic() + PROBE_DELAY
                if unprobed:
                    probes.advance(probe(unprobed.pop(0)))

            yield from probes.wait(Wait(min(next_at, deadline)))
            if responsive := next(filter(None, probes.finished), None):
                return responsive
    return None


def time_out_if_silent(attempt: Steps[T], server: Endpoint, overdue_after: float) -> Steps[T]:
    """Runs an attempt. If it takes `overdue_after` seconds, and its server then does not respond
    to a probe within that time either, raises `socket.timeout` wherever the attempt is waiting. A
    server that only waits for a disk or an election therefore keeps its whole share."""

    def is_silent() -> Steps[bool]:
        yield from sleep(overdue_after)
        try:
            yield from send_probe(server, time.monotonic() + overdue_after)
        except TransportError as broken:
            return broken.code == "timed_out"
        return False

    checks: Race[bool] = Race()
    with checks, contextlib.closing(attempt):
        checks.advance(is_silent())
        try:
            while True:
                wait = next(attempt)
                if checks.finished and checks.finished.pop():
                    wait = attempt.throw(socket.timeout())
                yield from checks.wait(wait)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]


def send_probe(endpoint: Endpoint, deadline: float) -> Steps[None]:
    """Raises `TransportError` unless the server responds in time."""
    # Any status counts, because a proxy may not forward this path.
    yield from endpoint.send(PLAIN_GET, "/livez", deadline, deadline)
