"""A fair semaphore: the members of a group, in the order of their fencing tokens."""

from __future__ import annotations

import logging
import math
import random
import secrets
import threading
import time
from typing import TYPE_CHECKING, Callable

from .admission import Slot
from .aio import Stop
from .background import log
from .block import LeaseBlock
from .entry import Entry, check_recipe_name
from .errors import Error, Incompatible, LeaseLost
from .lease import Lease
from .view import View

if TYPE_CHECKING:
    from .client import Client

#: How often a waiter checks its lease and retries a failed request, in seconds.
RETRY_PERIOD = 0.25
#: A waiter logs the reason after it has waited for this many seconds.
SILENT_MAX = 1.0
#: Maximum time that a failed acquisition spends on leaving the queue, in seconds.
LEAVE_TIMEOUT = 1.0
#: A client has at most `limit` plus this many waiters in the shared queue. Each of them watches
#: the whole queue, so their cost is quadratic.
EXTRA_WAITERS = 16


class Permit(Lease):
    """The lease of one holder of a semaphore. `close` releases the permit."""

    #: The fencing token. With a limit above 1, several holders' tokens are valid at the same time.
    token: int


class Semaphore:
    """A semaphore that serves waiters in order. Threads, tasks and processes may share it."""

    def __init__(self, client: Client, name: str, limit: int, owner: str, ttl: float) -> None:
        if client.mode != "cp":
            raise ValueError("a semaphore is not safe in 'ap': use a client with mode='cp'")
        if not isinstance(limit, int) or limit < 1:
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
        attempt, and `Incompatible` if the name is in use with another limit or as a plain lock."""
        return _Waiter(self._client, self, Stop(), timeout).acquire()

    def permit(
        self, timeout: float | None = None, *, on_lost: Callable[[LeaseLost], object] | None = None
    ) -> LeaseBlock[Permit]:
        """Acquires a permit like `acquire`, and holds it for one `with` or `async with` block."""

        def acquire(stop: Stop) -> Permit:
            return _Waiter(self._client, self, stop, timeout).acquire()

        return LeaseBlock(acquire, on_lost)


class _Waiter:
    """One acquisition.

    A view that contains the waiter's own join also contains every earlier member that is still
    alive, and later members get greater tokens. So a stale view can only delay a permit.
    """

    def __init__(
        self, client: Client, semaphore: Semaphore, stop: Stop, timeout: float | None
    ) -> None:
        self._client = client
        self._semaphore = semaphore
        self._stop = stop
        self._began = time.monotonic()
        self._is_one_attempt = timeout is not None and timeout <= 0
        timeout = client.timeout if self._is_one_attempt else timeout
        self._deadline = self._began + (math.inf if timeout is None else timeout)
        self._logged = ""

    def acquire(self) -> Permit:
        slot = Slot((self._client, self._semaphore.name), self._semaphore.limit + EXTRA_WAITERS)
        try:
            slot.enter()
            self._wait_for_slot(self._stop.closes(slot))
            return self._queue_with_retries()
        finally:
            slot.leave()

    def _wait_for_slot(self, slot: Slot) -> None:
        """Waits without logging, because the waiters that have a slot log the reason."""
        # Thousands of polling threads would starve the others. Only the main thread has to poll,
        # or it would miss a signal that was delivered to another thread.
        is_main = threading.current_thread() is threading.main_thread()
        period = RETRY_PERIOD if is_main else threading.TIMEOUT_MAX
        while not slot.wait(0):
            self._check_deadline("earlier waiters of this client are still in the queue")
            slot.wait(min(period, self._time_left()))
        self._check_deadline("the waiter has not joined the queue yet", has_tried=False)

    def _queue_with_retries(self) -> Permit:
        while True:
            try:
                return self._queue()
            except Error as error:
                if not self._client.is_transient(error):
                    raise
                if not self._is_one_attempt:
                    self._stop.wait(min(RETRY_PERIOD * random.uniform(0.5, 1), self._time_left()))
                self._check_deadline(str(error))
                self._log(f"queues again: {error}")

    def _queue(self) -> Permit:
        """Joins the back of the queue with a new lease, and waits for its turn."""
        semaphore = self._semaphore
        group = f"{semaphore.name}/waiters"
        member = f"{semaphore.owner}/{secrets.token_hex(8)}"
        wanted = [("name", semaphore.name), ("group", group)]
        view = self._stop.closes(View(self._client, wanted, grace=semaphore.ttl))
        permit = Permit(self._client, semaphore.ttl, self._time_left())
        try:
            meta = {"limit": semaphore.limit}
            own = permit.join(group, member, meta=meta, required=True, timeout=self._time_left())
            self._wait_for_turn(permit, own, view)
            permit.check()
            threading.Thread(target=self._monitor, args=[permit, own, view], daemon=True).start()
        except BaseException:
            view.close()
            permit.close(min(self._time_left(), LEAVE_TIMEOUT))
            raise
        return permit

    def _wait_for_turn(self, permit: Permit, own: Entry, view: View) -> None:
        entries: list[Entry] = []
        while True:
            newest = view.next(min(RETRY_PERIOD, self._time_left()))
            entries = entries if newest is None else newest
            permit.check()
            is_listed = _is_listed(own, entries)
            reason: str | None = "the registry has not listed this waiter yet"
            if is_listed:
                reason = self._take_turn(permit, own, entries)
            if not reason:
                return
            self._check_deadline(reason, has_tried=is_listed)
            if time.monotonic() - self._began >= SILENT_MAX:
                self._log(f"is waiting: {reason}")

    def _take_turn(self, permit: Permit, own: Entry, entries: list[Entry]) -> str | None:
        """Gives the permit its fencing token, or returns the reason why the waiter has to wait."""
        name, limit = self._semaphore.name, self._semaphore.limit
        lock = next((entry for entry in entries if entry.name), None)
        earlier = [entry for entry in entries if entry.group and int(entry.token) < int(own.token)]
        oldest = min(earlier, key=lambda entry: int(entry.token), default=own)

        if oldest.meta.get("limit") != limit:
            theirs = oldest.meta.get("limit")
            title = f"{oldest.member!r} uses {name!r} with the limit {theirs}, not {limit}."
            raise Incompatible("limit_differs", title, "Use the same limit in every process.")
        if any(entry.meta.get("limit") != limit for entry in earlier):
            return "an earlier waiter has another limit"
        if lock and limit > 1:
            raise Incompatible("name_taken", _used_as_lock(lock))
        if len(earlier) >= limit:
            return "all permits are taken"
        if limit > 1:
            permit.token = int(own.token)
            return None

        # The waiter's own lease has the name if the response to an earlier attempt was lost.
        if lock and lock.lease != permit.id:
            return f"{lock.owner!r} has the name"
        try:
            lock = permit.register(name, own.member, required=True, timeout=self._time_left())
        except Error as error:
            if not error.current and not error.retryable:
                raise
            return str(error)
        permit.token = int(lock.token)
        return None

    def _monitor(self, permit: Permit, own: Entry, view: View) -> None:
        """Watches the semaphore for as long as the permit is held."""
        try:
            while not permit.lost and not self._stop.wait():
                entries = view.next(RETRY_PERIOD)
                if entries is None:
                    continue
                if not _is_listed(own, entries):
                    title = f"The member {own.member!r} of {own.group!r} was removed."
                    permit.abandon(LeaseLost("member_lost", title))
                elif self._semaphore.limit > 1 and entries[0].name:
                    permit.abandon(LeaseLost("name_taken", _used_as_lock(entries[0])))
        except Error as error:
            permit.abandon(LeaseLost(error.code, error.title, error.detail, error.endpoint))
        finally:
            view.close()

    def _time_left(self) -> float:
        return max(self._deadline - time.monotonic(), 0.0)

    def _check_deadline(self, reason: str, has_tried: bool = True) -> None:
        if self._stop.wait() or not self._time_left() or (self._is_one_attempt and has_tried):
            raise TimeoutError(f"{self._semaphore!r} granted no permit in time: {reason}")

    def _log(self, text: str) -> None:
        if text != self._logged:
            self._logged = text
            log(logging.WARNING, f"{self._semaphore!r} {text}")


def _is_listed(own: Entry, entries: list[Entry]) -> bool:
    return any(entry.member == own.member and entry.token == own.token for entry in entries)


def _used_as_lock(lock: Entry) -> str:
    return f"{lock.owner!r} holds {lock.name!r} as a plain lock. Give the semaphore another name."
