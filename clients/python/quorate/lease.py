"""A lease that is kept alive in the background, and reports a loss before it can expire.

A *grant* is one registration or join, identified by its fencing token. A *twin* is another process
that uses the same owner or member id.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import random
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Callable, TypeVar
from urllib.parse import unquote

from . import background
from .background import log
from .bindings import Binding, Bindings
from .broadcast import Broadcast
from .connection import Health, Request, segment
from .endpoints import SEARCH_TIMEOUT, SEARCH_WAIT_MAX
from .entry import Entry, Meta, Token, copy_meta, entry_path, is_older, member_path, name_path
from .errors import Error, LeaseLost, Refused
from .losses import closed, end_process, entry_lost, expired
from .responses import KeepAliveResult, Reply
from .validity import KEEP_ALIVE_PERIOD_MAX, KEEP_ALIVES, Validity, now

if TYPE_CHECKING:
    from types import TracebackType

    from .client import Client

#: Maximum duration of one wait, in seconds. This bounds the delay of `when_lost` after a suspend.
WAIT_MAX = 1.0
#: Maximum number of fencing tokens that a server checks in one keep-alive.
TOKENS_MAX = 1000
#: Maximum backoff after a failed request, which bounds the time to notice restarted servers.
RETRY_MAX = 1.0
#: Maximum time for which deleting former grants may delay a loss notification, in seconds.
WITHDRAW_TIMEOUT = 1.0
#: Maximum number of former lease ids to remember. Older leases expired long ago.
FORMER_MAX = 1000
#: The error codes which mean that a lease is not alive at a server.
LEASE_GONE = ("lease_unknown", "lease_expired")

AnyLease = TypeVar("AnyLease", bound="Lease")


class Lease:
    """A lease that a thread keeps alive until it is closed or the process exits.

    The lease is valid for 90% of its TTL after the last acknowledged keep-alive was *sent*. So
    `valid` becomes false before another process can acquire the lease's entries. `valid` reads the
    clock, so it is accurate even right after the process or the machine was suspended.

    Each keep-alive compares the fencing tokens that the server has for the lease with those that
    the client expects. A name that was deleted or taken over is lost, but the lease keeps its other
    entries, so check each name with `holds`. A removed member rejoins, unless another process has
    since joined with the same member id. Losing a `required` entry loses the whole lease.

    In `cp`, a lease that has expired or was revoked is lost. In `ap`, it is replaced: this object
    creates a lease with a new `id` and restores all entries, with new fencing tokens. So `valid`
    can become true again, whereas `lost` is permanent. The former lease is never used again. It is
    not revoked until `close`, because it may keep the entries visible on the other side of a
    partition.

    Requests, callbacks and log handlers can block, so they never run while the lock is held.
    """

    #: The modes in which an expired or revoked lease is replaced.
    _replaced_in: tuple[str, ...] = ("ap",)

    def __init__(self, client: Client, ttl: float, timeout: float | None = None) -> None:
        self.ttl = ttl
        self._client = client
        self._is_replaceable = client.mode in self._replaced_in
        # A forked process has no keep-alive thread, and must not revoke its parent's lease.
        self._process = os.getpid()
        self._changed = threading.Condition()
        self._lost: LeaseLost | None = None
        self._logs_loss = True
        self._bound = Bindings()
        self._former: deque[str] = deque(maxlen=FORMER_MAX)
        #: The server's and the client's digest at the last check that found nothing missing.
        self._checked = (0, 0)
        #: The conflict records that the next keep-alive acknowledges.
        self._seen: list[str] = []
        #: The thread that restores missing entries, keyed by the id of the lease that it uses.
        self._binders: dict[str, threading.Thread] = {}
        #: The current lease and its validity, regardless of which entries are bound to it.
        self.id, self._validity = self._create(timeout)
        #: The deadline of `valid`. It is extended only while the lease holds all its names.
        self._valid_until = self._validity.until
        self._was_valid_at_last_check = True
        #: When the next keep-alive is to be sent.
        self._due = self._validity.sent + self._period()
        client.leases.add(self)
        background.start(f"lease {self.id}", self._keep_alive)

    def __repr__(self) -> str:
        state = "lost" if self.lost else f"{self.remaining:.1f} s left"
        return f"<{type(self).__name__} {self._subject()}, {state}>"

    @property
    def lost(self) -> LeaseLost | None:
        """The reason why the lease will never be valid again, or None."""
        if self._process != os.getpid():
            return LeaseLost(
                "lease_foreign", "The lease belongs to the process that this one was forked from."
            )
        with self._changed:
            if not self._is_replaceable and not self._validity.remaining(now()):
                self.abandon(expired())
            return self._lost

    @property
    def valid(self) -> bool:
        """True while a keep-alive has confirmed the lease in time. `holds` checks an entry."""
        is_valid = self._was_valid_at_last_check = self.remaining > 0
        return is_valid

    @property
    def remaining(self) -> float:
        """The number of seconds for which the lease stays valid without another keep-alive."""
        # Read the clock before `lost`, so that in `cp` an invalid lease is always also lost.
        left = max(self._valid_until - now(), 0.0)
        return 0.0 if self.lost else left

    @property
    def entries(self) -> list[Entry]:
        """The names and memberships that the lease holds, with their current fencing tokens."""
        bindings = [*self._bound.by_path.values()]
        return [binding.entry for binding in bindings if binding.token is not None]

    def holds(self, entry: Entry) -> bool:
        """Returns true while a keep-alive has confirmed in time that the lease holds this entry."""
        if self.lost:
            return False
        with self._changed:
            binding = self._bound.find(entry_path(entry), entry.token)
            return bool(binding and binding.token is not None and self._validity.remaining(now()))

    def check(self, entry: Entry | None = None) -> None:
        """Raises `LeaseLost` if `entry` is not held or, without one, if the lease is invalid."""
        if entry and not self.holds(entry):
            raise self._loss(entry) or entry_lost(entry, "is not confirmed by the registry")
        if not entry and not self.valid:
            raise self.lost or expired()

    def wait_lost(
        self, timeout: float | None = None, *, entry: Entry | None = None
    ) -> LeaseLost | None:
        """Waits until the lease is lost or closed, or until `entry` is lost or released. Returns
        the reason, or None after `timeout` seconds."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self._loss(entry) and time.monotonic() < deadline:
            with self._changed:
                if not self._loss(entry):
                    wait = WAIT_MAX if self._is_replaceable else min(self.remaining, WAIT_MAX)
                    self._changed.wait(min(deadline - time.monotonic(), wait))
        return self._loss(entry)

    def when_lost(self, callback: Callable[[LeaseLost], object]) -> None:
        """Calls `callback` in a separate thread when the lease is lost, but not on `close`."""

        def wait() -> None:
            lost = self.wait_lost()
            if lost and lost.code != "lease_closed":
                callback(lost)

        if callback is end_process:
            # `end_process` prints the reason itself.
            self._logs_loss = False
        background.start(f"lease {self.id} lost", wait)

    def register(
        self,
        name: str,
        owner: str,
        *,
        meta: Meta | None = None,
        required: bool = False,
        timeout: float = math.inf,
    ) -> Entry:
        """Registers a name for the life of this lease, or until it is released.

        If a `required` name is lost, the whole lease is lost. The request is idempotent, so it
        provides no mutual exclusion between threads that share the lease.
        """
        body = {"owner": owner, "meta": copy_meta(meta)}
        return self._bind(name_path(name), body, required, timeout)

    def join(
        self,
        group: str,
        member: str,
        *,
        meta: Meta | None = None,
        required: bool = False,
        timeout: float = math.inf,
    ) -> Entry:
        """Joins a group for the life of this lease, or until the membership is released.

        If a `required` member is removed, it does not rejoin, and the whole lease is lost.
        """
        return self._bind(member_path(group, member), {"meta": copy_meta(meta)}, required, timeout)

    def release(self, entry: Entry) -> bool:
        """Releases one name or membership, and keeps the lease's other entries.

        Returns false if the entry was already gone, or if another process with the same owner or
        member id has it. After an error, stop relying on the entry and call this method again.
        Otherwise the entry may stay for the life of the lease.
        """
        path = entry_path(entry)
        binding = self._forget(path, entry.token)
        return self._end(path, binding.entry if binding else entry, binding)

    def abandon(self, reason: LeaseLost) -> None:
        """Marks the lease as lost and stops its keep-alives. Its entries stay in the registry until
        `close` or until the lease expires, which gives the work under the lease time to stop."""
        with self._changed:
            if self._lost:
                return
            self._lost = reason
            self._changed.notify_all()
        if reason.code != "lease_closed" and self._logs_loss:
            subject = "" if reason.code in ("name_lost", "member_lost") else f"{self._subject()}: "
            log(logging.WARNING, f"{subject}{reason}")

    def close(self, timeout: float | None = None) -> None:
        """Revokes the lease and all its entries. If no server can be reached, they expire within
        the TTL. After `timeout` seconds, the request continues in the background.
        """
        if self._process != os.getpid():
            return
        self.abandon(closed())
        if timeout is not None:
            # Threads cannot be started during interpreter shutdown.
            with contextlib.suppress(RuntimeError):
                thread = background.start(f"lease {self.id} closed", self.close)
                background.finish_before_exit(thread)
                return thread.join(timeout)
        with self._changed:
            leases, bindings = self._leases(), self._bound.copy()
        try:
            if self._client.mode == "ap":
                Broadcast(self._client).revoke(leases, bindings)
            else:
                self._client.call(Request("DELETE", f"leases/{segment(self.id)}"), bool)
        except Error as error:
            log(logging.INFO, f"{self._subject()} could not be revoked, and will expire: {error}")

    def __enter__(self: AnyLease) -> AnyLease:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lost = self._error_at_exit()
        self.close()
        if lost and error is None:
            raise lost

    def _error_at_exit(self) -> LeaseLost | None:
        """Returns the error to raise if part of a block may have run without a valid lease.

        A loop that stopped because `valid` was false must raise, even if the lease has recovered.
        """
        is_valid = self._was_valid_at_last_check and self.remaining > 0
        lost = self.lost or (None if is_valid else expired())
        return None if lost and lost.code == "lease_closed" else lost

    def _subject(self) -> str:
        paths = list(self._bound.by_path)
        more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
        return unquote(paths[0]) + more if paths else f"leases/{self.id}"

    def _loss(self, entry: Entry | None) -> LeaseLost | None:
        if self.lost or not entry:
            return self.lost
        with self._changed:
            return self._bound.loss(entry)

    def _lose_entry(self, binding: Binding, how: str) -> None:
        reason = entry_lost(binding.entry, how)
        with self._changed:
            if self._lost or not self._bound.has(binding):
                return
            if binding.is_required:
                return self.abandon(reason)
            self._bound.lose(binding, reason)
            self._changed.notify_all()
            log(logging.WARNING, str(reason))

    def _bind(self, path: str, body: Mapping[str, Any], required: bool, timeout: float) -> Entry:
        """Binds an entry. If the lease turns out to be gone, retries with its replacement."""
        deadline = time.monotonic() + min(timeout, self._client.timeout)
        while True:
            lease = self._wait_until_alive(deadline)
            try:
                entry = self._put(path, body, lease, deadline - time.monotonic())
                break
            except Refused as error:
                if not self._is_replaceable or error.code not in LEASE_GONE:
                    raise
                self._invalidate(lease)
        with self._changed:
            known = self._bound.by_path.get(path)
            if known and known.token is not None and lease == self.id:
                self._check_repeated_bind(known, entry)
            binding = self._bound.by_path.setdefault(path, Binding(path, body, entry))
            binding.body = body
            binding.is_required |= required
            binding.tokens[entry.token] = lease
            if lease != self.id:
                # The lease was replaced while the request was in flight.
                self._bound.set_token(binding, None)
                self._keep_alive_in(0)
                return entry
            binding.entry = entry
            self._bound.set_token(binding, entry.token)
        return entry

    def _check_repeated_bind(self, known: Binding, entry: Entry) -> None:
        if known.token != entry.token and (entry.name or known.is_required):
            # The new grant must not hide that somebody else may have held the entry in between.
            self._lose_entry(known, "was removed before this process acquired it again")
        elif entry.name and entry == known.entry and known.thread is not threading.current_thread():
            problem = f"Two threads have registered {entry.name!r} with one lease, and both hold it"
            log(logging.WARNING, f"{problem}. To exclude each other, they need client.semaphore().")

    def _wait_until_alive(self, deadline: float) -> str:
        """Waits for a live lease and returns its id, or raises `LeaseLost`."""
        while not self.lost:
            with self._changed:
                if self._validity.remaining(now()):
                    return self.id
                if time.monotonic() >= deadline:
                    break
                self._changed.wait(min(deadline - time.monotonic(), WAIT_MAX))
        raise self.lost or expired()

    def _put(self, path: str, body: Mapping[str, Any], lease: str, timeout: float) -> Entry:
        """Binds an entry to a lease. Takes a name over only from one of our former leases."""
        deadline = time.monotonic() + timeout
        condition = ""
        while True:
            request = Request("PUT", path + condition, {**body, "lease": lease})
            try:
                return self._client.call(request, Entry.read, deadline - time.monotonic())
            except Refused as error:
                current = error.current
                if error.code == "token_stale":
                    # The former lease has expired meanwhile.
                    condition = ""
                elif current and current.lease in self._former and lease == self.id:
                    condition = f"?token={current.token}"
                else:
                    raise

    def _forget(self, path: str, token: Token) -> Binding | None:
        """Removes the binding of an entry that is being released, so that it is not restored."""
        if self._process != os.getpid():
            return None
        with self._changed:
            binding = self._bound.find(path, token)
            if not binding:
                return None
            self._on_release(binding)
            self._bound.remove(binding)
            self._changed.notify_all()
            return binding

    def _on_release(self, binding: Binding) -> None:
        """Marks the lease as lost if the released entry was required."""
        if binding.is_required:
            self._lose_entry(binding, "was released by this process")

    def _end(self, path: str, entry: Entry, binding: Binding | None = None) -> bool:
        """Deletes an entry of this lease. In `ap`, also deletes the binding's former grants."""
        if self._client.mode == "cp":
            # A twin's takeover keeps the membership's fencing token, so check the lease too.
            if entry.group:
                entry = self._client.get(path) or entry
            return self._is_own(entry) and self._client.end(path, entry.token)
        if not self._is_own(entry):
            return False
        broadcast = Broadcast(self._client)
        if not broadcast.has_twin(path, entry, self._leases()):
            return broadcast.end(path, entry.token, [*binding.tokens] if binding else [])
        if entry.lease and (not binding or binding.token is not None):
            # Deleting by fencing token would also delete the twin's grant. Replace the lease
            # instead, and let our grant expire with the old lease.
            self._invalidate(entry.lease)
        return False

    def _leases(self) -> list[str]:
        """Returns the ids of the current and former leases, newest first."""
        with self._changed:
            return [self.id, *reversed(self._former)]

    def _is_own(self, entry: Entry) -> bool:
        with self._changed:
            return entry.lease == self.id or entry.lease in self._former

    def _create(self, timeout: float | None = None) -> tuple[str, Validity]:
        """Creates a lease. If the server is unsure, briefly looks for a better one."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        # The server chooses the id, so that a late duplicate cannot bring back a revoked lease.
        request = Request("POST", "leases", {"ttl_ms": round(self.ttl * 1000)})
        reply = self._client.call_timed(request, _read_created, timeout)
        if self._find_better_server(reply, deadline - time.monotonic()):
            # The better server may never learn of the first lease, which expires unused.
            reply = self._client.call_timed(request, _read_created, deadline - time.monotonic())
        lease, expires_in = reply.get()
        return lease, Validity(reply.sent, expires_in)

    def _keep_alive(self) -> None:
        """Keeps the lease alive, or replaces it, until it is lost."""
        has_warned = False
        while self._wait_until_due():
            is_over = not self._validity.remaining(now())
            try:
                if is_over and self._is_replaceable:
                    if not has_warned:
                        has_warned = True
                        log(logging.WARNING, f"{self._subject()} needs a new lease")
                    self._replace()
                elif not is_over:
                    self._renew()
                    has_warned = False
            except Error as error:
                is_rejected = isinstance(error, Refused) and not error.retryable
                if is_rejected and not self._is_replaceable:
                    self.abandon(LeaseLost(error.code, error.title, error.detail, error.endpoint))
                log(logging.INFO, f"{self._subject()} was not kept alive: {error}")
                self._keep_alive_in(self._retry_pause())
        self._client.leases.discard(self)

    def _wait_until_due(self) -> bool:
        """Waits for the time of the next keep-alive. Returns false once the lease is lost."""
        with self._changed:
            while not self.lost and now() < self._due:
                self._changed.wait(min(self._due - now(), WAIT_MAX))
            self._due = math.inf
            return not self._lost

    def _keep_alive_in(self, seconds: float) -> None:
        """Schedules the next keep-alive for no later than `seconds` from now."""
        with self._changed:
            self._due = min(self._due, now() + seconds)
            self._changed.notify_all()

    def _period(self) -> float:
        return min(self.ttl / KEEP_ALIVES, KEEP_ALIVE_PERIOD_MAX) * random.uniform(0.8, 1)

    def _retry_pause(self) -> float:
        return min(max(self.ttl / 20, 0.05), RETRY_MAX) * random.uniform(0.5, 1)

    def _invalidate(self, lease: str) -> None:
        """Tells the keep-alive thread to replace a lease, unless it was already replaced."""
        with self._changed:
            if lease == self.id:
                self._validity.end()
                self._keep_alive_in(0)

    def _replace(self) -> None:
        """Creates a new lease, and starts restoring all entries under it."""
        try:
            lease, validity = self._create()
        except Error as error:
            if any(cause.code == "registry_full" for cause in (error, *error.others)):
                # The lost lease may have survived an outage, and then its members stay listed
                # until there is room (protocol H2). The client no longer relies on it.
                self._client.call(Request("POST", f"leases/{segment(self.id)}/keepalive"), dict)
            raise
        with self._changed:
            # A concurrent `close` has revoked the previous lease. The new one expires unused.
            if self._lost:
                return
            self._former.append(self.id)
            self.id, self._validity, self._seen = lease, validity, []
            for binding in self._bound.by_path.values():
                self._bound.set_token(binding, None)
            self._extend()
        self._after_renewal()

    def _renew(self) -> None:
        """Sends a keep-alive, and extends the validity only after comparing the tokens."""
        with self._changed:
            digest = self._bound.digest
        reply = self._send_keep_alive([])
        if isinstance(reply.result, Refused) and reply.result.code in LEASE_GONE:
            # The lease may be alive at a better server.
            if self._find_better_server(reply, math.inf):
                return self._keep_alive_in(0)
            if self._is_replaceable:
                return self._invalidate(self.id)
        kept = reply.get()
        if kept.digest != digest and (kept.digest, digest) != self._checked:
            self._check_tokens(kept.digest)
        with self._changed:
            self._validity.renew(reply.sent, kept.expires_in)
            self._extend()
        if self._lost and self._seen:
            self._send_keep_alive([])
        self._after_renewal()
        # If this server is partitioned, the others hide the lease one TTL after they last heard
        # from the server. Fail over before that happens.
        if self._find_better_server(reply, self._due - now(), SEARCH_TIMEOUT):
            self._keep_alive_in(0)

    def _find_better_server(
        self, reply: Reply[Any], timeout: float, wait_max: float = SEARCH_WAIT_MAX
    ) -> bool:
        """Returns true if the client has failed over to a better server than the reply's sender."""
        if reply.health is Health.SURE:
            return False
        return self._client.endpoints.find_better(reply.health, timeout, wait_max)

    def _after_renewal(self) -> None:
        """Schedules the next keep-alive, restores missing entries and deletes orphaned grants."""
        self._keep_alive_in(self._validity.sent + self._period() - now())
        with self._changed:
            lease, absent = self.id, self._bound.absent()
        binder = self._binders.get(lease)
        if (absent or self._bound.orphans) and not (binder and binder.is_alive()):
            # Use another thread, so that restoring many entries does not delay keep-alives. If no
            # thread can be started, the next keep-alive tries again.
            with contextlib.suppress(RuntimeError):
                binder = background.start("bind", lambda: self._restore_all(lease, absent))
                self._binders = {lease: binder}

    def _extend(self) -> None:
        """Extends the deadline of `valid`, unless a name still has to be restored."""
        with self._changed:
            if not any(binding.entry.name for binding in self._bound.absent()):
                self._valid_until = self._validity.until

    def _send_keep_alive(self, tokens: list[str]) -> Reply[KeepAliveResult]:
        body = {key: values for key, values in [("tokens", tokens), ("seen", self._seen)] if values}
        request = Request("POST", f"leases/{segment(self.id)}/keepalive", body or None)
        timeout = self._validity.remaining(now()) or self._client.timeout
        reply = self._client.call_keep_alive(request, KeepAliveResult.read, timeout)
        kept = reply.result
        if isinstance(kept, Refused):
            return reply
        self._seen = [record for record, *_ in kept.conflicts]
        for _, name, token, winner in kept.conflicts:
            binding = self._bound.by_path.get(name_path(name))
            if binding and binding.token == token:
                self._lose_entry(binding, f"was taken by {winner!r}")
        return reply

    def _check_tokens(self, shown: int) -> None:
        """Finds and handles the fencing tokens that the server lacks. `shown` is its digest."""
        with self._changed:
            digest, by_token = self._bound.digest, self._bound.by_token()
        tokens = [*by_token]
        is_complete = True
        for first in range(0, len(tokens), TOKENS_MAX):
            if self.lost:
                return
            kept = self._send_keep_alive(tokens[first : first + TOKENS_MAX]).get()
            is_complete &= kept.digest == shown and not kept.ended and not kept.unconfirmed
            for token in [*kept.ended, *kept.unconfirmed]:
                self._recover(by_token[token], token, has_ended=token in kept.ended)
        if is_complete:
            # The lease has entries that the client does not know, for example after a lost
            # response. Remember both digests to avoid repeating the check.
            self._checked = shown, digest

    def _recover(self, binding: Binding, token: str, has_ended: bool) -> None:
        """Marks an entry that the server does not list as either lost or due to be restored."""
        with self._changed:
            if self._lost or not self._bound.has(binding) or str(binding.token) != token:
                return
            if has_ended and binding.entry.name:
                return self._lose_entry(binding, "was unregistered or taken over")
            if has_ended and binding.is_required:
                return self._lose_entry(binding, "was removed")
            # In `ap`, the server that accepted a registration may crash before replicating it.
            self._bound.set_token(binding, None)

    def _restore_all(self, lease: str, absent: list[Binding]) -> None:
        """Restores missing entries. Stops if `lease` is lost, is replaced or expires."""
        last_name = sum(bool(binding.entry.name) for binding in absent) - 1
        for at, binding in enumerate(absent):
            if self.lost or lease != self.id or not self._validity.remaining(now()):
                return
            try:
                self._restore(binding, lease)
            except Error as error:
                if error.current and lease == self.id and self._bound.has(binding):
                    also_lost = absent[at + 1 : last_name + 1] if binding.is_required else []
                    self._withdraw([binding, *also_lost], error.current)
                    self._lose_entry(binding, f"was taken by {error.current.owner!r}")
                else:
                    level = logging.INFO if self._client.is_transient(error) else logging.WARNING
                    log(level, f"{unquote(binding.path)} could not be restored yet: {error}")
                    self._keep_alive_in(self._retry_pause())
            if at == last_name:
                self._extend()
        self._delete_orphans()

    def _withdraw(self, names: list[Binding], winner: Entry) -> None:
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
                self._end_grant(binding.entry, current, deadline)
            except Error:
                with self._changed:
                    self._bound.orphans[binding.path] = binding.entry

    def _end_grant(self, entry: Entry, current: Entry | None, deadline: float) -> None:
        """Deletes an abandoned grant. `current` is the entry that the registry lists, if known."""
        path = entry_path(entry)
        current = current or self._client.get(path, deadline - time.monotonic())
        # Deleting by fencing token deletes all grants of the owner, including newer grants and
        # those of a twin.
        is_twin = current and current.owner == entry.owner and not self._is_own(current)
        binding = self._bound.by_path.get(path)
        is_bound_again = binding and binding.entry is not entry
        if not is_twin and not is_bound_again:
            self._client.end(path, entry.token, deadline - time.monotonic())

    def _delete_orphans(self) -> None:
        """Retries failed withdrawals, because the lease would keep those grants alive forever."""
        for path, entry in self._bound.orphans.copy().items():
            try:
                self._end_grant(entry, None, math.inf)
            except Error as error:
                log(logging.INFO, f"{unquote(path)} could not be withdrawn: {error}")
                if error.retryable or not isinstance(error, Refused):
                    return self._keep_alive_in(self._retry_pause())
            with self._changed:
                if self._bound.orphans.get(path) is entry:
                    del self._bound.orphans[path]

    def _restore(self, binding: Binding, lease: str) -> None:
        """Restores an entry, unless a twin has joined later.

        Without that exception, twins would keep taking the membership from each other. An earlier
        twin is overwritten, because it may be the crashed predecessor of this process.
        """
        deadline = time.monotonic() + self._client.timeout
        entry = self._client.get(binding.path) if binding.entry.group else None
        # The user may have released the entry in the meantime, or bound it with other metadata.
        if not self._bound.has(binding) or not binding.is_pending:
            return
        if entry and not self._is_own(entry) and not is_older(entry.token, binding.entry.token):
            return
        with self._changed:
            body, is_outdated = binding.body, binding.is_outdated
        if not entry or entry.lease != lease or is_outdated:
            entry = self._put(binding.path, body, lease, deadline - time.monotonic())
            if binding.token is None:
                log(logging.INFO, f"{unquote(binding.path)} was restored")
        with self._changed:
            # This request may have overwritten metadata that another thread set in the meantime.
            binding.is_outdated = binding.body is not body
            binding.tokens[entry.token] = lease
            if self._bound.has(binding) and lease == self.id:
                binding.entry = entry
                self._bound.set_token(binding, entry.token)
            if binding.path in self._bound.by_path:
                return
        # The entry was released while the request was in flight, so delete it again.
        try:
            self._end(binding.path, entry)
        except Error:
            with self._changed:
                self._bound.orphans[binding.path] = entry


def _read_created(body: Mapping[str, Any]) -> tuple[str, float]:
    return str(body["lease"]), body["expires_in_ms"] / 1000
