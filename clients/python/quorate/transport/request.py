"""A request of the HTTP API as a value, which also says whether it may be sent more than once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Callable, NamedTuple
from urllib.parse import parse_qs

from ..entries import Guard, Meta, check_not_empty, copy_meta, name_path
from .epoch import Epoch

EPOCH_HEADER = "Quorate-Epoch"
WAIT_HEADER = "Quorate-Wait"
#: The parameters and headers that make a registration conditional.
CONDITIONS = {"token", "takeover", "If-Match", "If-None-Match"}


class Request(NamedTuple):
    """A request. `path` is what follows the mode in the HTTP API, such as `names/scheduler`."""

    method: str
    path: str
    body: Mapping[str, Any] | None = None
    headers: Mapping[str, str] = {}
    #: The epoch of this client's lease that the write is under, or whose name guards the write.
    epoch: Epoch | None = None
    #: Returns false once a later write has replaced this one, so that no attempt may follow.
    is_wanted: Callable[[], bool] | None = None
    #: True if an attempt succeeds once its response begins, and the caller reads the body.
    is_list: bool = False

    @property
    def resource(self) -> str:
        """The path without its query."""
        return self.path.partition("?")[0]

    @property
    def wait(self) -> float:
        """The seconds for which a server may hold the request, in addition to its timeout."""
        return int(self.headers.get(WAIT_HEADER, 0)) / 1000

    @property
    def is_read(self) -> bool:
        return self.method == "GET" or self.path == "lookup"

    @property
    def is_guarded(self) -> bool:
        return self.body is not None and "guards" in self.body

    @property
    def is_shared(self) -> bool:
        """True if the request carries several calls, each of which could also be sent alone."""
        return self.path in ("lookup", "batch") and not self.is_guarded

    @property
    def is_keep_alive(self) -> bool:
        return self.method == "POST" and self.path.endswith("/keepalive")

    @property
    def is_hedged(self) -> bool:
        """True if several attempts may be in flight at a time (protocol H10). A late join, for
        example, would undo a leave or restore old metadata, but an unused lease simply expires.
        """
        creates_fresh_lease = self.path == "leases" and "lease" not in (self.body or {})
        return self.is_read or self.is_keep_alive or creates_fresh_lease

    @property
    def may_be_resent(self) -> bool:
        """True if another attempt may follow an abandoned one, because the abandoned attempt is
        harmless at any later time. Every other request is sent once."""
        if self.is_hedged:
            return True
        # The first attempt may have broken its own guard, and a rejection would hide that.
        if self.is_guarded:
            return False
        if self.path == "batch" and self.body:
            # The client's other commands are deletions with a fencing token.
            return not any("register" in command for command in self.body["commands"])

        # A waiter's lease has only one place, and is never used again once it has left.
        if self.path.startswith("semaphores/"):
            return True

        query = parse_qs(self.path.partition("?")[2]) if "?" in self.path else {}
        if self.method == "DELETE":
            # Neither a fencing token nor the id of a holder's lease is ever used again.
            is_revocation = self.path.startswith("leases/")
            return self.epoch is not None if is_revocation else "token" in query

        # A conditional write could be rejected because of its own earlier attempt.
        is_conditional = not CONDITIONS.isdisjoint([*query, *self.headers])
        return self.method == "PUT" and not is_conditional and self.epoch is not None

    def with_epoch(self, number: int) -> Request:
        """Returns the request with the header for this number of its epoch, which only `cp` has."""
        if not self.epoch or self.epoch.incarnation is None:
            return self
        header = f"{self.epoch.lease} {self.epoch.incarnation} {number}"
        return self._replace(headers={**self.headers, EPOCH_HEADER: header})


#: A read without a body or headers, for callers that pass the complete path separately.
PLAIN_GET = Request("GET", "")


def register_command(
    name: str,
    owner: str,
    meta: Meta | None,
    *,
    takeover: bool = False,
    if_match: str | None = None,
    if_absent: bool = False,
) -> dict[str, Any]:
    """Returns the fields of `Client.register`, which explains the options, as a batch has them."""
    check_not_empty("a name", name)
    command: dict[str, Any] = {"name": name, "owner": owner, "meta": copy_meta(meta)}
    if takeover:
        command["takeover"] = True
    if if_match is not None:
        # A batch would take a star for any revision.
        command["if_match"] = '"*"' if if_match == "*" else str(if_match)
    if if_absent:
        command["if_none_match"] = "*"
    return command


def register_request(command: Mapping[str, Any], guards: Iterable[Guard] | None = None) -> Request:
    """Returns the request for a `register_command` that is sent alone."""
    path = name_path(command["name"]) + ("?takeover=true" if "takeover" in command else "")
    body = {"owner": command["owner"], "meta": command["meta"]}
    if guards is not None:
        body["guards"] = guard_bodies(guards)

    headers = {}
    if "if_match" in command:
        headers["If-Match"] = f'"{command["if_match"]}"'
    if "if_none_match" in command:
        headers["If-None-Match"] = "*"
    return Request("PUT", path, body, headers)


def guard_bodies(guards: Iterable[Guard]) -> list[dict[str, Any]]:
    """Returns the field `guards`. A server rejects a guard without exactly one condition."""
    bodies = []
    for guard in guards:
        token = None if guard.token is None else str(guard.token)
        bodies.append(
            {"name": guard.name, "token": token, "revision": guard.revision, "absent": guard.absent}
        )
    return bodies
