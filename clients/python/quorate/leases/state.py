"""What the client knows about one lease, and the decision that its holder has to stop.

The application's threads and the renewer's threads share this state. Nothing here sends a request.

A holder learns from `lost` that it has to stop permanently. There are four kinds of reasons:

- The lease was *abandoned*: it has expired, a server has rejected it, a required entry is gone, or
  the holder has closed it. The keep-alives stop.
- The lease was *interrupted*, usually by `Client.close`. The keep-alives continue, so that nobody
  else gets the entries before the work under the lease has ended.
- The holder was asked to *yield*. No server renews the lease again, but its entries and writes hold
  until the deadline, at which the lease is abandoned like any other.
- This process was forked from the one that holds the lease.

A *replaceable* lease is not abandoned when it expires. The client creates a new lease in its place,
and restores the entries. `remaining` is 0 once the holder's deadline passes in the meantime. The
leases that were replaced are its *former* leases.
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
from collections import deque
from typing import Callable, Protocol
from urllib.parse import unquote

from ..entries import Entry, Token
from ..errors import LeaseLost
from ..runtime.background import log
from ..runtime.clock import now
from ..runtime.scheduling import Job
from ..session import Session
from ..transport.epoch import Epoch, Epochs
from . import losses
from .bindings import Binding, Bindings
from .requests import Created
from .validity import Validity

#: The number of keep-alives per TTL, chosen so that one or two can be lost.
KEEP_ALIVES = 3
#: Maximum seconds between keep-alives, which bounds the time to notice a deleted name.
KEEP_ALIVE_PERIOD_MAX = 5.0
#: The bounds of the pause after a failed request, in seconds. The upper bound limits the time to
#: notice restarted servers.
RETRY_MIN = 0.05
RETRY_MAX = 1.0
#: Maximum duration of one wait, in seconds. A wait does not count the time for which the machine is
#: suspended, so this bounds the delay with which an expiry is noticed afterwards.
WAIT_MAX = 1.0
#: Maximum number of former lease ids to remember. Older leases expired long ago.
FORMER_MAX = 1000

#: Receives the reason why a holder has to stop. It may run under `lock`, so it must not block.
Listener = Callable[[LeaseLost], object]


class Scheduler(Protocol):
    """The renewer, as a lease sees it. A lease may call it while holding its own lock."""

    def add(self, lease: LeaseState, due: float) -> None: ...

    def remove(self, lease: LeaseState) -> None: ...

    def schedule(self, lease: LeaseState, due: float) -> None: ...

    def queue_repair(self, lease: LeaseState, job: Job, is_urgent: bool = False) -> None: ...


class LeaseState:
    """The state behind a `Lease`. These rules always hold:

    - `loss` is set at most once, and each listener receives it at most once.
    - `id` and `validity` change together, under `lock`, and only if the lease is replaceable. An id
      in `former` never becomes the current one again.
    - Requests, the application's callbacks and log handlers can block, so they never run while
      `lock` is held. The exception is the creation of a deferred lease (see `opening`).

    Write `with lease.lock`: a signal can interrupt `with lease.changed` and leave it locked.
    """

    #: The current lease. Whoever creates this object sets both, once a server has responded.
    id: str
    validity: Validity

    def __init__(
        self, client: Session, renewer: Scheduler, ttl: float, is_membership: bool = False
    ) -> None:
        self.client = client
        self.renewer = renewer
        self.ttl = ttl
        #: The seconds between two keep-alives.
        self.period = min(ttl / KEEP_ALIVES, KEEP_ALIVE_PERIOD_MAX)
        #: True if the lease holds only one member, so that it may be replaced in `cp`, too.
        self.is_membership = is_membership
        self.is_replaceable = client.mode == "ap" or is_membership
        self._process = os.getpid()

        self.lock = threading.RLock()
        #: Notified after a loss, a release and a replacement.
        self.changed = threading.Condition(self.lock)
        self.bindings = Bindings()
        #: The ids of the former leases, oldest first.
        self.former: deque[str] = deque(maxlen=FORMER_MAX)
        #: The epochs of the former leases and the current one by id, oldest first.
        self.epochs: dict[str, Epoch] = {}
        #: The ids of the conflict records that the next keep-alive acknowledges.
        self.seen_conflicts: list[str] = []
        #: The ids of the leases under which missing entries are being restored.
        self.restoring: set[str] = set()

        #: The reason why the lease was abandoned.
        self.loss: LeaseLost | None = None
        #: False if a listener prints that reason itself.
        self.logs_loss = True
        #: True from the warning that a new lease is needed until the next successful keep-alive.
        self.is_expiry_logged = False
        #: True if nothing is left to revoke.
        self.is_revoked = False
        #: True if a server has permanently rejected a keep-alive.
        self.is_rejected = False
        #: The time at which the holder began to close the lease.
        self.closed_at = math.inf
        self._listeners: list[Listener] = []

        #: Set once the holder was asked to yield.
        self._yield: LeaseLost | None = None
        #: The listeners for a yield or a loss, whichever comes first.
        self._early_listeners: list[Listener] = []

        #: The reason why the lease was interrupted.
        self._interruption: LeaseLost | None = None
        #: Asks the work that runs under this lease to stop. None if no such work is known.
        self.stop_work: Callable[[], object] | None = None
        #: The last result of `Lease.valid`, for `error_at_exit`.
        self.was_valid_at_last_check = True

    # Whether the holder may work

    def lost(self) -> LeaseLost | None:
        """Returns why the holder has to stop permanently. Abandons the lease if it has expired."""
        return self.write_error() or self._yield

    def write_error(self) -> LeaseLost | None:
        """Like `lost`, but a holder that yields may still write its last checkpoint."""
        if self.is_foreign():
            return losses.foreign()
        self.abandon_if_expired()
        return self.loss or self._interruption

    def is_owned(self) -> bool:
        """Returns true while nobody else can have the entries, even if the holder has to stop."""
        is_in_time = now() < self.validity.confirmed_until
        return is_in_time and not self.is_foreign() and not self.loss

    def was_overdue(self, at: float) -> bool:
        """Returns true if the lease could not be renewed in time, as of the time `at`."""
        return self.is_rejected or at >= self.validity.until

    def remaining(self) -> float:
        """Returns the seconds for which the holder may work without another keep-alive."""
        # Read the clock before `lost`, so that in `cp` an invalid lease is always also lost.
        left = max(self.validity.confirmed_until - now(), 0.0)
        return 0.0 if self.lost() else left

    def loss_of(self, entry: Entry | None) -> LeaseLost | None:
        """Like `lost`, but also returns a reason if only `entry` is lost or released."""
        if self.lost() or not entry:
            return self.lost()
        with self.lock:
            return self.bindings.loss(entry)

    def error_at_exit(self) -> LeaseLost | None:
        """Returns the error to raise if part of a block may have run without a valid lease."""
        # A loop that stopped because `valid` was false must raise, even if the lease has recovered.
        is_valid = self.was_valid_at_last_check and self.remaining() > 0

        if lost := self.lost():
            return None if losses.is_closed(lost) else lost
        return None if is_valid else losses.expired()

    def is_foreign(self) -> bool:
        """Returns true in a forked process, which has no renewer for its parent's lease, and must
        neither revoke the lease nor take its lock."""
        return self._process != os.getpid()

    def is_alive(self) -> bool:
        """Returns true if the current lease id has time left, whichever entries it holds."""
        return bool(self.validity.remaining(now()))

    # Losing the lease or an entry

    def abandon(self, reason: LeaseLost) -> None:
        """Marks the lease as lost, stops its keep-alives, and notifies its listeners."""
        if self.is_foreign():
            return

        # A second call repeats these steps, because a signal may have interrupted the first call.
        with self.lock:
            is_first = not self.loss
            if losses.is_closed(reason):
                self.closed_at = min(self.closed_at, now())
            reason = self.loss = self.loss or reason
            self.changed.notify_all()
        self.renewer.remove(self)

        if is_first and not losses.is_closed(reason) and self.logs_loss:
            names_its_entry = reason.code in ("name_lost", "member_lost")
            log(logging.WARNING, str(reason) if names_its_entry else f"{self.subject()}: {reason}")

        self._notify(self._early_listeners, reason)
        self._notify(self._listeners, reason)

    def begin_yield(self) -> None:
        """Asks the work under the lease to stop before the deadline."""
        with self.lock:
            if self.loss or self._yield:
                return
            reason = self._yield = losses.yielded()
            self.changed.notify_all()
        self._notify(self._early_listeners, reason)

    def _notify(self, listeners: list[Listener], reason: LeaseLost) -> None:
        while True:
            with self.lock:
                if not listeners:
                    return
                listener = listeners.pop()
            listener(reason)

    def listen(self, listener: Listener, *, is_early: bool = False) -> None:
        """Calls `listener` when the lease is lost or closed, or now if it already is. With
        `is_early`, a yield also calls it. It is called only once."""
        if not self.is_foreign():
            with self.lock:
                if not self.loss and not (is_early and self._yield):
                    (self._early_listeners if is_early else self._listeners).append(listener)
                    return
        listener(self.lost() or losses.closed())

    def abandon_if_expired(self) -> None:
        with self.lock:
            is_expired = not self.is_replaceable and not self.is_alive()
        if is_expired:
            self.abandon(losses.expired())

    def interrupt(self, reason: LeaseLost | None = None) -> None:
        """Makes the lease appear lost to the application, while it is still kept alive."""
        with self.lock:
            self._interruption = reason or losses.client_closed()
            self.changed.notify_all()

    def lose_entry(self, binding: Binding, how: str) -> None:
        """Gives up one entry permanently, or the whole lease if the entry is required."""
        reason = losses.entry_lost(binding.entry, how)
        with self.lock:
            if self.loss or not self.bindings.has(binding):
                return
            if binding.is_required:
                self.abandon(reason)
                return

            self.bindings.lose(binding, reason)
            self.changed.notify_all()
            log(logging.WARNING, str(reason))

    def forget(self, path: str, token: Token) -> Binding | None:
        """Removes the binding of an entry that is being released, so that it is not restored."""
        if self.is_foreign():
            return None

        with self.lock:
            binding = self.bindings.find(path, token)
            if not binding:
                return None

            if self.is_membership:
                self.abandon(losses.closed())
            elif binding.is_required:
                self.lose_entry(binding, "was released by this process")
            self._supersede_repair(binding)
            self.bindings.remove(binding)
            self.changed.notify_all()
            return binding

    # Ordering the writes

    def add_epoch(self, created: Created) -> None:
        """Starts the epochs of a lease that is about to become the current one."""
        epoch = Epoch(created.id, self.client.mode, created.incarnation)
        self.epochs[created.id] = self.client._shared(Epochs).by_lease[created.id] = epoch
        if len(self.epochs) > FORMER_MAX + 1:
            del self.epochs[next(iter(self.epochs))]

    def begin_write(self, path: str) -> None:
        """Keeps repairs away from an entry that the application writes, until `end_write`."""
        with self.lock:
            if binding := self.bindings.get(path):
                self._supersede_repair(binding)
            self.bindings.writing.append(path)

    def end_write(self, path: str) -> None:
        self.bindings.writing.remove(path)

    def _supersede_repair(self, binding: Binding) -> None:
        """Abandons a repair in flight, which could otherwise undo the application's next write."""
        if binding.repair:
            binding.repair = None
            epoch = self.epochs[self.id]
            epoch.abandon(epoch.number, binding.path)

    # Keeping the lease alive

    def confirm_unless_name_missing(self) -> None:
        """Extends the holder's deadline, unless a name still has to be restored."""
        with self.lock:
            if not self.bindings.has_missing_name():
                self.validity.confirm()

    def invalidate(self, lease_id: str) -> None:
        """Makes the renewer replace a lease, unless it was already replaced."""
        with self.lock:
            if lease_id == self.id:
                self.validity.end()
                self.keep_alive_in(0)

    def next_due(self) -> float:
        """Returns the time of the next regular keep-alive."""
        return self.validity.sent + self.period * random.uniform(0.8, 1)

    def keep_alive_in(self, seconds: float) -> None:
        """Schedules the next keep-alive for no later than `seconds` from now."""
        self.renewer.schedule(self, now() + seconds)

    def retry_soon(self) -> None:
        """Schedules an early keep-alive after a failure. Its response restarts any repair."""
        pause = min(max(self.ttl / 20, RETRY_MIN), RETRY_MAX)
        self.keep_alive_in(pause * random.uniform(0.5, 1))

    # Identifying the lease

    def ids(self) -> list[str]:
        """Returns the ids of the current and former leases, newest first."""
        with self.lock:
            return [self.id, *reversed(self.former)]

    def is_own(self, entry: Entry) -> bool:
        """Returns true if an entry is bound to the current lease or a former one."""
        with self.lock:
            return entry.lease == self.id or entry.lease in self.former

    def subject(self) -> str:
        """Names the lease in a message, by its first entry if it has one."""
        bindings = self.bindings.all()
        if not bindings:
            return f"leases/{self.id}"
        more = f" and {len(bindings) - 1} more" if len(bindings) > 1 else ""
        return unquote(bindings[0].path) + more
