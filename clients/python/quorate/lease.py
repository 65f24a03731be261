"""A lease that keeps itself alive, and says in time when it cannot."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import random
import secrets
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Callable, TypeVar
from urllib.parse import unquote

from . import background
from .answers import KeptAlive, Reply
from .background import log
from .bindings import Binding, Bindings
from .broadcast import Broadcast
from .connection import Request, Standing, segment
from .endpoints import SEARCH_TIMEOUT, SEARCH_WAIT_MAX
from .entry import Entry, Meta, Token, copy_meta, entry_path, is_older, member_path, name_path
from .errors import Error, LeaseLost, Refused
from .losses import closed, end_process, entry_lost, expired
from .validity import KEEP_ALIVE_PERIOD_MAX, KEEP_ALIVES, Validity, now

if TYPE_CHECKING:
    from types import TracebackType

    from .client import Client

#: The longest sleep. After the machine has slept, `when_lost` is so many seconds late at most.
NAP_MAX = 1.0
#: The most tokens that a server checks in one keep-alive.
TOKENS_MAX = 1000
#: The longest pause after a call that failed, and so until a restart of all servers is noticed.
RETRY_MAX = 1.0
#: The longest that ending former grants delays the notice that a name is lost.
WITHDRAW_TIMEOUT = 1.0
#: So many former leases are recognised. An entry of an older one has long expired.
FORMER_MAX = 1000
#: The refusals that say that a lease is not alive at a server.
LEASE_GONE = ("lease_unknown", "lease_expired")

AnyLease = TypeVar("AnyLease", bound="Lease")


class Lease:
    """A lease that a thread keeps alive until it is closed, or until the process ends.

    It is valid for nine tenths of its ttl after the *sending* of the last keep-alive that was
    answered. So `valid` turns false before another process can get what is bound to the lease. It
    is right at once, even after the process or the machine has slept.

    Each keep-alive compares the tokens that the lease holds with those that this object believes
    in. A name that was deleted or taken over is lost, but the lease keeps its other entries, so
    check each name with `holds`. A member that has vanished joins again, unless a twin, a process
    with the same member id, has joined later. Only a `required` entry takes the lease with it.

    In `cp` a lease that has run out or has ended is lost. In `ap` it is replaced: this object
    creates a new lease with a new `id`, and binds everything again, with new tokens. So `valid`
    may turn true again, until the lease is `lost`, which is for good. The former lease is never
    used again, and only `close` revokes it: it may hold the entries for readers beyond a cut.

    Nothing that can block is done under the lock: no request, no callback and no log handler.
    """

    #: The modes in which a lease that has ended is replaced.
    _replaced_in: tuple[str, ...] = ("ap",)

    def __init__(self, client: Client, ttl: float, timeout: float | None = None) -> None:
        self.ttl = ttl
        self._client = client
        self._is_replaceable = client.mode in self._replaced_in
        # A forked process has no thread that keeps the lease alive, and must not end it either.
        self._process = os.getpid()
        self._changed = threading.Condition()
        self._lost: LeaseLost | None = None
        self._logs_loss = True
        self._bound = Bindings()
        self._former: deque[str] = deque(maxlen=FORMER_MAX)
        #: The server's digest and this one, when a check last found that no token was missing.
        self._checked = (0, 0)
        #: The conflict records that the next keep-alive acknowledges.
        self._seen: list[str] = []
        #: The thread that binds absent entries again, by the lease that it binds them to.
        self._binders: dict[str, threading.Thread] = {}
        #: The validity is that of the lease with this id, whatever is bound to it.
        self.id, self._validity = self._create(timeout)
        #: Follows the validity, but only while the lease holds all its names.
        self._valid_until = self._validity.until
        self._was_valid_at_last_look = True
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
        is_valid = self._was_valid_at_last_look = self.remaining > 0
        return is_valid

    @property
    def remaining(self) -> float:
        """For how many seconds the lease is valid if no keep-alive comes through any more."""
        # The time is read first: in `cp` a lease that is not valid has to be lost.
        left = max(self._valid_until - now(), 0.0)
        return 0.0 if self.lost else left

    @property
    def entries(self) -> list[Entry]:
        """The names and memberships that the lease holds, with their present tokens."""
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
        """Raises `LeaseLost` unless the lease is valid, or unless it holds the given entry."""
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
                    nap = NAP_MAX if self._is_replaceable else min(self.remaining, NAP_MAX)
                    self._changed.wait(min(deadline - time.monotonic(), nap))
        return self._loss(entry)

    def when_lost(self, callback: Callable[[LeaseLost], object]) -> None:
        """Calls `callback` in a thread of its own once the lease is lost. Not if it is closed."""

        def wait() -> None:
            lost = self.wait_lost()
            if lost and lost.code != "lease_closed":
                callback(lost)

        if callback is end_process:
            # It says why itself.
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
        """Registers a name until it is released, or this lease ends. If a `required` name is lost,
        the whole lease is lost. The request is idempotent, so threads are not excluded."""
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
        """Joins a group until the membership is released, or this lease ends. If a `required`
        member is removed, it does not join again, and the whole lease is lost."""
        return self._bind(member_path(group, member), {"meta": copy_meta(meta)}, required, timeout)

    def release(self, entry: Entry) -> bool:
        """Ends one name or membership of this lease, and keeps the others. Returns false if it had
        ended before, or if a twin has the entry. After an error, do not rely on the entry:
        call this again, or it may stay until the lease ends."""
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
        the ttl. After `timeout` seconds, the request continues in the background."""
        if self._process != os.getpid():
            return
        self.abandon(closed())
        if timeout is not None:
            # No thread can be started while the process ends.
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
            log(logging.INFO, f"{self._subject()} ends by itself: {error}")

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
        """Returns the error that ends a block: a part of it may have run while another process held
        the name. A loop over `valid` must not end silently because the lease is back by now."""
        is_valid = self._was_valid_at_last_look and self.remaining > 0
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
        """Binds an entry. If the lease turns out to have ended, waits for the one after it."""
        deadline = time.monotonic() + min(timeout, self._client.timeout)
        while True:
            lease = self._wait_until_alive(deadline)
            try:
                entry = self._put(path, body, lease, deadline - time.monotonic())
                break
            except Refused as error:
                if not self._is_replaceable or error.code not in LEASE_GONE:
                    raise
                self._give_up(lease)
        with self._changed:
            known = self._bound.by_path.get(path)
            if known and known.token is not None and lease == self.id:
                self._check_repeated_bind(known, entry)
            binding = self._bound.by_path.setdefault(path, Binding(path, body, entry))
            binding.body = body
            binding.is_required |= required
            binding.tokens[entry.token] = lease
            if lease != self.id:
                # The lease was replaced during the call.
                self._bound.believe(binding, None)
                self._keep_alive_in(0)
                return entry
            binding.entry = entry
            self._bound.believe(binding, entry.token)
        return entry

    def _check_repeated_bind(self, known: Binding, entry: Entry) -> None:
        if known.token != entry.token and (entry.name or known.is_required):
            # The new grant must not hide that somebody else may have held the entry in between.
            self._lose_entry(known, "was removed before this process acquired it again")
        elif entry.name and entry == known.entry and known.thread is not threading.current_thread():
            problem = f"Two threads have registered {entry.name!r} with one lease, and both hold it"
            log(logging.WARNING, f"{problem}. To exclude each other, they need client.semaphore().")

    def _wait_until_alive(self, deadline: float) -> str:
        """Returns the id to bind to."""
        while not self.lost:
            with self._changed:
                if self._validity.remaining(now()):
                    return self.id
                if time.monotonic() >= deadline:
                    break
                self._changed.wait(min(deadline - time.monotonic(), NAP_MAX))
        raise self.lost or expired()

    def _put(self, path: str, body: Mapping[str, Any], lease: str, timeout: float) -> Entry:
        """Binds an entry to a lease. Takes a name over from a former lease, and from no other."""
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
        """Stops keeping an entry that this process is about to end."""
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
        """Lets a lease that exists for one entry end with it."""
        if binding.is_required:
            self._lose_entry(binding, "was released by this process")

    def _end(self, path: str, entry: Entry, binding: Binding | None = None) -> bool:
        """Ends an entry of this lease, and in `ap` the former grants of its binding."""
        if self._client.mode == "cp":
            # A twin that takes a membership keeps its token.
            if entry.group:
                entry = self._client.get(path) or entry
            return self._is_own(entry) and self._client.end(path, entry.token)
        if not self._is_own(entry):
            return False
        broadcast = Broadcast(self._client)
        if not broadcast.has_twin(path, entry, self._leases()):
            return broadcast.end(path, entry.token, [*binding.tokens] if binding else [])
        if entry.lease and (not binding or binding.token is not None):
            # The token would end the twin's grant, too. So this one has to run out with its lease.
            self._give_up(entry.lease)
        return False

    def _leases(self) -> list[str]:
        """Returns the ids of the present lease and the former ones, the latest first."""
        with self._changed:
            return [self.id, *reversed(self._former)]

    def _is_own(self, entry: Entry) -> bool:
        with self._changed:
            return entry.lease == self.id or entry.lease in self._former

    def _create(self, timeout: float | None = None) -> tuple[str, Validity]:
        """Creates a lease, at a better server if one is found soon."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        body: dict[str, Any] = {"ttl_ms": round(self.ttl * 1000)}
        if self._client.mode == "cp":
            # With an id of its own the call can be repeated. In `ap` the id has to tell the other
            # servers where the lease was created, so a server chooses it.
            body["lease"] = secrets.token_hex(16)
        request = Request("POST", "leases", body)
        reply = self._client.call_timed(request, _read_created, timeout)
        if self._find_better_server(reply, deadline - time.monotonic()):
            # That server may never hear of the first lease, which expires with nothing bound.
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
                is_refused = isinstance(error, Refused) and not error.retryable
                if is_refused and not self._is_replaceable:
                    self.abandon(LeaseLost(error.code, error.title, error.detail, error.endpoint))
                log(logging.INFO, f"{self._subject()} was not kept alive: {error}")
                self._keep_alive_in(self._retry_pause())
        self._client.leases.discard(self)

    def _wait_until_due(self) -> bool:
        """Waits for the time of the next keep-alive. Returns false once the lease is lost."""
        with self._changed:
            while not self.lost and now() < self._due:
                self._changed.wait(min(self._due - now(), NAP_MAX))
            self._due = math.inf
            return not self._lost

    def _keep_alive_in(self, seconds: float) -> None:
        """Makes sure that the next keep-alive is sent within so many seconds."""
        with self._changed:
            self._due = min(self._due, now() + seconds)
            self._changed.notify_all()

    def _period(self) -> float:
        return min(self.ttl / KEEP_ALIVES, KEEP_ALIVE_PERIOD_MAX) * random.uniform(0.8, 1)

    def _retry_pause(self) -> float:
        return min(max(self.ttl / 20, 0.05), RETRY_MAX) * random.uniform(0.5, 1)

    def _give_up(self, lease: str) -> None:
        """Has a lease replaced, unless that was done already."""
        with self._changed:
            if lease == self.id:
                self._validity.end()
                self._keep_alive_in(0)

    def _replace(self) -> None:
        """Creates a new lease, and begins to bind everything to it."""
        try:
            lease, validity = self._create()
        except Error as error:
            if any(cause.code == "registry_full" for cause in (error, *error.others)):
                # The lost lease may have survived an outage, and then its members stay listed
                # until there is room (protocol H2). The client no longer relies on it.
                self._client.call(Request("POST", f"leases/{segment(self.id)}/keepalive"), dict)
            raise
        with self._changed:
            # `close` has revoked the lease that it saw. This one expires with nothing bound.
            if self._lost:
                return
            self._former.append(self.id)
            self.id, self._validity, self._seen = lease, validity, []
            for binding in self._bound.by_path.values():
                self._bound.believe(binding, None)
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
                return self._give_up(self.id)
        kept = reply.get()
        if kept.digest != digest and (kept.digest, digest) != self._checked:
            self._check_tokens(kept.digest)
        with self._changed:
            self._validity.renew(reply.sent, kept.expires_in)
            self._extend()
        if self._lost and self._seen:
            self._send_keep_alive([])
        self._after_renewal()
        # The other servers hide the lease a ttl after they have last heard of this one.
        if self._find_better_server(reply, self._due - now(), SEARCH_TIMEOUT):
            self._keep_alive_in(0)

    def _find_better_server(
        self, reply: Reply[Any], timeout: float, wait_max: float = SEARCH_WAIT_MAX
    ) -> bool:
        """Returns true if the client has moved to a better server than the one that has replied."""
        if reply.standing is Standing.SURE:
            return False
        return self._client.endpoints.find_better(reply.standing, timeout, wait_max)

    def _after_renewal(self) -> None:
        """Plans the next keep-alive, and has absent entries bound again and strays ended."""
        self._keep_alive_in(self._validity.sent + self._period() - now())
        with self._changed:
            lease, absent = self.id, self._bound.absent()
        binder = self._binders.get(lease)
        if (absent or self._bound.strays) and not (binder and binder.is_alive()):
            # A thread does it, so that many entries delay no keep-alive. If none can be started,
            # the next keep-alive tries again.
            with contextlib.suppress(RuntimeError):
                binder = background.start("bind", lambda: self._bind_absent(lease, absent))
                self._binders = {lease: binder}

    def _extend(self) -> None:
        """Lets `valid` follow the validity, unless a name is absent."""
        with self._changed:
            if not any(binding.entry.name for binding in self._bound.absent()):
                self._valid_until = self._validity.until

    def _send_keep_alive(self, tokens: list[str]) -> Reply[KeptAlive]:
        body = {key: values for key, values in [("tokens", tokens), ("seen", self._seen)] if values}
        request = Request("POST", f"leases/{segment(self.id)}/keepalive", body or None)
        timeout = self._validity.remaining(now()) or None
        reply = self._client.call_timed(request, KeptAlive.read, timeout)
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
        """Asks which tokens the lease lacks, and deals with them. `shown`: the server's digest."""
        with self._changed:
            digest, believed = self._bound.digest, self._bound.believed()
        tokens = [*believed]
        is_complete = True
        for first in range(0, len(tokens), TOKENS_MAX):
            if self.lost:
                return
            kept = self._send_keep_alive(tokens[first : first + TOKENS_MAX]).get()
            is_complete &= kept.digest == shown and not kept.ended and not kept.unconfirmed
            for token in [*kept.ended, *kept.unconfirmed]:
                self._recover(believed[token], token, has_ended=token in kept.ended)
        if is_complete:
            # The lease holds more than is known here, as after a call whose answer was lost.
            self._checked = shown, digest

    def _recover(self, binding: Binding, token: str, has_ended: bool) -> None:
        """Deals with a token that the server does not show."""
        with self._changed:
            if self._lost or not self._bound.has(binding) or str(binding.token) != token:
                return
            if has_ended and binding.entry.name:
                return self._lose_entry(binding, "was unregistered or taken over")
            if has_ended and binding.is_required:
                return self._lose_entry(binding, "was removed")
            # In `ap` a registration may have died with the server that took it.
            self._bound.believe(binding, None)

    def _bind_absent(self, lease: str, absent: list[Binding]) -> None:
        """Binds entries again, for as long as this lease is in use."""
        last_name = sum(bool(binding.entry.name) for binding in absent) - 1
        for at, binding in enumerate(absent):
            if self.lost or lease != self.id or not self._validity.remaining(now()):
                return
            try:
                self._bind_again(binding, lease)
            except Error as error:
                if error.current and lease == self.id and self._bound.has(binding):
                    also_lost = absent[at + 1 : last_name + 1] if binding.is_required else []
                    self._withdraw([binding, *also_lost], error.current)
                    self._lose_entry(binding, f"was taken by {error.current.owner!r}")
                else:
                    level = logging.INFO if self._client.is_transient(error) else logging.WARNING
                    log(level, f"{unquote(binding.path)} is not back yet: {error}")
                    self._keep_alive_in(self._retry_pause())
            if at == last_name:
                self._extend()
        self._end_strays()

    def _withdraw(self, names: list[Binding], rival: Entry) -> None:
        """Ends the former grants of names that this lease is about to give up. They may be alive
        across a cut, and would take the names from their new holders at the heal. This comes
        before the notice of the loss, which may end the process."""
        deadline = time.monotonic() + WITHDRAW_TIMEOUT
        for binding in names:
            if time.monotonic() >= deadline:
                return
            try:
                current = rival if rival.name == binding.entry.name else None
                self._end_grant(binding.entry, current, deadline)
            except Error:
                with self._changed:
                    self._bound.strays[binding.path] = binding.entry

    def _end_grant(self, entry: Entry, current: Entry | None, deadline: float) -> None:
        """Ends an abandoned grant. `current` is the entry that the registry shows, if known."""
        path = entry_path(entry)
        current = current or self._client.get(path, deadline - time.monotonic())
        # A token ends all grants of its owner: those of a twin, and those that were made since.
        is_twin = current and current.owner == entry.owner and not self._is_own(current)
        binding = self._bound.by_path.get(path)
        is_bound_again = binding and binding.entry is not entry
        if not is_twin and not is_bound_again:
            self._client.end(path, entry.token, deadline - time.monotonic())

    def _end_strays(self) -> None:
        """Retries failed withdrawals, because the lease would keep those grants alive forever."""
        for path, entry in self._bound.strays.copy().items():
            try:
                self._end_grant(entry, None, math.inf)
            except Error as error:
                log(logging.INFO, f"{unquote(path)} could not be withdrawn: {error}")
                if error.retryable or not isinstance(error, Refused):
                    return self._keep_alive_in(self._retry_pause())
            with self._changed:
                if self._bound.strays.get(path) is entry:
                    del self._bound.strays[path]

    def _bind_again(self, binding: Binding, lease: str) -> None:
        """Binds an entry again, unless a twin has joined later: twins would fight if each took the
        other's membership. An earlier one may be the dead predecessor of this process."""
        deadline = time.monotonic() + self._client.timeout
        entry = self._client.get(binding.path) if binding.entry.group else None
        # The user may have released it meanwhile, or bound it with another meta.
        if not self._bound.has(binding) or not binding.is_pending:
            return
        if entry and not self._is_own(entry) and not is_older(entry.token, binding.entry.token):
            return
        with self._changed:
            body, is_outdated = binding.body, binding.is_outdated
        if not entry or entry.lease != lease or is_outdated:
            entry = self._put(binding.path, body, lease, deadline - time.monotonic())
            if binding.token is None:
                log(logging.INFO, f"{unquote(binding.path)} is back")
        with self._changed:
            # This request may have overwritten a meta that another thread has set meanwhile.
            binding.is_outdated = binding.body is not body
            binding.tokens[entry.token] = lease
            if self._bound.has(binding) and lease == self.id:
                binding.entry = entry
                self._bound.believe(binding, entry.token)
            if binding.path in self._bound.by_path:
                return
        # It was released meanwhile.
        try:
            self._end(binding.path, entry)
        except Error:
            with self._changed:
                self._bound.strays[binding.path] = entry


def _read_created(body: Mapping[str, Any]) -> tuple[str, float]:
    return str(body["lease"]), body["expires_in_ms"] / 1000
