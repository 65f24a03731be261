"""Restores a lease's entries and metadata, and withdraws its lost grants (protocol H2 and H4)."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from typing import TYPE_CHECKING
from urllib.parse import unquote

from . import release
from .background import log
from .bindings import Binding, digest
from .connection import Request, segment
from .entry import Entry, entry_path, is_older
from .errors import Error, Refused
from .listing import Pages
from .validity import now

if TYPE_CHECKING:
    from .lease import Lease

#: Maximum time for which deleting former grants may delay a loss notification, in seconds.
WITHDRAW_TIMEOUT = 1.0


def restore_all(lease: Lease, lease_id: str, absent: list[Binding]) -> None:
    """Writes entries again. Stops if `lease_id` is lost, is replaced or expires."""
    last_name = sum(binding.is_missing_name for binding in absent) - 1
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


def find_outdated(lease: Lease, lease_id: str) -> list[Binding]:
    """Marks and returns the bindings whose grant has another revision than their last write."""
    try:
        listed = list(Pages(lease._client, f"leases/{segment(lease_id)}?", "entries", warns=False))
    except Error as error:
        log(logging.INFO, f"The metadata of {lease._subject()} could not be checked: {error}")
        return []

    # The list may come from another server than the keep-alive, so it gets its own digest.
    shown = 0
    for entry in listed:
        shown ^= digest(entry.revision)

    outdated = []
    with lease._changed:
        by_token = lease._bound.by_token()
        for entry in listed:
            binding = by_token.get(str(entry.token))
            if binding and binding.revision != entry.revision:
                binding.is_outdated = True
                outdated.append(binding)
        if not outdated:
            lease._bound.checked_meta = shown, lease._bound.meta_digest
    return outdated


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
            attempt = functools.partial(_end_grant, lease, binding.entry, None)
            release.delete_later(lease, binding.entry, attempt)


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


def restore(lease: Lease, binding: Binding, lease_id: str) -> None:
    """Restores an entry, unless a twin has joined later.

    Without that exception, twins would keep taking the membership from each other. An earlier
    twin is overwritten, because it may be the crashed predecessor of this process.
    """
    deadline = time.monotonic() + lease._client.timeout
    listed = lease._client.get(binding.path) if binding.entry.group else None
    if listed and listed.lease and not lease._is_own(listed):
        if not is_older(listed.token, binding.entry.token):
            return

    with lease._changed:
        # The user may have released the entry in the meantime, or bound it again.
        if not lease._bound.has(binding) or not binding.is_pending or lease_id != lease.id:
            return
        # The registry's other metadata may come from a write whose response is still on its way.
        if binding.token is not None and binding.path in lease._bound.writing:
            return
        body, token = binding.body, binding.token

    # Writing metadata must not bring back an entry whose deletion is a loss. The next keep-alive
    # finds out whether the entry was deleted, or has only not reached this server.
    if token is not None and binding.entry.name:
        request = Request("PUT", f"{binding.path}?token={token}", {**body, "lease": lease_id})
        entry = lease._client.call_timed(request, Entry.read).result
        if isinstance(entry, Refused):
            return
    elif token is not None and binding.is_required and not listed:
        return
    else:
        entry = lease._put(binding.path, body, lease_id, deadline - time.monotonic())
        if token is None:
            log(logging.INFO, f"{unquote(binding.path)} was restored")
        elif binding.is_required and entry.token != token:
            lease._lose_entry(binding, "was removed")

    with lease._changed:
        # This request may have overwritten metadata that another thread set in the meantime.
        binding.is_outdated = binding.body is not body
        binding.tokens[entry.token] = lease_id
        if lease._bound.has(binding) and lease_id == lease.id:
            lease._bound.set_grant(binding, entry)
        if binding.path in lease._bound.by_path:
            return
    # The entry was released while the request was in flight, so delete it again.
    with contextlib.suppress(Error):
        release.delete(lease, entry)
