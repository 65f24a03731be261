"""The choice of a server. Every address of a host name is an endpoint of its own."""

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

from . import background
from .connection import Address, Broken, Endpoint, Origin, Request, Standing

#: A name that is in use is looked up again after so many seconds; sooner once an address failed.
LOOKUP_PERIOD = 5.0
LOOKUP_PERIOD_AFTER_FAILURE = 0.5
#: A call waits so long for new addresses before it uses those that it knows.
REFRESH_TIMEOUT = 0.1
#: The longest that a search for a better server takes, and the least time between two searches.
SEARCH_TIMEOUT = 1.0
#: A caller waits for a search only until it is so many seconds old, as some servers may hang.
SEARCH_WAIT_MAX = 0.25


class Host:
    """The endpoints of one URL.

    There is always at least one: until a lookup succeeds, one without an address, which fails with
    the lookup's error. A failed lookup keeps the known addresses, so leases outlive a fault of DNS.
    """

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.endpoints = [Endpoint(origin, None)]
        self.has_failed = False
        self._asked = -math.inf
        self._answered = threading.Event()
        try:
            ipaddress.ip_address(origin.host)
        except ValueError:
            return
        self._asked = math.inf
        self._look_up(self._answered)

    def refresh(self) -> None:
        """Starts a lookup if one is due. A thread does it, as the resolver knows no deadline."""
        is_urgent = self.has_failed and self._answered.is_set()
        period = LOOKUP_PERIOD_AFTER_FAILURE if is_urgent else LOOKUP_PERIOD
        if time.monotonic() - self._asked < period:
            return
        answered = self._answered = threading.Event()
        self._asked, self.has_failed = time.monotonic(), False
        try:
            background.start("lookup", lambda: self._look_up(answered))
        except RuntimeError:
            # No thread can be started. The known addresses still serve.
            answered.set()

    def wait(self, deadline: float) -> None:
        """Waits for the lookup that is under way."""
        if self.endpoints[0].address:
            deadline = min(deadline, self._asked + REFRESH_TIMEOUT)
        if not self._answered.is_set():
            self._answered.wait(deadline - time.monotonic())

    def _look_up(self, answered: threading.Event) -> None:
        try:
            found = socket.getaddrinfo(self.origin.host, self.origin.port, type=socket.SOCK_STREAM)
            addresses = _interleave(Address(family, place) for family, _, _, _, place in found)
            known = {endpoint.address: endpoint for endpoint in self.endpoints}
            endpoints = [known.get(new) or Endpoint(self.origin, new) for new in addresses]
            self.endpoints = endpoints or self.endpoints
        except (OSError, UnicodeError) as error:
            self.endpoints[0].lookup_error = getattr(error, "strerror", None) or str(error)
        finally:
            answered.set()


class Search:
    """One search for a better server. It asks all at once, so one that hangs hides no other."""

    def __init__(self, endpoints: list[Endpoint], probe: Callable[[Endpoint], bool]) -> None:
        self.began = time.monotonic()
        #: Set once a sure server is found, or all have been asked.
        self.ended = threading.Event()
        self._pending = set(endpoints)
        for endpoint in endpoints:
            # If no thread can be started, the next search tries again.
            with contextlib.suppress(RuntimeError):
                background.start("search", functools.partial(self._ask, endpoint, probe))

    def _ask(self, endpoint: Endpoint, probe: Callable[[Endpoint], bool]) -> None:
        is_found = probe(endpoint)
        self._pending.discard(endpoint)
        if is_found or not self._pending:
            self.ended.set()


class Endpoints:
    """All endpoints of a client. Any thread may use it.

    The client's server comes first, then those not asked yet, then those that failed longest ago.
    So a call that ran out of time at a silent server does not leave the next call there.

    The client stays with its server until that fails, or another one has a better standing. A
    late answer or a watch at the server before does not pull the client back.
    """

    def __init__(self, origins: Iterable[Origin]) -> None:
        self.hosts = [Host(origin) for origin in origins]
        self._clock = itertools.count(1)
        self._search: Search | None = None

    def __len__(self) -> int:
        return len(self.known())

    def pick(self, tries: Counter[Endpoint], deadline: float) -> Endpoint:
        """Returns the endpoint to ask next. `tries` counts the caller's own failures at each."""

        def order(endpoint: Endpoint) -> tuple[int, int]:
            return tries[endpoint], endpoint.rank

        for host in self.hosts:
            host.refresh()
        host = min(self.hosts, key=lambda host: min(map(order, host.endpoints)))
        host.wait(self.share(deadline))
        return min(host.endpoints, key=order)

    def share(self, deadline: float) -> float:
        """Returns the deadline of one try. A silent server must not use up the time in which
        another one would answer."""
        left = deadline - time.monotonic()
        return deadline - left / 2 if len(self) > 1 and left > 0.2 else deadline

    def current(self) -> Endpoint | None:
        """Returns the client's server, or None if none has answered since it last failed."""
        first = min(self.known(), key=lambda endpoint: endpoint.rank)
        return first if first.rank < 0 else None

    def find_better(
        self, than: Standing, timeout: float = math.inf, wait_max: float = SEARCH_WAIT_MAX
    ) -> bool:
        """Moves to the best server, after an unsure answer. Returns true if the client has one now
        that is better than `than`. The search goes on after this call has stopped waiting."""
        if self.standing() <= than and len(self) > 1:
            search = self._search
            if not search or time.monotonic() - search.began > SEARCH_TIMEOUT:
                current = self.current()
                others = [endpoint for endpoint in self.known() if endpoint is not current]
                search = self._search = Search(others, self._probe)
            search.ended.wait(min(timeout, search.began + wait_max - time.monotonic()))
        return self.standing() > than

    def standing(self) -> Standing:
        """Returns the standing of the client's server, or the worst if it has none."""
        current = self.current()
        return current.standing if current else Standing.NO_MAJORITY

    def _probe(self, endpoint: Endpoint) -> bool:
        """Moves to a server if it is better than the client's. Returns true if it is sure."""
        deadline = time.monotonic() + SEARCH_TIMEOUT
        try:
            # Any credential may list, and the answer's header says what is needed.
            answer = endpoint.send(Request("GET", ""), "/v1/ap/names?limit=1", deadline, deadline)
        except Broken:
            return False
        if answer.status != 200:
            return False
        endpoint.standing = answer.standing
        if answer.standing > self.standing():
            endpoint.rank = -next(self._clock)
        return answer.standing is Standing.SURE

    def mark_answered(self, endpoint: Endpoint) -> None:
        if not self.current():
            endpoint.rank = -next(self._clock)

    def mark_failed(self, endpoint: Endpoint) -> None:
        endpoint.rank = next(self._clock)
        for host in self.hosts:
            host.has_failed |= host.origin is endpoint.origin

    def pause(self, tries: Counter[Endpoint]) -> float:
        """Returns the pause before the next try: none until every endpoint was asked, then longer
        ones. They are random, so that clients that have lost one server do not meet at the next."""
        rounds = min(tries[endpoint] for endpoint in self.known())
        return min(0.01 * 2 ** min(rounds, 16), 0.5) * random.uniform(0.5, 1) if rounds else 0.0

    def known(self) -> list[Endpoint]:
        return [endpoint for host in self.hosts for endpoint in host.endpoints]


def _interleave(addresses: Iterable[Address]) -> list[Address]:
    """Takes IPv6 and IPv4 in turn, as a network may drop all packets of one family (RFC 8305)."""
    families: dict[int, list[Address]] = {}
    for address in dict.fromkeys(addresses):
        families.setdefault(address.family, []).append(address)
    return [
        address for turn in itertools.zip_longest(*families.values()) for address in turn if address
    ]
