"""A fair semaphore, whose queue the servers keep (protocol H5).

A waiter creates a lease, and asks for a permit until a server grants it. The server joins the group
`NAME/waiters` under that lease, so closing the lease both leaves the queue and releases the permit.

With a limit of 1, the holder also gets the name `NAME`, so that it excludes the holders of an
election or a plain lock with that name. With a greater limit, such a holder is an error, so each
holder watches the name.

Before it asks a server, a waiter needs a `Slot` in a queue within this process.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import threading
import time
from collections.abc import Mapping
from typing import Any, Callable, NamedTuple

from ..aio import Block, Signal, Stop
from ..encoding import segment
from ..entries import Entry, Guard, check_recipe_name, entry_path
from ..errors import Error, Incompatible, LeaseLost, NotApplied, Refused
from ..leases import losses, writes
from ..leases.bindings import Binding
from ..leases.block import LeaseBlock, acquire_or_release
from ..leases.lease import Lease
from ..runtime.background import log
from ..session import Session
from ..transport.request import Request
from ..watches.view import View
from .admission import AcquisitionPool, Slot

#: The seconds after which a waiter retries a failed request.
RETRY_PERIOD = 0.25
#: A waiter logs the reason after it has waited for this many seconds.
LOG_DELAY = 1.0
#: Maximum time that a failed acquisition spends on leaving the queue, in seconds.
LEAVE_TIMEOUT = 1.0
#: A client has at most `limit` plus this many waiters in the shared queue. Each has a lease,
#: a thread and a connection.
EXTRA_WAITERS = 16

# Reasons for waiting, as they appear in errors and in the log.
NO_SLOT = "earlier waiters of this client are still in the queue"
NOT_JOINED = "the waiter has not joined the queue yet"
ALL_TAKEN = "all permits are taken"
HELD_BACK = "an earlier holder or waiter has a smaller limit, or a lock has the name"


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


def _read_permit(body: Mapping[str, Any]) -> tuple[int, list[Entry]]:
    """Returns the fencing token of a permit, and the entries of its lease."""
    if body["permit"] is not True:
        raise ValueError("the response is not a permit")
    entries = [body["place"], body["name"]] if body["name"] else [body["place"]]
    return int(body["token"]), list(map(Entry.read, entries))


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

        #: The lease, from its creation until it is closed or has the permit.
        self._queued: Permit | None = None
        #: The last message that was logged, which is not logged again.
        self._logged = ""

    def close(self) -> None:
        """Leaves both queues. Revoking the lease also ends a request that waits at a server."""
        self._slot.close()
        if permit := self._queued:
            permit._close_later(lambda: None)

    def acquire(self) -> Permit:
        self._stop.closes(self)
        with contextlib.closing(self._slot):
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

        self._stop.closes(self)
        self._slot.enter()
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
                self._pause_after(error)

    def _queue(self) -> Permit:
        """Joins the back of the queue with a new lease, and waits for its turn."""
        semaphore = self._semaphore
        permit = Permit(self._client, semaphore.ttl, self._time_left(), self._stop)

        try:
            self._queued = permit
            permit.token, entries = self._wait_for_turn(permit)
            for entry in entries:
                body = {"owner": entry.owner} if entry.name else {}
                binding = Binding(
                    entry_path(entry), {**body, "meta": entry.meta}, entry, is_required=True
                )
                writes.record(permit._state, permit.id, binding)
            if semaphore.limit > 1:
                self._client._shared(_NameViews).monitor(self._client, semaphore, permit)
            permit.check()
        except BaseException:
            # A member that stays in the queue would hold up the waiters behind it.
            permit.close(min(self._time_left(), LEAVE_TIMEOUT))
            self._stop.lease = None
            raise
        finally:
            self._queued = None
        return permit

    def _wait_for_turn(self, permit: Permit) -> tuple[int, list[Entry]]:
        """Repeats the request for a permit. Raises an error if the lease has lost its place."""
        semaphore = self._semaphore
        path = f"semaphores/{segment(semaphore.name)}"
        body = {"owner": semaphore.owner, "limit": semaphore.limit, "lease": permit.id}
        epoch = permit._state.epochs[permit.id]

        # The first request does not wait, because it may be running in a thread of the pool.
        query = ""
        wait = 0.0
        while True:
            permit.check()
            headers, timeout = writes.split_timeout(self._time_left(), wait)
            try:
                return self._client.call(
                    Request("PUT", path + query, body, headers, epoch), _read_permit, timeout
                )
            except Error as raised:
                error = raised

            self._client._check_open()
            if isinstance(error, Refused) and error.code == "queued" and error.current:
                # With the fencing token of its place, a waiter that was removed never joins again.
                query = f"?token={error.current.token}"
                wait = writes.QUEUE_WAIT_MAX
                self._keep_waiting(ALL_TAKEN if error.ahead >= semaphore.limit else HELD_BACK)
            elif error.retryable and self._client.is_transient(error):
                # The lease keeps its place during an outage.
                self._pause_after(error)
            else:
                raise _explain(error, semaphore)

    def _keep_waiting(self, reason: str) -> None:
        self._pool.detach()
        left = self._time_left()
        if left <= writes.QUEUE_RESERVE and not self._is_one_attempt:
            self._stop.wait(left)
        self._check_deadline(reason)

        if time.monotonic() - self._began >= LOG_DELAY:
            # Waiting for a permit is what a semaphore is for.
            level = logging.INFO if reason == ALL_TAKEN else logging.WARNING
            self._log(level, f"is waiting: {reason}")

    def _pause_after(self, error: Error) -> None:
        self._pool.detach()
        if not self._is_one_attempt:
            self._stop.wait(min(RETRY_PERIOD * random.uniform(0.5, 1), self._time_left()))
        self._check_deadline(str(error))
        self._log(logging.WARNING, f"keeps trying: {error}")

    def _time_left(self) -> float:
        return max(self._deadline - time.monotonic(), 0.0)

    def _check_deadline(self, reason: str, has_tried: bool = True) -> None:
        """Raises `TimeoutError` if the waiter has to give up instead of waiting for this reason. A
        waiter with a timeout of 0 gives up as soon as it `has_tried` to get a permit."""
        if self._stop.wait() or not self._time_left() or (self._is_one_attempt and has_tried):
            raise TimeoutError(f"{self._semaphore!r} granted no permit in time: {reason}")

    def _log(self, level: int, text: str) -> None:
        if text != self._logged:
            self._logged = text
            log(level, f"{self._semaphore!r} {text}")


def _explain(error: Error, semaphore: Semaphore) -> Error:
    """Returns what the rejection of a request for a permit means to its waiter."""
    if error.code == "name_taken" and error.current:
        return Incompatible("name_taken", _used_as_lock(error.current))
    if error.code == "token_stale":
        return LeaseLost("member_lost", f"The waiter was removed from {semaphore.name!r}.")
    if error.code == "no_such_route":
        title = "The server is too old to run a semaphore."
        return NotApplied(
            "outdated", title, "Upgrade the servers to 0.8.0 or later.", error.endpoint
        )
    return error


class _NameView(NamedTuple):
    view: View
    users: set[Permit]


class _NameViews:
    """One view of a semaphore's name for all permits of a client, so that they need no thread."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        #: The views by the name and the TTL of their semaphore.
        self._views: dict[tuple[str, float], _NameView] = {}

    def monitor(self, client: Session, semaphore: Semaphore, permit: Permit) -> None:
        """Abandons a permit as soon as the name is registered, or can no longer be watched."""
        key = (semaphore.name, semaphore.ttl)
        with self._lock:
            shared = self._views.get(key)
            # A view that has failed never recovers.
            if not shared or shared.view._local_copy().error:
                view = View(client, [("name", semaphore.name)], grace=semaphore.ttl)
                shared = self._views[key] = _NameView(view, set())
            shared.users.add(permit)
        permit._state.listen(lambda _: self._leave(key, shared, permit))
        copy = shared.view._local_copy()

        def check() -> None:
            if isinstance(copy.error, Error):
                permit.abandon(losses.rejected(copy.error))
            elif lock := copy.find(semaphore.name):
                permit.abandon(LeaseLost("name_taken", _used_as_lock(lock)))

        copy.listeners.add(check)
        permit._state.listen(lambda _: copy.listeners.discard(check))
        copy.check()
        check()

    def _leave(self, key: tuple[str, float], shared: _NameView, permit: Permit) -> None:
        with self._lock:
            shared.users.remove(permit)
            if shared.users:
                return
            if self._views.get(key) is shared:
                del self._views[key]
        shared.view.close()


def _used_as_lock(lock: Entry) -> str:
    return f"{lock.owner!r} holds {lock.name!r} as a plain lock. Give the semaphore another name."
