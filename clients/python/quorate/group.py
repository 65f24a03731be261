"""Groups: being in one, and seeing who else is."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from . import aio
from .background import log
from .bindings import Binding
from .connection import segment
from .entry import Change, Entry, Meta
from .lease import Lease
from .losses import closed

if TYPE_CHECKING:
    from .client import Client
    from .watch import Watch

#: A membership that needs a block says so if none has begun after so many seconds.
UNUSED_MAX = 1.0


class Group:
    """A group, as one of its members or an onlooker sees it."""

    def __init__(self, client: Client, name: str) -> None:
        self.name = name
        self._client = client

    def __repr__(self) -> str:
        return f"<Group {self.name!r}>"

    def join(self, member: str, *, meta: Meta | None = None, ttl: float = 10.0) -> Membership:
        """Joins, and stays in the group until the membership is closed. If this process dies or is
        cut off, the member leaves after `ttl` seconds.

        In a thread that runs an event loop this call must not wait. There the member joins when
        the `async with` or `with` block begins.
        """
        return Membership(self._client, self.name, member, meta, ttl)

    def members(self) -> list[Entry]:
        """Returns all members, in byte order."""
        return list(self._client.pages(f"groups/{segment(self.name)}/members?", "members"))

    def watch(self) -> GroupWatch:
        """Returns the members now, and again after each change."""
        return GroupWatch(self._client.watch(groups=[self.name], initial=True))


class GroupWatch:
    """The members of a group, now and after each change. Iterate with `for` or `async for`.

    An unsure server may lack live members: they have moved to other servers, or are not back yet
    after a restart of all. So a member that has not left on purpose stays listed until a sure
    server lacks it.
    """

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        #: Each entry comes with the text of its meta, because `1 == True` would hide a change.
        self._members: dict[str, tuple[Entry, str]] = {}
        self._returned: dict[str, tuple[Entry, str]] | None = None
        #: The members that the server does not show.
        self._missing: set[str] = set()
        self._is_sure = True
        self._is_synced = False

    def __iter__(self) -> GroupWatch:
        return self

    def __aiter__(self) -> AsyncIterator[list[Entry]]:
        return aio.iterate(lambda: next(self, None), self.close)

    def __next__(self) -> list[Entry]:
        for event in self._watch:
            if event.kind == "resync":
                self._members = dict(self._returned or {})
                self._missing, self._is_synced = set(self._members), False
            elif event.kind == "synced":
                self._is_synced = True
            elif event.kind in ("sure", "unsure"):
                self._is_sure = event.kind == "sure"
            for entry in event.entries:
                self._put(entry)
            for change in event.changes:
                self._apply(change)
            if not self._is_synced:
                continue
            while self._is_sure and self._missing:
                self._members.pop(self._missing.pop(), None)
            if self._members != self._returned:
                self._returned = dict(self._members)
                return [self._members[member][0] for member in sorted(self._members)]
        raise StopIteration

    def close(self) -> None:
        """Ends the watch, also for another thread that waits."""
        self._watch.close()

    def _put(self, entry: Entry) -> None:
        self._members[entry.member] = entry, repr(entry.meta)
        self._missing.discard(entry.member)

    def _apply(self, change: Change) -> None:
        if not change.entry:
            return
        if change.kind != "left":
            self._put(change.entry)
        elif change.data.get("reason") == "lease_expired":
            self._missing.add(change.entry.member)
        else:
            self._members.pop(change.entry.member, None)


class Membership:
    """A member that stays in its group until it is closed. If its lease ends, it joins again.

    Of twins, two processes with one member id, the later one has the entry. When that one leaves,
    the other one joins again.
    """

    def __init__(
        self, client: Client, group: str, member: str, meta: Meta | None, ttl: float
    ) -> None:
        self.group = group
        self.member = member
        self._client = client
        self._meta = meta
        self._ttl = ttl
        self._is_started = False
        self._is_closed = False
        self._lease: Lease | None = None
        self._block: aio.Block[Membership]
        loop = aio.running_loop()
        if loop:
            loop.call_later(UNUSED_MAX, self._warn_if_unused)
        else:
            self._start()

    def __repr__(self) -> str:
        return f"<Membership of {self.member!r} in {self.group!r}>"

    def close(self) -> None:
        """Leaves the group."""
        self._is_closed = True
        if self._lease:
            self._lease.close()

    def __enter__(self) -> Membership:
        return self._start()

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Membership:
        self._block = aio.Block(lambda _: self._start())
        return await self._block.enter()

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        await self._block.exit(error)

    def _warn_if_unused(self) -> None:
        if not self._is_started and not self._is_closed:
            advice = "under an event loop, write `async with group.join(...):`"
            log(logging.WARNING, f"{self!r} has not joined: {advice}")

    def _start(self) -> Membership:
        if self._is_closed:
            raise RuntimeError("this membership has ended: call join() for each block")
        if not self._is_started:
            self._is_started = True
            try:
                self._join()
            except BaseException:
                self._is_closed = True
                raise
        return self

    def _join(self) -> None:
        lease = _MemberLease(self._client, self._ttl)
        try:
            lease.join(self.group, self.member, meta=self._meta)
        except BaseException:
            lease._close_soon()
            raise
        self._lease = lease
        if self._is_closed:
            lease.close()


class _MemberLease(Lease):
    """The lease of one membership. It holds no name, so it may be replaced in `cp`, too."""

    _replaced_in = ("ap", "cp")

    def _on_release(self, binding: Binding) -> None:
        self._lose(closed())
