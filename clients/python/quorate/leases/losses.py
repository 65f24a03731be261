"""The reasons why a lease or an entry is lost, and a callback that terminates the process."""

import os
import select

from ..entries import Entry
from ..errors import Error, LeaseLost
from ..runtime import background

#: Maximum time that `end_process` waits for its message to be written, in seconds.
LAST_LINE_TIMEOUT = 0.05
#: The file descriptor of standard error.
STDERR = 2


def expired() -> LeaseLost:
    return LeaseLost("lease_expired", "The lease could not be kept alive in time.")


def yielded() -> LeaseLost:
    return LeaseLost("lease_yielded", "The holder was asked to yield.")


def closed() -> LeaseLost:
    return LeaseLost("lease_closed", "The lease was closed.")


def is_closed(reason: LeaseLost) -> bool:
    """Returns true if the holder has itself closed the lease, so that nothing has gone wrong."""
    return reason.code == "lease_closed"


def client_closed() -> LeaseLost:
    return LeaseLost("client_closed", "The client was closed.")


def foreign() -> LeaseLost:
    title = "The lease belongs to the process that this one was forked from."
    return LeaseLost("lease_foreign", title)


def rejected(error: Error) -> LeaseLost:
    """Returns the reason for a loss that a server's error has caused."""
    return LeaseLost(error.code, error.title, error.detail, error.endpoint)


def entry_lost(entry: Entry, how: str) -> LeaseLost:
    """Returns the reason for the loss of one entry. `how` is a phrase such as "was removed"."""
    if entry.name:
        return LeaseLost("name_lost", f"The name {entry.name!r} {how}.")
    return LeaseLost("member_lost", f"The member {entry.member!r} of {entry.group!r} {how}.")


def end_process(lost: LeaseLost) -> None:
    """Terminates this process immediately with exit code 2, without cleanup.

    Pass it as `on_lost` if the work cannot be interrupted in any other way. It prints the reason,
    unless writing to standard error would block.
    """
    try:
        _, writable, _ = select.select([], [STDERR], [], 0)
        if writable:
            # The write may still block, for example if another process fills the pipe first.
            line = f"{lost} Terminating this process."
            writer = background.start("exit", lambda: background.write_to_stderr(line))
            writer.join(LAST_LINE_TIMEOUT)
    finally:
        os._exit(2)
