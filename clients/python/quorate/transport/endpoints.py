"""Keeps a client's servers in order of preference, which all of its requests share.

The *current* server comes first, then untried servers, and then failed servers, with the oldest
failure first. So after a request has timed out at one server, the next request starts at another.

The order is stored in each endpoint's `rank`, and the lowest rank wins. An untried server has rank
0. A counter gives a failed server the highest rank so far, and a new current server the lowest,
which is negative. For example, if A fails and B then responds, the ranks are B -2, C 0 and A 1.

Each request also has its own `tries`, which count its failures at each server. They take priority
over the ranks, so a request goes through the servers in *rounds*, and tries each once per round.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Iterable
from typing import Callable

from ..runtime import background
from ..runtime.steps import Steps, wait_for
from .connection import Origin
from .endpoint import Endpoint
from .hosts import Host
from .probe import find_responsive
from .response import Health
from .search import SEARCH_TIMEOUT, SEARCH_WAIT_MAX, Search, is_leader

#: With at most this many seconds left, an attempt gets all of them, because half would not suffice.
SPLIT_MIN = 0.2
#: The seconds between a busy client's searches for the leader. A result is used for twice as long.
LEADER_PERIOD = 2.0


class Endpoints:
    """All endpoints of a client. It is thread-safe.

    The client keeps its current server until that server fails or another one is healthier. A late
    response or a watch event from the previous server does not switch the client back.
    """

    def __init__(self, origins: Iterable[Origin]) -> None:
        self.hosts = [Host(origin) for origin in origins]
        #: The seconds that the latest write's successful attempt took, or its longest attempt if
        #: the write failed.
        self.write_time = 0.0
        #: The seconds that the latest request took, unless a server could hold it.
        self.request_time: float | None = None
        #: True if a request has failed after a timeout, so that the next one begins with probes.
        self.needs_probes = False
        self._ranks = itertools.count(1)
        self._search: Search | None = None
        #: The result of the last search for the leader, and the start of that search.
        self._leader: Endpoint | None = None
        self._leader_sought_at = -math.inf

    def __len__(self) -> int:
        return len(self.known())

    def known(self) -> list[Endpoint]:
        """Returns the endpoints of all hosts, in the configured order."""
        return [endpoint for host in self.hosts for endpoint in host.endpoints]

    def pick(
        self, tries: Counter[Endpoint], deadline: float, prefers_leader: bool = False
    ) -> Steps[Endpoint]:
        """Returns the endpoint to try next. This may have to wait for a DNS lookup."""
        leader = self._recent_leader() if prefers_leader else None

        def order(endpoint: Endpoint) -> tuple[int, bool, int]:
            return tries[endpoint], endpoint is not leader, endpoint.rank

        for host in self.hosts:
            host.refresh()

        # The lookup may replace the host's endpoints, so the final choice comes after it.
        host = min(self.hosts, key=lambda host: min(map(order, host.endpoints)))
        yield from host.wait(self.attempt_deadline(deadline))
        return min(host.endpoints, key=order)

    def look_for_leader(self) -> None:
        """Finds the leader in the background, unless that was done recently (protocol H13)."""
        if time.monotonic() - self._leader_sought_at < LEADER_PERIOD or len(self) < 2:
            return
        self._leader = self._recent_leader()
        self._leader_sought_at = time.monotonic()

        def search() -> None:
            # Usually the leader is the same as before, and the followers need not be asked.
            known = sorted(self.known(), key=lambda each: (each is not self._leader, each.rank))
            self._leader = next(filter(is_leader, known), None)

        # If no thread can be started, the followers go on forwarding.
        with contextlib.suppress(RuntimeError):
            background.start("search", search)

    def _recent_leader(self) -> Endpoint | None:
        is_recent = time.monotonic() - self._leader_sought_at < 2 * LEADER_PERIOD
        return self._leader if is_recent else None

    def rounds(self, tries: Counter[Endpoint]) -> int:
        """Returns the number of complete rounds that a request has made."""
        return min(tries[endpoint] for endpoint in self.known())

    def current(self) -> Endpoint | None:
        """Returns the current server, or None if no server has responded since it failed."""
        first = min(self.known(), key=lambda endpoint: endpoint.rank)
        return first if first.rank < 0 else None

    def health(self) -> Health:
        """Returns the health of the current server, or the worst value if there is none."""
        current = self.current()
        return current.health if current else Health.NO_MAJORITY

    def mark_responded(self, endpoint: Endpoint) -> None:
        """Makes a server the current one, unless there already is a current server."""
        if not self.current():
            endpoint.rank = -next(self._ranks)

    def mark_failed(self, endpoint: Endpoint) -> None:
        """Moves a server to the end of the order, and makes its DNS lookup due sooner."""
        endpoint.rank = next(self._ranks)
        if endpoint is self._leader:
            self._leader = None
        for host in self.hosts:
            host.has_failed |= host.origin is endpoint.origin

    def mark_abandoned(self, endpoint: Endpoint, began: float, patience: float) -> None:
        """Records that a caller has stopped waiting for an attempt. Such attempts add up, or
        callers that cancel early would never leave a silent server."""
        since = endpoint.unanswered_since = min(endpoint.unanswered_since, began)
        if time.monotonic() - since >= patience:
            endpoint.unanswered_since = math.inf
            endpoint.close_idle()
            self.mark_failed(endpoint)

    def attempt_deadline(self, deadline: float) -> float:
        """Returns the deadline for one attempt, which leaves time to try another server."""
        left = deadline - time.monotonic()
        if len(self) > 1 and left > SPLIT_MIN:
            return deadline - left / 2
        return deadline

    def cancel_deadline(self, deadline: float) -> float:
        """Returns when to cancel an attempt that is not hedged. The attempt gets enough time for a
        distant server, even if no time is then left for another server (protocol H10).
        """
        expected_by = time.monotonic() + 2 * self.write_time
        return min(max(self.attempt_deadline(deadline), expected_by), deadline)

    def skip_silent(
        self, tries: Counter[Endpoint], limit: float, is_obsolete: Callable[[], bool]
    ) -> Steps[None]:
        """Makes `pick` return the first server of this round that responds to a probe, if any.
        Gives up after `limit` seconds, or once `is_obsolete` returns true."""
        known = sorted(self.known(), key=lambda endpoint: endpoint.rank)
        rounds = min(tries[endpoint] for endpoint in known)
        # The last server is the one that has just timed out.
        candidates = [endpoint for endpoint in known[:-1] if tries[endpoint] == rounds]

        responsive = yield from find_responsive(candidates, limit, is_obsolete)
        if not responsive:
            return

        for skipped in candidates[: candidates.index(responsive)]:
            tries[skipped] += 1
            self.mark_failed(skipped)
            skipped.close_idle()

    def find_better(
        self, than: Health, timeout: float = math.inf, wait_max: float = SEARCH_WAIT_MAX
    ) -> Steps[bool]:
        """Fails over to the healthiest server after an unsure response. Returns true if the current
        server is now better than `than`.

        Concurrent callers share one search. Each waits for at most `timeout` seconds from now, and
        `wait_max` seconds from the start of the search, which may continue afterwards.
        """
        if self.health() <= than and len(self) > 1:
            search = self._search
            if not search or time.monotonic() - search.began > SEARCH_TIMEOUT:
                current = self.current()
                others = [endpoint for endpoint in self.known() if endpoint is not current]
                search = self._search = Search(others, self._switch_if_better)
            deadline = min(time.monotonic() + timeout, search.began + wait_max)
            yield from wait_for(search.ended, deadline)
        return self.health() > than

    def _switch_if_better(self, endpoint: Endpoint, health: Health) -> None:
        endpoint.health = health
        if health > self.health():
            endpoint.rank = -next(self._ranks)
