"""Announces a worker's state to the other workers, as the metadata of a group member.

The coordinator must never wait for a server, so the member is written in the background, one write
at a time. The workers are ordered by the fencing tokens of their members, and the first ones get
the remainder of the shards. A failing worker therefore leaves and joins again, to move to the back.
"""

from __future__ import annotations

import math
import random
import secrets
import time

from ...entries import Entry, Meta
from ...runtime.scheduling import spawn
from ..group import Membership
from .worker import RETRY_PAUSE, Worker

#: A number below all fencing tokens.
NO_TOKEN = -1


class Member:
    """The membership of one worker. Only the coordinator calls the public methods."""

    def __init__(self, worker: Worker) -> None:
        #: The member id. The random part distinguishes workers that have the same label.
        self.id = f"{worker.settings.worker}/{secrets.token_hex(8)}"
        #: The time of the first successful join.
        self.joined_at = math.inf
        self.is_writing = False

        self._worker = worker
        self._membership: Membership | None = None
        #: The metadata of the latest write, and the time from which that write may be repeated.
        self._sent: Meta | None = None
        self._repeat_at = 0.0
        #: The worker has to join again unless its fencing token is greater than this one.
        self._abandoned_token = NO_TOKEN

    def update(self, meta: Meta, shown: Entry | None) -> None:
        """Starts a write if needed. `shown` is the member as the worker's view shows it."""
        if self.is_writing:
            return

        # If leaving has failed, the join has kept the old fencing token, and is repeated.
        must_join = self._token() <= self._abandoned_token
        # A write that has failed leaves the old metadata in the view.
        is_wrong = must_join or (shown is not None and shown.meta != meta)

        if meta != self._sent or (is_wrong and time.monotonic() >= self._repeat_at):
            self._sent = meta
            self.is_writing = True
            spawn("worker", lambda: self._write(meta, must_join))

    def move_to_back(self) -> None:
        """Makes the next write leave the group and join again."""
        self._abandoned_token = max(self._abandoned_token, self._token())

    def leave(self) -> None:
        """Leaves the group, and waits for the response."""
        if self._membership:
            self._membership.close()
            self._membership = None

    def _token(self) -> int:
        # A write may reset the attribute at any time.
        membership = self._membership
        entry = membership._last_entry if membership else None
        return int(entry.token) if entry else NO_TOKEN

    def _write(self, meta: Meta, must_join: bool) -> None:
        settings = self._worker.settings
        try:
            if self._membership and not must_join:
                self._membership.set_meta(meta)
            else:
                self.leave()
                self._membership = Membership(
                    self._worker.client,
                    settings.group(),
                    self.id,
                    meta,
                    settings.ttl,
                    may_join_later=False,
                )
                self.joined_at = min(self.joined_at, time.monotonic())
        except Exception as error:
            self._worker.report(error)

        # The view needs some time to show this write.
        self._repeat_at = time.monotonic() + RETRY_PAUSE * random.uniform(0.5, 1)
        self.is_writing = False
        self._worker.wake()
