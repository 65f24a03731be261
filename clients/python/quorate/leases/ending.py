"""Revokes leases and deletes their entries, despite faults (protocol H4 and H12).

In `cp`, one request is enough. In `ap`, each side of a partition may have a grant of this client,
so a release goes to all servers (see `broadcast`). A *release* is a revocation or a deletion.

A release that gets no definite result is repeated in the background (see `cleanup`). Such a late
request must not delete anything that is in use again, or that belongs to a twin, which is another
process with the same owner or member id.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
import time
from collections.abc import Mapping
from typing import Callable

from ..entries import Entry, entry_path
from ..errors import Error, OutcomeUnknown, Refused
from ..runtime import background
from ..runtime.background import log
from ..runtime.clock import now
from ..runtime.scheduling import CircuitBreaker, Pool
from ..session import POOL_SIZE
from ..transport.epoch import Epoch
from ..transport.request import Request
from ..transport.response import LEASE_GONE, read_deletion
from . import losses
from .bindings import Binding
from .broadcast import Broadcast
from .cleanup import Cleanup, Orphan, is_undecided
from .requests import revoke_request
from .shortcut import Shortcut
from .state import LeaseState

#: In `ap`, no server shows a lease this many seconds after its TTL has ended.
EXPIRY_MARGIN = 2.0


class _Releases:
    """The objects that all releases of one client share."""

    def __init__(self) -> None:
        self.pool = Pool("release", POOL_SIZE)
        self.breaker = CircuitBreaker(POOL_SIZE)
        self.shortcut = Shortcut()
        self.cleanup = Cleanup(POOL_SIZE)


def close(lease: LeaseState, timeout: float | None = None) -> None:
    """Stops the keep-alives and revokes the lease. With a timeout, another thread revokes it."""
    lease.abandon(losses.closed())
    if lease.is_foreign() or lease.is_revoked:
        return

    if timeout is None:
        revoke(lease)
    else:
        done = threading.Event()
        close_later(lease, done.set)
        done.wait(timeout)


def close_later(lease: LeaseState, done: Callable[[], object]) -> None:
    """Stops the keep-alives now, revokes the lease in the background, and then calls `done`."""
    if lease.is_foreign():
        done()
        return

    lease.abandon(losses.closed())
    queued_at = time.monotonic()
    allow_exit = background.delay_exit()

    def finish() -> None:
        try:
            if not lease.is_revoked:
                revoke(lease, queued_at)
        finally:
            allow_exit()
            done()

    # A successor may be waiting for a name, which therefore goes ahead of queued members.
    lease.client._shared(_Releases).pool.submit(finish, is_urgent=not lease.is_membership)


def close_with_client(leases: list[LeaseState]) -> None:
    """Revokes the leases of a client that is being closed, and waits for that. If work is running
    under a lease, the work is only asked to stop, and closes the lease when it has ended."""
    unused = []
    for lease in leases:
        if stop_work := lease.stop_work:
            stop_work()
        else:
            unused.append(lease)

    revoked = threading.Semaphore(0)
    for lease in unused:
        close_later(lease, revoked.release)
    for _ in unused:
        revoked.acquire()


def begin_work(lease: LeaseState, stop_work: Callable[[], object]) -> None:
    """Makes `Client.close` call `stop_work`, instead of revoking the lease under the work."""
    # `Client.close` sets its flag before it reads `stop_work`, so one side sees the other.
    lease.stop_work = stop_work
    raise_if_client_closed(lease)


def raise_if_client_closed(lease: LeaseState) -> None:
    """Closes a lease that a concurrent `Client.close` may have missed, and raises an error."""
    if lease.client._is_closed:
        close(lease, timeout=0)
        lease.client._check_open()


def revoke(lease: LeaseState, queued_at: float = math.inf) -> None:
    """Revokes the current and former leases, or else keeps trying in the background. `queued_at`
    is the time at which the revocation was queued, or infinity if it did not have to wait."""
    # In `cp`, a new leader restores the full TTL, so a revocation never becomes pointless.
    lifetime = lease.ttl + EXPIRY_MARGIN if lease.client.mode == "ap" else math.inf
    until = min(queued_at, time.monotonic()) + lifetime
    if time.monotonic() >= until:
        return

    with lease.lock:
        epochs = list(reversed(lease.epochs.values()))
        attempt = functools.partial(_revoke, lease, epochs, lease.bindings.copy(), queued_at)

    # In an outage, thousands of queued revocations must not time out one after another.
    releases = lease.client._shared(_Releases)
    error = releases.breaker.outage_since(queued_at)
    if not error:
        try:
            attempt()
        except Error as raised:
            error = raised
            log(logging.INFO, f"{lease.subject()} could not be revoked: {error}")
        releases.breaker.record(error)

    if error and is_undecided(error):
        releases.cleanup.add(attempt, until, is_urgent=not lease.is_membership)


def _revoke(
    lease: LeaseState, epochs: list[Epoch], bindings: list[Binding], queued_at: float
) -> None:
    """Makes one attempt to revoke leases, newest first. In `cp`, removes them from `epochs`."""
    client = lease.client
    deadline = time.monotonic() + client.timeout

    if client.mode == "ap":
        ids = [epoch.lease for epoch in epochs]
        if not client._shared(_Releases).shortcut.revoke(client, ids, queued_at):
            Broadcast(client, deadline).revoke(epochs, bindings)
    else:
        # A member stays on a former lease that has survived an outage, until it has rejoined.
        while epochs:
            request = revoke_request(epochs[0], _cause(lease, lease.closed_at))
            reply = client.call_timed(request, bool, deadline - time.monotonic())
            if isinstance(reply.result, Error) and reply.result.code not in LEASE_GONE:
                raise reply.result
            # A later attempt continues where this one has stopped.
            del epochs[0]

    lease.is_revoked = True


def _cause(lease: LeaseState, began_at: float) -> Mapping[str, str]:
    """Returns the headers that keep the history from calling a cleanup an orderly release."""
    return {"Quorate-Cause": "expiry"} if lease.was_overdue(began_at) else {}


def delete(lease: LeaseState, entry: Entry, binding: Binding | None = None) -> bool:
    """Deletes an entry of a lease. In `ap`, also deletes the binding's former grants. Returns false
    if the entry was already gone, or if a twin has it. If no server responds, raises
    `OutcomeUnknown` and keeps trying in the background."""
    if lease.client.mode == "cp":
        attempt = functools.partial(_delete_in_cp, lease, entry, _cause(lease, now()))
    else:
        attempt = functools.partial(_delete_in_ap, lease, entry, binding)

    try:
        return attempt(time.monotonic() + lease.client.timeout)
    except Error as error:
        if not is_undecided(error):
            raise
        delete_later(lease, entry, attempt)
        raise OutcomeUnknown(*error.args) from error


def _delete_in_cp(
    lease: LeaseState, entry: Entry, headers: Mapping[str, str], deadline: float
) -> bool:
    path = entry_path(entry)

    # A twin's takeover keeps the membership's fencing token, so check the lease too.
    if entry.group:
        entry = lease.client.get(path, deadline - time.monotonic()) or entry
    if not lease.is_own(entry):
        return False

    epoch = lease.epochs.get(entry.lease or "")
    request = Request("DELETE", f"{path}?token={entry.token}", None, headers, epoch)
    try:
        return lease.client.call(request, read_deletion, deadline - time.monotonic())
    except Refused as error:
        # The lease has ended, and the membership has moved to another lease.
        if error.code in LEASE_GONE:
            return False
        raise


def _delete_in_ap(
    lease: LeaseState, entry: Entry, binding: Binding | None, deadline: float
) -> bool:
    if not lease.is_own(entry):
        return False

    path = entry_path(entry)
    broadcast = Broadcast(lease.client, deadline)
    if not broadcast.has_twin(path, entry, lease.ids()):
        former = list(binding.tokens) if binding else []
        with lease.lock:
            lease.bindings.add_deleted([entry.token, *former])
        return broadcast.end(path, entry.token, former)

    # Deleting by fencing token would also delete the twin's grant. Replace the lease instead, and
    # let our grant expire with the former lease.
    may_have_grant = not binding or binding.token is not None
    if entry.lease and may_have_grant:
        lease.invalidate(entry.lease)
    return False


def delete_later(lease: LeaseState, entry: Entry, attempt: Callable[[float], object]) -> None:
    """Repeats a deletion in the background, because the lease would otherwise keep the entry alive
    forever. `attempt` takes a deadline."""
    path = entry_path(entry)

    def delete_unless_bound_again(deadline: float) -> None:
        binding = lease.bindings.get(path)
        if not binding or binding.entry is entry:
            attempt(deadline)

    orphan = Orphan(delete_unless_bound_again)
    with lease.lock:
        lease.bindings.orphans[orphan] = path

    def retry() -> None:
        orphan.delete(time.monotonic() + lease.client.timeout)
        with lease.lock:
            del lease.bindings.orphans[orphan]

    lease.client._shared(_Releases).cleanup.add(retry, is_urgent=bool(entry.name))


def delete_stray(lease: LeaseState, entry: Entry) -> None:
    """Deletes, in the background, an `ap` grant of the lease that the application does not hold."""
    if entry_path(entry) not in lease.bindings.orphans.values():
        delete_later(lease, entry, functools.partial(_delete_in_ap, lease, entry, None))


def finish_deleting(lease: LeaseState, path: str, deadline: float) -> None:
    """Completes the pending deletions of an entry, so that the lease can bind it again."""
    for orphan, orphan_path in lease.bindings.orphans.copy().items():
        if orphan_path == path:
            orphan.delete(deadline)
