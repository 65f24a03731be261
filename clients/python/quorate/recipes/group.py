"""Joining, listing and watching groups."""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from typing import TYPE_CHECKING, Callable

from .. import aio
from ..entries import Entry, Meta, copy_meta, entry_path
from ..errors import Error, NotApplied
from ..leases import ending as release
from ..leases import repair as recovery
from ..leases.bindings import Binding
from ..leases.lease import RETRY_MAX, Lease
from ..leases.losses import closed
from ..listing import Listing, Pages
from ..runtime.background import log
from ..runtime.interruptions import ExitGuard, guarded
from ..runtime.scheduling import call_later
from ..transport.connection import segment

if TYPE_CHECKING:
    from ..client import Client
    from ..watches.view import View

#: In an event loop, a membership logs a warning unless its block starts within this many seconds.
UNUSED_MAX = 1.0
#: How often `wait_joined` checks the membership, in seconds.
POLL_PERIOD = 0.1


class Group:
    """A handle for a group. Listing and watching do not require a membership."""

    def __init__(self, client: Client, name: str) -> None:
        self.name = name
        self._client = client

    def __repr__(self) -> str:
        return f"<Group {self.name!r}>"

    def join(self, member: str, *, meta: Meta | None = None, ttl: float = 10.0) -> Membership:
        """Joins the group until the membership is closed. If this process crashes or is
        disconnected, the membership expires after `ttl` seconds.

        If the registry is unavailable in `ap`, the member joins later, in the background.

        This method does not block a running event loop. In that case, the member joins only when
        the `async with` or `with` block is entered.
        """
        return Membership(self._client, self.name, member, meta, ttl)

    def members(self) -> Listing:
        """Returns all members, in byte order. In `ap`, some may be missing unless `is_sure`."""
        pages = Pages(self._client, f"groups/{segment(self.name)}/members?", "members")
        members = list(pages)
        return Listing(members, pages.is_sure)

    def watch(self) -> View:
        """Returns a view that yields the current members, and the newest list after changes."""
        return self._client.view(groups=[self.name])


class Membership:
    """A membership that lasts until it is closed. It rejoins if its lease expires or is revoked.

    If two processes use the same member id, the entry belongs to the one that joined later. When
    that process leaves, the earlier one rejoins.
    """

    def __init__(
        self, client: Client, group: str, member: str, meta: Meta | None, ttl: float
    ) -> None:
        self.group = group
        self.member = member
        self._client = client
        self._meta = copy_meta(meta)
        self._ttl = ttl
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

    def wait_joined(self, timeout: float | None = None) -> bool:
        """Waits until the member has joined. Returns false after `timeout` seconds or `close`.
        Raises the error if the registry has rejected a join in the background."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self.joined:
            error = self._error
            if error and not self._can_retry(error):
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
            raise closed()
        with self._lock:
            self._meta = copy_meta(meta)
            lease, entry = self._lease, self._entry
        if lease and entry:
            lease.set_meta(entry, meta)

    def close(self) -> None:
        """Leaves the group."""
        self._is_closed = True
        if self._lease:
            self._lease.close()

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
            return self if stop.wait() else self._start(queued_at)

        self._block = aio.Block()
        self._block.start(join, self._client._resources.get().joins)
        return await self._block.enter()

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self._block:
            await self._block.exit(error)

    def _close_later(self, done: Callable[[], object]) -> None:
        self._is_closed = True
        if self._lease:
            self._lease._close_later(done)
        else:
            done()

    def _warn_if_unused(self) -> None:
        if not self._is_started and not self._is_closed and not self._block:
            advice = "inside an event loop, write `async with group.join(...):`"
            log(logging.WARNING, f"{self!r} has not joined: {advice}")

    def _start(self, queued_at: float = math.inf) -> Membership:
        if self._is_closed:
            raise RuntimeError("this membership is closed: call join() for each block")
        if not self._is_started:
            self._is_started = True
            try:
                self._join_now_or_later(queued_at)
            except BaseException:
                self._is_closed = True
                if self._lease:
                    self._lease.close(timeout=0)
                raise
        return self

    def _join_now_or_later(self, queued_at: float) -> None:
        try:
            self._join_unless_outage(queued_at)
        except Error as error:
            if self._client.mode != "ap" or not self._can_retry(error):
                raise
            self._report(error)
            self._queue_retry()

    def _join_unless_outage(self, queued_at: float) -> None:
        breaker = self._client._resources.get().join_breaker
        if cause := breaker.outage_since(queued_at):
            raise NotApplied(cause.code, cause.title, cause.detail, cause.endpoint, retryable=True)
        try:
            self._join()
        except Error as error:
            breaker.record(error)
            raise
        breaker.record(None)

    def _can_retry(self, error: Error) -> bool:
        # A lease whose creation had an unknown outcome expires with nothing bound to it.
        return self._client.is_transient(error) or error.outcome == "unknown"

    def _queue_retry(self) -> None:
        self._client._resources.get().join_retries.submit(self._retry)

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
        is_new = not self._error or self._error.code != error.code
        self._error = error
        if is_new and not self._is_closed:
            level = logging.WARNING if self._can_retry(error) else logging.ERROR
            log(level, f"{self!r} has not joined yet, and keeps trying: {error}")

    def _join(self) -> None:
        # All attempts share one lease, so that `close` also undoes a join whose response was lost.
        self._lease = self._lease or _MemberLease(self._client, self._ttl)
        while not self._entry and not self._is_closed:
            meta = self._meta
            entry = self._lease.join(self.group, self.member, meta=meta)
            with self._lock:
                if meta is self._meta:
                    self._entry, self._error = entry, None
        if self._is_closed:
            # A concurrent `close` may have missed the lease or its entry.
            self._lease.abandon(closed())
            release.revoke(self._lease)


class _MemberLease(Lease):
    """The lease of one membership."""

    _is_membership = True

    def set_meta(self, entry: Entry, meta: Meta) -> None:
        """Writes metadata by rejoining, so that a later twin's entry is not overwritten."""
        body = {"meta": copy_meta(meta)}
        with self._lock:
            if self.lost:
                raise self.lost
            binding = self._bound.by_path[entry_path(entry)]
            previous = binding.body
            binding.body, binding.is_outdated = body, True
        try:
            recovery.restore(self, binding, self.id)
        except Error as error:
            if error.outcome != "unknown" and not self._client.is_transient(error):
                with self._lock:
                    if binding.body is body:
                        binding.body = previous
                raise
            log(logging.WARNING, f"{self._subject()} will get its new metadata later: {error}")
            self._keep_alive_in(self._retry_pause())

    def _on_release(self, binding: Binding) -> None:
        self.abandon(closed())
