"""Server selection and failover. Each address of a host name is a separate endpoint."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import itertools
import math
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterable
from typing import Callable

from ..runtime import background
from .connection import Address, Endpoint, Health, Origin, Request, TransportError
from .probe import find_responsive

#: Seconds between DNS lookups of a host name that is in use, normally and after a failure.
LOOKUP_PERIOD = 5.0
LOOKUP_PERIOD_AFTER_FAILURE = 0.5
#: How long a request waits for a DNS lookup before it uses the known addresses, in seconds.
REFRESH_TIMEOUT = 0.1
#: The timeout of a search for a better server, and the minimum interval between two searches.
SEARCH_TIMEOUT = 1.0
#: Callers stop waiting this many seconds after a search has started, because servers may hang.
SEARCH_WAIT_MAX = 0.3
#: The longest backoff between two attempts, in seconds.
PAUSE_MAX = 0.5


class Host:
    """The endpoints of one URL.

    There is always at least one endpoint. Until a DNS lookup succeeds, it is a placeholder without
    an address, whose requests fail with the lookup's error. A failed lookup keeps the known
    addresses, so that leases survive a DNS outage.
    """

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.endpoints = [Endpoint(origin, None)]
        self.has_failed = False
        self._lookup_began = -math.inf
        self._resolved = threading.Event()
        try:
            ipaddress.ip_address(origin.host)
        except ValueError:
            return
        self._lookup_began = math.inf
        self._look_up(self._resolved)

    def refresh(self) -> None:
        """Starts a DNS lookup if one is due. Uses a thread, because the resolver has no timeout."""
        is_urgent = self.has_failed and self._resolved.is_set()
        period = LOOKUP_PERIOD_AFTER_FAILURE if is_urgent else LOOKUP_PERIOD
        if time.monotonic() - self._lookup_began < period:
            return
        resolved = self._resolved = threading.Event()
        self._lookup_began, self.has_failed = time.monotonic(), False
        try:
            background.start("lookup", lambda: self._look_up(resolved))
        except RuntimeError:
            # No thread can be started, so keep using the known addresses.
            resolved.set()

    def wait(self, deadline: float) -> None:
        """Waits for the current lookup, but only briefly if addresses are already known."""
        if self.endpoints[0].address:
            deadline = min(deadline, self._lookup_began + REFRESH_TIMEOUT)
        if not self._resolved.is_set():
            self._resolved.wait(deadline - time.monotonic())

    def _look_up(self, resolved: threading.Event) -> None:
        try:
            found = socket.getaddrinfo(self.origin.host, self.origin.port, type=socket.SOCK_STREAM)
            addresses = _interleave(
                Address(family, sockaddr) for family, _, _, _, sockaddr in found
            )
            known = {endpoint.address: endpoint for endpoint in self.endpoints}
            endpoints = [known.get(new) or Endpoint(self.origin, new) for new in addresses]
            self.endpoints = endpoints or self.endpoints
        except (OSError, UnicodeError) as error:
            self.endpoints[0].lookup_error = getattr(error, "strerror", None) or str(error)
        finally:
            resolved.set()


class Search:
    """One search for a better server. Probes run in parallel, because some servers may hang."""

    def __init__(self, endpoints: list[Endpoint], probe: Callable[[Endpoint], bool]) -> None:
        self.began = time.monotonic()
        #: Set once a sure server is found, or all probes have finished.
        self.ended = threading.Event()
        self._pending = set(endpoints)
        for endpoint in endpoints:
            # If no thread can be started, the next search tries again.
            with contextlib.suppress(RuntimeError):
                background.start("search", functools.partial(self._run_probe, endpoint, probe))

    def _run_probe(self, endpoint: Endpoint, probe: Callable[[Endpoint], bool]) -> None:
        is_found = probe(endpoint)
        self._pending.discard(endpoint)
        if is_found or not self._pending:
            self.ended.set()


class Endpoints:
    """All endpoints of a client, in order of preference. It is thread-safe.

    The current server comes first, then untried servers, and then failed servers, with the oldest
    failure first. So after a request has timed out at one server, the next request starts at
    another.

    The client keeps its current server until that server fails or another one is healthier. A late
    response or a watch event from the previous server does not switch the client back.
    """

    def __init__(self, origins: Iterable[Origin]) -> None:
        self.hosts = [Host(origin) for origin in origins]
        #: The seconds that the latest write's successful attempt took, or its longest attempt if
        #: the write failed.
        self.write_time = 0.0
        #: True if a request has failed after a timeout, so that the next one begins with probes.
        self.needs_probes = False
        self._clock = itertools.count(1)
        self._search: Search | None = None

    def __len__(self) -> int:
        return len(self.known())

    def pick(self, tries: Counter[Endpoint], deadline: float) -> Endpoint:
        """Returns the endpoint to try next. `tries` counts the caller's failures per endpoint."""

        def order(endpoint: Endpoint) -> tuple[int, int]:
            return tries[endpoint], endpoint.rank

        for host in self.hosts:
            host.refresh()
        host = min(self.hosts, key=lambda host: min(map(order, host.endpoints)))
        host.wait(self.attempt_deadline(deadline))
        return min(host.endpoints, key=order)

    def skip_silent(
        self, tries: Counter[Endpoint], limit: float, is_obsolete: Callable[[], bool]
    ) -> None:
        """Makes `pick` return the first server of this round that responds to a probe, if any."""
        known = sorted(self.known(), key=lambda endpoint: endpoint.rank)
        rounds = min(tries[endpoint] for endpoint in known)
        # The last server is the one that has just timed out.
        candidates = [endpoint for endpoint in known[:-1] if tries[endpoint] == rounds]

        responsive = find_responsive(candidates, limit, is_obsolete)
        if not responsive:
            return

        for skipped in candidates[: candidates.index(responsive)]:
            tries[skipped] += 1
            self.mark_failed(skipped)

    def attempt_deadline(self, deadline: float) -> float:
        """Returns the deadline for one attempt, which leaves time to try another server."""
        left = deadline - time.monotonic()
        return deadline - left / 2 if len(self) > 1 and left > 0.2 else deadline

    def cancel_deadline(self, deadline: float) -> float:
        """Returns when to cancel an attempt that is not hedged. The attempt gets enough time for a
        distant server, even if no time is then left for another server.
        """
        expected_by = time.monotonic() + 2 * self.write_time
        return min(max(self.attempt_deadline(deadline), expected_by), deadline)

    def current(self) -> Endpoint | None:
        """Returns the current server, or None if no server has responded since it failed."""
        first = min(self.known(), key=lambda endpoint: endpoint.rank)
        return first if first.rank < 0 else None

    def find_better(
        self, than: Health, timeout: float = math.inf, wait_max: float = SEARCH_WAIT_MAX
    ) -> bool:
        """Fails over to the healthiest server after an unsure response. Returns true if the current
        server is now better than `than`. The search may continue after this method returns.
        """
        if self.health() <= than and len(self) > 1:
            search = self._search
            if not search or time.monotonic() - search.began > SEARCH_TIMEOUT:
                current = self.current()
                others = [endpoint for endpoint in self.known() if endpoint is not current]
                search = self._search = Search(others, self._probe)
            search.ended.wait(min(timeout, search.began + wait_max - time.monotonic()))
        return self.health() > than

    def health(self) -> Health:
        """Returns the health of the current server, or the worst value if there is none."""
        current = self.current()
        return current.health if current else Health.NO_MAJORITY

    def _probe(self, endpoint: Endpoint) -> bool:
        """Switches to a server if it is better than the current one. Returns true if it is sure."""
        deadline = time.monotonic() + SEARCH_TIMEOUT
        try:
            # Every credential is allowed to list names, and only the response headers matter.
            response = endpoint.send(Request("GET", ""), "/v1/ap/names?limit=1", deadline, deadline)
        except TransportError:
            return False
        if response.status != 200:
            return False
        endpoint.health = response.health
        if response.health > self.health():
            endpoint.rank = -next(self._clock)
        return response.health is Health.SURE

    def mark_responded(self, endpoint: Endpoint) -> None:
        if not self.current():
            endpoint.rank = -next(self._clock)

    def mark_failed(self, endpoint: Endpoint) -> None:
        endpoint.rank = next(self._clock)
        for host in self.hosts:
            host.has_failed |= host.origin is endpoint.origin

    def pause(self, tries: Counter[Endpoint], is_overloaded: bool = False) -> float:
        """Returns the backoff before the next attempt: zero until every endpoint has been tried,
        and then exponential. Jitter keeps the clients of a failed server from retrying in step.
        Overloaded servers get the longest backoff from the start (protocol M6).
        """
        rounds = min(tries[endpoint] for endpoint in self.known())
        longest = PAUSE_MAX if is_overloaded else min(0.01 * 2 ** min(rounds, 16), PAUSE_MAX)
        return longest * random.uniform(0.5, 1) if rounds else 0.0

    def known(self) -> list[Endpoint]:
        return [endpoint for host in self.hosts for endpoint in host.endpoints]


def _interleave(addresses: Iterable[Address]) -> list[Address]:
    """Alternates IPv6 and IPv4, because a network may drop all packets of one family (RFC 8305)."""
    families: dict[int, list[Address]] = {}
    for address in dict.fromkeys(addresses):
        families.setdefault(address.family, []).append(address)
    return [
        address for turn in itertools.zip_longest(*families.values()) for address in turn if address
    ]
