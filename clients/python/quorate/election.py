"""Elections: many want one name, and one holds it."""

from __future__ import annotations

import contextlib
import logging
import math
import random
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Callable

from .aio import Block, Stop
from .background import log
from .entry import Entry, Meta, Token, name_path
from .errors import Error, LeaseLost, Refused
from .lease import LEASE_GONE, Lease
from .losses import name_lost

if TYPE_CHECKING:
    from types import TracebackType

    from .bindings import Binding
    from .client import Client

#: A candidate that has waited so many seconds says why.
SILENT_MAX = 1.0
#: A holder is back within so many seconds after a restart of all `ap` servers.
RETURN_MAX = 7.0


class Leader(Lease):
    """The lease of a process that holds a name."""

    _name: str
    _binding: Binding

    @property
    def entry(self) -> Entry:
        """The entry of the name."""
        return self._binding.entry

    @property
    def token(self) -> Token:
        """The token. In `cp` it is greater than that of every holder before, and so can fence. In
        `ap` it changes each time that the name is registered again."""
        return self.entry.token

    def _on_release(self, binding: Binding) -> None:
        if binding.entry.name == self._name:
            self._lose(name_lost(self._name, "was unregistered by this process"))


class Election:
    """A candidate for a name, for one `with` or `async with` block at a time. Candidates that
    wait are not served in order.

    Give each candidate an owner of its own: after a partition, `ap` lets one owner keep the name on
    both sides.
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
        self.name = name
        self.owner = owner
        self._client = client
        self._ttl = ttl
        self._meta = meta
        self._on_lost = on_lost
        self._is_in_use = False
        self._leader: Leader
        self._block: Block[Leader]

    def __repr__(self) -> str:
        return f"<Election {self.name!r}, owner {self.owner!r}>"

    def try_now(self) -> Leader:
        """Holds the name now, or raises `Refused` with the `current` entry."""
        return self._hand_over(self._try(math.inf))

    def campaign(self, timeout: float | None = None) -> Leader:
        """Waits until the name can be held, and holds it. While no server can help, it goes on
        trying. Raises `TimeoutError` after `timeout` seconds."""
        return self._hand_over(self._campaign(Stop(), timeout))

    def __enter__(self) -> Leader:
        with self._entering():
            self._leader = self.campaign()
            return self._leader

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_in_use = False
        self._leader.__exit__(kind, error, trace)

    async def __aenter__(self) -> Leader:
        with self._entering():
            while True:
                self._block = Block(self._campaign)
                self._leader = await self._block.enter()
                # The name may have been won and lost while the loop was blocked.
                if self._leader.valid:
                    self._leader.when_lost(self._block.cancel_body)
                    return self._hand_over(self._leader)
                await self._block.exit(None)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_in_use = False
        lost = self._leader._error_at_exit()
        is_own_cancellation = await self._block.exit(error)
        if lost and (error is None or is_own_cancellation):
            raise lost from None

    @contextlib.contextmanager
    def _entering(self) -> Iterator[None]:
        if self._is_in_use:
            raise RuntimeError("this election is in use: create one for each block")
        self._is_in_use = True
        try:
            yield
        except BaseException:
            self._is_in_use = False
            raise

    def _hand_over(self, leader: Leader) -> Leader:
        if self._on_lost:
            leader.when_lost(self._on_lost)
        return leader

    def _try(self, deadline: float) -> Leader:
        leader = Leader(self._client, self._ttl, deadline - time.monotonic())
        try:
            leader._name = self.name
            path, body = name_path(self.name), leader._body(self._meta, owner=self.owner)
            leader._bind(path, body, deadline - time.monotonic())
            leader._binding = leader._bound.by_path[path]
            leader.check()
        except BaseException:
            # What was perhaps granted is given up.
            leader._close_soon()
            raise
        return leader

    def _campaign(self, stop: Stop, timeout: float | None = None) -> Leader:
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        say_at = time.monotonic() + SILENT_MAX
        said, reason = "", ""
        while not stop.wait():
            try:
                # With a timeout of 0 there is still one try.
                return self._try(deadline if timeout else math.inf)
            except Error as raised:
                error = raised
            is_lease_gone = error.code in (*LEASE_GONE, "name_lost")
            if not (error.current or error.retryable or is_lease_gone):
                raise error
            # Waiting does not help if every endpoint belongs to another cluster.
            codes = [cause.code for cause in (error, *error.others)]
            if codes.count("wrong_cluster") >= len(self._client.endpoints):
                raise error
            reason = f"{error.current.owner!r} has the name" if error.current else str(error)
            is_silent = time.monotonic() < say_at
            if not is_silent and error.code != said:
                said = error.code
                log(logging.WARNING, f"{self!r} waits: {reason}")
            if isinstance(error, Refused) and error.current:
                retry_at = say_at if is_silent else math.inf
                self._wait_until_free(stop, error.position, retry_at, deadline)
            else:
                stop.wait(min(random.uniform(0.1, 0.4), deadline - time.monotonic()))
            if time.monotonic() >= deadline:
                break
        raise TimeoutError(f"{self.name!r} was not free within {timeout} s: {reason}")

    def _wait_until_free(
        self, stop: Stop, position: str | None, retry_at: float, deadline: float
    ) -> None:
        """Waits until the name may be free. Returns at `retry_at`, unless the servers may have
        restarted, and at the `deadline` in any case."""
        # In `ap` a position may be good for nothing but a `resync`.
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
                    # A try would wait for the servers, and come before the holder is back.
                    watch._miss()
                elif event.kind == "resync":
                    if not is_ap:
                        return
                    is_listed, has_missed, retry_at = False, True, math.inf
                elif event.kind == "synced" and not is_listed:
                    if is_sure or not has_missed:
                        return
                    # All servers may have restarted. A live holder should get its name back.
                    retry_at = time.monotonic() + RETURN_MAX
