"""Binds a name or a membership to a lease.

The request runs without the lease's lock. So by the time that its response arrives, the lease may
have been replaced, or the client may turn out to have lost an earlier grant of the same entry.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Mapping
from typing import Any, Callable

from ..entries import Entry
from ..errors import Refused
from ..runtime.background import log
from ..transport.epoch import Epochs, HeldName
from ..transport.request import WAIT_HEADER, Request
from ..transport.response import LEASE_GONE
from . import ending, losses
from .bindings import Binding
from .state import WAIT_MAX, LeaseState

#: The longest wait of one request for a name, in seconds. It bounds the time to notice that the
#: server has gone silent.
QUEUE_WAIT_MAX = 3.0
#: The seconds that a waiting request sets aside for its round trip, to end by its deadline.
QUEUE_RESERVE = 0.1


def bind(
    lease: LeaseState,
    path: str,
    body: Mapping[str, Any],
    *,
    required: bool,
    timeout: float,
    wait: float | None = None,
) -> Entry:
    """Writes an entry for the application, and records it so that keep-alives check it.

    With `wait`, the lease queues for a taken name in `cp`. After at most that many seconds, the
    error is `queued`. The lease then keeps its place, and may get the name at any time, so the
    caller has to either repeat the call or close the lease.
    """
    headers, timeout = ({}, timeout) if wait is None else split_timeout(timeout, wait)
    deadline = time.monotonic() + min(timeout, lease.client.timeout)

    # A forked process must not take the lease's lock.
    if lost := lease.write_error():
        raise lost

    # A repair must not mistake this write for outdated metadata or a stray grant (protocol H11).
    lease.begin_write(path)
    try:
        # A pending deletion of the same entry could otherwise delete the new grant (protocol H12).
        ending.finish_deleting(lease, path, deadline)

        lease_id, entry = _put_under_live_lease(lease, path, body, headers, deadline)
        record(lease, lease_id, Binding(path, body, entry, is_required=required))
        return entry
    finally:
        lease.end_write(path)


def split_timeout(timeout: float, wait: float) -> tuple[dict[str, str], float]:
    """Returns the headers of a request that may wait in a queue, and the timeout that is left for
    the rest of the request."""
    wait = max(min(wait, timeout - QUEUE_RESERVE), 0)
    return {WAIT_HEADER: str(math.ceil(1000 * wait))}, timeout - wait


def _put_under_live_lease(
    lease: LeaseState,
    path: str,
    body: Mapping[str, Any],
    headers: Mapping[str, str],
    deadline: float,
) -> tuple[str, Entry]:
    """Returns the lease id that was used, and the entry. If the lease turns out to be gone, retries
    with its replacement."""
    while True:
        lease_id = _wait_until_alive(lease, deadline)
        try:
            return lease_id, put(lease, lease_id, path, body, deadline, headers=headers)
        except Refused as error:
            if not lease.is_replaceable or error.code not in LEASE_GONE:
                raise
            lease.invalidate(lease_id)


def _wait_until_alive(lease: LeaseState, deadline: float) -> str:
    """Waits for a live lease and returns its id, or raises `LeaseLost`."""
    while not lease.write_error():
        with lease.lock:
            if lease.is_alive():
                return lease.id
            if time.monotonic() >= deadline:
                break
            lease.changed.wait(min(deadline - time.monotonic(), WAIT_MAX))
    raise lease.write_error() or losses.expired()


def put(
    lease: LeaseState,
    lease_id: str,
    path: str,
    body: Mapping[str, Any],
    deadline: float,
    *,
    headers: Mapping[str, str] = {},
    reserves: bool = True,
    is_wanted: Callable[[], bool] | None = None,
) -> Entry:
    """Writes an entry under `lease_id`. Takes a name over only from one of our former leases.
    Unless `reserves`, an `ap` server grants a name without a reservation (protocol A16)."""
    query_if_free = "" if reserves else "?reserve=false"
    query = query_if_free
    body = {**body, "lease": lease_id}
    epoch = lease.epochs.get(lease_id)

    while True:
        request = Request("PUT", path + query, body, headers, epoch=epoch, is_wanted=is_wanted)
        try:
            return lease.client.call(request, Entry.read, deadline - time.monotonic())
        except Refused as error:
            current = error.current
            if error.code == "token_stale":
                # The former lease has expired meanwhile.
                query = query_if_free
            elif current and current.lease in lease.former and lease_id == lease.id:
                # A former lease still has the name. Its fencing token moves the name to this one.
                query = f"?token={current.token}"
            else:
                raise


def record(lease: LeaseState, lease_id: str, written: Binding) -> None:
    """Adds an acknowledged write to the lease's bindings, or merges it into the existing one."""
    with lease.lock:
        known = lease.bindings.get(written.path)
        if known and known.token is not None and lease_id == lease.id:
            _check_repeated_bind(lease, known, written.entry)

        binding = lease.bindings.by_path.setdefault(written.path, written)
        binding.body = written.body
        binding.is_required |= written.is_required
        binding.tokens[written.entry.token] = lease_id
        if written.entry.name and lease.client.mode == "cp":
            binding.held = HeldName(written.entry, lease.epochs[lease_id])
            lease.client._shared(Epochs).by_name[written.entry.name] = binding.held

        if lease_id == lease.id:
            lease.bindings.set_grant(binding, written.entry)
        else:
            # The lease was replaced while the request was in flight, so restore the entry soon.
            lease.bindings.set_grant(binding, None)
            lease.keep_alive_in(0)


def _check_repeated_bind(lease: LeaseState, known: Binding, entry: Entry) -> None:
    """Handles a write of an entry that the client believed it already held."""
    if entry.token not in known.tokens and (entry.name or known.is_required):
        # The new grant must not hide that somebody else may have held the entry in between.
        lease.lose_entry(known, "was removed before this process acquired it again")
    elif entry.name and entry == known.entry and known.thread is not threading.current_thread():
        problem = f"Two threads have registered {entry.name!r} with one lease, and both hold it"
        log(logging.WARNING, f"{problem}. To exclude each other, they need client.semaphore().")
