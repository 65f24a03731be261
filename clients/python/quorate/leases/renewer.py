"""Keeps all leases of one client alive, in batches (protocol H1, H4 and H10)."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import threading
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Callable

from ..errors import Error, Refused
from ..runtime import background
from ..runtime.background import log
from ..runtime.scheduling import Job, Pool
from ..transport.connection import Request, segment
from ..transport.endpoints import SEARCH_TIMEOUT
from ..transport.response import LEASE_GONE, KeepAliveResult, Reply, read_keep_alives
from .validity import now

if TYPE_CHECKING:
    from ..client import Client
    from .lease import Lease

#: Maximum number of leases that a server renews in one request.
BATCH_MAX = 1000
#: Minimum seconds between two rounds, because each round examines all leases.
ROUND_PAUSE = 0.05
#: Maximum duration of one wait, in seconds. This bounds the delay of `when_lost` after a suspend.
WAIT_MAX = 1.0


class Keeper:
    """The thread that decides when leases are renewed, and notices when they expire.

    - The thread does not wait for a server. Each batch is sent from a temporary thread, and a lease
      that needs further requests continues in a pool. So a slow request delays no other lease.
    - A lease is *busy* while it is being renewed or replaced, so those steps never overlap.
    - A lease calls the keeper while it holds its own lock, so the keeper must not do the reverse.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        #: The leases that are not lost, with the time of their next keep-alive.
        self._due: dict[Lease, float] = {}
        #: The leases that are lost when they expire, because they cannot be replaced.
        self._expiring: set[Lease] = set()
        self._busy: set[Lease] = set()
        self._wake_at = math.inf
        #: The leases of members whose replacement is queued, with their next keep-alive.
        self._overdue: dict[Lease, float] = {}
        self._checks = Pool("check", 16)
        # After a restart of the servers, a name must not wait for thousands of members.
        self._repairs = Pool("repair", 16)
        self._member_repairs = Pool("repair", 8)

    def leases(self) -> list[Lease]:
        with self._lock:
            return list(self._due)

    def add(self, lease: Lease, due: float) -> None:
        with self._lock:
            self._thread = self._thread or background.start("keeper", self._run)
            self._due[lease] = due
            if not lease._is_replaceable:
                self._expiring.add(lease)
            self._wake_by(due)

    def remove(self, lease: Lease) -> None:
        with self._lock:
            self._due.pop(lease, None)
            self._expiring.discard(lease)
            if not self._due:
                self._wake_by(now())

    def schedule(self, lease: Lease, due: float) -> None:
        """Schedules the next keep-alive of a lease for no later than `due`."""
        with self._lock:
            if lease in self._due:
                self._due[lease] = min(self._due[lease], due)
                # `_mark_idle` wakes the keeper for a busy lease.
                if lease not in self._busy:
                    self._wake_by(due)

    def repair(self, lease: Lease, job: Job, is_urgent: bool = False) -> None:
        """Queues a job that replaces a lease, or restores its entries."""
        pool = self._member_repairs if lease._is_membership else self._repairs
        pool.submit(job, is_urgent)

    def _wake_by(self, at: float) -> None:
        with self._lock:
            if at < self._wake_at:
                self._wake_at = at
                self._changed.notify()

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._due:
                    self._thread = None
                    return
                self._wake_at = now() + WAIT_MAX

            self._expire()
            self._start_due()
            self._keep_overdue_members_listed()

            time.sleep(ROUND_PAUSE)
            with self._lock:
                while now() < self._wake_at:
                    self._changed.wait(self._wake_at - now())

    def _expire(self) -> None:
        """Reports expired leases, even if their keep-alives are still in flight."""
        at = now()
        for lease in self._expiring.copy():
            if lease._validity.until < at + WAIT_MAX:
                lease._notice_expiry()
                self._wake_by(lease._validity.until)

    def _start_due(self) -> None:
        with self._lock:
            idle = self._due.copy()
            for lease in self._busy:
                idle.pop(lease, None)
        at = now()
        first_due = min(idle.values(), default=math.inf)
        self._wake_by(first_due)
        if first_due > at:
            return

        expired = []
        batches: dict[int, list[Lease]] = defaultdict(list)
        for position, lease in enumerate(sorted(idle, key=idle.__getitem__)):
            if position >= BATCH_MAX and idle[lease] > at:
                break
            # Leases that are nearly due come along, so that they merge into few batches.
            if idle[lease] > at + lease._period / 2:
                continue
            timeout = lease._client._keep_alive_timeout(lease._validity.remaining(at))
            if timeout:
                # A batch has one timeout, so its leases must have about the same time left.
                batches[round(2 * math.log2(timeout))].append(lease)
            elif lease._is_replaceable and idle[lease] <= at:
                expired.append(lease)

        for leases in batches.values():
            if idle[leases[0]] <= at:
                batch = leases[:BATCH_MAX]
                self._mark_busy(batch)
                _start_request(functools.partial(self._renew, batch))
        self._start_replacing(expired)

    def _mark_busy(self, leases: list[Lease]) -> None:
        with self._lock:
            for lease in leases:
                if lease in self._due:
                    self._busy.add(lease)
                    self._due[lease] = math.inf

    def _mark_idle(self, lease: Lease) -> None:
        with self._lock:
            self._busy.discard(lease)
            self._wake_by(self._due.get(lease, math.inf))

    def _finish_with(self, lease: Lease, step: Callable[[], None]) -> None:
        """Runs the last step for a busy lease."""
        try:
            step()
        except Exception as error:
            self._fail([lease], error)
        else:
            self._mark_idle(lease)

    def _fail(self, leases: list[Lease], error: Exception) -> None:
        level = logging.INFO if isinstance(error, Error) else logging.ERROR
        log(level, f"{_subject(leases)} was not kept alive: {error}")
        for lease in leases:
            lease._retry_or_abandon(error)
            self._mark_idle(lease)

    def _renew(self, leases: list[Lease]) -> None:
        first = leases[0]
        digests = [lease._bound.digest for lease in leases]
        timeout = max(lease._validity.until for lease in leases) - now()
        try:
            reply = _send(first._client, [lease.id for lease in leases], timeout)
            results = reply.get()
        except Exception as error:
            return self._fail(leases, error)

        gone = []
        for lease, digest, result in zip(leases, digests, results):
            if isinstance(result, KeepAliveResult):
                self._accept(lease, digest, result, reply.sent)
            elif result.code in LEASE_GONE:
                gone.append((lease, result))
            else:
                self._fail([lease], result)

        # A lease that this server lacks may be alive at a better server.
        has_moved = bool(gone) and first._find_better_server(reply, math.inf)
        for lease, rejection in gone:
            if not has_moved:
                lease._replace_or_abandon(rejection)
            self._mark_idle(lease)

        # If this server is partitioned, the others hide the leases one TTL after they last heard
        # from the server. Fail over before that happens.
        if has_moved or first._find_better_server(reply, math.inf, SEARCH_TIMEOUT):
            for lease in leases:
                lease._keep_alive_in(0)

    def _accept(self, lease: Lease, digest: int, kept: KeepAliveResult, sent: float) -> None:
        if lease._is_confirmed_by(kept, digest):
            self._finish_with(lease, lambda: lease._renewed(kept, sent))
        else:
            check = functools.partial(lease._check_and_renew, kept, sent)
            is_urgent = not lease._is_membership
            self._checks.submit(lambda: self._finish_with(lease, check), is_urgent)

    def _start_replacing(self, leases: list[Lease]) -> None:
        unreported = [lease for lease in leases if not lease._is_expiry_logged]
        if unreported:
            log(logging.WARNING, f"{_subject(unreported)} needs a new lease")

        self._mark_busy(leases)
        for lease in leases:
            lease._is_expiry_logged = True
            if lease._is_membership:
                with self._lock:
                    self._overdue[lease] = now() + lease._period
            self.repair(lease, functools.partial(self._replace, lease))

    def _replace(self, lease: Lease) -> None:
        with self._lock:
            self._overdue.pop(lease, None)
        self._finish_with(lease, lease._replace)

    def _keep_overdue_members_listed(self) -> None:
        """Renews leases that may have survived an outage, without relying on them (protocol H2).
        Replacing thousands of leases can take longer than their TTL."""
        at = now()
        with self._lock:
            if min(self._overdue.values(), default=math.inf) > at:
                return
            leases = sorted(self._overdue, key=self._overdue.__getitem__)[:BATCH_MAX]
            self._overdue.update({lease: at + lease._period for lease in leases})
            ids = [lease.id for lease in leases if lease in self._due]
            self._wake_by(at)

        def send() -> None:
            with contextlib.suppress(Error):
                _send(leases[0]._client, ids, leases[0]._period)

        if ids:
            _start_request(send)


def _start_request(job: Job) -> None:
    try:
        background.start("keep-alive", job)
    except RuntimeError:
        # Leases must survive even if no thread can be started.
        job()


def _send(client: Client, ids: list[str], timeout: float) -> Reply[list[KeepAliveResult | Refused]]:
    """Renews leases, and returns one result for each."""
    if len(ids) == 1:
        request = Request("POST", f"leases/{segment(ids[0])}/keepalive")
        reply = client.call_keep_alive(request, KeepAliveResult.read, timeout)
        return Reply([reply.result], reply.sent, reply.health)
    request = Request("POST", "leases/keepalive", {"leases": ids})
    return client.call_keep_alive(request, functools.partial(read_keep_alives, ids), timeout)


def _subject(leases: list[Lease]) -> str:
    others = f" (like {len(leases) - 1} more)" if len(leases) > 1 else ""
    return leases[0]._subject() + others
