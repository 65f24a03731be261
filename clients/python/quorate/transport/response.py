"""Parses responses, and classifies failures by whether the request may have been applied."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from ..entries import Entry
from ..errors import Error, NoAnswer, NotApplied, OutcomeUnknown, Refused
from .connection import Health, Request, Response, TransportError

#: The client's own error codes. Later ones are more informative.
TITLES = {
    "unreachable": "No connection.",
    "timed_out": "Timed out.",
    "connection_lost": "The connection was lost.",
    "unreadable": "Cannot parse the response.",
}
#: The rejections that depend on one server's configuration, so that another server may accept.
LOCAL_REJECTIONS = ("unauthorized", "forbidden", "unknown_host")
#: The error codes which mean that a lease is not alive at a server.
LEASE_GONE = ("lease_unknown", "lease_expired")
#: The exceptions that parsing a malformed response can raise.
UNREADABLE = (ValueError, KeyError, TypeError, AttributeError, RecursionError)

T = TypeVar("T")


@dataclass(frozen=True)
class Reply(Generic[T]):
    """A definite result from the registry: a value or a rejection."""

    result: T | Refused
    #: When the successful attempt was sent, according to `validity.now`.
    sent: float
    health: Health

    def get(self) -> T:
        """Returns the value, or raises the rejection."""
        if isinstance(self.result, Refused):
            raise self.result
        return self.result


class KeepAliveResult(NamedTuple):
    """The response to a keep-alive."""

    expires_in: float
    digest: int
    #: `ap`: the digest of the entries' revisions.
    meta_digest: int | None
    #: The fencing tokens from the request that the lease has permanently lost.
    ended: set[str]
    #: `ap`: the fencing tokens that this server neither lists nor knows to be deleted.
    unconfirmed: list[str]
    #: `ap`: lost conflicts, as the record's id, the name, the losing fencing token and the winner.
    conflicts: list[tuple[str, str, str, str]]

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> KeepAliveResult:
        conflicts = [
            (lost["id"], lost["name"], lost["loser"]["token"], lost["winner"]["owner"])
            for lost in body.get("lost", [])
        ]
        ended, unconfirmed = set(body.get("ended", [])), body.get("unconfirmed", [])
        digest = int(body["digest"], 16)
        meta_digest = int(body["meta_digest"], 16) if "meta_digest" in body else None
        return cls(body["expires_in_ms"] / 1000, digest, meta_digest, ended, unconfirmed, conflicts)


def read_keep_alives(ids: list[str], body: Mapping[str, Any]) -> list[KeepAliveResult | Refused]:
    """Parses the response to a keep-alive of several leases."""
    by_id = {result["lease"]: result for result in body["results"]}

    def read(result: Mapping[str, Any]) -> KeepAliveResult | Refused:
        if result["status"] == 200:
            return KeepAliveResult.read(result)
        detail = result.get("detail", "")
        return Refused(result["code"], result["title"], detail, retryable=result["retryable"])

    return [read(by_id[lease]) for lease in ids]


def problem(request: Request, response: Response, endpoint: str) -> Error:
    """Converts an error response to an exception."""
    try:
        body = json.loads(response.body)
        fields = (body["code"], body["title"], body.get("detail", ""), endpoint, body["retryable"])
        current = Entry.read(body["current"]) if body.get("current") else None
    except UNREADABLE:
        # The response may come from a proxy, so it does not reveal the outcome.
        broken = TransportError(
            "unreadable", f"status {response.status}: is this a Quorate server?", True
        )
        return failure(request, broken, endpoint)
    position = response.headers.get("quorate-revision")
    if position and response.status < 500:
        rejection = Refused(*fields)
        rejection.current, rejection.position = current, position
        return rejection
    if request.method == "GET":
        return NoAnswer(*fields)
    if request.is_hedged and body.get("outcome") == "unknown":
        # The server does not know that a second lease would be harmless.
        return OutcomeUnknown(*fields[:-1], retryable=True)
    return (NotApplied if body.get("outcome") == "not_applied" else OutcomeUnknown)(*fields)


def failure(request: Request, broken: TransportError, endpoint: str) -> Error:
    """Returns the error for a request that got no usable response."""
    is_retryable = request.is_idempotent or not broken.is_sent
    fields = (broken.code, TITLES[broken.code], broken.detail, endpoint, is_retryable)
    if request.method == "GET":
        return NoAnswer(*fields)
    return (OutcomeUnknown if broken.is_sent else NotApplied)(*fields)


def error_rank(error: Error) -> tuple[bool, int]:
    """Ranks errors by how informative they are. An unknown outcome comes first."""
    return error.outcome == "unknown", cause_rank(error)


def cause_rank(error: Error) -> int:
    """Ranks errors by their codes alone."""
    # An error from another cluster, or from one misconfigured server, must not hide an error from a
    # server that has accepted the client.
    codes = [*TITLES, "wrong_cluster", *LOCAL_REJECTIONS]
    return codes.index(error.code) if error.code in codes else len(codes)
