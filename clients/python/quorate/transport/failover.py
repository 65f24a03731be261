"""Decides which server a request tries next, and whether the request may be retried.

A request tries the servers in order of preference, until one returns a definite result or the
deadline comes. Two things complicate that:

- Several servers may be silent, and the request has time to wait for only one of them. So after a
  timeout, it first sends cheap *probes*, and skips the servers that do not respond (protocol H10).
- One server may reject a client that the others accept. `Agreement` decides when such a rejection
  is final (protocol H9).
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Callable, TypeVar

from ..errors import Error
from ..runtime.steps import Steps
from .agreement import Agreement
from .backoff import backoff
from .endpoint import Endpoint
from .endpoints import Endpoints
from .probe import PROBE_DELAY, time_out_if_silent
from .request import Request
from .response import LOCAL_REJECTIONS, REJECTIONS_OF_ONE, TITLES, combine, error_rank

T = TypeVar("T")
#: The shortest time after which an attempt is overdue, in seconds.
OVERDUE_MIN = 0.15


class Attempts:
    """The attempts of one request. The caller alternates `next_server` and `retry_after`."""

    def __init__(self, endpoints: Endpoints, request: Request, deadline: float) -> None:
        self.agreement = Agreement(endpoints)
        self._endpoints = endpoints
        self._request = request
        self._began = time.monotonic()
        self._deadline = deadline

        #: The most informative error of each server, in the order in which they were asked.
        self._errors: dict[Endpoint, Error] = {}
        self._tries: Counter[Endpoint] = Counter()

        #: True if an earlier request has failed after a timeout.
        self._begins_with_probes = endpoints.needs_probes
        #: True if the next attempt follows a timeout.
        self._needs_probes = self._begins_with_probes
        #: True if any attempt of this request has timed out.
        self._has_timed_out = False

    def next_server(self, has_late_result: Callable[[], bool]) -> Steps[Endpoint]:
        """Returns the server to ask. A late result of a hedged attempt cuts the probes short."""
        if self._replaces_probe():
            return (yield from self._endpoints.pick(self._tries, time.monotonic() + PROBE_DELAY))

        # A rejection becomes final only after every server was asked, so none may be skipped.
        if self._needs_probes and not self.agreement.is_pending():
            # If all servers are slow, the first attempt needs most of the request's time.
            left = self._deadline - time.monotonic()
            limit = left / 2 if self._errors else left / 6
            yield from self._endpoints.skip_silent(self._tries, limit, has_late_result)
            if self._begins_with_probes:
                self._endpoints.needs_probes = False

        prefers_leader = self._request.is_shared
        return (yield from self._endpoints.pick(self._tries, self._deadline, prefers_leader))

    def watch_over(self, attempt: Steps[T], server: Endpoint) -> Steps[T]:
        """Makes an attempt leave a silent server early (protocol H10). Only the first one does so,
        so that a request succeeds on a network that has just become slow."""
        previous = self._endpoints.request_time
        if previous is None or self._errors or self._request.wait or len(self._endpoints) == 1:
            return attempt
        if not self._request.may_be_resent:
            return attempt
        return time_out_if_silent(attempt, server, max(4 * previous, OVERDUE_MIN))

    def hedge_time(self) -> float:
        """Returns when to ask another server too, if the next attempt has no response by then."""
        if self._replaces_probe():
            return min(time.monotonic() + PROBE_DELAY, self._deadline)
        return self._endpoints.attempt_deadline(self._deadline)

    def _replaces_probe(self) -> bool:
        """Returns true if the next attempt is a keep-alive that gets only the head start of a
        probe. A server may respond to probes and still be unable to renew a lease (protocol H10).
        """
        if not self._request.is_keep_alive or not self._has_timed_out:
            return False
        if self.agreement.is_pending():
            return False

        untried = [server for server in self._endpoints.known() if not self._tries[server]]
        return len(untried) > 1

    def retry_after(self, server: Endpoint, error: Error) -> float | None:
        """Records a failed attempt. Returns the backoff, or None if no attempt may follow."""
        self.record(server, error)
        # The other calls need the time that is left.
        if self._request.is_shared and error.code in REJECTIONS_OF_ONE:
            return None

        self.agreement.record(server, error)
        self._tries[server] += 1
        self._needs_probes = error.code == "timed_out"
        self._has_timed_out |= self._needs_probes

        # An error such as a bad request is not the server's fault, so the server keeps its rank.
        is_transport_error = error.code in TITLES
        if error.retryable or is_transport_error or error.outcome == "unknown":
            self._endpoints.mark_failed(server)

        may_retry = error.retryable or error.code in LOCAL_REJECTIONS
        if not may_retry or self.agreement.unanimous():
            return None

        # A keep-alive cannot afford the long pause that an overloaded server gets otherwise.
        is_overloaded = error.code == "overloaded" and not self._request.is_keep_alive
        pause = backoff(self._endpoints.rounds(self._tries), is_overloaded=is_overloaded)
        if time.monotonic() + pause >= self._deadline:
            # Otherwise every request could spend most of its time at the same slow server.
            first_asked = next(iter(self._errors))
            self._endpoints.mark_failed(first_asked)
            return None
        return pause

    def record(self, server: Endpoint, error: Error) -> None:
        """Keeps an error for `give_up`, unless the server has had a more informative one."""
        self._errors[server] = max(self._errors.get(server, error), error, key=error_rank)

    def note_duration(self) -> None:
        """Records how long this request has taken, by which the next one is overdue."""
        if not self._request.wait:
            self._endpoints.request_time = time.monotonic() - self._began

    def give_up(self) -> Error:
        """Returns the combined error, whose outcome is unknown if that of any attempt is."""
        self.note_duration()
        # Requests that keep failing take turns at probing, because on a slow network a request may
        # need all of its time.
        if self._has_timed_out and not self._begins_with_probes:
            self._endpoints.needs_probes = True
        return combine(self._errors.values())
