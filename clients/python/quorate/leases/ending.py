"""Revokes leases and deletes their entries. What fails here continues in `cleanup`."""

from __future__ import annotations

import functools
import logging
import math
import time
from typing import TYPE_CHECKING, Callable

from ..entries import Entry, entry_path
from ..errors import Error, OutcomeUnknown
from ..runtime.background import log
from ..transport.connection import Request, segment
from ..transport.response import LEASE_GONE
from .bindings import Binding
from .broadcast import Broadcast
from .cleanup import Orphan, is_undecided

if TYPE_CHECKING:
    from .lease import Lease

#: In `ap`, no server shows a lease this many seconds after its TTL has ended.
EXPIRY_MARGIN = 2.0


def revoke(lease: Lease, queued_at: float = math.inf) -> None:
    """Revokes the current and former leases, or else keeps trying in the background."""
    lifetime = lease.ttl + EXPIRY_MARGIN if lease._client.mode == "ap" else math.inf
    until = min(queued_at, time.monotonic()) + lifetime
    if time.monotonic() >= until:
        return

    with lease._lock:
        attempt = functools.partial(_revoke, lease, lease._leases(), lease._bound.copy(), queued_at)

    breaker = lease._resources.release_breaker
    error = breaker.outage_since(queued_at)
    if not error:
        try:
            attempt()
        except Error as raised:
            error = raised
            log(logging.INFO, f"{lease._subject()} could not be revoked: {error}")
        breaker.record(error)

    if error and is_undecided(error):
        lease._resources.cleanup.add(attempt, until, is_urgent=not lease._is_membership)


def _revoke(lease: Lease, ids: list[str], bindings: list[Binding], queued_at: float) -> None:
    client = lease._client
    deadline = time.monotonic() + client.timeout
    if client.mode == "ap":
        if not lease._resources.shortcut.revoke(client, ids, queued_at):
            Broadcast(client, deadline).revoke(ids, bindings)
    else:
        # A member stays on a former lease that has survived an outage, until it has rejoined.
        while ids:
            request = Request("DELETE", f"leases/{segment(ids[0])}")
            result = client.call_timed(request, bool, deadline - time.monotonic()).result
            if isinstance(result, Error) and result.code not in LEASE_GONE:
                raise result
            # A later attempt continues where this one has stopped.
            del ids[0]
    lease._is_revoked = True


def delete(lease: Lease, entry: Entry, binding: Binding | None = None) -> bool:
    """Deletes an entry of a lease. In `ap`, also deletes the binding's former grants. If no server
    responds, raises `OutcomeUnknown` and keeps trying in the background."""
    attempt = functools.partial(_delete, lease, entry, binding)
    try:
        return attempt(time.monotonic() + lease._client.timeout)
    except Error as error:
        if not is_undecided(error):
            raise
        delete_later(lease, entry, attempt)
        raise OutcomeUnknown(*error.args) from error


def _delete(lease: Lease, entry: Entry, binding: Binding | None, deadline: float) -> bool:
    client = lease._client
    path = entry_path(entry)
    if client.mode == "cp":
        # A twin's takeover keeps the membership's fencing token, so check the lease too.
        if entry.group:
            entry = client.get(path, deadline - time.monotonic()) or entry
        return lease._is_own(entry) and client.end(path, entry.token, deadline - time.monotonic())

    if not lease._is_own(entry):
        return False
    broadcast = Broadcast(client, deadline)
    if not broadcast.has_twin(path, entry, lease._leases()):
        return broadcast.end(path, entry.token, [*binding.tokens] if binding else [])
    if entry.lease and (not binding or binding.token is not None):
        # Deleting by fencing token would also delete the twin's grant. Replace the lease
        # instead, and let our grant expire with the old lease.
        lease._invalidate(entry.lease)
    return False


def delete_later(lease: Lease, entry: Entry, attempt: Callable[[float], object]) -> None:
    """Repeats a deletion, which takes a deadline. The lease would keep the entry alive forever."""
    path = entry_path(entry)

    def unless_bound_again(deadline: float) -> None:
        binding = lease._bound.by_path.get(path)
        if not binding or binding.entry is entry:
            attempt(deadline)

    def retry() -> None:
        orphan.delete(time.monotonic() + lease._client.timeout)
        with lease._lock:
            del lease._bound.orphans[orphan]

    orphan = Orphan(unless_bound_again)
    with lease._lock:
        lease._bound.orphans[orphan] = path
    lease._resources.cleanup.add(retry, is_urgent=bool(entry.name))


def finish_deleting(lease: Lease, path: str, deadline: float) -> None:
    """Completes the pending deletions of an entry, so that the lease can bind it again."""
    for orphan, its_path in lease._bound.orphans.copy().items():
        if its_path == path:
            orphan.delete(deadline)
