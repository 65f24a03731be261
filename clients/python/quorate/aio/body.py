"""Finds and cancels the tasks that run the application's code inside an `async with` block.

Normally that is the task which has entered the block. But `gather` and `wait_for` can enter a block
in a task of their own, which then ends while the work continues in another task. That task is
recognised by the `AsyncExitStack` that has the block. If no task has such a stack in a variable,
all tasks of the loop count as the body, because work must never continue after a loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
from collections import Counter
from typing import Any, cast

_ENTER = contextlib.AsyncExitStack.enter_async_context.__code__


class Body:
    """The body of the block that the current task is entering. Only its loop may use it."""

    def __init__(self) -> None:
        self._entrant = cast("asyncio.Task[Any]", asyncio.current_task())
        self._stack = _entering_stack()
        #: The tasks that have replaced the entrant, once it had ended and had to be cancelled.
        self._successors: set[asyncio.Task[Any]] | None = None

        #: The number of cancellations by this block, and by other code before the block began.
        self._cancels: Counter[asyncio.Task[Any]] = Counter()
        self._earlier_cancels = 0
        if sys.version_info >= (3, 11):
            self._earlier_cancels = self._entrant.cancelling()

    def is_current(self) -> bool:
        """Returns true if the caller is the task that has entered the block."""
        return self._entrant is asyncio.current_task()

    def cancel(self) -> bool:
        """Cancels the body. Returns false if none of its tasks is running."""
        if self._entrant.done() and self._successors is None:
            tasks = asyncio.all_tasks()
            holders = {task for task in tasks if self._stack and _refers_to(task, self._stack)}
            self._successors = holders or tasks

        cancelled = [task for task in self._successors or [self._entrant] if task.cancel()]
        self._cancels.update(cancelled)
        return bool(cancelled)

    def uncancel(self, error: BaseException | None) -> bool:
        """Withdraws the cancellations of the task that is leaving the block. Returns true if only
        they have caused `error`."""
        # A coroutine that is being destroyed has no task.
        if not self._cancels or isinstance(error, GeneratorExit):
            return False

        task = cast("asyncio.Task[Any]", asyncio.current_task())
        is_own = isinstance(error, asyncio.CancelledError) and self._cancels[task] > 0
        if sys.version_info >= (3, 11):
            for _ in range(self._cancels[task]):
                task.uncancel()
            is_own = is_own and task.cancelling() <= self._earlier_cancels
        return is_own


def _entering_stack() -> object:
    """Returns the `AsyncExitStack` through which the caller was reached, or None."""
    frame = inspect.currentframe()
    while frame and frame.f_code is not _ENTER:
        frame = frame.f_back
    return frame and frame.f_locals["self"]


def _refers_to(task: asyncio.Task[Any], stack: object) -> bool:
    """Returns true if one of the coroutines in which a task waits has the stack in a variable."""
    coroutine: Any = task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        if any(value is stack for value in frame.f_locals.values()):
            return True
        coroutine = coroutine.cr_await
    return False
