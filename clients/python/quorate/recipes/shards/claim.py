"""One attempt to own a shard, from the request for its name to its release.

A claim goes through these stages, and may skip ahead if it fails or is no longer wanted:

1. A thread registers the shard's name, and sets `leader`.
2. The coordinator starts the `handler`.
3. The handler has ended, and the lease is being revoked: `is_releasing`.
4. The claim `is_over`, and the coordinator forgets it.

Each claim has its own lease, which is never renewed after a failed claim or a release. So an
unknown outcome blocks a shard only until that lease expires, and a late release cannot free the
shard under a later claim (protocol H6).
"""

from __future__ import annotations

import time

from ...errors import Error
from ...leases import ending
from ..election import Election, Leader
from .handlers import Handler
from .worker import RETRY_PAUSE, Worker

#: The pause after another worker was faster at claiming a shard, in seconds.
TAKEN_PAUSE = RETRY_PAUSE / 4


class Claim:
    """A claim of one shard. Its name is released only when no handler is running for it."""

    def __init__(self, worker: Worker, index: int, name: str) -> None:
        self.index = index
        self.name = name
        #: The lease that holds the shard's name. None until the name is registered.
        self.leader: Leader | None = None
        self.handler: Handler | None = None
        #: False once the shard is lost or has to be given up. It never becomes true again.
        self.is_wanted = True
        #: True if the handler has not ended in time.
        self.is_stuck = False
        self.is_releasing = False
        self.is_over = False
        #: The time before which the shard is not claimed again, if this claim has failed.
        self.retry_at = 0.0
        self._worker = worker

    def acquire(self, owner: str) -> None:
        """Registers the name. This blocks, so it needs a thread of its own."""
        worker = self._worker
        meta = {"shards": worker.settings.count}
        election = Election(worker.client, self.name, owner, worker.settings.ttl, meta, None)

        try:
            leader = election.try_now()
            ending.begin_work(leader._state, self._stop_and_wake)
        except Exception as error:
            is_taken = isinstance(error, Error) and error.code == "name_taken"
            self.retry_at = time.monotonic() + (TAKEN_PAUSE if is_taken else RETRY_PAUSE)
            if not is_taken:
                worker.report(error)
            self._end()
            return

        # A yield starts the handler's grace period, and a loss ends it.
        leader._state.listen(lambda _: self._stop_and_wake(), is_early=True)
        leader._state.listen(lambda _: self._stop_and_wake())
        self.leader = leader
        worker.report_success()
        worker.wake()

    def stop(self) -> None:
        """Gives the shard up, and asks its handler to return. Any thread may call this."""
        self.is_wanted = False
        if self.handler:
            self.handler.stop()

    def release(self) -> None:
        """Revokes the lease in the background."""
        assert self.leader, "a shard is released before it was acquired"
        assert not self.handler or self.handler.has_ended, "a shard is released under its handler"

        self.is_wanted = False
        self.is_releasing = True
        self.leader._close_later(self._end)

    def _stop_and_wake(self) -> None:
        self.stop()
        self._worker.wake()

    def _end(self) -> None:
        self.is_over = True
        self._worker.wake()
