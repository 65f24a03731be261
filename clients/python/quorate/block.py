"""The `with` and `async with` blocks of leases, elections and semaphores."""

from __future__ import annotations

import asyncio
import contextlib
import traceback
from collections.abc import Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Callable, Generic, TypeVar

from .aio import Block, Stop
from .errors import LeaseLost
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
        self._lease: AnyLease
        self._block: Block[AnyLease]

    def __enter__(self) -> AnyLease:
        with self._entering():
            self._lease = self._attach_on_lost(self._acquire(Stop()))
            return self._lease.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lease = self._lease
        self._is_in_use = False
        lease.__exit__(kind, error, trace)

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
                        return self._attach_on_lost(self._lease)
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

    def _attach_on_lost(self, lease: AnyLease) -> AnyLease:
        if self._on_lost:
            lease.when_lost(self._on_lost)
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
