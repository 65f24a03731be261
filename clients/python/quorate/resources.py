"""What one client runs and holds in one process."""

from __future__ import annotations

import threading
import weakref
from typing import TYPE_CHECKING, Any

from .leases.cleanup import Cleanup
from .leases.renewer import Keeper
from .leases.shortcut import Shortcut
from .runtime.scheduling import CircuitBreaker, Pool

if TYPE_CHECKING:
    from .aio import Block, Closable
    from .recipes.shards.run import Shards

#: Maximum number of concurrent requests of each kind.
POOL_SIZE = 8


class Resources:
    """Each kind of request has its own pool, so that thousands of joins delay no election."""

    def __init__(self) -> None:
        self.keeper = Keeper()
        self.acquisitions = Pool("block", POOL_SIZE)
        self.joins = Pool("block", POOL_SIZE)
        self.join_retries = Pool("join", POOL_SIZE)
        self.releases = Pool("release", POOL_SIZE)
        self.cleanup = Cleanup(POOL_SIZE)
        self.shortcut = Shortcut()
        self.join_breaker = CircuitBreaker(POOL_SIZE)
        self.release_breaker = CircuitBreaker(POOL_SIZE)
        self.workers: set[Shards] = set()
        #: The `async with` blocks that `close` has asked to stop.
        self.interrupted: set[Block[Any]] = set()
        self._lock = threading.RLock()
        self._watches: weakref.WeakSet[Closable] = weakref.WeakSet()

    def add_watch(self, watch: Closable) -> None:
        with self._lock:
            self._watches.add(watch)

    def stop_workers(self) -> None:
        workers = self.workers.copy()
        for worker in workers:
            worker.stop()
        for worker in workers:
            worker._wait_until_stopped()

    def close(self) -> None:
        """Closes all watches, and revokes the leases under which no work is running."""
        with self._lock:
            watches = list(self._watches)
        for watch in watches:
            watch.close()

        unused = [lease for lease in self.keeper.leases() if not lease._stop_work()]
        revoked = threading.Semaphore(0)
        for lease in unused:
            lease._close_later(revoked.release)
        for _ in unused:
            revoked.acquire()
