"""The `with` and `async with` blocks of elections and semaphores."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import TracebackType
from typing import Callable, Generic

from .aio import Block, Stop
from .errors import LeaseLost
from .lease import AnyLease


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
            return self._lease

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_in_use = False
        self._lease.__exit__(kind, error, trace)

    async def __aenter__(self) -> AnyLease:
        with self._entering():
            while True:
                self._block = Block(self._acquire)
                self._lease = await self._block.enter()
                # The lease may have been acquired and lost while the loop was blocked.
                if self._lease.valid:
                    self._lease.when_lost(self._block.cancel_body)
                    return self._attach_on_lost(self._lease)
                await self._block.exit(None)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_in_use = False
        lost = self._lease._error_at_exit()
        is_own_cancellation = await self._block.exit(error)
        if lost and (error is None or is_own_cancellation):
            raise lost from None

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
