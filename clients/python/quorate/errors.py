"""Exceptions, classified by what is known about the outcome of the failed request."""

from __future__ import annotations

from .entries import Entry


class Error(Exception):
    """The base class of the client's errors.

    `code` is an error code of the HTTP API, or one of `unreachable`, `timed_out`,
    `connection_lost`, `unreadable` and `outdated`. `retryable` says whether the request is safe to
    send again. If so, the client has already retried it until its timeout.
    """

    #: The outcome of a write, which is "not_applied" or "unknown". None for a read.
    outcome: str | None = None
    #: The existing entry, for errors such as `name_taken`.
    current: Entry | None = None
    #: The registry's position at the time of the rejection. In `cp`, a watch can start there.
    position: str | None = None
    #: The errors from the other servers that were tried.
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
        """Lists each reason once, after the servers that gave it: `a, b: Timed out.; c: ...`"""
        endpoints_by_reason: dict[str, list[str]] = {}
        for error in (self, *self.others):
            is_repeated = error.detail.lower().rstrip(".") in error.title.lower()
            reason = error.title if is_repeated else f"{error.title} {error.detail}"
            endpoints = endpoints_by_reason.setdefault(reason, [])
            if error.endpoint:
                endpoints.append(error.endpoint)

        parts = []
        for reason, endpoints in endpoints_by_reason.items():
            parts.append(f"{', '.join(endpoints)}: {reason}" if endpoints else reason)
        return "; ".join(parts)


class Refused(Error):
    """The registry rejected the request, for example because the name is taken."""

    outcome = "not_applied"
    #: The index of the command whose rejection has stopped a transaction.
    command: int | None = None
    #: True if the lease is no longer renewed because its holder was asked to yield.
    yielded: bool = False
    #: The number of holders and waiters before this waiter of a semaphore.
    ahead: int = 0


class GuardFailed(Refused):
    """A guard does not hold, so nothing was applied. `current` is the entry of its name, if any."""

    #: The name that the guard is about.
    guard: str = ""


class NotApplied(Error):
    """The write was definitely not applied."""

    outcome = "not_applied"


class OutcomeUnknown(Error):
    """The write may have been applied, or may be applied later."""

    outcome = "unknown"


class NoAnswer(Error):
    """No server has served the read. `code` says why, such as `no_quorum`."""


class Denied(NoAnswer, NotApplied):
    """The servers have rejected the access token (`unauthorized`), or it lacks the permission for
    this read or write (`forbidden`)."""


class LeaseLost(Error):
    """A lease or one of its entries is not valid, so another process may hold the entry.

    `code` says why:

    - `name_lost`: a name was unregistered, taken over, or lost in a conflict.
    - `member_lost`: a membership was removed.
    - `lease_expired`: no keep-alive has succeeded in time, or a server says that the lease is over.
    - `lease_yielded`: the holder was asked to yield, and keeps its entries while it is `owned`.
    - `lease_closed`, `client_closed`: this process has closed the lease or its client.
    - `lease_foreign`: the lease belongs to the process that this one was forked from.
    - Any other code is that of a server that has permanently rejected a keep-alive.
    """


class Incompatible(Error):
    """Other processes use the name of a semaphore or a configuration as a lock."""

    outcome = "not_applied"


class HandlerStuck(Error):
    """The handler of a shard could not be stopped. It keeps its shard until the process exits."""
