"""Responses, and the errors that failed attempts become.

The class of an error tells the caller whether its write may have been applied:

- `Refused`: the registry has examined the request, and rejected it. This is a definite result.
- `Denied`: the server has rejected the access token.
- `NotApplied`: the request was never sent, or the server says that it was not applied.
- `OutcomeUnknown`: every other failure of a write.
- `NoAnswer`: every other failure of a read.
"""

from __future__ import annotations

import enum
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from ..entries import Entry
from ..errors import Denied, Error, GuardFailed, NoAnswer, NotApplied, OutcomeUnknown, Refused
from .connection import TransportError
from .http import Download, EventStream
from .request import Request

#: The titles of the client's own error codes. Later codes are more informative.
TITLES = {
    "unreachable": "No connection.",
    "timed_out": "Timed out.",
    "connection_lost": "The connection was lost.",
    "unreadable": "Cannot parse the response.",
}
#: The rejections that depend on one server's configuration, so that another server may accept.
LOCAL_REJECTIONS = ("unauthorized", "forbidden", "unknown_host")
#: The errors that are worth another attempt, but that a single call of a shared request can cause.
REJECTIONS_OF_ONE = ("forbidden", "registry_full")
#: The error codes which mean that a lease is not alive at a server.
LEASE_GONE = ("lease_unknown", "lease_expired")
#: The exceptions that parsing a malformed response can raise.
UNREADABLE = (ValueError, KeyError, TypeError, AttributeError, RecursionError)

T = TypeVar("T")


class EpochStale(NotApplied):
    """The registry has seen the higher `epoch` for the lease. `Transport.ask` never raises this."""

    epoch: int


class Health(enum.IntEnum):
    """A server's health, which decides where the client fails over to. Greater is better.

    An `ap` server is *sure* if it lists all live entries, and *unsure* if it may be missing some,
    for example after a restart or in a network partition.
    """

    #: The server reaches at most half of all servers.
    NO_MAJORITY = 0
    #: The server reaches a majority, and becomes sure within 10 s. Leases must move to it by then.
    UNSURE = 1
    #: The server is sure, or the mode is `cp`.
    SURE = 2


class Response(NamedTuple):
    """An HTTP response, with its complete body, a stream of events, or a list's unread body."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    events: EventStream | None = None
    download: Download | None = None

    @property
    def incarnation(self) -> int | None:
        """The incarnation of the lease that the request has created; see `Epoch`."""
        header = self.headers.get("quorate-incarnation")
        return None if header is None else int(header)

    @property
    def health(self) -> Health:
        """The server's health according to the response headers."""
        if self.headers.get("quorate-sure") != "false":
            return Health.SURE

        peers = re.fullmatch(r"(\d{1,9})/(\d{1,9})", self.headers.get("quorate-peers", ""))
        if not peers:
            return Health.UNSURE

        # The header does not count the server itself.
        reachable = int(peers[1]) + 1
        total = int(peers[2]) + 1
        return Health.UNSURE if 2 * reachable > total else Health.NO_MAJORITY


@dataclass(frozen=True)
class Reply(Generic[T]):
    """A definite result from the registry: a parsed value or a rejection."""

    result: T | Refused
    #: The time of `clock.now` at which the successful attempt was sent.
    sent: float
    health: Health
    incarnation: int | None = None

    def get(self) -> T:
        """Returns the value, or raises the rejection."""
        if isinstance(self.result, Refused):
            raise self.result
        return self.result


def read_deletion(body: Mapping[str, Any]) -> bool:
    """Parses the response to a deletion. Returns false if the entry was already gone."""
    return bool(body["ended"] == "now")


def error_from_response(request: Request, response: Response, endpoint: str) -> Error:
    """Converts an error response to an exception."""
    # A server or a proxy sends these statuses before it knows the API, and so without JSON.
    if response.status in (414, 431):
        kind = NoAnswer if request.is_read else NotApplied
        title = "The URL or the headers are too long."
        return kind("too_large", title, "Use fewer or shorter names, or a prefix.", endpoint)

    try:
        body = json.loads(response.body)
        description = (body["code"], body["title"], body.get("detail", ""), endpoint)
        retryable = body["retryable"]
        current = Entry.read(body["current"]) if body.get("current") else None
        epoch = int(body["epoch"]) if body["code"] == "epoch_stale" else None
    except UNREADABLE:
        # A proxy may pass on only the routes or the methods that it knows.
        if request.path == "lookup" and response.status in (403, 404, 405):
            return NoAnswer("no_such_route", "A proxy has rejected the route.", "", endpoint)

        # The response may come from a proxy, so it does not reveal the outcome.
        detail = f"status {response.status}: is this a Quorate server?"
        broken = TransportError("unreadable", detail, is_sent=True)
        return error_without_response(request, broken, endpoint)

    if epoch is not None:
        stale = EpochStale(*description)
        stale.epoch = epoch
        return stale

    # A rejection by the registry has a position, unlike an error such as `unauthorized`. `queued`
    # ends a request in the same way. Only recipes get it, and they repeat the request themselves.
    position = response.headers.get("quorate-revision")
    if (position and response.status < 500) or body["code"] == "queued":
        rejection = Refused(*description, retryable)
        if body["code"] == "guard_failed":
            rejection = GuardFailed(*description, retryable)
            rejection.guard = body.get("guard", "")
            rejection.detail = f"{rejection.guard!r} has changed: read it again"
        rejection.command = body.get("command")
        if rejection.command is not None:
            rejection.detail += f" (command {rejection.command} of the transaction)"
            rejection.detail = rejection.detail.lstrip()
        rejection.yielded = body.get("yielded", False)
        rejection.ahead = body.get("ahead", 0)
        rejection.current = current
        rejection.position = position
        return rejection

    is_not_applied = body.get("outcome") == "not_applied"
    if body["code"] in ("unauthorized", "forbidden") and (request.is_read or is_not_applied):
        return Denied(*description, retryable)
    if request.is_read:
        return NoAnswer(*description, retryable)
    if is_not_applied:
        return NotApplied(*description, retryable)
    # The server does not know which leases this client keeps alive and repairs.
    return OutcomeUnknown(*description, retryable=request.may_be_resent)


def error_without_response(request: Request, broken: TransportError, endpoint: str) -> Error:
    """Returns the error for a request that got no usable response."""
    description = (broken.code, TITLES[broken.code], broken.detail, endpoint)
    retryable = request.may_be_resent or not broken.is_sent

    if request.is_read:
        return NoAnswer(*description, retryable)
    if broken.is_sent:
        return OutcomeUnknown(*description, retryable)
    return NotApplied(*description, retryable)


def combine(errors: Iterable[Error]) -> Error:
    """Returns the most informative of several servers' errors, with the rest as its `others`."""
    first, *others = sorted(errors, key=error_rank, reverse=True)
    first.others = tuple(others)
    return first


def error_rank(error: Error) -> tuple[bool, int]:
    """Ranks errors by how informative they are. An unknown outcome ranks highest."""
    return error.outcome == "unknown", cause_rank(error)


def cause_rank(error: Error) -> int:
    """Ranks errors by their codes alone."""
    # An error from another cluster, or from one misconfigured server, must not hide an error from a
    # server that has accepted the client.
    codes = [*TITLES, "wrong_cluster", *LOCAL_REJECTIONS]
    return codes.index(error.code) if error.code in codes else len(codes)
