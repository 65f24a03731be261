"""Resolves the host name of a URL to endpoints, and keeps them current (protocol H8).

Each address of a host name counts as a server of its own. Lookups run in threads, because the
system's resolver has no timeout.
"""

from __future__ import annotations

import ipaddress
import itertools
import math
import socket
import threading
import time
from collections.abc import Iterable

from ..runtime import background
from ..runtime.steps import Steps, wait_for
from .connection import Address, Origin
from .endpoint import Endpoint

#: The seconds between DNS lookups of a host name that is in use, normally and after a failure.
LOOKUP_PERIOD = 5.0
LOOKUP_PERIOD_AFTER_FAILURE = 0.5
#: The seconds that a request waits for a DNS lookup before it uses the known addresses.
REFRESH_TIMEOUT = 0.1


class Host:
    """The endpoints of one URL.

    There is always at least one endpoint. Until a DNS lookup succeeds, it is a placeholder without
    an address, whose requests fail with the lookup's error. A failed lookup keeps the known
    addresses, so that leases survive a DNS outage.
    """

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.endpoints = [Endpoint(origin, None)]
        #: True if a request to one of the endpoints has failed since the last lookup began.
        self.has_failed = False
        self._lookup_began = -math.inf
        #: Set once the latest lookup has ended.
        self._resolved = threading.Event()

        # An IP address resolves without blocking, and never needs another lookup.
        if _is_ip_address(origin.host):
            self._lookup_began = math.inf
            self._look_up(self._resolved)

    def refresh(self) -> None:
        """Starts a DNS lookup if one is due."""
        is_urgent = self.has_failed and self._resolved.is_set()
        period = LOOKUP_PERIOD_AFTER_FAILURE if is_urgent else LOOKUP_PERIOD
        if time.monotonic() - self._lookup_began < period:
            return

        resolved = self._resolved = threading.Event()
        self._lookup_began = time.monotonic()
        self.has_failed = False
        try:
            background.start("lookup", lambda: self._look_up(resolved))
        except RuntimeError:
            # No thread can be started, so keep using the known addresses.
            resolved.set()

    def wait(self, deadline: float) -> Steps[None]:
        """Waits for the current lookup, but only briefly if addresses are already known."""
        if self.endpoints[0].address:
            deadline = min(deadline, self._lookup_began + REFRESH_TIMEOUT)
        return wait_for(self._resolved, deadline)

    def _look_up(self, resolved: threading.Event) -> None:
        try:
            found = socket.getaddrinfo(self.origin.host, self.origin.port, type=socket.SOCK_STREAM)
            addresses = _interleave(Address(family, sockaddr) for family, *_, sockaddr in found)

            # An address that is still listed keeps its endpoint, with its rank and connections.
            known = {endpoint.address: endpoint for endpoint in self.endpoints}
            endpoints = [known.get(new) or Endpoint(self.origin, new) for new in addresses]
            self.endpoints = endpoints or self.endpoints
        except (OSError, UnicodeError) as error:
            self.endpoints[0].lookup_error = getattr(error, "strerror", None) or str(error)
        finally:
            resolved.set()


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _interleave(addresses: Iterable[Address]) -> list[Address]:
    """Alternates IPv6 and IPv4, because a network may drop all packets of one family (RFC 8305)."""
    families: dict[int, list[Address]] = {}
    for address in dict.fromkeys(addresses):
        families.setdefault(address.family, []).append(address)

    interleaved: list[Address] = []
    for one_of_each in itertools.zip_longest(*families.values()):
        interleaved += [address for address in one_of_each if address]
    return interleaved
