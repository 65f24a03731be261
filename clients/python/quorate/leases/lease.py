"""A lease that is kept alive in the background, and reports a loss before it can expire.

A *grant* is one registration or join, identified by its fencing token. A *twin* is another process
that uses the same owner or member id.
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Callable
from urllib.parse import unquote

from ..aio import Stop
from ..entries import Entry, Meta, Token, copy_meta, entry_path, member_path, name_path
from ..errors import Error, LeaseLost, Refused
from ..runtime import background
from ..runtime.background import log
from ..runtime.interruptions import ExitGuard, guarded
from ..runtime.scheduling import spawn
from ..transport.connection import Health, Request, segment
from ..transport.endpoints import SEARCH_WAIT_MAX
from ..transport.response import LEASE_GONE, KeepAliveResult, Reply
from . import ending as release
from . import repair as recovery
from .bindings import Binding, Bindings
from .block import AnyLease, LeaseBlock
from .losses import client_closed, closed, end_process, entry_lost, expired
from .renewer import WAIT_MAX
from .validity import KEEP_ALIVE_PERIOD_MAX, KEEP_ALIVES, Validity, now

if TYPE_CHECKING:
    from types import TracebackType

    from ..client import Client

#: Maximum number of fencing tokens that a server checks in one keep-alive.
TOKENS_MAX = 1000
#: Maximum backoff after a failed request, which bounds the time to notice restarted servers.
RETRY_MAX = 1.0
#: Maximum number of former lease ids to remember. Older leases expired long ago.
FORMER_MAX = 1000


class Lease:
    """A lease that its client keeps alive until it is closed or the process exits.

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

    Requests, callbacks and log handlers can block, so they never run while the lock is held. Write
    `with self._lock`, because a signal can interrupt `with self._changed` and leave it locked.
    """

    #: True if the lease holds only one member, so that it may be replaced in `cp`, too.
    _is_membership = False

    def __init__(
        self, client: Client, ttl: float, timeout: float | None = None, stop: Stop | None = None
    ) -> None:
        client._check_open()
        self.ttl = ttl
        self._client = client
        self._resources = client._resources.get()
        self._keeper = self._resources.keeper
        self._period = min(ttl / KEEP_ALIVES, KEEP_ALIVE_PERIOD_MAX)
        self._is_replaceable = client.mode == "ap" or self._is_membership
        # A forked process has no keep-alive thread, and must not revoke its parent's lease.
        self._process = os.getpid()

        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._lost: LeaseLost | None = None
        self._logs_loss = True
        self._is_expiry_logged = False
        self._is_revoked = False
        self._listeners: list[Callable[[LeaseLost], object]] = []
        #: Asks the work that runs under this lease to stop. None if no such work is known.
        self._stop_signal: Callable[[], object] | None = None
        #: Makes the lease appear lost to its user, while it is still kept alive.
        self._interruption: LeaseLost | None = None

        self._bound = Bindings()
        self._former: deque[str] = deque(maxlen=FORMER_MAX)
        #: The server's and the client's digest at the last check that found nothing missing.
        self._checked = (0, 0)
        #: The conflict records that the next keep-alive acknowledges.
        self._seen: list[str] = []
        #: The ids of the leases under which missing entries are being restored.
        self._restoring: set[str] = set()

        self._was_valid_at_last_check = True
        self._block: LeaseBlock[Lease] | None = None
        self._exit_guard = ExitGuard()
        self._open(timeout, stop)

    def _open(self, timeout: float | None, stop: Stop | None) -> None:
        #: The current lease and its validity, regardless of which entries are bound to it.
        self.id, self._validity = self._create(timeout)
        #: The deadline of `valid`. It is extended only while the lease holds all its names.
        self._valid_until = self._validity.until

        if stop:
            stop.lease = self
        self._keeper.add(self, self._next_due())

        if self._client._is_closed:
            # The client was closed during the request, and may have missed this lease.
            self.close(timeout=0)
            self._client._check_open()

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
        self._notice_expiry()
        return self._lost or self._interruption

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
        with self._lock:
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
            with self._lock:
                if not self._loss(entry):
                    wait = WAIT_MAX if self._is_replaceable else min(self.remaining, WAIT_MAX)
                    self._changed.wait(min(deadline - time.monotonic(), wait))
        return self._loss(entry)

    def when_lost(self, callback: Callable[[LeaseLost], object]) -> None:
        """Calls `callback` in a separate thread when the lease is lost, but not on `close`."""

        def notify(lost: LeaseLost) -> None:
            if lost.code != "lease_closed":
                spawn(f"lease {self.id} lost", lambda: callback(lost))

        if callback is end_process:
            # `end_process` prints the reason itself.
            self._logs_loss = False
        self._listen(notify)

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
        member id has it. If no server responds, raises the error and keeps trying in the
        background, so stop relying on the entry in any case.
        """
        if self._process != os.getpid():
            return False
        binding = self._forget(entry_path(entry), entry.token)
        return release.delete(self, binding.entry if binding else entry, binding)

    def abandon(self, reason: LeaseLost) -> None:
        """Marks the lease as lost and stops its keep-alives. Its entries stay in the registry until
        `close` or until the lease expires, which gives the work under the lease time to stop."""
        if self._process != os.getpid():
            return

        # A second call repeats these steps, because a signal may have interrupted the first call.
        with self._lock:
            is_first = not self._lost
            reason = self._lost = self._lost or reason
            self._changed.notify_all()
        self._keeper.remove(self)

        if is_first and reason.code != "lease_closed" and self._logs_loss:
            subject = "" if reason.code in ("name_lost", "member_lost") else f"{self._subject()}: "
            log(logging.WARNING, f"{subject}{reason}")

        while listener := self._take_listener():
            listener(reason)

    def _take_listener(self) -> Callable[[LeaseLost], object] | None:
        with self._lock:
            return self._listeners.pop() if self._listeners else None

    def close(self, timeout: float | None = None) -> None:
        """Revokes the lease and all its entries. If that takes longer than `timeout` seconds or
        the client's timeout, the client keeps trying in the background.
        """
        self.abandon(closed())
        if self._process != os.getpid() or self._is_revoked:
            return
        if timeout is None:
            release.revoke(self)
        else:
            done = threading.Event()
            self._close_later(done.set)
            done.wait(timeout)

    def _close_later(self, done: Callable[[], object]) -> None:
        """Stops the keep-alives now, revokes the lease in the background, and then calls `done`."""
        if self._process != os.getpid():
            done()
            return
        self.abandon(closed())
        queued_at = time.monotonic()
        allow_exit = background.delay_exit()

        def close() -> None:
            try:
                if not self._is_revoked:
                    release.revoke(self, queued_at)
            finally:
                allow_exit()
                done()

        self._resources.releases.submit(close, is_urgent=not self._is_membership)

    def __enter__(self: AnyLease) -> AnyLease:
        self._exit_guard.arm(lambda: self._close_later(lambda: None))
        self._begin_work(self._interrupt)
        return self

    @guarded
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lost = self._error_at_exit()
        self.close()
        self._exit_guard.disarm()

        if lost and error is None:
            raise lost

    async def __aenter__(self: AnyLease) -> AnyLease:
        self._block = self._block or LeaseBlock(lambda _: self._acquire())
        await self._block.__aenter__()
        return self

    async def __aexit__(self, *details: Any) -> None:
        if self._block:
            await self._block.__aexit__(*details)

    def _acquire(self) -> Lease:
        if lost := self.lost:
            self.close(timeout=0)
            raise lost
        return self

    def _begin_work(self, stop_signal: Callable[[], object]) -> None:
        """Makes `Client.close` call `stop_signal`, instead of revoking the lease under the work."""
        # `Client.close` sets its flag before it reads the signal, so one side sees the other.
        self._stop_signal = stop_signal
        if self._client._is_closed:
            self.close(timeout=0)
            self._client._check_open()

    def _stop_work(self) -> bool:
        """Returns true if work is running, which will close the lease when it has ended."""
        stop_signal = self._stop_signal
        if stop_signal:
            stop_signal()
        return stop_signal is not None

    def _interrupt(self, reason: LeaseLost | None = None) -> None:
        with self._lock:
            self._interruption = reason or client_closed()
            self._changed.notify_all()

    def _listen(self, listener: Callable[[LeaseLost], object]) -> None:
        """Calls `listener`, which must not block, when the lease is lost or closed."""
        if self._process == os.getpid():
            with self._lock:
                if not self._lost:
                    return self._listeners.append(listener)
        listener(self.lost or closed())

    def _notice_expiry(self) -> None:
        with self._lock:
            is_expired = not self._is_replaceable and not self._validity.remaining(now())
        if is_expired:
            self.abandon(expired())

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
        with self._lock:
            return self._bound.loss(entry)

    def _lose_entry(self, binding: Binding, how: str) -> None:
        reason = entry_lost(binding.entry, how)
        with self._lock:
            if self._lost or not self._bound.has(binding):
                return
            if binding.is_required:
                return self.abandon(reason)
            self._bound.lose(binding, reason)
            self._changed.notify_all()
            log(logging.WARNING, str(reason))

    def _bind(self, path: str, body: Mapping[str, Any], required: bool, timeout: float) -> Entry:
        deadline = time.monotonic() + min(timeout, self._client.timeout)
        if not self.lost:
            release.finish_deleting(self, path, deadline)
        self._bound.writing.append(path)
        try:
            return self._write(path, body, required, deadline)
        finally:
            self._bound.writing.remove(path)

    def _write(self, path: str, body: Mapping[str, Any], required: bool, deadline: float) -> Entry:
        """Binds an entry. If the lease turns out to be gone, retries with its replacement."""
        while True:
            lease = self._wait_until_alive(deadline)
            try:
                entry = self._put(path, body, lease, deadline - time.monotonic())
                break
            except Refused as error:
                if not self._is_replaceable or error.code not in LEASE_GONE:
                    raise
                self._invalidate(lease)
        with self._lock:
            known = self._bound.by_path.get(path)
            if known and known.token is not None and lease == self.id:
                self._check_repeated_bind(known, entry)
            binding = self._bound.by_path.setdefault(path, Binding(path, body, entry))
            binding.body = body
            binding.is_required |= required
            binding.tokens[entry.token] = lease
            if lease != self.id:
                # The lease was replaced while the request was in flight.
                self._bound.set_grant(binding, None)
                self._keep_alive_in(0)
                return entry
            self._bound.set_grant(binding, entry)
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
            with self._lock:
                if self._validity.remaining(now()):
                    return self.id
                if time.monotonic() >= deadline:
                    break
                self._changed.wait(min(deadline - time.monotonic(), WAIT_MAX))
        raise self.lost or expired()

    def _put(
        self, path: str, body: Mapping[str, Any], lease: str, timeout: float, reserves: bool = True
    ) -> Entry:
        """Binds an entry to a lease. Takes a name over only from one of our former leases."""
        deadline = time.monotonic() + timeout
        if_free = "" if reserves else "?reserve=false"
        query = if_free

        while True:
            request = Request("PUT", path + query, {**body, "lease": lease})
            try:
                return self._client.call(request, Entry.read, deadline - time.monotonic())
            except Refused as error:
                current = error.current
                if error.code == "token_stale":
                    # The former lease has expired meanwhile.
                    query = if_free
                elif current and current.lease in self._former and lease == self.id:
                    query = f"?token={current.token}"
                else:
                    raise

    def _forget(self, path: str, token: Token) -> Binding | None:
        """Removes the binding of an entry that is being released, so that it is not restored."""
        if self._process != os.getpid():
            return None
        with self._lock:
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

    def _leases(self) -> list[str]:
        """Returns the ids of the current and former leases, newest first."""
        with self._lock:
            return [self.id, *reversed(self._former)]

    def _is_own(self, entry: Entry) -> bool:
        with self._lock:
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

    def _retry_or_abandon(self, error: Exception) -> None:
        """Handles a failed keep-alive or replacement."""
        if isinstance(error, Refused) and not error.retryable and not self._is_replaceable:
            self.abandon(LeaseLost(error.code, error.title, error.detail, error.endpoint))
        self._keep_alive_in(self._retry_pause())

    def _replace_or_abandon(self, rejection: Refused) -> None:
        """Handles the response that the lease has expired or is unknown."""
        if self._is_replaceable:
            self._invalidate(self.id)
        else:
            self._retry_or_abandon(rejection)

    def _keep_alive_in(self, seconds: float) -> None:
        """Schedules the next keep-alive for no later than `seconds` from now."""
        self._keeper.schedule(self, now() + seconds)

    def _next_due(self) -> float:
        return self._validity.sent + self._period * random.uniform(0.8, 1)

    def _retry_pause(self) -> float:
        return min(max(self.ttl / 20, 0.05), RETRY_MAX) * random.uniform(0.5, 1)

    def _invalidate(self, lease: str) -> None:
        """Tells the keeper to replace a lease, unless it was already replaced."""
        with self._lock:
            if lease == self.id:
                self._validity.end()
                self._keep_alive_in(0)

    def _replace(self) -> None:
        """Creates a new lease, and starts restoring all entries under it."""
        if self._lost:
            return
        try:
            lease, validity = self._create()
        except Error as error:
            if any(cause.code == "registry_full" for cause in (error, *error.others)):
                # The lost lease may have survived an outage, and then its members stay listed
                # until there is room (protocol H2). The client no longer relies on it.
                self._client.call(Request("POST", f"leases/{segment(self.id)}/keepalive"), dict)
            raise
        with self._lock:
            # A concurrent `close` has revoked the previous lease. The new one expires unused.
            if self._lost:
                return
            self._former.append(self.id)
            self.id, self._validity, self._seen = lease, validity, []
            for binding in self._bound.by_path.values():
                self._bound.set_grant(binding, None)
            self._extend()
            self._changed.notify_all()
        self._after_renewal(is_replaced=True)

    def _is_confirmed_by(self, kept: KeepAliveResult, digest: int) -> bool:
        """Returns true if a keep-alive, sent when the client had `digest`, needs no check."""
        is_complete = kept.digest == digest or (kept.digest, digest) == self._checked
        return is_complete and not kept.conflicts

    def _check_and_renew(self, kept: KeepAliveResult, sent: float) -> None:
        """Extends the validity only after comparing the fencing tokens (protocol H1)."""
        self._handle_conflicts(kept)
        self._check_tokens(kept.digest)
        self._renewed(kept, sent)
        if self._seen:
            self._send_keep_alive([])

    def _renewed(self, kept: KeepAliveResult, sent: float) -> None:
        with self._lock:
            if not self._validity.remaining(now()):
                return self._keep_alive_in(0)
            self._validity.renew(sent, kept.expires_in)
            self._is_expiry_logged = False
            is_meta_confirmed = self._bound.is_meta_confirmed_by(kept.meta_digest)
            if is_meta_confirmed and self._bound.is_settled():
                # This is the common case, which has to be cheap with thousands of leases.
                self._valid_until = self._validity.until
                return self._keeper.schedule(self, self._next_due())
            self._extend()
        self._after_renewal(checks_meta=not is_meta_confirmed)

    def _find_better_server(
        self, reply: Reply[Any], timeout: float, wait_max: float = SEARCH_WAIT_MAX
    ) -> bool:
        """Returns true if the client has failed over to a better server than the reply's sender."""
        if reply.health is Health.SURE:
            return False
        return self._client.endpoints.find_better(reply.health, timeout, wait_max)

    def _after_renewal(self, is_replaced: bool = False, checks_meta: bool = False) -> None:
        """Schedules the next keep-alive, and restores missing entries and outdated metadata."""
        self._keeper.schedule(self, self._next_due())
        with self._lock:
            lease, absent = self.id, self._bound.absent()
            if lease in self._restoring or not (absent or checks_meta):
                return
            self._restoring.add(lease)

        def restore() -> None:
            try:
                recovery.restore_all(self, lease, absent)
                if checks_meta:
                    recovery.restore_all(self, lease, recovery.find_outdated(self, lease))
            finally:
                self._restoring.discard(lease)

        # This is a separate job, so that restoring many entries does not delay keep-alives.
        self._keeper.repair(self, restore, is_urgent=is_replaced)

    def _extend(self) -> None:
        """Extends the deadline of `valid`, unless a name still has to be restored."""
        with self._lock:
            if not any(binding.is_missing_name for binding in self._bound.by_path.values()):
                self._valid_until = self._validity.until

    def _send_keep_alive(self, tokens: list[str]) -> Reply[KeepAliveResult]:
        body = {key: values for key, values in [("tokens", tokens), ("seen", self._seen)] if values}
        request = Request("POST", f"leases/{segment(self.id)}/keepalive", body or None)
        timeout = self._validity.remaining(now()) or self._client.timeout
        reply = self._client.call_keep_alive(request, KeepAliveResult.read, timeout)
        if not isinstance(reply.result, Refused):
            self._handle_conflicts(reply.result)
        return reply

    def _handle_conflicts(self, kept: KeepAliveResult) -> None:
        self._seen = [record for record, *_ in kept.conflicts]
        for _, name, token, winner in kept.conflicts:
            binding = self._bound.by_path.get(name_path(name))
            if binding and binding.token == token:
                self._lose_entry(binding, f"was taken by {winner!r}")

    def _check_tokens(self, shown: int) -> None:
        """Finds and handles the fencing tokens that the server lacks. `shown` is its digest."""
        with self._lock:
            digest, by_token = self._bound.digest, self._bound.by_token()
        tokens = [*by_token]
        is_complete = True
        for first in range(0, len(tokens), TOKENS_MAX):
            if self._lost:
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
        with self._lock:
            if self._lost or not self._bound.has(binding) or str(binding.token) != token:
                return
            if has_ended and binding.entry.name:
                return self._lose_entry(binding, "was unregistered or taken over")
            if has_ended and binding.is_required:
                return self._lose_entry(binding, "was removed")
            # In `ap`, the server that accepted a registration may crash before replicating it.
            self._bound.set_grant(binding, None)


class DeferredLease(Lease):
    """A lease that is created only when it is needed, so that `async with` can use a thread."""

    def _open(self, timeout: float | None, stop: Stop | None) -> None:
        # Until the lease is created, `close` has nothing to revoke.
        self._is_revoked = True

    def __repr__(self) -> str:
        return super().__repr__() if "id" in vars(self) else "<Lease, not created yet>"

    def _notice_expiry(self) -> None:
        if "id" in vars(self):
            super()._notice_expiry()

    def __getattr__(self, name: str) -> Any:
        """Creates the lease when it is used without `async with`."""
        if name in ("id", "_validity", "_valid_until"):
            self._create_once()
        return super().__getattribute__(name)

    def _acquire(self) -> Lease:
        self._create_once()
        return super()._acquire()

    def _create_once(self) -> None:
        # This request may hold the lock, because the keeper does not know the lease yet.
        with self._lock:
            if "id" in vars(self):
                return
            if self._lost:
                self.id, self._validity, self._valid_until = "", Validity(0, 0), 0
                return
            super()._open(None, None)
            self._is_revoked = False


def _read_created(body: Mapping[str, Any]) -> tuple[str, float]:
    return str(body["lease"]), body["expires_in_ms"] / 1000
