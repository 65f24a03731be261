"""Elections: many want one name, and one holds it."""

from __future__ import annotations

import logging
import math
import random
import time
from typing import TYPE_CHECKING, Callable

from .aio import Stop
from .background import log
from .block import LeaseBlock
from .entry import Entry, Meta, Token, name_path
from .errors import Error, LeaseLost, Refused
from .lease import Lease

if TYPE_CHECKING:
    from .bindings import Binding
    from .client import Client

#: A candidate that has waited so many seconds says why.
SILENT_MAX = 1.0
#: A holder is back within so many seconds after a restart of all `ap` servers.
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
        """The token. In `cp` it is greater than that of every holder before, and so can fence. In
        `ap` it changes each time that the name is registered again."""
        return self.entry.token


class Election(LeaseBlock[Leader]):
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
        super().__init__(self._campaign, on_lost)
        self.name = name
        self.owner = owner
        self._client = client
        self._ttl = ttl
        self._meta = meta

    def __repr__(self) -> str:
        return f"<Election {self.name!r}, owner {self.owner!r}>"

    def try_now(self) -> Leader:
        """Holds the name now, or raises `Refused` with the `current` entry."""
        return self._hand_over(self._try(math.inf))

    def campaign(self, timeout: float | None = None) -> Leader:
        """Waits until the name can be held, and holds it. While no server can help, it goes on
        trying. Raises `TimeoutError` after `timeout` seconds."""
        return self._hand_over(self._campaign(Stop(), timeout))

    def _try(self, deadline: float) -> Leader:
        leader = Leader(self._client, self._ttl, deadline - time.monotonic())
        try:
            timeout = deadline - time.monotonic()
            leader.register(self.name, self.owner, meta=self._meta, required=True, timeout=timeout)
            leader._binding = leader._bound.by_path[name_path(self.name)]
            leader.check()
        except BaseException:
            # What was perhaps granted is given up.
            leader.close(timeout=0)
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
            if not error.current and not self._client.is_transient(error):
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
