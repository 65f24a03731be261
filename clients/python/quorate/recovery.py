"""Restores the missing entries of a lease, and withdraws its lost grants (protocol H2 and H4)."""

from __future__ import annotations

import logging
import math
import time
from typing import TYPE_CHECKING
from urllib.parse import unquote

from .background import log
from .bindings import Binding
from .entry import Entry, entry_path, is_older
from .errors import Error, Refused
from .validity import now

if TYPE_CHECKING:
    from .lease import Lease

#: Maximum time for which deleting former grants may delay a loss notification, in seconds.
WITHDRAW_TIMEOUT = 1.0


def restore_all(lease: Lease, lease_id: str, absent: list[Binding]) -> None:
    """Restores missing entries. Stops if `lease_id` is lost, is replaced or expires."""
    last_name = sum(bool(binding.entry.name) for binding in absent) - 1
    for at, binding in enumerate(absent):
        if lease._lost or lease_id != lease.id or not lease._validity.remaining(now()):
            return
        try:
            restore(lease, binding, lease_id)
        except Error as error:
            if error.current and lease_id == lease.id and lease._bound.has(binding):
                also_lost = absent[at + 1 : last_name + 1] if binding.is_required else []
                _withdraw(lease, [binding, *also_lost], error.current)
                lease._lose_entry(binding, f"was taken by {error.current.owner!r}")
            else:
                level = logging.INFO if lease._client.is_transient(error) else logging.WARNING
                log(level, f"{unquote(binding.path)} could not be restored yet: {error}")
                lease._keep_alive_in(lease._retry_pause())
        if at == last_name:
            lease._extend()
    _delete_orphans(lease)


def _withdraw(lease: Lease, names: list[Binding], winner: Entry) -> None:
    """Deletes the former grants of names that this lease is about to lose.

    The grants may still exist on the other side of a partition, and would win against the new
    holders when it heals. This runs before the loss is reported, because the `on_lost` callback
    may terminate the process.
    """
    deadline = time.monotonic() + WITHDRAW_TIMEOUT
    for binding in names:
        if time.monotonic() >= deadline:
            return
        try:
            current = winner if winner.name == binding.entry.name else None
            _end_grant(lease, binding.entry, current, deadline)
        except Error:
            with lease._changed:
                lease._bound.orphans[binding.path] = binding.entry


def _end_grant(lease: Lease, entry: Entry, current: Entry | None, deadline: float) -> None:
    """Deletes an abandoned grant. `current` is the entry that the registry lists, if known."""
    path = entry_path(entry)
    current = current or lease._client.get(path, deadline - time.monotonic())
    # Deleting by fencing token deletes all grants of the owner, including newer grants and
    # those of a twin.
    is_twin = current and current.owner == entry.owner and not lease._is_own(current)
    binding = lease._bound.by_path.get(path)
    is_bound_again = binding and binding.entry is not entry
    if not is_twin and not is_bound_again:
        lease._client.end(path, entry.token, deadline - time.monotonic())


def _delete_orphans(lease: Lease) -> None:
    """Retries failed withdrawals, because the lease would keep those grants alive forever."""
    for path, entry in lease._bound.orphans.copy().items():
        try:
            _end_grant(lease, entry, None, math.inf)
        except Error as error:
            log(logging.INFO, f"{unquote(path)} could not be withdrawn: {error}")
            if error.retryable or not isinstance(error, Refused):
                return lease._keep_alive_in(lease._retry_pause())
        with lease._changed:
            if lease._bound.orphans.get(path) is entry:
                del lease._bound.orphans[path]


def restore(lease: Lease, binding: Binding, lease_id: str) -> None:
    """Restores an entry, unless a twin has joined later.

    Without that exception, twins would keep taking the membership from each other. An earlier
    twin is overwritten, because it may be the crashed predecessor of this process.
    """
    deadline = time.monotonic() + lease._client.timeout
    entry = lease._client.get(binding.path) if binding.entry.group else None
    # The user may have released the entry in the meantime, or bound it with other metadata.
    if not lease._bound.has(binding) or not binding.is_pending:
        return
    if entry and not lease._is_own(entry) and not is_older(entry.token, binding.entry.token):
        return
    with lease._changed:
        body, is_outdated = binding.body, binding.is_outdated
    if not entry or entry.lease != lease_id or is_outdated:
        entry = lease._put(binding.path, body, lease_id, deadline - time.monotonic())
        if binding.token is None:
            log(logging.INFO, f"{unquote(binding.path)} was restored")
    with lease._changed:
        # This request may have overwritten metadata that another thread set in the meantime.
        binding.is_outdated = binding.body is not body
        binding.tokens[entry.token] = lease_id
        if lease._bound.has(binding) and lease_id == lease.id:
            binding.entry = entry
            lease._bound.set_token(binding, entry.token)
        if binding.path in lease._bound.by_path:
            return
    # The entry was released while the request was in flight, so delete it again.
    try:
        lease._end(binding.path, entry)
    except Error:
        with lease._changed:
            lease._bound.orphans[binding.path] = entry
