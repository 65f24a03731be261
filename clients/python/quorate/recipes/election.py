"""Leader election: candidates compete for one name, and its holder is the leader."""

from __future__ import annotations

import logging
import math
import random
import time
from typing import TYPE_CHECKING, Callable

from ..aio import Block, Stop
from ..entries import Entry, Meta, Token, copy_meta, name_path
from ..errors import Error, LeaseLost, Refused
from ..leases.block import LeaseBlock, acquire_or_release
from ..leases.lease import Lease
from ..runtime.background import log

if TYPE_CHECKING:
    from ..client import Client
    from ..leases.bindings import Binding

#: A candidate logs the reason after it has waited for this many seconds.
SILENT_MAX = 1.0
#: Maximum time that a holder needs to restore its name after all `ap` servers restart, in seconds.
RETURN_MAX = 7.0


class Leader(Lease):
    """The lease of a process that holds a name."""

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


class Election(LeaseBlock[Leader]):
    """A candidate for a name, for use in one `with` or `async with` block at a time.

    Waiting candidates do not form a queue. Give each candidate a different owner: in `ap`, two
    candidates with the same owner can both keep the name after a partition.
    """

    def __init__(
        self,
        client: Client,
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
        return acquire_or_release(lambda stop: self._try(stop, math.inf), Stop(), self._on_lost)

    def campaign(self, timeout: float | None = None) -> Leader:
        """Waits until the name is free, and acquires it. Keeps retrying while no server is
        available. Raises `TimeoutError` after `timeout` seconds. In `ap`, a registration that has
        begun by then may still take the client's whole timeout.
        """
        return acquire_or_release(lambda stop: self._campaign(stop, timeout), Stop(), self._on_lost)

    async def _start_acquiring(self, block: Block[Leader]) -> None:
        block.start(self._campaign, self._client._resources.get().acquisitions)

    def _try(self, stop: Stop, deadline: float) -> Leader:
        leader = Leader(self._client, self._ttl, deadline - time.monotonic(), stop)
        try:
            # In `ap`, a short timeout would make the server skip the reservation (protocol A16).
            timeout = math.inf if self._client.mode == "ap" else deadline - time.monotonic()
            leader.register(self.name, self.owner, meta=self._meta, required=True, timeout=timeout)
            leader._binding = leader._bound.by_path[name_path(self.name)]
            leader.check()
        except BaseException:
            # The name may have been granted despite the error, so revoke the lease.
            leader.close(timeout=0)
            stop.lease = None
            raise
        return leader

    def _campaign(self, stop: Stop, timeout: float | None = None) -> Leader:
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        log_at = time.monotonic() + SILENT_MAX
        logged_code, reason = "", ""
        while not stop.wait():
            try:
                # A timeout of 0 still allows one attempt.
                return self._try(stop, deadline if timeout else math.inf)
            except Error as raised:
                error = raised
            self._client._check_open()
            if not error.current and not self._client.is_transient(error):
                raise error
            self._client._resources.get().acquisitions.detach()
            reason = f"{error.current.owner!r} has the name" if error.current else str(error)
            is_silent = time.monotonic() < log_at
            if not is_silent and error.code != logged_code:
                logged_code = error.code
                log(logging.WARNING, f"{self!r} is waiting: {reason}")
            if isinstance(error, Refused) and error.current:
                retry_at = log_at if is_silent else math.inf
                self._wait_until_free(stop, error.position, retry_at, deadline)
            else:
                stop.wait(min(random.uniform(0.1, 0.4), deadline - time.monotonic()))
            if time.monotonic() >= deadline:
                break
        raise TimeoutError(f"{self.name!r} was not free within {timeout} s: {reason}")

    def _wait_until_free(
        self, stop: Stop, position: str | None, retry_at: float, deadline: float
    ) -> None:
        """Waits until the name may be free, but no longer than `deadline`. Also returns at
        `retry_at`, unless the servers may have restarted.
        """
        # In `ap`, resuming from a position may only produce a `resync`, so read the state instead.
        is_ap = self._client.mode == "ap"
        position = None if is_ap else position
        watch = self._client.watch(names=[self.name], initial=is_ap, position=position)
        is_listed, is_sure, has_missed = False, True, False
        with stop.closes(watch):
            while not stop.wait():
                event = watch.next(min(retry_at, deadline) - time.monotonic())
                if not event:
                    return
                is_listed |= bool(event.entries)
                if any(change.kind == "ended" for change in event.changes):
                    return
                if event.kind in ("sure", "unsure"):
                    is_sure = event.kind == "sure"
                elif event.kind == "stalled" and is_ap:
                    # Do not try to register now. The request would wait for the servers to return,
                    # and could take the name before its holder has restored it.
                    watch._resync()
                elif event.kind == "resync":
                    if not is_ap:
                        return
                    is_listed, has_missed, retry_at = False, True, math.inf
                elif event.kind == "synced" and not is_listed:
                    if is_sure or not has_missed:
                        return
                    # All servers may have restarted. A live holder should get its name back.
                    retry_at = time.monotonic() + RETURN_MAX
