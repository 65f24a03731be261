"""The requests that create and renew leases, and their responses. Nothing here has any state."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from ..encoding import segment
from ..errors import NotApplied, Refused
from ..runtime.steps import run
from ..transport.epoch import Epoch
from ..transport.request import Request
from ..transport.response import Health, Reply
from ..transport.search import SEARCH_WAIT_MAX
from ..transport.transport import Transport


class Created(NamedTuple):
    """A new lease, which lives for at least `expires_in` seconds from the time `sent`."""

    id: str
    sent: float
    expires_in: float
    incarnation: int | None


def create_lease(client: Transport, ttl: float, timeout: float | None = None) -> Created:
    """Creates a lease. If the server is unsure, briefly looks for a better one."""
    deadline = time.monotonic() + (math.inf if timeout is None else timeout)

    # The server chooses the id, so that a late duplicate cannot bring back a revoked lease.
    request = Request("POST", "leases", {"ttl_ms": round(ttl * 1000)})
    reply = client.call_timed(request, _read_created, timeout)

    if find_better_server(client, reply, deadline - time.monotonic()):
        # The better server may never learn of the first lease, which expires unused.
        reply = client.call_timed(request, _read_created, deadline - time.monotonic())

    lease_id, expires_in = reply.get()
    if client.mode == "cp" and reply.incarnation is None:
        # Such a cluster would ignore the lease's epochs, so a late attempt could undo a write.
        advice = "Run `quorate cluster upgrade` on 0.7.0 or later."
        raise NotApplied("outdated", "The cluster is too old for this client.", advice)
    return Created(lease_id, reply.sent, expires_in, reply.incarnation)


def _read_created(body: Mapping[str, Any]) -> tuple[str, float]:
    return str(body["lease"]), body["expires_in_ms"] / 1000


def find_better_server(
    client: Transport, reply: Reply[Any], timeout: float, wait_max: float = SEARCH_WAIT_MAX
) -> bool:
    """Returns true if the client has failed over to a better server than the reply's sender."""
    if reply.health is Health.SURE:
        return False
    return run(client.endpoints.find_better(reply.health, timeout, wait_max))


class Conflict(NamedTuple):
    """In `ap`, the record of a name that the lease has lost to a concurrent registration."""

    id: str
    name: str
    losing_token: str
    winning_owner: str


class KeepAliveResult(NamedTuple):
    """The response to a keep-alive."""

    #: The seconds for which the lease lives at least, from the time of the request.
    expires_in: float
    #: The digest of the fencing tokens that the server has for the lease (protocol H1).
    digest: int
    #: `ap`: the digest of the entries' revisions (protocol H11).
    meta_digest: int | None
    #: The fencing tokens from the request that the lease has permanently lost.
    ended: set[str]
    #: `ap`: the fencing tokens that this server neither lists nor knows to be deleted.
    unconfirmed: list[str]
    #: `ap`: the lost conflicts that the client has not acknowledged yet.
    conflicts: list[Conflict]

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> KeepAliveResult:
        conflicts = [
            Conflict(lost["id"], lost["name"], lost["loser"]["token"], lost["winner"]["owner"])
            for lost in body.get("lost", [])
        ]
        return cls(
            conflicts=conflicts,
            ended=set(body.get("ended", [])),
            unconfirmed=body.get("unconfirmed", []),
            digest=int(body["digest"], 16),
            meta_digest=int(body["meta_digest"], 16) if "meta_digest" in body else None,
            expires_in=body["expires_in_ms"] / 1000,
        )


def keep_alive_request(lease_id: str, body: Mapping[str, Any] | None = None) -> Request:
    return Request("POST", f"leases/{segment(lease_id)}/keepalive", body)


def keep_all_alive(
    client: Transport, ids: list[str], timeout: float
) -> Reply[list[KeepAliveResult | Refused]]:
    """Renews leases in one request, and returns one result for each, in the same order."""
    if len(ids) == 1:
        reply = client.call_keep_alive(keep_alive_request(ids[0]), KeepAliveResult.read, timeout)
        return Reply([reply.result], reply.sent, reply.health)

    request = Request("POST", "leases/keepalive", {"leases": ids})
    return client.call_keep_alive(request, functools.partial(_read_batch, ids), timeout)


def _read_batch(ids: list[str], body: Mapping[str, Any]) -> list[KeepAliveResult | Refused]:
    by_id = {result["lease"]: result for result in body["results"]}
    return [_read_batch_result(by_id[lease_id]) for lease_id in ids]


def _read_batch_result(result: Mapping[str, Any]) -> KeepAliveResult | Refused:
    if result["status"] == 200:
        return KeepAliveResult.read(result)
    detail = result.get("detail", "")
    rejection = Refused(result["code"], result["title"], detail, retryable=result["retryable"])
    rejection.yielded = result.get("yielded", False)
    return rejection


def revoke_request(epoch: Epoch, headers: Mapping[str, str] = {}) -> Request:
    return Request("DELETE", f"leases/{segment(epoch.lease)}", None, headers, epoch)
