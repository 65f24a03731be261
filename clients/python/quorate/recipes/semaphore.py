"""A fair semaphore: the members of a group, in the order of their fencing tokens (protocol H5).

A waiter joins the group `NAME/waiters` with a lease of its own, and follows the group in a view. It
has a permit once fewer than `limit` members are ahead of it. A view that contains the waiter's own
join also contains every earlier member that is still alive, and later members get greater tokens.
So a stale view can only delay a permit.

- Waiters may disagree about the limit. Each announces its own, and obeys the smallest limit among
  itself and the members ahead of it.
- With a limit of 1, the holder also registers the name `NAME`, so that it excludes the holders of
  an election or a plain lock with that name. With a greater limit, such a holder is an error.

Before it joins the group, a waiter needs a `Slot` in a queue within this process.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import secrets
import threading
import time
from collections import Counter
from typing import Callable, NamedTuple

from ..aio import Block, Signal, Stop
from ..entries import Entry, Guard, check_recipe_name, name_path
from ..errors import Error, Incompatible, LeaseLost
from ..leases import losses, writes
from ..leases.block import LeaseBlock, acquire_or_release
from ..leases.lease import Lease
from ..runtime.background import log
from ..session import Session
from ..watches.local_copy import LocalCopy
from ..watches.view import View
from .admission import AcquisitionPool, Slot

#: The seconds after which a waiter checks its lease again, or retries a failed request.
RETRY_PERIOD = 0.25
#: A waiter logs the reason after it has waited for this many seconds.
LOG_DELAY = 1.0
#: Maximum time that a failed acquisition spends on leaving the queue, in seconds.
LEAVE_TIMEOUT = 1.0
#: A client has at most `limit` plus this many waiters in the shared queue. Each of them has a lease
#: and a thread, and every other client hears of its join.
EXTRA_WAITERS = 16

# Reasons for waiting, as they appear in errors and in the log.
NO_SLOT = "earlier waiters of this client are still in the queue"
NOT_JOINED = "the waiter has not joined the queue yet"
NOT_LISTED = "the registry has not listed this waiter yet"
SMALLER_LIMIT = "an earlier holder or waiter has a smaller limit"


class Permit(Lease):
    """The lease of one holder of a semaphore. `close` releases the permit."""

    #: The fencing token. With a limit above 1, several holders' tokens are valid at the same time.
    token: int

    @property
    def guard(self) -> Guard:
        """The guard that lets a write succeed only while this permit is held. It needs a limit of
        1, because only such a permit holds a name."""
        for binding in self._state.bindings.all():
            if binding.entry.name:
                return binding.entry.guard
        raise self.lost or ValueError("only a permit with a limit of 1 can guard a write")


class Semaphore:
    """A semaphore that serves waiters in order. Threads, tasks and processes may share it."""

    def __init__(self, client: Session, name: str, limit: int, owner: str, ttl: float) -> None:
        if client.mode != "cp":
            raise ValueError("a semaphore is not safe in 'ap': use a client with mode='cp'")
        if type(limit) is not int or limit < 1:
            raise ValueError(f"limit must be an integer of at least 1, not {limit!r}")
        check_recipe_name(name)

        self.name = name
        self.limit = limit
        self.owner = owner
        self.ttl = ttl
        self._client = client

    def __repr__(self) -> str:
        return f"<Semaphore {self.name!r}, limit {self.limit}>"

    def acquire(self, timeout: float | None = None) -> Permit:
        """Waits for a permit. Raises `TimeoutError` after `timeout` seconds, where 0 means one
        attempt, and `Incompatible` if the name is in use as a plain lock."""

        def acquire(stop: Stop) -> Permit:
            return _Waiter(self._client, self, stop, timeout).acquire()

        return acquire_or_release(acquire, Stop())

    def permit(
        self, timeout: float | None = None, *, on_lost: Callable[[LeaseLost], object] | None = None
    ) -> LeaseBlock[Permit]:
        """Acquires a permit like `acquire`, and holds it for one `with` or `async with` block."""
        return _PermitBlock(lambda stop: _Waiter(self._client, self, stop, timeout), on_lost)


class _PermitBlock(LeaseBlock[Permit]):
    def __init__(
        self, new_waiter: Callable[[Stop], _Waiter], on_lost: Callable[[LeaseLost], object] | None
    ) -> None:
        super().__init__(lambda stop: new_waiter(stop).acquire(), on_lost)
        self._new_waiter = new_waiter

    async def _start_acquiring(self, block: Block[Permit]) -> None:
        await self._new_waiter(block.stop).start(block)


class _Place:
    """What a view shows of one waiter's place in the queue. A change takes constant time, and wakes
    the waiter up only if its `obstacle` has changed."""

    def __init__(self, own: Entry, limit: int) -> None:
        #: The reason why the waiter has to wait, a plain lock that makes it fail, or None.
        self.obstacle: str | Entry | None = NOT_LISTED
        self.changed = threading.Event()

        self._own = own
        self._limit = limit
        self._is_listed = False
        self._lock: Entry | None = None
        #: The number of members ahead of the waiter, in total and for each of their limits.
        self._ahead = 0
        self._limits: Counter[int] = Counter()

    def replace(self, old: Entry | None, new: Entry | None) -> None:
        for entry, step in [(old, -1), (new, 1)]:
            if not entry:
                continue
            if entry.name:
                self._lock = new
            elif entry.member == self._own.member:
                self._is_listed = bool(new and new.token == self._own.token)
            elif int(entry.token) < int(self._own.token):
                self._ahead += step
                self._limits[_limit(entry)] += step

    def settle(self) -> None:
        previous, self.obstacle = self.obstacle, self._find_obstacle()
        if self.obstacle != previous:
            self.changed.set()

    def _find_obstacle(self) -> str | Entry | None:
        # Only a view that lists this waiter is sure to list all earlier members.
        if not self._is_listed:
            return NOT_LISTED

        # Only the view of a greater limit shows the name. A holder with a limit of 1 marks it.
        lock = self._lock
        if lock and (lock.meta_omitted or lock.meta.get("limit") != 1):
            return lock

        if self._ahead >= self._limit:
            return "all permits are taken"
        if any(self._ahead >= limit for limit in +self._limits):
            return SMALLER_LIMIT
        if lock:
            return f"{lock.owner!r} has the name"
        return None


class _Waiter:
    """One acquisition. A thread calls `acquire`, and a task calls `start`."""

    def __init__(
        self, client: Session, semaphore: Semaphore, stop: Stop, timeout: float | None
    ) -> None:
        self._client = client
        self._pool = client._shared(AcquisitionPool)
        self._slot = Slot((client, semaphore.name), semaphore.limit + EXTRA_WAITERS)
        self._semaphore = semaphore
        self._stop = stop

        self._began = time.monotonic()
        self._is_one_attempt = timeout is not None and timeout <= 0
        timeout = client.timeout if self._is_one_attempt else timeout
        self._deadline = self._began + (math.inf if timeout is None else timeout)

        #: The last message that was logged, which is not logged again.
        self._logged = ""
        self._has_logged_limit = False

    def acquire(self) -> Permit:
        with contextlib.closing(self._stop.closes(self._slot)):
            self._slot.enter()
            self._wait_for_slot()
            return self._queue_with_retries()

    async def start(self, block: Block[Permit]) -> None:
        """Waits for a slot without a thread, and then lets the block acquire the permit."""
        started = Signal()

        def acquire(_: Stop) -> Permit:
            started.set()
            with contextlib.closing(self._slot):
                return self._queue_with_retries()

        self._stop.closes(self._slot).enter()
        while not self._slot.admitted.is_set():
            self._check_deadline(NO_SLOT)
            await self._slot.admitted.wait_async(min(self._time_left(), threading.TIMEOUT_MAX))

        # The timeout also applies while the job waits for a thread of the pool.
        block.start(acquire, self._pool)
        while not await started.wait_async(min(self._time_left(), threading.TIMEOUT_MAX)):
            self._check_deadline(NOT_JOINED)

    def _wait_for_slot(self) -> None:
        """Waits without logging, because the waiters that have a slot log the reason."""
        # Thousands of polling threads would starve the others. Only the main thread has to poll,
        # or it would miss a signal that was delivered to another thread.
        is_main = threading.current_thread() is threading.main_thread()
        period = RETRY_PERIOD if is_main else threading.TIMEOUT_MAX
        while not self._slot.admitted.is_set():
            self._check_deadline(NO_SLOT)
            self._slot.admitted.wait(min(period, self._time_left()))

    def _queue_with_retries(self) -> Permit:
        self._check_deadline(NOT_JOINED, has_tried=False)
        while True:
            try:
                return self._queue()
            except Error as error:
                self._client._check_open()
                if not self._client.is_transient(error):
                    raise

                self._pool.detach()
                if not self._is_one_attempt:
                    self._stop.wait(min(RETRY_PERIOD * random.uniform(0.5, 1), self._time_left()))
                self._check_deadline(str(error))
                self._log(f"queues again: {error}")

    def _queue(self) -> Permit:
        """Joins the back of the queue with a new lease, and waits for its turn."""
        semaphore = self._semaphore
        group = _queue_group(semaphore)
        member = f"{semaphore.owner}/{secrets.token_hex(8)}"
        permit = Permit(self._client, semaphore.ttl, self._time_left(), self._stop)

        try:
            copy = self._client._shared(_SharedViews).open(self._client, semaphore, permit)
            # The view connects while the join is in flight.
            copy.check()
            meta = {"limit": semaphore.limit}
            own = permit.join(group, member, meta=meta, required=True, timeout=self._time_left())
            self._wait_for_turn(permit, own, copy)
            self._monitor(permit, own, copy)
            permit.check()
        except BaseException:
            # A member that stays in the queue would hold up the waiters behind it.
            permit.close(min(self._time_left(), LEAVE_TIMEOUT))
            self._stop.lease = None
            raise
        return permit

    def _wait_for_turn(self, permit: Permit, own: Entry, copy: LocalCopy) -> None:
        """Waits until the permit is granted, and gives it its fencing token."""
        limit = self._semaphore.limit
        place = _Place(own, limit)
        permit._state.listen(lambda _: place.changed.set())

        wait = None if self._is_one_attempt else 0.0
        try:
            copy.observe(place)
            while True:
                has_changed = place.changed.wait(min(RETRY_PERIOD, self._time_left()))
                place.changed.clear()
                self._client._check_open()
                copy.check()
                permit.check()

                reason = place.obstacle
                if isinstance(reason, Entry):
                    raise Incompatible("name_taken", _used_as_lock(reason))
                if not reason and limit == 1:
                    reason = self._take_name(permit, own, place, wait)
                    wait = RETRY_PERIOD
                elif not reason:
                    permit.token = int(own.token)
                if not reason:
                    return
                self._check_deadline(reason, has_tried=reason != NOT_LISTED)

                # Keep the pool's thread only while waiting for the view to list the join.
                if reason != NOT_LISTED or not has_changed:
                    self._pool.detach()
                self._log_waiting(reason)
        finally:
            copy.ignore(place)

    def _take_name(
        self, permit: Permit, own: Entry, place: _Place, wait: float | None
    ) -> str | None:
        """Takes the last step with a limit of 1, or returns the reason why the waiter has to wait.
        `wait` is that of `writes.bind`."""
        path = name_path(self._semaphore.name)
        body = {"owner": own.member, "meta": {"limit": 1}}
        try:
            lock = writes.bind(
                permit._state, path, body, required=True, timeout=self._time_left(), wait=wait
            )
        except Error as error:
            if not error.current and not error.retryable:
                raise
            if error.code == "queued" and self._time_left() > writes.QUEUE_RESERVE:
                # The next request does the waiting.
                place.changed.set()
            return f"{error.current.owner!r} has the name" if error.current else str(error)

        permit.token = int(lock.token)
        return None

    def _monitor(self, permit: Permit, own: Entry, copy: LocalCopy) -> None:
        """Checks the permit after each change of the view, for as long as it is held."""

        def check() -> None:
            error = copy.error
            listed = copy.find(group=own.group, member=own.member)
            lock = copy.find(name=self._semaphore.name)
            if isinstance(error, Error):
                permit.abandon(losses.rejected(error))
            elif not listed or listed.token != own.token:
                permit.abandon(losses.entry_lost(own, "was removed"))
            elif lock:
                permit.abandon(LeaseLost("name_taken", _used_as_lock(lock)))

        copy.listeners.add(check)
        permit._state.listen(lambda _: copy.listeners.discard(check))
        check()

    def _time_left(self) -> float:
        return max(self._deadline - time.monotonic(), 0.0)

    def _check_deadline(self, reason: str, has_tried: bool = True) -> None:
        """Raises `TimeoutError` if the waiter has to give up instead of waiting for this reason. A
        waiter with a timeout of 0 gives up as soon as it `has_tried` to get a permit."""
        if self._stop.wait() or not self._time_left() or (self._is_one_attempt and has_tried):
            raise TimeoutError(f"{self._semaphore!r} granted no permit in time: {reason}")

    def _log_waiting(self, reason: str) -> None:
        if time.monotonic() - self._began < LOG_DELAY:
            return

        # This reason can alternate with others while the queue moves, but is logged only once.
        if reason == SMALLER_LIMIT:
            if self._has_logged_limit:
                return
            self._has_logged_limit = True
        self._log(f"is waiting: {reason}")

    def _log(self, text: str) -> None:
        if text != self._logged:
            self._logged = text
            log(logging.WARNING, f"{self._semaphore!r} {text}")


class _ViewKey(NamedTuple):
    name: str
    ttl: float
    shows_name: bool


class _SharedView(NamedTuple):
    view: View
    users: set[Permit]


class _SharedViews:
    """One view for all permits of a client's semaphore, so that a permit needs no thread."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._views: dict[_ViewKey, _SharedView] = {}

    def open(self, client: Session, semaphore: Semaphore, permit: Permit) -> LocalCopy:
        """Returns a copy of the queue that stays open until the permit ends."""
        # With a limit of 1, the first waiter queues for the name at the servers, and so needs no
        # events of it. The candidates of an election would never leave that name free.
        key = _ViewKey(semaphore.name, semaphore.ttl, semaphore.limit > 1)
        with self._lock:
            shared = self._views.get(key)
            # A view that has failed never recovers.
            if not shared or shared.view._local_copy().error:
                filters = [("group", _queue_group(semaphore))]
                if key.shows_name:
                    filters.append(("name", semaphore.name))
                shared = _SharedView(View(client, filters, grace=semaphore.ttl), set())
                self._views[key] = shared
            shared.users.add(permit)

        permit._state.listen(lambda _: self._leave(key, shared, permit))
        return shared.view._local_copy()

    def _leave(self, key: _ViewKey, shared: _SharedView, permit: Permit) -> None:
        with self._lock:
            shared.users.remove(permit)
            if shared.users:
                return
            if self._views.get(key) is shared:
                del self._views[key]
        shared.view.close()


def _queue_group(semaphore: Semaphore) -> str:
    return f"{semaphore.name}/waiters"


def _limit(member: Entry) -> int:
    """Returns a member's limit. An invalid limit counts as 1, which is always safe."""
    limit = member.meta.get("limit")
    return limit if type(limit) is int and limit >= 1 else 1


def _used_as_lock(lock: Entry) -> str:
    return f"{lock.owner!r} holds {lock.name!r} as a plain lock. Give the semaphore another name."
