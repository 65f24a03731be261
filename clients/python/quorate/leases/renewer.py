"""Keeps all leases of one client alive, in batches (protocol H1, H4 and H10).

A client may have thousands of leases, so they share one thread, and many share one request. The
thread works in *rounds*. Each round reports the leases that have expired, sends a keep-alive for
those that are due, and queues the replacement of those that have ended and are replaceable.
`renewal` decides what a response means for a lease.

All times are readings of `clock.now`.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import threading
import time
from collections import defaultdict

from ..errors import Error, Refused
from ..runtime import background
from ..runtime.background import log
from ..runtime.clock import now
from ..runtime.scheduling import Job, Pool
from ..transport.response import LEASE_GONE
from ..transport.search import SEARCH_TIMEOUT
from . import renewal
from .requests import KeepAliveResult, find_better_server, keep_all_alive
from .state import WAIT_MAX, LeaseState

#: Maximum number of leases that a server renews in one request.
BATCH_MAX = 1000
#: Minimum seconds between two rounds, because each round examines all leases.
ROUND_PAUSE = 0.05


class Renewer:
    """The thread that decides when leases are renewed, and notices when they expire.

    - The thread does not wait for a server. Each batch is sent from a temporary thread, and a lease
      that needs further requests continues in a pool. So a slow request delays no other lease.
    - A lease is *busy* while it is being renewed or replaced, so those steps never overlap.
    - A lease calls the renewer while it holds its own lock, so the renewer must not do the reverse.
    - The thread runs only while there are leases.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        #: The time of the next round.
        self._wake_at = math.inf

        #: The leases that are not lost, with the time of their next keep-alive.
        self._due: dict[LeaseState, float] = {}
        #: The leases that are lost when they expire, because they cannot be replaced.
        self._expiring: set[LeaseState] = set()
        self._busy: set[LeaseState] = set()
        #: The leases of members whose replacement is queued, with their next keep-alive.
        self._overdue: dict[LeaseState, float] = {}

        self._checks = Pool("check", size=16)
        # After a restart of the servers, a name must not wait for thousands of members.
        self._repairs = Pool("repair", size=16)
        self._member_repairs = Pool("repair", size=8)

    def leases(self) -> list[LeaseState]:
        """Returns the leases that are being kept alive."""
        with self._lock:
            return list(self._due)

    def add(self, lease: LeaseState, due: float) -> None:
        """Keeps a lease alive until it is removed. Its first keep-alive is due at that time."""
        with self._lock:
            self._thread = self._thread or background.start("renewer", self._run)
            self._due[lease] = due
            if not lease.is_replaceable:
                self._expiring.add(lease)
            self._wake_by(due)

    def remove(self, lease: LeaseState) -> None:
        with self._lock:
            self._due.pop(lease, None)
            self._expiring.discard(lease)
            if not self._due:
                # This lets the thread end.
                self._wake_by(now())

    def schedule(self, lease: LeaseState, due: float) -> None:
        """Schedules the next keep-alive of a lease for no later than `due`."""
        with self._lock:
            if lease in self._due:
                self._due[lease] = min(self._due[lease], due)
                # `_mark_idle` wakes the thread for a busy lease.
                if lease not in self._busy:
                    self._wake_by(due)

    def queue_repair(self, lease: LeaseState, job: Job, is_urgent: bool = False) -> None:
        """Queues a job that replaces a lease, or restores its entries."""
        pool = self._member_repairs if lease.is_membership else self._repairs
        pool.submit(job, is_urgent)

    # The rounds

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._due:
                    self._thread = None
                    return
                self._wake_at = now() + WAIT_MAX

            self._report_expired()
            self._start_due()
            self._keep_overdue_members_listed()

            time.sleep(ROUND_PAUSE)
            with self._lock:
                while now() < self._wake_at:
                    self._changed.wait(self._wake_at - now())

    def _wake_by(self, at: float) -> None:
        with self._lock:
            if at < self._wake_at:
                self._wake_at = at
                self._changed.notify()

    def _report_expired(self) -> None:
        """Abandons expired leases, even if their keep-alives are still in flight."""
        at = now()
        for lease in self._expiring.copy():
            if lease.validity.until < at + WAIT_MAX:
                lease.abandon_if_expired()
                self._wake_by(lease.validity.until)

    def _start_due(self) -> None:
        """Starts renewing the leases that are due, or replacing them if they have ended."""
        due = self._due_of_idle_leases()
        at = now()
        first_due = min(due.values(), default=math.inf)
        self._wake_by(first_due)
        if first_due > at:
            return

        ended = []
        batches: dict[int, list[LeaseState]] = defaultdict(list)
        for lease in _due_or_nearly_due(due, at):
            timeout = lease.client._keep_alive_timeout(lease.validity.remaining(at))
            if timeout:
                # A batch has one timeout, so its leases must have about the same time left. These
                # classes are a factor of the square root of 2 apart.
                batches[round(2 * math.log2(timeout))].append(lease)
            elif lease.is_replaceable and due[lease] <= at:
                ended.append(lease)

        for leases in batches.values():
            # Leases that are only nearly due do not justify a request of their own.
            if due[leases[0]] <= at:
                batch = leases[:BATCH_MAX]
                self._mark_busy(batch)
                _start_request(functools.partial(self._renew, batch))

        self._start_replacing(ended)

    def _due_of_idle_leases(self) -> dict[LeaseState, float]:
        with self._lock:
            due = self._due.copy()
            for lease in self._busy:
                due.pop(lease, None)
        return due

    # Renewing a batch

    def _renew(self, leases: list[LeaseState]) -> None:
        """Sends one keep-alive for busy leases, and makes each of them idle in the end."""
        client = leases[0].client
        own_digests = [lease.bindings.digest for lease in leases]
        timeout = max(lease.validity.until for lease in leases) - now()
        try:
            reply = keep_all_alive(client, [lease.id for lease in leases], timeout)
            results = reply.get()
        except Exception as error:
            self._fail(leases, error)
            return

        gone: dict[LeaseState, Refused] = {}
        for lease, own_digest, result in zip(leases, own_digests, results):
            if isinstance(result, KeepAliveResult):
                self._accept(lease, own_digest, result, reply.sent)
            elif result.code in LEASE_GONE:
                gone[lease] = result
            else:
                self._fail([lease], result)

        # A lease that this server lacks may be alive at a better server.
        has_moved = bool(gone) and find_better_server(client, reply, math.inf)
        for lease, rejection in gone.items():
            if not has_moved:
                renewal.handle_gone(lease, rejection)
            self._mark_idle(lease)

        # If this server is partitioned, the others hide the leases one TTL after they last heard
        # from the server. Fail over before that happens.
        if has_moved or find_better_server(client, reply, math.inf, wait_max=SEARCH_TIMEOUT):
            for lease in leases:
                lease.keep_alive_in(0)

    def _accept(
        self, lease: LeaseState, own_digest: int, kept: KeepAliveResult, sent: float
    ) -> None:
        if not renewal.needs_check(lease, kept, own_digest):
            self._finish_with(lease, lambda: renewal.renew(lease, kept, sent))
            return

        # The check sends requests, which must not delay the other leases of the batch.
        check = functools.partial(renewal.check_and_renew, lease, kept, sent)
        is_urgent = not lease.is_membership
        self._checks.submit(lambda: self._finish_with(lease, check), is_urgent)

    # Replacing leases

    def _start_replacing(self, leases: list[LeaseState]) -> None:
        unreported = [lease for lease in leases if not lease.is_expiry_logged]
        if unreported:
            log(logging.WARNING, f"{_subject(unreported)} needs a new lease")

        self._mark_busy(leases)
        for lease in leases:
            lease.is_expiry_logged = True
            if lease.is_membership:
                with self._lock:
                    self._overdue[lease] = now() + lease.period
            self.queue_repair(lease, functools.partial(self._replace, lease))

    def _replace(self, lease: LeaseState) -> None:
        with self._lock:
            self._overdue.pop(lease, None)
        self._finish_with(lease, lambda: renewal.replace(lease))

    def _keep_overdue_members_listed(self) -> None:
        """Renews leases that may have survived an outage, without relying on them (protocol H2).
        Replacing thousands of leases can take longer than their TTL."""
        at = now()
        with self._lock:
            if min(self._overdue.values(), default=math.inf) > at:
                return
            leases = _earliest_first(self._overdue)[:BATCH_MAX]
            self._overdue.update({lease: at + lease.period for lease in leases})
            ids = [lease.id for lease in leases if lease in self._due]
            # More leases may be overdue than one batch can take.
            self._wake_by(at)

        def send() -> None:
            with contextlib.suppress(Error):
                keep_all_alive(leases[0].client, ids, leases[0].period)

        if ids:
            _start_request(send)

    # Busy and idle leases

    def _mark_busy(self, leases: list[LeaseState]) -> None:
        with self._lock:
            for lease in leases:
                if lease in self._due:
                    self._busy.add(lease)
                    # The step that follows schedules the next keep-alive.
                    self._due[lease] = math.inf

    def _mark_idle(self, lease: LeaseState) -> None:
        with self._lock:
            self._busy.discard(lease)
            self._wake_by(self._due.get(lease, math.inf))

    def _finish_with(self, lease: LeaseState, step: Job) -> None:
        """Runs the last step for a busy lease. The lease becomes idle even if the step fails."""
        try:
            step()
        except Exception as error:
            self._fail([lease], error)
        else:
            self._mark_idle(lease)

    def _fail(self, leases: list[LeaseState], error: Exception) -> None:
        level = logging.INFO if isinstance(error, Error) else logging.ERROR
        log(level, f"{_subject(leases)} was not kept alive: {error}")
        for lease in leases:
            renewal.handle_failure(lease, error)
            self._mark_idle(lease)


def _due_or_nearly_due(due: dict[LeaseState, float], at: float) -> list[LeaseState]:
    """Returns the leases to renew at the time `at`, earliest first. Leases that are due within half
    a period come along while there is room, so that they merge into few batches."""
    leases = []
    for position, lease in enumerate(_earliest_first(due)):
        if position >= BATCH_MAX and due[lease] > at:
            break
        if due[lease] <= at + lease.period / 2:
            leases.append(lease)
    return leases


def _earliest_first(due: dict[LeaseState, float]) -> list[LeaseState]:
    return sorted(due, key=due.__getitem__)


def _start_request(job: Job) -> None:
    try:
        background.start("keep-alive", job)
    except RuntimeError:
        # Leases must survive even if no thread can be started.
        job()


def _subject(leases: list[LeaseState]) -> str:
    others = f" (like {len(leases) - 1} more)" if len(leases) > 1 else ""
    return leases[0].subject() + others
