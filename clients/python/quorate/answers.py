"""What an answer proves, or that none came."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from .connection import Answer, Broken, Request, Standing
from .entry import Entry
from .errors import Error, NoAnswer, NotApplied, OutcomeUnknown, Refused

#: The client's own error codes. Later ones are more informative.
TITLES = {
    "unreachable": "No connection.",
    "timed_out": "Timed out.",
    "connection_lost": "The connection broke.",
    "unreadable": "Cannot read the answer.",
}
#: The exceptions from reading an answer of another shape.
UNREADABLE = (ValueError, KeyError, TypeError, AttributeError, RecursionError)

T = TypeVar("T")


@dataclass(frozen=True)
class Reply(Generic[T]):
    """The registry's yes or no."""

    result: T | Refused
    #: When the try that was answered began, on the clock of leases.
    sent: float
    standing: Standing

    def get(self) -> T:
        """Returns the value, or raises the refusal."""
        if isinstance(self.result, Refused):
            raise self.result
        return self.result


class KeptAlive(NamedTuple):
    """The response to a keep-alive."""

    expires_in: float
    digest: int
    #: The sent tokens that the lease will never hold again.
    ended: set[str]
    #: `ap`: the sent tokens that this server does not show, and has not seen end.
    unconfirmed: list[str]
    #: `ap`: each lost conflict, as the record's id, the name, the loser's token and the winner.
    conflicts: list[tuple[str, str, str, str]]

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> KeptAlive:
        conflicts = [
            (lost["id"], lost["name"], lost["loser"]["token"], lost["winner"]["owner"])
            for lost in body.get("lost", [])
        ]
        ended, unconfirmed = set(body.get("ended", [])), body.get("unconfirmed", [])
        digest = int(body["digest"], 16)
        return cls(body["expires_in_ms"] / 1000, digest, ended, unconfirmed, conflicts)


def problem(request: Request, answer: Answer, endpoint: str) -> Error:
    """Reads an answer that is an error."""
    try:
        body = json.loads(answer.body)
        said = (body["code"], body["title"], body.get("detail", ""), endpoint, body["retryable"])
        current = Entry.read(body["current"]) if body.get("current") else None
    except UNREADABLE:
        # A proxy's answer, for example, proves nothing.
        broken = Broken("unreadable", f"status {answer.status}: is this a Quorate server?", True)
        return failure(request, broken, endpoint)
    position = answer.headers.get("quorate-revision")
    if position and answer.status < 500:
        refused = Refused(*said)
        refused.current, refused.position = current, position
        return refused
    if request.method == "GET":
        return NoAnswer(*said)
    return (NotApplied if body.get("outcome") == "not_applied" else OutcomeUnknown)(*said)


def failure(request: Request, broken: Broken, endpoint: str) -> Error:
    """Says what is known of a request that got no answer."""
    is_retryable = request.is_repeatable or not broken.is_sent
    said = (broken.code, TITLES[broken.code], broken.detail, endpoint, is_retryable)
    if request.method == "GET":
        return NoAnswer(*said)
    return (OutcomeUnknown if broken.is_sent else NotApplied)(*said)


def weight(error: Error) -> tuple[bool, int]:
    """Ranks errors by how informative they are. An unknown outcome comes first."""
    # A server of another cluster must not hide what a server of the expected cluster has said.
    codes = [*TITLES, "wrong_cluster"]
    rank = codes.index(error.code) if error.code in codes else len(codes)
    return error.outcome == "unknown", rank
