"""Notices a `with` statement that has ended without a complete call of `__exit__`.

A signal handler, such as that of Ctrl-C or of a time limit, can raise an exception before the first
statement of `__exit__`, where no `try` can catch it. The lease would then be renewed forever.

A `with` statement looks up `__exit__` before it calls `__enter__`, and drops the result when it
ends, however that happens. So each lookup returns a new object, and a weak reference watches it.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any, Callable, TypeVar, cast

Exit = TypeVar("Exit", bound=Callable[..., None])


class ExitGuard:
    """The guard of one context manager, which stores it as `_exit_guard`."""

    def __init__(self) -> None:
        #: Returns the result of the latest lookup of `__exit__`, while anything refers to it.
        self.looked_up: Callable[[], object] = lambda: None
        #: The weak reference that calls `release`. Dropping the reference cancels that call.
        self._reference: object = None

    def arm(self, release: Callable[[], object]) -> None:
        """Calls `release`, which must not block, if the `with` statement ends before `disarm`. Does
        nothing if `__enter__` was called in another way, for example by `ExitStack`."""
        if method := self.looked_up():
            self._reference = weakref.ref(method, lambda _: release())

    def disarm(self) -> None:
        """Records that `__exit__` has done its work."""
        self._reference = None


class _GuardedExit:
    """A descriptor that reports each lookup of `__exit__` to the context manager's guard."""

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = function

    def __get__(self, manager: Any, _: object = None) -> Callable[..., None]:
        # `ExitStack` looks the method up on the class.
        if manager is None:
            return self._function

        # The interpreter may unpack and drop a bound method before calling it, but not a partial.
        method = functools.partial(self._function, manager)
        manager._exit_guard.looked_up = weakref.ref(method)
        return method


def guarded(function: Exit) -> Exit:
    """Decorates the `__exit__` method of a context manager that has an `ExitGuard`."""
    return cast(Exit, _GuardedExit(function))
