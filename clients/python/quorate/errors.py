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
    #: The position that the registry had when it refused. In `cp` a watch can begin there.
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
        places: dict[str, list[str]] = {}
        for error in (self, *self.others):
            is_repeated = error.detail.lower().rstrip(".") in error.title.lower()
            reason = error.title if is_repeated else f"{error.title} {error.detail}"
            places.setdefault(reason, []).extend(filter(None, [error.endpoint]))
        return "; ".join(f"{', '.join(at)}: {why}" if at else why for why, at in places.items())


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
    """A lease or one of its entries is not valid, so another process may hold the entry.

    `code` is `name_lost` if a name was unregistered, taken over or lost in a conflict, and
    `member_lost` if a membership was removed.
    """


class Incompatible(Error):
    """Other processes use the same semaphore, pool or name in a different way."""

    outcome = "not_applied"
