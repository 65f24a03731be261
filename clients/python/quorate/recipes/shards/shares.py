"""Computes a worker's share from its view of the pool (protocol H6).

The shards are divided evenly, and the oldest workers take the remainder: with 8 shards, three
workers get 3, 3 and 2. Only ready workers count, unless none is ready.

Workers may disagree about the number of shards, for example during a deploy. The oldest worker in
the best state decides the number, and workers with another number *stand by*, without shards.
"""

from __future__ import annotations

from typing import NamedTuple

from ...entries import Entry, Meta

#: The order in which workers decide the number of shards. A starting worker may be dead already.
STATES = ["ready", "standby", "failing", "starting"]


class Decision(NamedTuple):
    """The conclusions of one worker from one view."""

    #: The worker's own member, if the view shows it.
    own: Entry | None = None
    #: The number of shards to own, or None to keep the current shards and claim none.
    share: int | None = None
    #: The member whose different number of shards makes this worker stand by.
    standby_for: Entry | None = None
    #: A claim with another number of shards. No handler may start.
    conflict: Entry | None = None


def decide(entries: list[Entry], member: str, count: int) -> Decision:
    """Applies steps 2 to 5 of "Shards" in docs/internals/recipes.md."""
    conflict = next((entry for entry in entries if _conflicts(entry, count)), None)
    members = [entry for entry in entries if entry.group]
    own = next((entry for entry in members if entry.member == member), None)

    workers = [entry for entry in members if _is_staying_worker(entry)]
    if own not in workers:
        return Decision(own, conflict=conflict)

    # `min` returns the first of equal items, which is the oldest worker in the best state.
    workers.sort(key=lambda entry: int(entry.token))
    first = min(workers, key=lambda entry: STATES.index(_state(entry)))
    if first.meta.get("shards") != count:
        return Decision(own, share=0, standby_for=first, conflict=conflict)

    ready = [entry for entry in workers if _state(entry) == "ready"]
    counted = ready or workers
    peers = [entry.member for entry in counted if entry.meta.get("shards") == count]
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
