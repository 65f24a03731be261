"""Decides what a worker of a pool should do (protocol H6). Callers pass in the view and time."""

from __future__ import annotations

import heapq
import math
from typing import NamedTuple

from ...entries import Entry, Meta

#: Failures of handlers count for this many seconds.
FAILURE_WINDOW = 60.0
#: The first and the longest time for which a worker is failing, in seconds.
PAUSE_MIN = 30.0
PAUSE_MAX = 300.0
#: A handler that runs for this many seconds shows that a failure of the whole pool is over.
RECOVERY_TIME = 5.0
#: The order in which workers decide the number of shards. A starting worker may be dead already.
STATES = ["ready", "standby", "failing", "starting"]


class Decision(NamedTuple):
    #: The worker's own member, if the view shows it.
    own: Entry | None = None
    #: The number of shards to own, or None to keep the current shards and claim none.
    share: int | None = None
    #: The member whose different number of shards makes this worker stand by.
    standby_for: Entry | None = None
    #: A claim with another number of shards. No handler may start.
    conflict: Entry | None = None


def decide(entries: list[Entry], member: str, count: int) -> Decision:
    """Applies steps 2 to 5 of "Shards in another language" in docs/guides/recipes.md."""
    conflict = next((entry for entry in entries if _conflicts(entry, count)), None)
    members = [entry for entry in entries if entry.group]
    own = next((entry for entry in members if entry.member == member), None)
    members = [entry for entry in members if _is_staying_worker(entry)]
    if own not in members:
        return Decision(own, conflict=conflict)

    members.sort(key=lambda entry: int(entry.token))
    ready = [entry for entry in members if _state(entry) == "ready"]
    first = min(members, key=lambda entry: STATES.index(_state(entry)))
    if first.meta.get("shards") != count:
        return Decision(own, share=0, standby_for=first, conflict=conflict)

    peers = [entry.member for entry in ready or members if entry.meta.get("shards") == count]
    if member not in peers:
        return Decision(own, conflict=conflict)
    share, remainder = divmod(count, len(peers))
    if peers.index(member) < remainder:
        share += 1
    return Decision(own, share, conflict=conflict)


def member_meta(count: int, state: str) -> Meta:
    return {"shards": count, "state": state}


def _state(member: Entry) -> str:
    return str(member.meta.get("state"))


def _is_staying_worker(member: Entry) -> bool:
    return isinstance(member.meta.get("shards"), int) and _state(member) in STATES


def _conflicts(entry: Entry, count: int) -> bool:
    return bool(entry.name) and entry.meta.get("shards", count) != count


class Failures:
    """Distinguishes a worker whose handlers all fail from a worker with a few poisoned shards."""

    def __init__(self) -> None:
        #: The length of the current or latest pause, in seconds.
        self.pause = PAUSE_MIN
        self._pause_end = -math.inf
        self._failed_at: dict[int, float] = {}

    def is_failing(self, at: float) -> bool:
        return at < self._pause_end

    def recover(self, at: float, oldest_start: float) -> None:
        """Forgets the pause if a handler works again. This is for a pool without a ready worker,
        whose shares would otherwise keep going to workers that really are broken."""
        if at - oldest_start >= RECOVERY_TIME:
            self._pause_end = -math.inf

    def record(self, index: int, at: float, share: int, oldest_start: float) -> bool:
        """Records that a handler has failed, and returns true if the worker begins to fail.
        `oldest_start` is when the oldest running handler started, or infinity."""
        self._failed_at[index] = at
        needed = max(1, share)
        if len(self._failed_at) < needed:
            return False
        since = heapq.nlargest(needed, self._failed_at.values())[-1]
        if at - since > FAILURE_WINDOW or oldest_start < since:
            return False

        self._failed_at.clear()
        begins = not self.is_failing(at)
        if begins:
            is_repeated = at - self._pause_end < PAUSE_MAX
            self.pause = min(2 * self.pause, PAUSE_MAX) if is_repeated else PAUSE_MIN
        self._pause_end = at + self.pause
        return begins
