"""A lease that keeps itself alive, and says in time when it cannot."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import random
import secrets
import select
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Callable, NamedTuple
from urllib.parse import unquote

from . import background
from .background import log
from .bindings import Binding, Bindings
from .connection import Request, encode, segment
from .entry import Entry, Meta, Token, member_path, name_path
from .errors import Error, LeaseLost, Refused
from .validity import KEEP_ALIVE_PERIOD_MAX, KEEP_ALIVES, Validity, now

if TYPE_CHECKING:
    from types import TracebackType

    from .client import Client

#: The longest sleep. After the machine has slept, `when_lost` is so many seconds late at most.
NAP_MAX = 1.0
#: The most tokens that a server checks in one keep-alive.
TOKENS_MAX = 1000
#: The longest that `end_process` waits for its line, if standard error seemed ready for it.
LAST_LINE_TIMEOUT = 0.05


class Lease:
    """A lease that a thread keeps alive until it is closed, or until the process ends.

    It is valid for nine tenths of its ttl after the *sending* of the last keep-alive that was
    answered. So `valid` turns false before another process can get what is bound to the lease. It
    is right at once, even after the process or the machine has slept.

    Each keep-alive compares the tokens that the lease holds with those that this object believes
    in. If a name has ended, for whatever reason, the whole lease counts as lost. A member that has
    vanished joins again, unless a twin, another process with the same member id, has it.

    Nothing that can block is done under the lock: no request, no callback and no log handler.
    """

    def __init__(self, client: Client, ttl: float, timeout: float | None = None) -> None:
        self.ttl = ttl
        self._client = client
        # A forked process has no thread that keeps the lease alive, and must not end it either.
        self._process = os.getpid()
        self._changed = threading.Condition()
        self._lost: LeaseLost | None = None
        self._logs_loss = True
        self._bound = Bindings()
        #: The server's digest and this one, when a check last found that no token was missing.
        self._checked = (0, 0)
        #: The conflict records that the next keep-alive acknowledges.
        self._seen: list[str] = []
        self._joiner: threading.Thread | None = None
        body: dict[str, Any] = {"ttl_ms": round(ttl * 1000)}
        if client.mode == "cp":
            # With an id of its own the call can be repeated. In `ap` the id has to tell the other
            # servers where the lease was created, so a server chooses it.
            body["lease"] = secrets.token_hex(16)
        created, sent = client.call_timed(Request("POST", "leases", body), _read_created, timeout)
        self.id, expires_in = created
        self._validity = Validity(sent, expires_in)
        client.leases.add(self)
        background.start(f"lease {self.id}", self._keep_alive)

    def __repr__(self) -> str:
        state = f"{self.remaining:.1f} s left" if self.valid else "lost"
        return f"<{type(self).__name__} {self._subject()}, {state}>"

    @property
    def lost(self) -> LeaseLost | None:
        """Why the lease is not valid; None while it is."""
        if self._process != os.getpid():
            return LeaseLost(
                "lease_foreign", "The lease belongs to the process that this one was forked from."
            )
        with self._changed:
            if not self._lost and not self._validity.remaining(now()):
                self._lose(LeaseLost("lease_expired", "The lease could not be kept alive in time."))
            return self._lost

    @property
    def valid(self) -> bool:
        """Whether everything bound to the lease is certain to still exist."""
        return self.lost is None

    @property
    def remaining(self) -> float:
        """For how many seconds the lease is valid if no keep-alive comes through any more."""
        return self._validity.remaining(now()) if self.valid else 0.0

    def check(self) -> None:
        """Raises `LeaseLost` unless the lease is valid."""
        if self.lost:
            raise self.lost

    def wait_lost(self, timeout: float | None = None) -> LeaseLost | None:
        """Waits until the lease is lost or closed. Returns why, or None after `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.valid:
            left = NAP_MAX if deadline is None else deadline - time.monotonic()
            if left <= 0:
                return None
            with self._changed:
                if not self._lost:
                    self._changed.wait(min(left, self.remaining, NAP_MAX))
        return self.lost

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

    def register(self, name: str, owner: str, *, meta: Meta | None = None) -> Entry:
        """Registers a name until it is released, or this lease ends."""
        return self._bind(name_path(name), self._body(meta, owner=owner))

    def join(self, group: str, member: str, *, meta: Meta | None = None) -> Entry:
        """Joins a group until the membership is released, or this lease ends."""
        return self._bind(member_path(group, member), self._body(meta))

    def release(self, entry: Entry) -> bool:
        """Ends one name or membership of this lease, and keeps the others. Returns false if it had
        ended before, or if a twin has the membership. After an error, do not rely on the entry:
        call this again, or it may stay until the lease ends."""
        path = name_path(entry.name) if entry.name else member_path(entry.group, entry.member)
        binding = self._forget(path, entry.token)
        return self._end(path, binding.entry if binding else entry)

    def close(self) -> None:
        """Ends the lease and all that is bound to it. If no server can be reached, that ends by
        itself within the ttl."""
        if self._process != os.getpid():
            return
        self._lose(closed())
        try:
            self._client.call(Request("DELETE", f"leases/{segment(self.id)}"), bool)
        except Error as error:
            log(logging.INFO, f"{self._subject()} ends by itself: {error}")

    def __enter__(self) -> Lease:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lost = self.lost
        self.close()
        # A part of the block may have run while another process held the name.
        if lost and lost.code != "lease_closed" and error is None:
            raise lost

    def _subject(self) -> str:
        paths = list(self._bound.by_path)
        more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
        return unquote(paths[0]) + more if paths else f"leases/{self.id}"

    def _close_soon(self) -> None:
        """Closes the lease without waiting for a server."""
        self._lose(closed())
        try:
            background.finish_before_exit(background.start(f"lease {self.id} closed", self.close))
        except RuntimeError:
            # No thread can be started while the process ends.
            self.close()

    def _lose(self, lost: LeaseLost) -> None:
        with self._changed:
            if self._lost:
                return
            self._lost = lost
            self._changed.notify_all()
        if lost.code != "lease_closed" and self._logs_loss:
            subject = "" if lost.code == "name_lost" else f"{self._subject()}: "
            log(logging.WARNING, f"{subject}{lost}")

    def _body(self, meta: Meta | None, **fields: str) -> Mapping[str, Any]:
        """Returns the body that binds an entry. It is a copy, as the caller may change its meta."""
        return {**fields, "meta": json.loads(encode(dict(meta or {}))), "lease": self.id}

    def _bind(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Entry:
        self.check()
        entry = self._client.call(Request("PUT", path, body), Entry.read, timeout)
        with self._changed:
            binding = self._bound.by_path.setdefault(path, Binding(path, body, entry))
            binding.body, binding.entry = body, entry
            binding.tokens.add(entry.token)
            # A name keeps its earlier token: registering it again must not hide that it had ended.
            if binding.token is None or entry.group:
                self._bound.believe(binding, entry.token)
        return entry

    def _forget(self, path: str, token: Token) -> Binding | None:
        """Stops keeping an entry that this process is about to end."""
        if self._process != os.getpid():
            return None
        with self._changed:
            binding = self._bound.by_path.get(path)
            if not binding or str(token) not in map(str, binding.tokens):
                return None
            self._on_release(binding)
            self._bound.remove(binding)
            return binding

    def _on_release(self, binding: Binding) -> None:
        """Lets a lease that exists for one entry end with it."""

    def _end(self, path: str, entry: Entry) -> bool:
        """Ends an entry of this lease. In `cp` a twin that takes a membership keeps its token."""
        if entry.group:
            entry = self._client.get(path) or entry
        return entry.lease == self.id and self._client.end(path, entry.token)

    def _keep_alive(self) -> None:
        """Keeps the lease alive until it is lost."""
        due = self._due()
        while not self.wait_lost(due - now()):
            try:
                self._renew()
                due = self._due()
            except Error as error:
                if isinstance(error, Refused) and not error.retryable:
                    self._lose(LeaseLost(error.code, error.title, error.detail, error.endpoint))
                log(logging.INFO, f"{self._subject()} was not kept alive: {error}")
                due = now() + min(max(self.ttl / 20, 0.05), 5) * random.uniform(0.5, 1)
        self._client.leases.discard(self)

    def _due(self) -> float:
        """Returns when the next keep-alive is to be sent."""
        period = min(self.ttl / KEEP_ALIVES, KEEP_ALIVE_PERIOD_MAX)
        return self._validity.sent + period * random.uniform(0.8, 1)

    def _renew(self) -> None:
        """Sends a keep-alive, and extends the deadline only if the lease holds all its names."""
        with self._changed:
            digest = self._bound.digest
        sent = now()
        kept = self._send_keep_alive([])
        if kept.digest != digest and (kept.digest, digest) != self._checked:
            self._check_tokens(kept.digest)
        with self._changed:
            self._validity.renew(sent, kept.expires_in)
            absent = self._bound.absent()
        if self._lost and self._seen:
            self._send_keep_alive([])
        elif absent and not (self._joiner and self._joiner.is_alive()):
            # A thread does it, so that many members delay no keep-alive. If none can be started,
            # the next keep-alive tries again.
            with contextlib.suppress(RuntimeError):
                self._joiner = background.start("join", lambda: self._join_again(absent))

    def _send_keep_alive(self, tokens: list[str]) -> _KeptAlive:
        body = {key: values for key, values in [("tokens", tokens), ("seen", self._seen)] if values}
        request = Request("POST", f"leases/{segment(self.id)}/keepalive", body or None)
        kept = self._client.call(request, _KeptAlive.read, self.remaining or None)
        self._seen = [record for record, *_ in kept.conflicts]
        for _, name, token, winner in kept.conflicts:
            binding = self._bound.by_path.get(name_path(name))
            if binding and binding.token == token:
                self._lose(name_lost(name, f"was taken by {winner!r}"))
        return kept

    def _check_tokens(self, shown: int) -> None:
        """Asks which tokens the lease lacks, and deals with them. `shown`: the server's digest."""
        with self._changed:
            digest, believed = self._bound.digest, self._bound.believed()
        tokens = [*believed]
        is_complete = True
        for first in range(0, len(tokens), TOKENS_MAX):
            if self.lost:
                return
            kept = self._send_keep_alive(tokens[first : first + TOKENS_MAX])
            is_complete &= kept.digest == shown and not kept.ended and not kept.unconfirmed
            for token in [*kept.ended, *kept.unconfirmed]:
                self._recover(believed[token], token, has_ended=token in kept.ended)
        if is_complete:
            # The lease holds more than is known here, as after a call whose answer was lost.
            self._checked = shown, digest

    def _recover(self, binding: Binding, token: str, has_ended: bool) -> None:
        """Deals with a token that the server does not show."""
        name = binding.entry.name
        with self._changed:
            if self._lost or not self._bound.has(binding) or str(binding.token) != token:
                return
            if not name:
                return self._bound.believe(binding, None)
            if has_ended:
                return self._lose(name_lost(name, "was unregistered or taken over"))
        try:
            # In `ap` the registration may have died with the server that took it.
            self._bind_again(binding)
        except Refused as error:
            if not error.current:
                raise
            if self._bound.has(binding):
                self._lose(name_lost(name, f"was taken by {error.current.owner!r}"))

    def _join_again(self, absent: list[Binding]) -> None:
        """Joins again where a member has vanished. Twins would fight if one took the other's."""
        for binding in absent:
            if self.lost:
                return
            try:
                entry = self._client.get(binding.path)
                if entry and entry.lease == self.id:
                    self._accept(binding, entry)
                elif not entry and self._bound.has(binding):
                    self._bind_again(binding)
                    log(logging.INFO, f"{unquote(binding.path)} had vanished, and has joined again")
            except Error as error:
                log(logging.INFO, f"{unquote(binding.path)} has not joined again yet: {error}")

    def _bind_again(self, binding: Binding) -> None:
        self.check()
        request = Request("PUT", binding.path, binding.body)
        self._accept(binding, self._client.call(request, Entry.read, self.remaining))

    def _accept(self, binding: Binding, entry: Entry) -> None:
        """Believes in the entry's token, or ends the entry if it was released meanwhile."""
        with self._changed:
            if self._bound.has(binding):
                binding.entry = entry
                self._bound.believe(binding, entry.token)
            if binding.path in self._bound.by_path:
                return
        self._end(binding.path, entry)


def closed() -> LeaseLost:
    return LeaseLost("lease_closed", "The lease was closed.")


def name_lost(name: str, how: str) -> LeaseLost:
    return LeaseLost("name_lost", f"The name {name!r} {how}.")


def end_process(lost: LeaseLost) -> None:
    """Ends this process at once with exit code 2, without any cleanup. For `on_lost`, if the work
    cannot be interrupted in any other way. Says why if standard error has room for it."""
    try:
        if select.select([], [2], [], 0)[1]:
            line = f"{lost} This process ends."
            background.start("exit", lambda: background.write_to_stderr(line)).join(
                LAST_LINE_TIMEOUT
            )
    finally:
        os._exit(2)


class _KeptAlive(NamedTuple):
    """The answer to a keep-alive."""

    expires_in: float
    digest: int
    #: The sent tokens that the lease will never hold again.
    ended: set[str]
    #: `ap`: the sent tokens that this server does not show, and has not seen end.
    unconfirmed: list[str]
    #: `ap`: each lost conflict, as the record's id, the name, the loser's token and the winner.
    conflicts: list[tuple[str, str, str, str]]

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> _KeptAlive:
        conflicts = [
            (lost["id"], lost["name"], lost["loser"]["token"], lost["winner"]["owner"])
            for lost in body.get("lost", [])
        ]
        ended, unconfirmed = set(body.get("ended", [])), body.get("unconfirmed", [])
        digest = int(body["digest"], 16)
        return cls(body["expires_in_ms"] / 1000, digest, ended, unconfirmed, conflicts)


def _read_created(body: Mapping[str, Any]) -> tuple[str, float]:
    return str(body["lease"]), body["expires_in_ms"] / 1000
