"""Revokes queued `ap` leases at one server, if that has the same effect as a broadcast.

A broadcast sends each revocation to every server, for the current lease and for each former lease.
When thousands of members leave together, this shortcut saves most of those requests (protocol H4):

1. The current server catches up with all others, once for all leases that are queued by then. If it
   then does not list one of those leases, that lease is not alive at any server.
2. That server revokes each lease, and responds when all servers have confirmed the revocation.

If either step fails, the caller falls back to a broadcast.
"""

from __future__ import annotations

import json
import math
import threading
import time
from typing import NamedTuple

from ..encoding import segment
from ..runtime.steps import run
from ..transport.connection import TransportError
from ..transport.endpoint import Endpoint
from ..transport.request import Request
from ..transport.response import Response
from ..transport.transport import Transport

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
    """The result of the latest catch-up, which all queued revocations of a client share."""

    def __init__(self) -> None:
        #: Held during a request, so that other threads wait for its result instead of repeating it.
        self._lock = threading.Lock()
        #: The server that has all writes from before `_caught_up_at`.
        self._server: Endpoint | None = None
        self._caught_up_at = -math.inf
        self._failed_at = -math.inf
        #: The parts of that server's list of leases that were read since it has caught up.
        self._pages: list[_Page] = []

    def revoke(self, client: Transport, leases: list[str], queued_at: float) -> bool:
        """Revokes leases, given newest first. Returns false if they still need a broadcast."""
        count = len(client.endpoints)
        if count == 1 or time.monotonic() - queued_at < QUEUED_MIN:
            return False

        # Most of the timeout has to be left for the broadcast.
        deadline = time.monotonic() + client.timeout / 4
        server = self._catch_up(client, count, queued_at, deadline)
        if not server:
            return False

        current, *former = leases
        former = [lease for lease in former if self._may_be_alive(client, server, lease, deadline)]
        is_confirmed = _revoke_at(client, server, current, former, count, deadline)
        if not is_confirmed:
            # The next catch-up shows whether the server still reaches the others.
            self._server = None
        return is_confirmed

    def _catch_up(
        self, client: Transport, count: int, since: float, deadline: float
    ) -> Endpoint | None:
        """Returns a server that has all writes from before `since`, if all `count` respond."""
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

            self._server = server
            self._caught_up_at = began
            self._pages = []
            return server

    def _may_be_alive(
        self, client: Transport, server: Endpoint, lease: str, deadline: float
    ) -> bool:
        """Looks for a former lease in the list, where one page can rule out thousands of them."""
        with self._lock:
            if server is not self._server:
                return True

            if not any(page.covers(lease) for page in self._pages):
                # A prefix of the id sorts just before the id, so the page includes the lease.
                after = lease[:-1]
                path = f"leases?limit=100&after={segment(after)}"
                response = _send(client, server, "GET", path, deadline)
                if response.status == 200:
                    body = json.loads(response.body)
                    ids = {listed["lease"] for listed in body["leases"]}
                    self._pages.append(_Page(after, body["next"], ids))

            # If no page covers the lease, the lease may be alive.
            return all(lease in page.ids for page in self._pages if page.covers(lease))


def _revoke_at(
    client: Transport,
    server: Endpoint,
    current: str,
    former: list[str],
    count: int,
    deadline: float,
) -> bool:
    """Returns true if all `count` servers have confirmed the revocations."""
    for lease in former:
        response = _send(client, server, "DELETE", f"leases/{segment(lease)}", deadline)
        if response.status not in (200, 404):
            return False

    # Operations are replicated in order, so this also confirms the former leases.
    response = _send(client, server, "DELETE", f"leases/{segment(current)}?w={count}", deadline)
    return response.headers.get("quorate-acks") == f"{count}/{count}"


def _send(client: Transport, server: Endpoint, method: str, path: str, deadline: float) -> Response:
    """Returns the response, or the status 0 if there is none."""
    try:
        target = client.path(path, deadline - time.monotonic())
        return run(server.send(Request(method, path), target, deadline, deadline))
    except TransportError:
        return Response(0, {}, b"")
