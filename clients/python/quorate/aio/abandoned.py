"""Finds the threads that a cancellation has left running.

Cancelling `asyncio.to_thread` does not stop its thread, and asyncio gives out no handle of that
thread. But the thread runs in a copy of the task's `contextvars.Context`, which the frame of
`to_thread` in the traceback still has, and `Context.run` fails while another thread is inside.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
import traceback

#: The seconds that a thread may need from accepting a call until it enters the call's context.
START_TIME = 0.25


class AbandonedThreads:
    """The calls of `to_thread` whose cancellation has led to an error. It is false without any."""

    def __init__(self, error: BaseException | None = None) -> None:
        self._started_by = time.monotonic() + START_TIME
        self._contexts: list[contextvars.Context] = []

        # `wait_for` and `timeout` raise their own error, which is chained to the cancellation.
        seen = set()
        while error is not None and id(error) not in seen:
            seen.add(id(error))
            if isinstance(error, asyncio.CancelledError):
                self._contexts += _find_contexts(error)
            error = error.__cause__ or error.__context__

    def __bool__(self) -> bool:
        return bool(self._contexts)

    def may_run(self) -> bool:
        """Returns true until all the calls have returned. Any thread may call this."""
        if self._contexts and time.monotonic() < self._started_by:
            return True
        try:
            for context in self._contexts:
                context.run(bool)
        except RuntimeError:
            return True
        return False


def _find_contexts(error: asyncio.CancelledError) -> list[contextvars.Context]:
    return [
        value
        for frame, _ in traceback.walk_tb(error.__traceback__)
        if frame.f_code is asyncio.to_thread.__code__
        for value in frame.f_locals.values()
        if isinstance(value, contextvars.Context)
    ]
