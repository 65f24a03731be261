"""The `with` and `async with` blocks of leases, elections and semaphores.

A block acquires a lease, runs its *body*, and closes the lease. It gives two guarantees:

- The lease is closed however the block ends, even if a signal handler raises an exception or the
  task is cancelled in the middle of the acquisition.
- A body that may have run without a valid lease does not end silently, but raises `LeaseLost`.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from types import TracebackType
from typing import Any, Callable, Generic, Protocol, TypeVar

from ..aio import AbandonedThreads, Block, Releasable, Stop
from ..errors import LeaseLost
from ..runtime.clock import now
from ..runtime.interruptions import ExitGuard, guarded
from . import ending, losses
from .state import LeaseState

#: The seconds that the body of an `async with` gets to stop after `Client.close`, and that its
#: threads get at least after a cancellation.
GRACE = 5.0


class Holdable(Releasable, Protocol):
    """The part of `Lease` that a block uses. `Lease` itself uses a block for `async with`."""

    @property
    def _state(self) -> LeaseState: ...

    @property
    def valid(self) -> bool: ...

    def when_lost(self, callback: Callable[[LeaseLost], object]) -> None: ...

    def __enter__(self: AnyLease) -> AnyLease: ...

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None: ...


AnyLease = TypeVar("AnyLease", bound=Holdable)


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

        # Any other exception may have cut the release short, so it leaves the guard armed.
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
                    if self._lease.valid:
                        _supervise_body(block, self._lease._state)
                        return _attach(self._lease, self._on_lost)
                except BaseException:
                    block.release()
                    raise

                # The lease was acquired and lost while the loop was blocked, so start over.
                await block.exit(None)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_in_use = False
        lost = self._lease._state.error_at_exit()

        if threads := AbandonedThreads(error):
            # Ask the thread to stop, and keep the lease until it has. The error shows only one of
            # the threads of a `gather`, so the others get the grace period.
            self._lease._state.interrupt(lost or losses.closed())
            self._block.release_after(threads, GRACE)
            is_own_cancellation = self._block.body.uncancel(error)
        else:
            is_own_cancellation = await self._block.exit(error)

        # The body's own exception, or a cancellation by other code, takes priority over the loss.
        if lost and (error is None or is_own_cancellation):
            raise lost from None

    async def _start_acquiring(self, block: Block[AnyLease]) -> None:
        """Starts the acquisition for `async with`. A recipe overrides this to use a thread pool."""
        block.start(self._acquire)

    @contextlib.contextmanager
    def _entering(self) -> Iterator[None]:
        """Marks this object as in use, and undoes that if entering the block fails."""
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


def _supervise_body(block: Block[Any], lease: LeaseState) -> None:
    """Cancels the body immediately after a loss, and after a grace period if the client closes or
    the holder is asked to yield."""

    def on_yield(_: LeaseLost) -> None:
        # A body that stops only when it is cancelled needs the other half for its `finally`.
        if not lease.loss:
            block.cancel_body(min(lease.validity.remaining(now()) / 2, GRACE), is_repeated=False)

    def on_lost(lost: LeaseLost) -> None:
        if not losses.is_closed(lost):
            block.cancel_body()

    def on_client_closed() -> None:
        lease.interrupt()
        block.cancel_body(GRACE)
        lease.client._shared(InterruptedBlocks).add(block)

    ending.begin_work(lease, on_client_closed)
    lease.listen(on_yield, is_early=True)
    lease.listen(on_lost)


class InterruptedBlocks:
    """The `async with` blocks that `Client.close` has asked to stop."""

    def __init__(self) -> None:
        self._blocks: set[Block[Any]] = set()

    def add(self, block: Block[Any]) -> None:
        self._blocks.add(block)

    async def wait_closed(self, release_timeout: float) -> None:
        """Waits until the bodies have ended and their leases are released."""
        deadline = time.monotonic() + GRACE + release_timeout
        for block in self._blocks.copy():
            await block.wait_closed(deadline - time.monotonic())
