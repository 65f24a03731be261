"""Failover: which server a request tries next, and whether it may be retried."""

from __future__ import annotations

import time
from collections import Counter
from typing import Callable

from ..errors import Error
from .agreement import Agreement
from .connection import Endpoint, Request
from .endpoints import Endpoints
from .probe import PROBE_DELAY
from .response import LOCAL_REJECTIONS, TITLES, error_rank


class Attempts:
    """The attempts of one request."""

    def __init__(self, endpoints: Endpoints, request: Request, deadline: float) -> None:
        self.agreement = Agreement(endpoints)
        self._endpoints = endpoints
        self._request = request
        self._deadline = deadline
        #: The most informative error of each server, in the order in which they were asked.
        self._errors: dict[Endpoint, Error] = {}
        self._tries: Counter[Endpoint] = Counter()
        self._begins_with_probes = endpoints.needs_probes
        #: True if the next attempt follows a timeout.
        self._needs_probes = self._begins_with_probes
        self._has_timed_out = False

    def next_server(self, has_late_result: Callable[[], bool]) -> Endpoint:
        """Returns the server to ask. A late result of a hedged attempt cuts the probes short."""
        if self._replaces_probe():
            return self._endpoints.pick(self._tries, time.monotonic() + PROBE_DELAY)

        # A rejection becomes final only after every server was asked, so none may be skipped.
        if self._needs_probes and not self.agreement.is_pending():
            # If all servers are slow, the first attempt needs most of the request's time.
            left = self._deadline - time.monotonic()
            limit = left / 2 if self._errors else left / 6
            self._endpoints.skip_silent(self._tries, limit, has_late_result)
            if self._begins_with_probes:
                self._endpoints.needs_probes = False

        return self._endpoints.pick(self._tries, self._deadline)

    def hedge_time(self) -> float:
        """Returns when to ask another server too, if the next attempt has no response by then."""
        if self._replaces_probe():
            return min(time.monotonic() + PROBE_DELAY, self._deadline)
        return self._endpoints.attempt_deadline(self._deadline)

    def _replaces_probe(self) -> bool:
        """Returns true if the next attempt is a keep-alive that gets only the head start of a
        probe. A server may respond to probes and still be unable to renew a lease (protocol H10).
        """
        if not (self._request.is_keep_alive and self._has_timed_out) or self.agreement.is_pending():
            return False

        untried = [server for server in self._endpoints.known() if not self._tries[server]]
        return len(untried) > 1

    def retry_after(self, at: Endpoint, error: Error) -> float | None:
        """Records a failed attempt. Returns the backoff, or None if no attempt may follow."""
        self.record(at, error)
        self.agreement.record(at, error)
        self._tries[at] += 1
        self._needs_probes = error.code == "timed_out"
        self._has_timed_out |= self._needs_probes
        if error.retryable or error.code in TITLES or error.outcome == "unknown":
            self._endpoints.mark_failed(at)

        may_retry = error.retryable or error.code in LOCAL_REJECTIONS
        if not may_retry or self.agreement.unanimous():
            return None

        is_overloaded = error.code == "overloaded" and not self._request.is_keep_alive
        wait = self._endpoints.pause(self._tries, is_overloaded)
        if time.monotonic() + wait >= self._deadline:
            # Otherwise every request could spend most of its time at the same slow server.
            self._endpoints.mark_failed(next(iter(self._errors)))
            return None
        return wait

    def record(self, at: Endpoint, error: Error) -> None:
        self._errors[at] = max(self._errors.get(at, error), error, key=error_rank)

    def give_up(self) -> Error:
        """Returns the combined error, whose outcome is unknown if that of any attempt is."""
        # Requests that keep failing take turns at probing, because on a slow network a request may
        # need all of its time.
        if self._has_timed_out and not self._begins_with_probes:
            self._endpoints.needs_probes = True

        first, *others = sorted(self._errors.values(), key=error_rank, reverse=True)
        first.others = tuple(others)
        return first
