"""Creates a lease at a server and starts its keep-alives, either now or when it is first needed.

`Client.lease` must not block an event loop, and cannot know whether `async with` will follow. In a
loop, it therefore returns a *deferred* lease. `async with` creates that lease in a thread, and any
other use creates it in the caller's thread.
"""

from __future__ import annotations

from typing import Any

from ..session import Session
from . import ending
from .requests import create_lease
from .state import LeaseState, Scheduler
from .validity import Validity


def create(lease: LeaseState, timeout: float | None = None) -> None:
    """Gives a new state its first lease id and validity."""
    created = create_lease(lease.client, lease.ttl, timeout)
    lease.add_epoch(created)
    lease.id, lease.validity = created.id, Validity(created.sent, created.expires_in)


def start_keep_alives(lease: LeaseState) -> None:
    """Hands a new lease to the renewer, which keeps it alive until it is closed or lost."""
    lease.renewer.add(lease, lease.next_due())
    ending.raise_if_client_closed(lease)


class DeferredState(LeaseState):
    """The state of a deferred lease. Reading its `id` or `validity` creates the lease."""

    def __init__(self, client: Session, renewer: Scheduler, ttl: float) -> None:
        super().__init__(client, renewer, ttl)
        # Until the lease is created, `close` has nothing to revoke.
        self.is_revoked = True

    def __getattr__(self, name: str) -> Any:
        # Python calls this method only for an attribute that has not been set.
        if name in ("id", "validity"):
            self.create_once()
        return super().__getattribute__(name)

    def is_created(self) -> bool:
        return "id" in vars(self)

    def create_once(self) -> None:
        # This request may hold the lock, because the renewer does not know the lease yet.
        with self.lock:
            if self.is_created():
                return

            # A lease that was closed before its first use needs no request.
            if self.loss:
                self.id, self.validity = "", Validity(sent=0, expires_in=0)
                return

            create(self)
            # If the client is closed, the next step closes the lease, which has to revoke it.
            self.is_revoked = False
            start_keep_alives(self)

    def abandon_if_expired(self) -> None:
        # Asking whether the lease is lost must not create it.
        if self.is_created():
            super().abandon_if_expired()
