"""The `with` and `async with` blocks of leases, elections and semaphores."""

from __future__ import annotations

import asyncio
import contextlib
import traceback
from collections.abc import Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Callable, Generic, TypeVar

from ..aio import Block, Stop
from ..errors import LeaseLost
from ..runtime.interruptions import ExitGuard, guarded
from .losses import closed

if TYPE_CHECKING:
    from .lease import Lease

AnyLease = TypeVar("AnyLease", bound="Lease")

#: The seconds that the body of an `async with` gets to stop after `Client.close`, and that its
#: thread gets after a cancellation.
GRACE = 5.0


class LeaseBlock(Generic[AnyLease]):
    """A context manager that holds the lease which `acquire` returns, for one block at a time.

    `acquire` may block, and has to give up once `stop.wait()` returns true. If the lease is lost,
    `on_lost` is called, the body of an `async with` is cancelled, and the block raises `LeaseLost`.
    """

    def __init__(
        self,
        acquire: Callable[[Stop], AnyLease],
        on_lost: Callable[[LeaseLost], object] | None = None,
    ) -> None:
        self._acquire = acquire
        self._on_lost = on_lost
        self._is_in_use = False
        self._exit_guard = ExitGuard()
        self._lease: AnyLease
        self._block: Block[AnyLease]

    def __enter__(self) -> AnyLease:
        stop = Stop()

        def release() -> None:
            self._is_in_use = False
            stop.release()

        # A nested attempt to enter must not release the lease of the block that is running.
        if not self._is_in_use:
            self._exit_guard.arm(release)

        with self._entering():
            self._lease = acquire_or_release(self._acquire, stop, self._on_lost)
            return self._lease.__enter__()

    @guarded
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lease = self._lease
        self._is_in_use = False

        try:
            lease.__exit__(kind, error, trace)
        except LeaseLost:
            # The lease raises this error only after it has closed.
            self._exit_guard.disarm()
            raise
        self._exit_guard.disarm()

    async def __aenter__(self) -> AnyLease:
        with self._entering():
            while True:
                block = self._block = Block()
                try:
                    await self._start_acquiring(block)
                    self._lease = await block.enter()
                    # The lease may have been acquired and lost while the loop was blocked.
                    if self._lease.valid:
                        _supervise_body(block, self._lease)
                        return _attach(self._lease, self._on_lost)
                except BaseException:
                    block.release()
                    raise
                await block.exit(None)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_in_use = False
        lost = self._lease._error_at_exit()
        if _has_abandoned_thread(error):
            self._lease._interrupt(lost or closed())
            self._block.release_after(GRACE)
            is_own_cancellation = self._block.uncancel(error)
        else:
            is_own_cancellation = await self._block.exit(error)
        if lost and (error is None or is_own_cancellation):
            raise lost from None

    async def _start_acquiring(self, block: Block[AnyLease]) -> None:
        block.start(self._acquire)

    @contextlib.contextmanager
    def _entering(self) -> Iterator[None]:
        if self._is_in_use:
            raise RuntimeError(f"{self!r} is in use: create one for each block")
        self._is_in_use = True
        try:
            yield
        except BaseException:
            self._is_in_use = False
            raise


def acquire_or_release(
    acquire: Callable[[Stop], AnyLease],
    stop: Stop,
    on_lost: Callable[[LeaseLost], object] | None = None,
) -> AnyLease:
    """Calls `acquire` in this thread. Wherever a signal interrupts it, its lease is released."""
    try:
        lease = stop.lease = acquire(stop)
        return _attach(lease, on_lost)
    except BaseException:
        stop.release()
        raise


def _attach(lease: AnyLease, on_lost: Callable[[LeaseLost], object] | None) -> AnyLease:
    if on_lost:
        lease.when_lost(on_lost)
    return lease


def _has_abandoned_thread(error: BaseException | None) -> bool:
    """Returns true if a cancellation has interrupted `to_thread`, whose thread keeps running."""
    if not isinstance(error, asyncio.CancelledError):
        return False
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_code is asyncio.to_thread.__code__ for frame, _ in frames)


def _supervise_body(block: Block[AnyLease], lease: AnyLease) -> None:
    """Cancels the body immediately after a loss, and after a grace period if the client closes."""

    def on_lost(lost: LeaseLost) -> None:
        if lost.code != "lease_closed":
            block.cancel_body()

    def on_client_closed() -> None:
        lease._interrupt()
        block.cancel_body(GRACE)
        lease._resources.interrupted.add(block)

    lease._begin_work(on_client_closed)
    lease._listen(on_lost)
