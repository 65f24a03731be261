"""Support for asyncio. Plain calls run in the event loop. Other code blocks, so it runs in threads,
and this package ties each thread to a task.

It does not use the loop's executor, because `asyncio.run` waits for the executor's threads.

- `bridge`: passes results and events from threads to tasks.
- `driver`: runs plain calls in the event loop.
- `stop`: asks a thread to give up, because its task no longer waits.
- `abandoned`: finds the application's threads that a cancellation has left running.
- `body`: finds and cancels the tasks that run inside a block.
- `block`: holds a resource for an `async with` block, and releases it however the task ends.
"""

from .abandoned import AbandonedThreads
from .block import CANCEL_PERIOD, SWEEP_PERIOD, Block
from .bridge import Reader, Signal, call_soon, in_thread, running_loop
from .driver import Driver
from .stop import Closable, Releasable, Stop

__all__ = [
    "CANCEL_PERIOD",
    "SWEEP_PERIOD",
    "AbandonedThreads",
    "Block",
    "Closable",
    "Driver",
    "Reader",
    "Releasable",
    "Signal",
    "Stop",
    "call_soon",
    "in_thread",
    "running_loop",
]
