"""A lease that keeps itself alive, and says in time when it cannot."""

from __future__ import annotations

import logging
import os
import random
import secrets
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Callable, NamedTuple
from urllib.parse import unquote

from .connection import Request, segment
from .entry import Entry, Meta, Token, read_token
from .errors import Error, LeaseLost, Refused
from .validity import KEEP_ALIVES, Validity, now

if TYPE_CHECKING:
    from types import TracebackType

    from .client import Client

#: The longest sleep. After the machine has slept, `when_lost` is so many seconds late at most.
NAP_MAX = 1.0
log = logging.getLogger("quorate")


class Lease:
    """A lease that a thread keeps alive until it is closed, or until the process ends.

    It is valid for nine tenths of its ttl after the *sending* of the last keep-alive that was
    answered. So `valid` turns false before another process can get what is bound to the lease. It
    is right at once, even after the process or the machine has slept.

    If one of its names is taken over, or lost in a conflict, the whole lease counts as lost.
    """

    def __init__(self, client: Client, ttl: float) -> None:
        self.ttl = ttl
        self._client = client
        # A forked process has no thread that keeps the lease alive, and must not end it either.
        self._process = os.getpid()
        self._changed = threading.Condition()
        self._lost: LeaseLost | None = None
        #: What is bound to it, by path: the body that was sent there, and the tokens granted.
        self._bound: dict[str, tuple[Mapping[str, Any], set[Token]]] = {}
        body: dict[str, Any] = {"ttl_ms": round(ttl * 1000)}
        if client.mode == "cp":
            # With an id of its own the call can be repeated. In `ap` the id has to tell the other
            # servers where the lease was created, so a server chooses it.
            body["lease"] = secrets.token_hex(16)
        sent = now()
        self.id, expires_in = client.call(Request("POST", "leases", body), _read_created)
        self._validity = Validity(sent, expires_in)
        threading.Thread(target=self._keep_alive, name=f"lease {self.id}", daemon=True).start()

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

        threading.Thread(target=wait, name=f"lease {self.id} lost", daemon=True).start()

    def register(self, name: str, owner: str, *, meta: Meta | None = None) -> Entry:
        """Registers a name until this lease ends."""
        return self._bind(f"names/{segment(name)}", {"owner": owner, "meta": meta or {}})

    def join(self, group: str, member: str, *, meta: Meta | None = None) -> Entry:
        """Joins a group until this lease ends."""
        return self._bind(
            f"groups/{segment(group)}/members/{segment(member)}", {"meta": meta or {}}
        )

    def close(self) -> None:
        """Ends the lease and all that is bound to it. If no server can be reached, that ends by
        itself within the ttl."""
        if self._process != os.getpid():
            return
        self._lose(LeaseLost("lease_closed", "The lease was closed."))
        try:
            self._client.call(Request("DELETE", f"leases/{segment(self.id)}"), bool)
        except Error as error:
            log.info("%s ends by itself: %s", self._subject(), error)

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
        return " ".join(map(unquote, list(self._bound))) or f"leases/{self.id}"

    def _bind(self, path: str, body: Mapping[str, Any]) -> Entry:
        self.check()
        body = {**body, "lease": self.id}
        entry = self._client.call(Request("PUT", path, body), Entry.read)
        self._bound[path] = body, {entry.token}
        return entry

    def _lose(self, lost: LeaseLost) -> None:
        with self._changed:
            if not self._lost:
                self._lost = lost
                self._changed.notify_all()
                if lost.code != "lease_closed":
                    log.warning("%s: %s", self._subject(), lost)

    def _keep_alive(self) -> None:
        """Keeps the lease alive until it is lost."""
        keep_alive = Request("POST", f"leases/{segment(self.id)}/keepalive")
        has_moved = False
        due = self._due()
        while not self.wait_lost(due - now()):
            sent = now()
            try:
                timeout = min(self._client.timeout, self.remaining)
                kept = self._client.call(keep_alive, _KeptAlive.read, timeout)
                with self._changed:
                    self._validity.renew(sent, kept.expires_in)
                for record, path, token, winner in kept.losses:
                    if path in self._bound and token in self._bound[path][1]:
                        self._lose(LeaseLost("name_taken", f"The name was taken by {winner!r}."))
                        seen = Request("POST", keep_alive.path, {"seen": [record]})
                        self._client.call(seen, _KeptAlive.read)
                # Another server keeps the lease from now on, and may not know what is bound to it.
                has_moved = has_moved or kept.has_moved
                if has_moved:
                    self._bind_again()
                    has_moved = False
                due = self._due()
            except Error as error:
                if isinstance(error, Refused) and not error.retryable:
                    self._lose(LeaseLost(error.code, error.title, error.detail, error.endpoint))
                log.info("%s was not kept alive: %s", self._subject(), error)
                due = now() + min(max(self.ttl / 20, 0.05), 5) * random.uniform(0.5, 1)

    def _due(self) -> float:
        """Returns when the next keep-alive is to be sent."""
        return self._validity.sent + self.ttl / KEEP_ALIVES * random.uniform(0.8, 1)

    def _bind_again(self) -> None:
        for path, (body, tokens) in list(self._bound.items()):
            tokens.add(self._client.call(Request("PUT", path, body), Entry.read).token)


def end_process(lost: LeaseLost) -> None:
    """Ends this process at once with exit code 2, without any cleanup. For `on_lost`, if the work
    cannot be interrupted in any other way."""
    os.write(2, f"quorate: {lost} This process ends.\n".encode())
    os._exit(2)


class _KeptAlive(NamedTuple):
    """The answer to a keep-alive."""

    expires_in: float
    #: Names that the lease has lost: the record's id, the path, the token, and who has the name.
    losses: list[tuple[str, str, Token, str]]
    has_moved: bool

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> _KeptAlive:
        losses = []
        for lost in body["lost"]:
            path, token = f"names/{segment(lost['name'])}", read_token(lost["loser"]["token"])
            losses.append((lost["id"], path, token, lost["winner"]["owner"]))
        return cls(body["expires_in_ms"] / 1000, losses, body.get("moved", False))


def _read_created(body: Mapping[str, Any]) -> tuple[str, float]:
    return str(body["lease"]), body["expires_in_ms"] / 1000
