"""Handles the response to a keep-alive, and replaces a lease that is gone (protocol H1 and H2).

A live lease may still have lost an entry, for example through a takeover. So each response has a
*digest*, which is a hash of the fencing tokens that the server has for the lease. Normally it
equals the client's digest, and the lease is renewed immediately. Otherwise the client first sends
its fencing tokens, and the server reports each missing one as:

- *ended*: the grant was deleted. A name is then lost, whereas a member rejoins.
- *unconfirmed*: this `ap` server has never seen the grant, so the entry is written again.

The renewer never runs two of the public functions for the same lease at the same time.
"""

from __future__ import annotations

import logging

from ..entries import name_path
from ..errors import Error, Refused
from ..runtime.background import log
from ..runtime.clock import now
from ..transport.response import Reply
from . import losses, repair
from .bindings import Binding, Digests
from .requests import KeepAliveResult, create_lease, keep_alive_request
from .state import LeaseState

#: Maximum number of fencing tokens that a server checks in one keep-alive.
TOKENS_MAX = 1000


def needs_check(lease: LeaseState, kept: KeepAliveResult, own_digest: int) -> bool:
    """Returns true if the lease may have lost an entry. `own_digest` is the client's digest from
    the time at which the keep-alive was sent."""
    if kept.conflicts:
        return True
    if kept.digest == own_digest:
        return False
    return Digests(kept.digest, own_digest) != lease.bindings.checked


def renew(lease: LeaseState, kept: KeepAliveResult, sent: float) -> None:
    """Extends a lease after a keep-alive that was sent at the time `sent`."""
    with lease.lock:
        # The response has come too late, and the holder may already have acted on the expiry.
        if not lease.is_alive():
            lease.keep_alive_in(0)
            return

        lease.validity.renew(sent, kept.expires_in)
        lease.is_expiry_logged = False

        # This is the common case, which has to be cheap with thousands of leases.
        is_meta_confirmed = lease.bindings.is_meta_confirmed_by(kept.meta_digest)
        if is_meta_confirmed and not lease.bindings.has_pending():
            lease.validity.confirm()
            lease.renewer.schedule(lease, lease.next_due())
            return

        lease.confirm_unless_name_missing()

    lease.renewer.schedule(lease, lease.next_due())
    _start_repair(lease, checks_meta=not is_meta_confirmed)


def check_and_renew(lease: LeaseState, kept: KeepAliveResult, sent: float) -> None:
    """Like `renew`, but first finds out which entries are missing. This needs further requests."""
    _handle_conflicts(lease, kept)
    _check_tokens(lease, kept.digest)
    renew(lease, kept, sent)

    # The server keeps reporting a conflict until the client acknowledges it.
    if lease.seen_conflicts:
        send_keep_alive(lease, tokens=[])


def _handle_conflicts(lease: LeaseState, kept: KeepAliveResult) -> None:
    lease.seen_conflicts = [conflict.id for conflict in kept.conflicts]
    for conflict in kept.conflicts:
        binding = lease.bindings.get(name_path(conflict.name))
        if binding and binding.token == conflict.losing_token:
            lease.lose_entry(binding, f"was taken by {conflict.winning_owner!r}")


def _check_tokens(lease: LeaseState, server_digest: int) -> None:
    """Finds and handles the fencing tokens that the server lacks."""
    with lease.lock:
        own_digest = lease.bindings.digest
        by_token = lease.bindings.by_token()

    tokens = list(by_token)
    is_complete = True
    for first in range(0, len(tokens), TOKENS_MAX):
        if lease.loss:
            return
        kept = send_keep_alive(lease, tokens[first : first + TOKENS_MAX]).get()
        is_complete &= kept.digest == server_digest and not kept.ended and not kept.unconfirmed
        for token in [*kept.ended, *kept.unconfirmed]:
            handle_missing(lease, by_token[token], token, has_ended=token in kept.ended)

    if is_complete:
        # The lease has entries that the client does not know, for example after a lost
        # response. Remember both digests to avoid repeating the check.
        lease.bindings.checked = Digests(server_digest, own_digest)


def send_keep_alive(lease: LeaseState, tokens: list[str]) -> Reply[KeepAliveResult]:
    """Asks the server about fencing tokens, and acknowledges conflicts. This does not extend the
    holder's deadline."""
    body = {}
    if tokens:
        body["tokens"] = tokens
    if lease.seen_conflicts:
        body["seen"] = lease.seen_conflicts
    request = keep_alive_request(lease.id, body or None)

    timeout = lease.validity.remaining(now()) or lease.client.timeout
    reply = lease.client.call_keep_alive(request, KeepAliveResult.read, timeout)
    if not isinstance(reply.result, Refused):
        _handle_conflicts(lease, reply.result)
    return reply


def handle_missing(lease: LeaseState, binding: Binding, token: str, *, has_ended: bool) -> None:
    """Marks an entry that the server does not list as either lost or due to be restored."""
    with lease.lock:
        # The application may have released the entry or bound it again during the request.
        if lease.loss or not lease.bindings.has(binding) or str(binding.token) != token:
            return

        if has_ended and binding.entry.name:
            # Registering the name again could undo an operator's work.
            lease.lose_entry(binding, "was unregistered or taken over")
        elif has_ended and binding.is_required:
            lease.lose_entry(binding, "was removed")
        else:
            # A removed member rejoins. An unconfirmed grant is repeated, because its server may
            # have crashed before replicating it.
            lease.bindings.set_grant(binding, None)


def handle_failure(lease: LeaseState, error: Exception) -> None:
    """Retries after a failed keep-alive or replacement, unless a rejection has ended the lease."""
    if isinstance(error, Refused) and not error.retryable and not lease.is_replaceable:
        if error.yielded:
            if not lease.lost():
                log(logging.WARNING, f"{lease.subject()}: {losses.yielded()}")
            lease.begin_yield()
            # Later keep-alives renew nothing, but still notice a revocation.
            lease.keep_alive_in(lease.period)
            return
        lease.is_rejected = True
        lease.abandon(losses.rejected(error))
    lease.retry_soon()


def handle_gone(lease: LeaseState, rejection: Refused) -> None:
    """Handles the response that the lease has expired or is unknown."""
    if lease.is_replaceable:
        lease.invalidate(lease.id)
    else:
        handle_failure(lease, rejection)


def replace(lease: LeaseState) -> None:
    """Creates a new lease in place of one that has ended, and starts restoring all entries."""
    assert lease.is_replaceable, "a lease that is lost when it expires must never be replaced"
    if lease.loss:
        return

    try:
        created = create_lease(lease.client, lease.ttl)
    except Error as error:
        if any(cause.code == "registry_full" for cause in (error, *error.others)):
            # The lost lease may have survived an outage, and then its members stay listed
            # until there is room (protocol H2). The client no longer relies on it.
            lease.client.call(keep_alive_request(lease.id), dict)
        raise

    with lease.lock:
        # A concurrent `close` has revoked the previous lease. The new one expires unused.
        if lease.loss:
            return

        validity = lease.validity.successor(created.sent, created.expires_in)
        lease.former.append(lease.id)
        lease.add_epoch(created)
        lease.id, lease.validity = created.id, validity
        lease.seen_conflicts = []

        # The new lease has no grants yet.
        for binding in lease.bindings.all():
            lease.bindings.set_grant(binding, None)
        lease.confirm_unless_name_missing()
        lease.changed.notify_all()

    lease.renewer.schedule(lease, lease.next_due())
    _start_repair(lease, is_urgent=True)


def _start_repair(lease: LeaseState, *, checks_meta: bool = False, is_urgent: bool = False) -> None:
    """Restores the pending entries, and with `checks_meta` also looks for outdated and stray ones.
    This is a separate job, so that restoring many entries does not delay keep-alives."""
    with lease.lock:
        lease_id = lease.id
        pending = lease.bindings.pending()
        if lease_id in lease.restoring or not (pending or checks_meta):
            return
        lease.restoring.add(lease_id)

    def restore() -> None:
        try:
            repair.restore_all(lease, lease_id, pending)
            if checks_meta:
                repair.restore_all(lease, lease_id, repair.check_entries(lease, lease_id))
        finally:
            lease.restoring.discard(lease_id)

    lease.renewer.queue_repair(lease, restore, is_urgent)
