"""`Lease`, the application's handle for a lease that is kept alive in the background.

The handle has hardly any state. It shares a `LeaseState` with the renewer, and passes each request
on to the module that knows its rules.
"""

from __future__ import annotations

import math
import time
from types import TracebackType
from typing import Any, Callable, TypeVar

from ..aio import Stop
from ..entries import Entry, Meta, copy_meta, entry_path, member_path, name_path
from ..errors import LeaseLost
from ..runtime.interruptions import ExitGuard, guarded
from ..runtime.scheduling import spawn
from ..session import Session
from . import ending, losses, opening, writes
from .block import LeaseBlock
from .opening import DeferredState
from .renewer import Renewer
from .state import WAIT_MAX, LeaseState

Self = TypeVar("Self", bound="Lease")


class Lease:
    """A lease that its client keeps alive until it is closed or the process exits.

    The lease is valid for 90% of its TTL after the last acknowledged keep-alive was *sent*. So
    `valid` becomes false before the lease can expire at a server. `valid` reads the clock, so it is
    accurate even right after the process or the machine was suspended.

    Each keep-alive compares the fencing tokens that the server has for the lease with those that
    the client expects. A name that was deleted or taken over is lost, but the lease keeps its other
    entries, so check each name with `holds`. A removed member rejoins, unless another process has
    since joined with the same member id. Losing a `required` entry loses the whole lease.

    If the holder is asked to yield, `valid` becomes false, and `lost` has the code `lease_yielded`.
    The holder can save its state while `owned` is true, and should then close the lease.

    In `cp`, a lease that has expired or was revoked is lost. In `ap`, it is replaced: this object
    creates a lease with a new `id` and restores all entries, with new fencing tokens. Meanwhile
    `holds` is false, but `valid` becomes false only if a name is still missing at the former
    lease's deadline. `valid` can then become true again, whereas `lost` is permanent. The former
    lease is never used again. It is not revoked until `close`, because it may keep the entries
    visible on the other side of a partition.
    """

    def __init__(
        self, client: Session, ttl: float, timeout: float | None = None, stop: Stop | None = None
    ) -> None:
        """Creates the lease at a server. The `acquire` of a `LeaseBlock` passes its `stop` on."""
        client._check_open()
        self._adopt(self._new_state(client, ttl))
        self._open(timeout, stop)

    def _adopt(self, state: LeaseState) -> None:
        self.ttl = state.ttl
        self._state = state
        self._exit_guard = ExitGuard()
        self._block: LeaseBlock[Lease] | None = None

    def _new_state(self, client: Session, ttl: float) -> LeaseState:
        return LeaseState(client, client._shared(Renewer), ttl)

    def _open(self, timeout: float | None, stop: Stop | None) -> None:
        opening.create(self._state, timeout)

        # Once the keep-alives have begun, an exception from a signal handler would leak the lease
        # unless the caller can find it.
        if stop:
            stop.lease = self
        opening.start_keep_alives(self._state)

    def __repr__(self) -> str:
        status = "lost" if self.lost else f"{self.remaining:.1f} s left"
        return f"<{type(self).__name__} {self._state.subject()}, {status}>"

    @property
    def id(self) -> str:
        """The id of the current lease, which changes when the lease is replaced."""
        return self._state.id

    @property
    def lost(self) -> LeaseLost | None:
        """The reason why the lease will never be valid again, or None."""
        return self._state.lost()

    @property
    def valid(self) -> bool:
        """True while a keep-alive has confirmed the lease in time. `holds` checks an entry."""
        # A `with` block whose body has last seen false raises `LeaseLost` on exit.
        is_valid = self._state.was_valid_at_last_check = self.remaining > 0
        return is_valid

    @property
    def owned(self) -> bool:
        """Like `valid`, but stays true during an orderly stop, until the lease's deadline."""
        return self._state.is_owned()

    @property
    def remaining(self) -> float:
        """The number of seconds for which the lease stays valid without another keep-alive."""
        return self._state.remaining()

    @property
    def entries(self) -> list[Entry]:
        """The names and memberships that the lease holds, with their current fencing tokens."""
        bindings = self._state.bindings.all()
        return [binding.entry for binding in bindings if binding.token is not None]

    def holds(self, entry: Entry) -> bool:
        """Returns true while a keep-alive has confirmed in time that the lease holds this entry."""
        if self.lost:
            return False
        with self._state.lock:
            binding = self._state.bindings.find(entry_path(entry), entry.token)
            return bool(binding and binding.token is not None and self._state.is_alive())

    def check(self, entry: Entry | None = None) -> None:
        """Raises `LeaseLost` if `entry` is not held or, without one, if the lease is invalid."""
        if entry and not self.holds(entry):
            loss = self._state.loss_of(entry)
            raise loss or losses.entry_lost(entry, "is not confirmed by the registry")
        if not entry and not self.valid:
            raise self.lost or losses.expired()

    def wait_lost(
        self, timeout: float | None = None, *, entry: Entry | None = None
    ) -> LeaseLost | None:
        """Waits until the lease is lost or closed, or until `entry` is lost or released. Returns
        the reason, or None after `timeout` seconds."""
        state = self._state
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)

        # In a forked process, the first check ends the loop before the lock is taken.
        while not state.loss_of(entry) and time.monotonic() < deadline:
            with state.lock:
                if not state.loss_of(entry):
                    # Wake up at the expiry if that is a loss, without relying on the renewer.
                    wait = WAIT_MAX if state.is_replaceable else min(self.remaining, WAIT_MAX)
                    state.changed.wait(min(deadline - time.monotonic(), wait))
        return state.loss_of(entry)

    def when_lost(self, callback: Callable[[LeaseLost], object]) -> None:
        """Calls `callback` in a separate thread once the lease is lost or the holder is asked to
        yield, but not on `close`. After a yield, `end_process` waits for the lease's deadline."""

        def notify(lost: LeaseLost) -> None:
            if not losses.is_closed(lost):
                spawn(f"lease {self.id} lost", lambda: callback(lost))

        is_fatal = callback is losses.end_process
        if is_fatal:
            # `end_process` prints the reason itself.
            self._state.logs_loss = False
        self._state.listen(notify, is_early=not is_fatal)

    def register(
        self,
        name: str,
        owner: str,
        *,
        meta: Meta | None = None,
        required: bool = False,
        timeout: float = math.inf,
    ) -> Entry:
        """Registers a name for the life of this lease, or until it is released.

        If a `required` name is lost, the whole lease is lost. The request is idempotent, so it
        provides no mutual exclusion between threads that share the lease.
        """
        body = {"owner": owner, "meta": copy_meta(meta)}
        return writes.bind(self._state, name_path(name), body, required=required, timeout=timeout)

    def join(
        self,
        group: str,
        member: str,
        *,
        meta: Meta | None = None,
        required: bool = False,
        timeout: float = math.inf,
    ) -> Entry:
        """Joins a group for the life of this lease, or until the membership is released.

        If a `required` member is removed, it does not rejoin, and the whole lease is lost.
        """
        path = member_path(group, member)
        body = {"meta": copy_meta(meta)}
        return writes.bind(self._state, path, body, required=required, timeout=timeout)

    def release(self, entry: Entry) -> bool:
        """Releases one name or membership, and keeps the lease's other entries.

        Returns false if the entry was already gone, or if another process with the same owner or
        member id has it. If no server responds, raises the error and keeps trying in the
        background, so stop relying on the entry in any case.
        """
        if self._state.is_foreign():
            return False

        # If the entry has been restored, its binding has a newer grant than the caller knows.
        binding = self._state.forget(entry_path(entry), entry.token)
        return ending.delete(self._state, binding.entry if binding else entry, binding)

    def abandon(self, reason: LeaseLost) -> None:
        """Marks the lease as lost and stops its keep-alives. Its entries stay in the registry until
        `close` or until the lease expires, which gives the work under the lease time to stop."""
        self._state.abandon(reason)

    def close(self, timeout: float | None = None) -> None:
        """Revokes the lease and all its entries. If that takes longer than `timeout` seconds or
        the client's timeout, the client keeps trying in the background.
        """
        ending.close(self._state, timeout)

    def _close_later(self, done: Callable[[], object]) -> None:
        """Like `close`, but does not wait. Calls `done` once `close` would have returned."""
        ending.close_later(self._state, done)

    def __enter__(self: Self) -> Self:
        self._exit_guard.arm(lambda: self._close_later(lambda: None))
        ending.begin_work(self._state, self._state.interrupt)
        return self

    @guarded
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lost = self._state.error_at_exit()
        self.close()
        self._exit_guard.disarm()

        if lost and error is None:
            raise lost

    async def __aenter__(self: Self) -> Self:
        self._block = self._block or LeaseBlock(lambda _: self._acquire())
        await self._block.__aenter__()
        return self

    async def __aexit__(self, *details: Any) -> None:
        if self._block:
            await self._block.__aexit__(*details)

    def _acquire(self) -> Lease:
        """Returns this lease for its own `async with` block, unless it is already lost."""
        if lost := self.lost:
            self.close(timeout=0)
            raise lost
        return self


class DeferredLease(Lease):
    """A lease that is created only when it is needed, so that `async with` can use a thread."""

    _state: DeferredState

    def _new_state(self, client: Session, ttl: float) -> LeaseState:
        return DeferredState(client, client._shared(Renewer), ttl)

    def _open(self, timeout: float | None, stop: Stop | None) -> None:
        """Does nothing, because the state creates the lease on its first use."""

    def __repr__(self) -> str:
        return super().__repr__() if self._state.is_created() else "<Lease, not created yet>"

    def _acquire(self) -> Lease:
        self._state.create_once()
        return super()._acquire()
