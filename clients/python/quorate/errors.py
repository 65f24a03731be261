"""Errors, by what is known of the call that failed."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .entry import Entry


class Error(Exception):
    """A call that did not do what it was for.

    `code` names the error: those of the HTTP API, and `unreachable`, `timed_out`, `connection_lost`
    and `unreadable`. `retryable` says whether the same call may be sent again, which the client has
    done itself until its timeout.
    """

    #: What became of the command: "not_applied" or "unknown"; None for a question.
    outcome: str | None = None
    #: With `name_taken` and the like: the current entry.
    current: Entry | None = None
    #: The position that the registry had when it refused: watch from there to miss nothing.
    position: str | None = None
    #: The errors of the other servers that were asked.
    others: tuple[Error, ...] = ()

    def __init__(
        self, code: str, title: str, detail: str = "", endpoint: str = "", retryable: bool = False
    ) -> None:
        super().__init__(code, title, detail, endpoint, retryable)
        self.code = code
        self.title = title
        self.detail = detail
        self.endpoint = endpoint
        self.retryable = retryable

    def __str__(self) -> str:
        place = f"{self.endpoint}: " if self.endpoint else ""
        reason = " ".join(filter(None, [self.title, self.detail]))
        return "; ".join([place + reason, *map(str, self.others)])


class Refused(Error):
    """The registry says no: the name is taken, the lease has ended, and so on."""

    outcome = "not_applied"


class NotApplied(Error):
    """The command was certainly not applied."""

    outcome = "not_applied"


class OutcomeUnknown(Error):
    """The command may have been applied, or may still be."""

    outcome = "unknown"


class NoAnswer(Error):
    """No server answered the question."""


class LeaseLost(Error):
    """A lease is no longer valid: another process may hold what was bound to it."""
