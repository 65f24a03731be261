"""Leader election: candidates compete for one name, and its holder is the leader.

A candidate creates a lease, and tries to register the name with it. If the name is taken in `cp`,
the lease takes a place in the name's queue at the servers, and the release of the name grants it to
the first waiter. No candidate shares its lease, so closing the lease both leaves the queue and
gives back a grant that the candidate has not heard of.

There is no queue in `ap`. A candidate without a place revokes its lease, watches the name until it
may be free, and tries again.
"""

from __future__ import annotations

import functools
import logging
import math
import random
import time
from typing import Callable

from ..aio import Block, Stop
from ..entries import Entry, Event, Guard, Meta, Token, copy_meta, name_path
from ..errors import Error, LeaseLost, Refused
from ..leases import writes
from ..leases.bindings import Binding
from ..leases.block import LeaseBlock, acquire_or_release
from ..leases.lease import Lease
from ..runtime.background import log
from ..session import Session
from ..watches.watch import Watch
from .admission import AcquisitionPool

#: A candidate logs the reason after it has waited for this many seconds.
LOG_DELAY = 1.0
#: The seconds that a candidate's first request waits in the queue. The response tells the candidate
#: who has the name.
FIRST_WAIT = 0.1
#: The bounds of the pause after an attempt that no server could serve, in seconds.
RETRY_MIN = 0.1
RETRY_MAX = 0.4
#: Maximum time that a holder needs to restore its name after all `ap` servers restart, in seconds.
RETURN_MAX = 7.0


class Leader(Lease):
    """The lease of a process that holds a name."""

    #: The lease's record of the name, which `Election` sets.
    _binding: Binding

    @property
    def entry(self) -> Entry:
        """The entry of the name."""
        return self._binding.entry

    @property
    def token(self) -> Token:
        """The fencing token. In `cp`, it is greater than that of every earlier holder. In `ap`, it
        changes whenever the name is registered again, and cannot be used for fencing.
        """
        return self.entry.token

    @property
    def guard(self) -> Guard:
        """The guard that lets a write in `cp` succeed only while this leader has the name."""
        return self.entry.guard


class _Candidacy:
    """The lease with which a candidate waits, which is closed unless it has got the name.

    Closing the lease also ends a request that waits at a server, so that is what `stop` does.
    """

    def __init__(
        self, election: Election, client: Session, ttl: float, meta: Meta, stop: Stop
    ) -> None:
        self._path = name_path(election.name)
        self._body = {"owner": election.owner, "meta": meta}
        self._client = client
        self._ttl = ttl
        self._stop = stop
        #: The lease, from its creation until it is closed or holds the name.
        self._waiter: Leader | None = None

    def __enter__(self) -> _Candidacy:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def register(self, deadline: float, wait: float | None) -> Leader:
        """Makes one attempt to get the name. `wait` is that of `writes.bind`."""
        leader = self._waiter
        if not leader:
            leader = Leader(self._client, self._ttl, deadline - time.monotonic(), self._stop)
            self._waiter = leader
            if self._client.mode == "cp":
                self._stop.closes(self)

        timeout = deadline - time.monotonic()
        if self._client.mode == "ap":
            # A short timeout would make the server skip the reservation (protocol A16).
            timeout, wait = math.inf, None

        state = leader._state
        writes.bind(state, self._path, self._body, required=True, timeout=timeout, wait=wait)
        leader._binding = state.bindings.by_path[self._path]
        leader.check()
        self._waiter = None
        return leader

    def close(self) -> None:
        """Revokes the lease in the background. The next attempt creates a new lease."""
        if waiter := self._waiter:
            waiter._close_later(lambda: None)
            self._waiter = self._stop.lease = None


class Election(LeaseBlock[Leader]):
    """A candidate for a name, for use in one `with` or `async with` block at a time.

    In `cp`, waiting candidates get the name in the order of their arrival.
    """

    def __init__(
        self,
        client: Session,
        name: str,
        owner: str,
        ttl: float,
        meta: Meta | None,
        on_lost: Callable[[LeaseLost], object] | None,
    ) -> None:
        super().__init__(self._campaign, on_lost)
        self.name = name
        self.owner = owner
        self._client = client
        self._ttl = ttl
        self._meta = copy_meta(meta)

    def __repr__(self) -> str:
        return f"<Election {self.name!r}, owner {self.owner!r}>"

    def try_now(self) -> Leader:
        """Acquires the name without waiting, or raises `Refused` with the `current` entry."""

        def acquire(stop: Stop) -> Leader:
            with _Candidacy(self, self._client, self._ttl, self._meta, stop) as candidacy:
                return candidacy.register(math.inf, wait=None)

        return acquire_or_release(acquire, Stop(), self._on_lost)

    def campaign(self, timeout: float | None = None) -> Leader:
        """Waits until the name is free, and acquires it. Keeps retrying while no server is
        available. Raises `TimeoutError` after `timeout` seconds. In `ap`, a registration that has
        begun by then may still take the client's whole timeout.
        """
        return acquire_or_release(lambda stop: self._campaign(stop, timeout), Stop(), self._on_lost)

    async def _start_acquiring(self, block: Block[Leader]) -> None:
        # A thread of the pool must not wait before it has detached itself.
        campaign = functools.partial(self._campaign, wait=0)
        block.start(campaign, self._client._shared(AcquisitionPool))

    def _campaign(
        self, stop: Stop, timeout: float | None = None, wait: float = FIRST_WAIT
    ) -> Leader:
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        log_at = time.monotonic() + LOG_DELAY
        logged_code = ""
        reason = ""

        with _Candidacy(self, self._client, self._ttl, self._meta, stop) as candidacy:
            while not stop.wait():
                try:
                    # A timeout of 0 still allows one attempt.
                    if timeout == 0:
                        return candidacy.register(math.inf, wait=None)
                    return candidacy.register(deadline, wait)
                except Error as raised:
                    error = raised

                # The lease keeps its place in an outage, unless a late attempt could do harm.
                if not error.retryable or self._client.mode == "ap":
                    candidacy.close()

                # Only a taken name or an outage is worth waiting for, and that may take long.
                self._client._check_open()
                if not error.current and not self._client.is_transient(error):
                    raise error
                self._client._shared(AcquisitionPool).detach()

                reason = f"{error.current.owner!r} has the name" if error.current else str(error)
                is_log_due = time.monotonic() >= log_at
                if is_log_due and error.code != logged_code:
                    logged_code = error.code
                    log(logging.WARNING, f"{self!r} is waiting: {reason}")

                # The attempt that ends at `log_at` finds out the reason that is then logged.
                retry_at = math.inf if is_log_due else log_at
                left = deadline - time.monotonic()
                if error.code == "queued":
                    stop.wait(left if left <= writes.QUEUE_RESERVE else 0)
                elif isinstance(error, Refused) and error.current:
                    self._wait_until_free(stop, retry_at, deadline)
                else:
                    stop.wait(min(random.uniform(RETRY_MIN, RETRY_MAX), left))

                if time.monotonic() >= deadline:
                    break
                wait = min(retry_at - time.monotonic(), writes.QUEUE_WAIT_MAX)
        raise TimeoutError(f"{self.name!r} was not free within {timeout} s: {reason}")

    def _wait_until_free(self, stop: Stop, retry_at: float, deadline: float) -> None:
        """Waits until the name may be free, but no longer than `deadline`. Also returns at
        `retry_at`, unless the servers may have restarted.
        """
        self._client._check_open()

        # In `ap`, resuming from a position may only produce a `resync`, so read the state.
        watch = Watch(self._client, [("name", self.name)], initial=True, position=None)
        with stop.closes(watch):
            _wait_for_absence(watch, stop, retry_at, deadline)


def _wait_for_absence(watch: Watch, stop: Stop, retry_at: float, deadline: float) -> None:
    """Waits until the name is deleted, or is absent from a state that can be trusted."""
    is_listed = False
    is_sure = True
    has_missed_changes = False

    while not stop.wait():
        event = watch.next(min(retry_at, deadline) - time.monotonic())
        if not event or _has_ended(event):
            return
        is_listed |= bool(event.entries)

        if event.kind in ("sure", "unsure"):
            is_sure = event.kind == "sure"
        elif event.kind == "stalled":
            # Do not try to register now. The request would wait for the servers to return, and
            # could take the name before its holder has restored it.
            watch._resync()
        elif event.kind == "resync":
            # The state that follows decides when to try again.
            is_listed = False
            has_missed_changes = True
            retry_at = math.inf
        elif event.kind == "synced" and not is_listed:
            if is_sure or not has_missed_changes:
                return
            # All servers may have restarted. A live holder should get its name back.
            retry_at = time.monotonic() + RETURN_MAX


def _has_ended(event: Event) -> bool:
    return any(change.kind == "ended" for change in event.changes)
