"""Joining, listing and watching groups.

Each membership has a lease of its own, which is replaced if it expires. Once the first join has
succeeded, that lease keeps the member in the group. So this module deals with the time before:

- In an event loop, the first join has to wait for `async with`, which runs it in a thread.
- A first join that finds no server is retried in the background (protocol H2).
- The application may change the metadata or close the membership while that join is in flight.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from typing import Callable

from .. import aio
from ..encoding import segment
from ..entries import Entry, Meta, check_not_empty, copy_meta, entry_path
from ..errors import Error, NotApplied
from ..leases import ending, losses, repair
from ..leases.lease import Lease
from ..leases.renewer import Renewer
from ..leases.state import RETRY_MAX, LeaseState
from ..listing import Listing, read_list
from ..runtime.background import log
from ..runtime.interruptions import ExitGuard, guarded
from ..runtime.scheduling import CircuitBreaker, Pool, call_later
from ..runtime.steps import Steps, run
from ..session import POOL_SIZE, Session
from ..watches.view import View

#: In an event loop, a membership logs a warning unless its block starts within this many seconds.
UNUSED_MAX = 1.0
#: The seconds between two checks of `wait_joined`.
POLL_PERIOD = 0.1


class Group:
    """A handle for a group. Listing and watching do not require a membership."""

    def __init__(self, client: Session, name: str) -> None:
        self.name = name
        self._client = client

    def __repr__(self) -> str:
        return f"<Group {self.name!r}>"

    def join(self, member: str, *, meta: Meta | None = None, ttl: float = 10.0) -> Membership:
        """Joins the group until the membership is closed. If this process crashes or is
        disconnected, the membership expires after `ttl` seconds.

        If the registry is unavailable, the member joins later, in the background.

        This method does not block a running event loop. In that case, the member joins only when
        the `async with` or `with` block is entered.
        """
        return Membership(self._client, self.name, member, meta, ttl)

    def members(self, *, meta: bool = True) -> Listing:
        """Returns all members in byte order, as `Client.names` does for names. In `ap`, some may be
        missing unless `is_sure`."""
        return run(self._list(meta))

    async def members_async(self, *, meta: bool = True) -> Listing:
        """Like `members`, for asyncio."""
        return await self._client._run_async(self._list(meta))

    def _list(self, meta: bool) -> Steps[Listing]:
        return read_list(self._client, f"groups/{segment(self.name)}/members?", "members", meta)

    def watch(self) -> View:
        """Returns a view that yields the current members, and the newest list after changes."""
        return View(self._client, [("group", self.name)])


class _Joins:
    """The objects that all first joins of one client share."""

    def __init__(self) -> None:
        #: Runs the first attempts of `async with` blocks.
        self.first_attempts = Pool("block", POOL_SIZE)
        self.retries = Pool("join", POOL_SIZE)
        self.breaker = CircuitBreaker(POOL_SIZE)


class Membership:
    """A membership that lasts until it is closed. It rejoins if its lease expires or is revoked.

    If two processes use the same member id, the entry belongs to the one that joined later. When
    that process leaves, the earlier one rejoins.
    """

    def __init__(
        self,
        client: Session,
        group: str,
        member: str,
        meta: Meta | None,
        ttl: float,
        may_join_later: bool = True,
    ) -> None:
        """Joins the group, unless an event loop is running in this thread. Without
        `may_join_later`, an outage is an error."""
        # During an outage the join happens in the background, where nobody would see the error.
        check_not_empty("a group", group)
        check_not_empty("a member", member)

        self.group = group
        self.member = member
        self._client = client
        self._meta = copy_meta(meta)
        self._ttl = ttl
        self._may_join_later = may_join_later

        self._is_started = False
        self._is_closed = False
        self._lease: _MemberLease | None = None
        #: The entry of the first join. From then on, the lease keeps the member in the group.
        self._entry: Entry | None = None
        #: The reason why the last attempt at the first join failed.
        self._error: Error | None = None
        #: Ensures that metadata which is set during the first join is not dropped.
        self._lock = threading.Lock()

        self._block: aio.Block[Membership] | None = None
        self._exit_guard = ExitGuard()

        loop = aio.running_loop()
        if loop:
            loop.call_later(UNUSED_MAX, self._warn_if_unused)
        else:
            self._start()

    def __repr__(self) -> str:
        return f"<Membership of {self.member!r} in {self.group!r}>"

    @property
    def joined(self) -> bool:
        """True while a keep-alive has confirmed in time that this process is in the group."""
        return bool(self._lease and self._entry and self._lease.holds(self._entry))

    @property
    def _last_entry(self) -> Entry | None:
        """The entry of the latest join or rejoin, if any. It may since have been removed."""
        bindings = self._lease._state.bindings.all() if self._lease else []
        return bindings[0].entry if bindings else None

    def wait_joined(self, timeout: float | None = None) -> bool:
        """Waits until the member has joined. Returns false after `timeout` seconds or `close`.
        Raises the error if the registry has rejected a join in the background."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self.joined:
            error = self._error
            if error and not self._client.is_transient(error):
                raise error

            left = deadline - time.monotonic()
            if self._is_closed or self._client._is_closed or left <= 0:
                return False
            time.sleep(min(left, POLL_PERIOD))
        return True

    def set_meta(self, meta: Meta) -> None:
        """Replaces the member's metadata, including for later rejoins.

        If the registry is unavailable, the metadata is written in the background. If the registry
        rejects it, this method raises an error and keeps the previous metadata.
        """
        if self._is_closed:
            raise losses.closed()

        with self._lock:
            self._meta = copy_meta(meta)
            lease, entry = self._lease, self._entry
        # Until the first join has succeeded, that join picks up the new metadata.
        if lease and entry:
            lease.set_meta(entry, meta)

    def close(self) -> None:
        """Leaves the group."""
        self._is_closed = True
        if self._lease:
            self._lease.close()

    def _close_later(self, done: Callable[[], object]) -> None:
        """Like `close`, but does not wait. Calls `done` once `close` would have returned."""
        self._is_closed = True
        if self._lease:
            self._lease._close_later(done)
        else:
            done()

    def __enter__(self) -> Membership:
        self._exit_guard.arm(lambda: self._close_later(lambda: None))
        return self._start()

    @guarded
    def __exit__(self, *_: object) -> None:
        self.close()
        self._exit_guard.disarm()

    async def __aenter__(self) -> Membership:
        if self._block:
            raise RuntimeError(f"{self!r} was entered before: call join() for each block")
        queued_at = time.monotonic()

        def join(stop: aio.Stop) -> Membership:
            # The task may have been cancelled while this job was queued.
            return self if stop.wait() else self._start(queued_at)

        self._block = aio.Block()
        self._block.start(join, self._client._shared(_Joins).first_attempts)
        return await self._block.enter()

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self._block:
            await self._block.exit(error)

    def _warn_if_unused(self) -> None:
        if not self._is_started and not self._is_closed and not self._block:
            advice = "inside an event loop, write `async with group.join(...):`"
            log(logging.WARNING, f"{self!r} has not joined: {advice}")

    def _start(self, queued_at: float = math.inf) -> Membership:
        """Makes the first attempt to join, unless it was already made."""
        if self._is_closed:
            raise RuntimeError("this membership is closed: call join() for each block")
        if self._is_started:
            return self

        self._is_started = True
        try:
            self._join_now_or_later(queued_at)
        except BaseException:
            # The join may have been applied despite the error, so revoke the lease.
            self._is_closed = True
            if self._lease:
                self._lease.close(timeout=0)
            raise
        return self

    def _join_now_or_later(self, queued_at: float) -> None:
        try:
            self._join_unless_outage(queued_at)
        except Error as error:
            if not self._may_join_later or not self._client.is_transient(error):
                raise
            self._report(error)
            self._queue_retry()

    def _join_unless_outage(self, queued_at: float) -> None:
        # In an outage, thousands of queued joins must not time out one after another.
        breaker = self._client._shared(_Joins).breaker
        if cause := breaker.outage_since(queued_at):
            raise NotApplied(cause.code, cause.title, cause.detail, cause.endpoint, retryable=True)

        try:
            self._join()
        except Error as error:
            breaker.record(error)
            raise
        breaker.record(None)

    def _join(self) -> None:
        # All attempts share one lease, so that `close` also undoes a join whose response was lost.
        self._lease = self._lease or _MemberLease(self._client, self._ttl)

        # Join again if `set_meta` was called during the request.
        while not self._entry and not self._is_closed:
            meta = self._meta
            entry = self._lease.join(self.group, self.member, meta=meta)
            with self._lock:
                if meta is self._meta:
                    self._entry = entry
                    self._error = None

        # A concurrent `close` may have missed the lease or its entry.
        if self._is_closed:
            self._lease.abandon(losses.closed())
            ending.revoke(self._lease._state)

    def _queue_retry(self) -> None:
        self._client._shared(_Joins).retries.submit(self._retry)

    def _retry(self) -> None:
        """Retries even after a rejection, because an operator may still fix the permissions."""
        if self._is_closed or self._client._is_closed:
            return
        try:
            self._join()
        except Error as error:
            self._report(error)
            call_later(RETRY_MAX * random.uniform(0.5, 1), self._queue_retry)

    def _report(self, error: Error) -> None:
        """Keeps an error for `wait_joined`, and logs it unless it repeats the previous one."""
        is_new = not self._error or self._error.code != error.code
        self._error = error
        if is_new and not self._is_closed:
            level = logging.WARNING if self._client.is_transient(error) else logging.ERROR
            log(level, f"{self!r} has not joined yet, and keeps trying: {error}")


class _MemberLease(Lease):
    """The lease of one membership, which is replaced in `cp` too."""

    def _new_state(self, client: Session, ttl: float) -> LeaseState:
        return LeaseState(client, client._shared(Renewer), ttl, is_membership=True)

    def set_meta(self, entry: Entry, meta: Meta) -> None:
        """Writes metadata as a repair, which yields to a later process with the same member id."""
        state = self._state
        body = {"meta": copy_meta(meta)}
        with state.lock:
            if self.lost:
                raise self.lost
            binding = state.bindings.by_path[entry_path(entry)]
            state.begin_write(binding.path)
            previous = binding.body
            binding.body = body
            binding.is_outdated = True

        try:
            repair.write_pending(state, binding, self.id)
        except Error as error:
            if state.client.is_transient(error):
                state.retry_soon()
                log(logging.WARNING, f"{state.subject()} will get its new metadata later: {error}")
                return

            # Rejected metadata would make every later rejoin fail.
            with state.lock:
                if binding.body is body:
                    binding.body = previous
            raise
        finally:
            state.end_write(binding.path)
