"""Revokes queued `ap` leases at one server, if that has the same effect as a broadcast."""

from __future__ import annotations

import json
import math
import threading
import time
from typing import TYPE_CHECKING, NamedTuple

from ..transport.connection import Endpoint, Request, Response, TransportError, segment

if TYPE_CHECKING:
    from ..client import Client

#: A revocation tries the shortcut only if it was queued for this many seconds, because a failed
#: shortcut delays the broadcast.
QUEUED_MIN = 0.1


class _Page(NamedTuple):
    """The ids of all live leases in a range. `last` is None if the range has no end."""

    after: str
    last: str | None
    ids: set[str]

    def covers(self, lease: str) -> bool:
        return self.after < lease and (self.last is None or lease <= self.last)


class Shortcut:
    """Saves most requests when thousands of members leave together (protocol H4).

    1. The current server catches up with all others, once for all leases that are queued by then.
       If it then does not list one of those leases, that lease is not alive at any server.
    2. It revokes each lease, and responds when all servers have confirmed the revocation.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._server: Endpoint | None = None
        self._caught_up_at = -math.inf
        self._failed_at = -math.inf
        self._pages: list[_Page] = []

    def revoke(self, client: Client, leases: list[str], queued_at: float) -> bool:
        """Revokes leases, given newest first. Returns false if they still need a broadcast."""
        count = len(client.endpoints)
        if count == 1 or time.monotonic() - queued_at < QUEUED_MIN:
            return False
        deadline = time.monotonic() + client.timeout / 4
        server = self._catch_up(client, count, queued_at, deadline)
        if not server:
            return False

        former = [one for one in leases[1:] if self._may_be_alive(client, server, one, deadline)]
        is_confirmed = _revoke_at(client, server, [leases[0], *former], count, deadline)
        if not is_confirmed:
            # The next catch-up shows whether the server still reaches the others.
            self._server = None
        return is_confirmed

    def _catch_up(
        self, client: Client, count: int, since: float, deadline: float
    ) -> Endpoint | None:
        """Returns a server that has all writes from before `since`."""
        with self._lock:
            server = client.endpoints.current()
            began = time.monotonic()
            if not server or began - self._failed_at < client.timeout:
                return None
            if server is self._server and self._caught_up_at > since:
                return server

            path = f"names?limit=1&consistency=quorum&r={count}"
            response = _send(client, server, "GET", path, deadline)
            # With fewer endpoints than servers, an endpoint may be a load balancer.
            has_all = response.headers.get("quorate-peers") == f"{count - 1}/{count - 1}"
            if response.status != 200 or not has_all:
                self._failed_at = time.monotonic()
                return None
            self._server, self._caught_up_at = server, began
            self._pages = []
            return server

    def _may_be_alive(self, client: Client, server: Endpoint, lease: str, deadline: float) -> bool:
        """Looks for a former lease in the list, where one page can rule out thousands of them."""
        with self._lock:
            if server is not self._server:
                return True
            if not any(page.covers(lease) for page in self._pages):
                after = lease[:-1]
                path = f"leases?limit=100&after={segment(after)}"
                response = _send(client, server, "GET", path, deadline)
                if response.status == 200:
                    body = json.loads(response.body)
                    ids = {listed["lease"] for listed in body["leases"]}
                    self._pages.append(_Page(after, body["next"], ids))
            return all(lease in page.ids for page in self._pages if page.covers(lease))


def _revoke_at(
    client: Client, server: Endpoint, leases: list[str], count: int, deadline: float
) -> bool:
    current, *former = [f"leases/{segment(lease)}" for lease in leases]
    for path in former:
        if _send(client, server, "DELETE", path, deadline).status not in (200, 404):
            return False
    # Operations are replicated in order, so this also confirms the former leases.
    response = _send(client, server, "DELETE", f"{current}?w={count}", deadline)
    return response.headers.get("quorate-acks") == f"{count}/{count}"


def _send(client: Client, server: Endpoint, method: str, path: str, deadline: float) -> Response:
    """Returns the response, or the status 0 if there is none."""
    try:
        target = client.path(path, deadline - time.monotonic())
        return server.send(Request(method, path), target, deadline, deadline)
    except TransportError:
        return Response(0, {}, b"")
