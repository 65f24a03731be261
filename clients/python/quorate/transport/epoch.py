"""Keeps the abandoned attempts of a holder from undoing its later writes.

An attempt is *abandoned* if the client stops waiting without knowing its outcome. A paused server
or a slow network may still deliver it at any later time.

- In `cp`, each write under a lease carries the lease's *epoch*, and the registry rejects an epoch
  that is lower than one it has seen. Raising the epoch therefore fences all earlier attempts, as
  soon as the registry has responded to one later write. So does each write that one of the
  lease's names guards, because the guard alone fences only other holders.
- `ap` enforces no epochs. The holder remembers the paths of its abandoned attempts instead, and
  repairs whatever they change later (see `leases.repair`).
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from ..entries import Entry, Guard

#: Maximum number of paths that a lease remembers. Beyond that, it forgets the oldest.
ABANDONED_MAX = 1000


class Epoch:
    """The epoch of one lease that this client keeps alive. It is thread-safe.

    The epoch never decreases, although responses arrive in any order.
    """

    def __init__(self, lease: str, mode: str, incarnation: int | None = None) -> None:
        self.lease = lease
        self.mode = mode
        self.number = 0
        #: A revision at which the lease was alive, which tells it from a later lease with the same
        #: id. None in `ap`.
        self.incarnation = incarnation
        #: The keys are the paths of the abandoned attempts in `ap`, oldest first.
        self.abandoned: dict[str, None] = {}
        self._lock = threading.RLock()

    def raise_to(self, number: int) -> None:
        """Makes all later attempts carry at least this number."""
        with self._lock:
            self.number = max(self.number, number)

    def abandon(self, number: int, path: str) -> None:
        """Records that an attempt with this number may still be applied."""
        with self._lock:
            self.raise_to(number + 1)

            if self.mode == "ap":
                self.abandoned.pop(path, None)
                self.abandoned[path] = None
                if len(self.abandoned) > ABANDONED_MAX:
                    del self.abandoned[next(iter(self.abandoned))]


@dataclass
class HeldName:
    """The last write of a name under one of this client's leases."""

    entry: Entry
    epoch: Epoch


class Epochs:
    """Finds the epoch of a guarded write. It is thread-safe.

    The leases own the values. So a name stays here after its holder's deadline has passed, when
    its guard may still hold at the servers.
    """

    def __init__(self) -> None:
        self.by_name: WeakValueDictionary[str, HeldName] = WeakValueDictionary()
        self.by_lease: WeakValueDictionary[str, Epoch] = WeakValueDictionary()

    def find(self, guards: Iterable[Guard], leases: Iterable[str] = ()) -> Epoch | None:
        """Returns the epoch of the lease that the commands use, or else that of the first guard
        which names one of this client's grants. A write can carry only one lease's epoch."""
        if used := set(leases):
            return self.by_lease.get(used.pop()) if len(used) == 1 else None

        for guard in guards:
            if held := self.by_name.get(guard.name):
                entry = held.entry
                if str(guard.token) == str(entry.token) or str(guard.revision) == entry.revision:
                    return held.epoch
        return None
