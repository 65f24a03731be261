"""Makes the registry show what the application has bound to a lease (protocol H2, H4 and H11).

A binding needs repair in two cases:

- Its entry is *missing*: the lease was replaced, a member was removed, or an `ap` server has lost
  the write. The entry is written again. If another owner has the name by then, the name is lost.
- Its entry is *outdated*: the registry has other metadata than the application's last write.

In `ap`, a server may also apply an abandoned attempt after the application has released the entry,
or fail before it has replicated a release. The result is a *stray* grant, which has no binding, and
which the repair deletes.

A repair runs without the lease's lock, while the application may release or change the entry, and
the renewer may replace the lease. So each repair belongs to one `lease_id`, and checks the binding
again before and after its request.

A *twin* is another process with the same owner or member id.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Mapping
from typing import Any, Callable
from urllib.parse import unquote

from ..encoding import segment
from ..entries import Entry, Token, entry_path, is_older
from ..errors import Error, Refused
from ..listing import download
from ..runtime import background
from ..runtime.background import log
from ..runtime.steps import run
from ..transport.request import Request
from . import ending
from .bindings import Binding, Digests, digest
from .state import LeaseState
from .writes import put

#: Maximum time for which deleting former grants may delay a loss notification, in seconds.
WITHDRAW_TIMEOUT = 1.0
#: Maximum number of entries of one lease that are restored concurrently. One at a time, 300 names
#: would take 21 s at a server that is 70 ms away.
RESTORES_MAX = 16


def restore_all(lease: LeaseState, lease_id: str, pending: list[Binding]) -> None:
    """Writes entries again. Stops if `lease_id` is lost, is replaced or expires."""
    names = [binding for binding in pending if binding.is_missing_name]
    others = [binding for binding in pending if not binding.is_missing_name]

    # The holder's deadline waits only for its names, so they come first.
    if names:
        _restore_in_batches(lease, lease_id, names)
        lease.confirm_unless_name_missing()
    _restore_in_batches(lease, lease_id, others)


def _restore_in_batches(lease: LeaseState, lease_id: str, bindings: list[Binding]) -> None:
    for first in range(0, len(bindings), RESTORES_MAX):
        if lease.loss or lease_id != lease.id or not lease.is_alive():
            return

        errors = _restore_concurrently(lease, lease_id, bindings[first : first + RESTORES_MAX])
        for binding, error in errors.items():
            # An error with a current entry means that the name has another holder.
            if error.current and lease_id == lease.id and lease.bindings.has(binding):
                _give_up(lease, binding, error.current, bindings)
            else:
                level = logging.INFO if lease.client.is_transient(error) else logging.WARNING
                log(level, f"{unquote(binding.path)} could not be restored yet: {error}")
                lease.retry_soon()


def _restore_concurrently(
    lease: LeaseState, lease_id: str, bindings: list[Binding]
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


def restore(lease: LeaseState, binding: Binding, lease_id: str) -> None:
    """Repairs one entry, unless the application writes or releases it in the meantime."""
    this_repair = object()

    def is_wanted() -> bool:
        return binding.repair is this_repair

    with lease.lock:
        # The registry's other metadata may come from a write whose response is still on its way.
        if binding.path in lease.bindings.writing:
            if binding.token is None:
                lease.retry_soon()
            return
        binding.repair = this_repair

    try:
        write_pending(lease, binding, lease_id, is_wanted)
    except Error:
        if is_wanted():
            raise
    finally:
        with lease.lock:
            if is_wanted():
                binding.repair = None


def write_pending(
    lease: LeaseState, binding: Binding, lease_id: str, is_wanted: Callable[[], bool] | None = None
) -> None:
    """Writes one missing or outdated entry again, unless a twin has joined later."""
    deadline = time.monotonic() + lease.client.timeout

    listed = lease.client.get(binding.path) if binding.entry.group else None
    if listed and _is_later_twin(lease, listed, binding):
        return

    with lease.lock:
        # The application may have released the entry in the meantime, or bound it again.
        if not lease.bindings.has(binding) or not binding.is_pending or lease_id != lease.id:
            return
        body, token = binding.body, binding.token

    # Writing metadata must not bring back an entry whose deletion is a loss. The next keep-alive
    # finds out whether the entry was deleted, or has only not reached this server.
    if token is not None and binding.entry.name:
        entry = _update_name(lease, lease_id, binding.path, body, token)
        if not entry:
            return
    elif token is not None and binding.is_required and not listed:
        return
    else:
        # All names have to be back before the servers are sure, so none waits for a reservation.
        reserves = lease.client.mode == "cp" or not binding.entry.name
        entry = put(
            lease, lease_id, binding.path, body, deadline, reserves=reserves, is_wanted=is_wanted
        )
        if token is None:
            log(logging.INFO, f"{unquote(binding.path)} was restored")
        elif binding.is_required and entry.token not in binding.tokens:
            lease.lose_entry(binding, "was removed")

    _record_restored(lease, lease_id, binding, body, entry)


def _is_later_twin(lease: LeaseState, listed: Entry, binding: Binding) -> bool:
    """Returns true if the member has to yield, so that twins do not keep taking the membership from
    each other. An earlier twin may be the crashed predecessor of this process."""
    if not listed.lease or lease.is_own(listed):
        return False
    return not is_older(listed.token, binding.entry.token)


def _update_name(
    lease: LeaseState, lease_id: str, path: str, body: Mapping[str, Any], token: Token
) -> Entry | None:
    """Writes the metadata of one grant. Returns None if the server does not have that grant."""
    epoch = lease.epochs.get(lease_id)
    request = Request("PUT", f"{path}?token={token}", {**body, "lease": lease_id}, epoch=epoch)
    result = lease.client.call_timed(request, Entry.read).result
    return None if isinstance(result, Refused) else result


def _record_restored(
    lease: LeaseState, lease_id: str, binding: Binding, body: Mapping[str, Any], entry: Entry
) -> None:
    with lease.lock:
        # This request may have overwritten metadata that another thread set in the meantime.
        binding.is_outdated = binding.body is not body
        binding.tokens[entry.token] = lease_id
        if lease.bindings.has(binding) and lease_id == lease.id:
            lease.bindings.set_grant(binding, entry)
        if lease.bindings.get(binding.path):
            return

    # The entry was released while the request was in flight, so delete it again.
    with contextlib.suppress(Error):
        ending.delete(lease, entry)


def check_entries(lease: LeaseState, lease_id: str) -> list[Binding]:
    """Compares the grants of an `ap` lease with its bindings. Deletes the stray grants, and marks
    and returns the bindings whose entry does not show their last write."""
    try:
        steps = download(lease.client, f"leases/{segment(lease_id)}?", "entries", "Quorate-Whole")
        listed = run(steps)
        outdated = _find_overridden(lease, lease_id, listed)
    except Error as error:
        log(logging.INFO, f"The metadata of {lease.subject()} could not be checked: {error}")
        return []

    # The list may come from another server than the keep-alive, so it gets its own digest.
    listed_digest = 0
    for entry in listed:
        listed_digest ^= digest(entry.revision)

    is_settled = True
    with lease.lock:
        for entry in listed:
            path = entry_path(entry)
            if binding := lease.bindings.get(path):
                if binding.token == entry.token and binding.revision != entry.revision:
                    outdated.add(binding)
            elif path in lease.bindings.writing:
                # The grant becomes a stray one if this write fails.
                is_settled = False
            elif path in lease.epochs[lease_id].abandoned or entry.token in lease.bindings.deleted:
                ending.delete_stray(lease, entry)
                is_settled = False

        for binding in outdated:
            binding.is_outdated = True
        if is_settled and not outdated:
            lease.bindings.checked_meta = Digests(listed_digest, lease.bindings.meta_digest)
    return list(outdated)


def _find_overridden(lease: LeaseState, lease_id: str, listed: list[Entry]) -> set[Binding]:
    """Returns the bindings whose entry shows the metadata of a second grant of the lease. A server
    makes such a grant if it applies an abandoned attempt before it has heard of the retry."""
    tokens = {entry.token for entry in listed}
    overridden = set()

    for entry in listed:
        with lease.lock:
            binding = lease.bindings.get(entry_path(entry))
            if not binding or binding.token == entry.token or binding.token not in tokens:
                continue
            # A later write may return either fencing token, which is not a loss (protocol A7).
            binding.tokens[entry.token] = lease_id

        # An entry shows the metadata of the grant that has changed last.
        shown = lease.client.get(binding.path)
        if shown and lease.is_own(shown) and shown.meta != binding.entry.meta:
            overridden.add(binding)
    return overridden


def _give_up(lease: LeaseState, name: Binding, winner: Entry, bindings: list[Binding]) -> None:
    """Gives up a name that has a new owner. If it is required, no other name will be restored."""
    lost = [name]
    if name.is_required:
        lost += [other for other in bindings if other.is_missing_name and other is not name]

    # The loss is reported last, because the `on_lost` callback may terminate the process.
    _withdraw(lease, lost, winner)
    lease.lose_entry(name, f"was taken by {winner.owner!r}")


def _withdraw(lease: LeaseState, names: list[Binding], winner: Entry) -> None:
    """Deletes the former grants of names that this lease is about to lose. They may still exist on
    the other side of a partition, and would win against the new holders when it heals."""
    deadline = time.monotonic() + WITHDRAW_TIMEOUT
    for binding in names:
        if time.monotonic() >= deadline:
            return
        try:
            current = winner if winner.name == binding.entry.name else None
            _end_grant(lease, binding.entry, current, deadline)
        except Error:
            attempt = functools.partial(_end_grant, lease, binding.entry, None)
            ending.delete_later(lease, binding.entry, attempt)


def _end_grant(lease: LeaseState, entry: Entry, current: Entry | None, deadline: float) -> None:
    """Deletes an abandoned grant. `current` is the entry that the registry lists, if known."""
    path = entry_path(entry)
    current = current or lease.client.get(path, deadline - time.monotonic())

    # Deleting by fencing token deletes all grants of the owner, including newer grants and
    # those of a twin.
    is_twin = current and current.owner == entry.owner and not lease.is_own(current)
    binding = lease.bindings.get(path)
    is_bound_again = binding and binding.entry is not entry
    if not is_twin and not is_bound_again:
        lease.client.end(path, entry.token, deadline - time.monotonic())
