"""The reasons why a lease or an entry is lost, and a callback that terminates the process."""

import os
import select

from ..entries import Entry
from ..errors import LeaseLost
from ..runtime import background

#: Maximum time that `end_process` waits for its message to be written, in seconds.
LAST_LINE_TIMEOUT = 0.05


def expired() -> LeaseLost:
    return LeaseLost("lease_expired", "The lease could not be kept alive in time.")


def closed() -> LeaseLost:
    return LeaseLost("lease_closed", "The lease was closed.")


def client_closed() -> LeaseLost:
    return LeaseLost("client_closed", "The client was closed.")


def entry_lost(entry: Entry, how: str) -> LeaseLost:
    if entry.name:
        return LeaseLost("name_lost", f"The name {entry.name!r} {how}.")
    return LeaseLost("member_lost", f"The member {entry.member!r} of {entry.group!r} {how}.")


def end_process(lost: LeaseLost) -> None:
    """Terminates this process immediately with exit code 2, without cleanup.

    Pass it as `on_lost` if the work cannot be interrupted in any other way. It prints the reason,
    unless writing to standard error would block.
    """
    try:
        if select.select([], [2], [], 0)[1]:
            line = f"{lost} Terminating this process."
            background.start("exit", lambda: background.write_to_stderr(line)).join(
                LAST_LINE_TIMEOUT
            )
    finally:
        os._exit(2)
