"""Restores a lease's entries and metadata, and withdraws its lost grants (protocol H2 and H4)."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from typing import TYPE_CHECKING
from urllib.parse import unquote

from ..entries import Entry, entry_path, is_older
from ..errors import Error, Refused
from ..listing import Pages
from ..runtime import background
from ..runtime.background import log
from ..transport.connection import Request, segment
from . import ending as release
from .bindings import Binding, digest
from .validity import now

if TYPE_CHECKING:
    from .lease import Lease

#: Maximum time for which deleting former grants may delay a loss notification, in seconds.
WITHDRAW_TIMEOUT = 1.0
#: Maximum number of entries of one lease that are restored concurrently. One at a time, 300 names
#: would take 21 s at a server that is 70 ms away.
RESTORES_MAX = 16


def restore_all(lease: Lease, lease_id: str, absent: list[Binding]) -> None:
    """Writes entries again. Stops if `lease_id` is lost, is replaced or expires."""
    names = [binding for binding in absent if binding.is_missing_name]
    others = [binding for binding in absent if not binding.is_missing_name]

    # The validity of the lease waits only for its names.
    if names:
        _restore_each(lease, lease_id, names)
        lease._extend()
    _restore_each(lease, lease_id, others)


def _restore_each(lease: Lease, lease_id: str, bindings: list[Binding]) -> None:
    for first in range(0, len(bindings), RESTORES_MAX):
        if lease._lost or lease_id != lease.id or not lease._validity.remaining(now()):
            return

        errors = _restore_concurrently(lease, lease_id, bindings[first : first + RESTORES_MAX])
        for binding, error in errors.items():
            if error.current and lease_id == lease.id and lease._bound.has(binding):
                _give_up(lease, binding, error.current, bindings)
            else:
                level = logging.INFO if lease._client.is_transient(error) else logging.WARNING
                log(level, f"{unquote(binding.path)} could not be restored yet: {error}")
                lease._keep_alive_in(lease._retry_pause())


def _restore_concurrently(
    lease: Lease, lease_id: str, bindings: list[Binding]
) -> dict[Binding, Error]:
    """Returns the errors of the entries that could not be restored."""
    errors: dict[Binding, Error] = {}

    def attempt(binding: Binding) -> None:
        try:
            restore(lease, binding, lease_id)
        except Error as error:
            errors[binding] = error

    # Most leases have one entry, which needs no further thread.
    threads = []
    for binding in bindings[1:]:
        try:
            threads.append(background.start("restore", functools.partial(attempt, binding)))
        except RuntimeError:
            attempt(binding)
    attempt(bindings[0])

    for thread in threads:
        thread.join()
    return errors


def _give_up(lease: Lease, name: Binding, winner: Entry, bindings: list[Binding]) -> None:
    """Gives up a name that has a new owner. If it is required, no other name will be restored."""
    missing = [other for other in bindings if other.is_missing_name and other is not name]
    _withdraw(lease, [name, *missing] if name.is_required else [name], winner)
    lease._lose_entry(name, f"was taken by {winner.owner!r}")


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
    with lease._lock:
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

    with lease._lock:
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
        # All names have to be back before the servers are sure, so none waits for a reservation.
        reserves = lease._client.mode == "cp" or not binding.entry.name
        entry = lease._put(binding.path, body, lease_id, deadline - time.monotonic(), reserves)
        if token is None:
            log(logging.INFO, f"{unquote(binding.path)} was restored")
        elif binding.is_required and entry.token != token:
            lease._lose_entry(binding, "was removed")

    with lease._lock:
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
