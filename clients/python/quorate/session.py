"""The client as its leases, watches and recipes see it.

Those layers send requests, have to know whether the client is closed, and keep objects for each
client, such as thread pools. `Session` provides all three without knowing any of those layers, and
`Client` extends it with the methods for applications. `Client` inherits the members here, so they
begin with an underscore, although those layers use them.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, TypeVar

from .aio import Driver
from .runtime.scheduling import PerProcess
from .runtime.steps import Steps
from .transport.endpoints import Endpoints
from .transport.transport import Transport

T = TypeVar("T")
#: Maximum number of concurrent background requests of each kind. Each kind has a thread pool of its
#: own, so that thousands of joins delay no election.
POOL_SIZE = 8


class Session(Transport):
    """A transport that can be closed, and that stores the shared objects of the layers above."""

    def __init__(self, endpoints: Endpoints, mode: str, timeout: float) -> None:
        super().__init__(endpoints, mode, timeout)
        #: True once `Client.close` has stopped the workers. It never becomes false again.
        self._is_closed = False
        #: False if the last list came from an unsure server, and a warning was logged.
        self._was_last_list_sure = True
        self._instances: PerProcess[dict[type, Any]] = PerProcess(dict)

    def _check_open(self) -> None:
        """Raises `RuntimeError` if the client is closed."""
        if self._is_closed:
            raise RuntimeError(f"{self!r} is closed")

    def _run_async(self, steps: Steps[T]) -> Awaitable[T]:
        return self._shared(Driver).run(steps)

    def _shared(self, kind: type[T]) -> T:
        """Returns this client's only instance of a class, which the first call creates. A forked
        process gets an instance of its own, because it lacks its parent's threads."""
        instances = self._instances.get()
        if kind not in instances:
            # If two threads get here, both use the instance that was stored first.
            instances.setdefault(kind, kind())
        instance: T = instances[kind]
        return instance
