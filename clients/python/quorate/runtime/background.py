"""Daemon threads, logging that never blocks, and a short wait for releases at exit.

No thread of the client keeps the process alive. Instead, the process waits at exit for up to a
second, so that releases in progress can finish and queued log lines are written.

The state here is kept by process id, because a forked process lacks its parent's threads.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import queue
import sys
import threading
import time
from typing import Callable, Union

#: Maximum time to wait for background work at process exit, in seconds.
EXIT_TIMEOUT = 1.0
#: The seconds between two checks for unfinished releases at exit.
EXIT_POLL_PERIOD = 0.005
#: Maximum number of queued log lines. Further lines are dropped while a handler is blocked.
LINES_MAX = 1000

#: A queue of log lines, each with its level. An event in the queue is set once the lines before it
#: are written.
Lines = queue.SimpleQueue[Union[tuple[int, str], threading.Event]]

_logger = logging.getLogger("quorate")
#: The log queues, by process id.
_lines: dict[int, Lines] = {}
#: The releases in progress, by process id.
_unfinished: dict[int, set[object]] = {}


def start(name: str, function: Callable[[], object]) -> threading.Thread:
    """Calls a function in a thread that does not keep the process alive. Raises `RuntimeError` if
    no thread can be started, as during interpreter shutdown."""
    thread = threading.Thread(target=function, name=f"quorate {name}", daemon=True)
    thread.start()
    return thread


def delay_exit() -> Callable[[], None]:
    """Makes the process wait briefly at exit, until the returned function is called."""
    unfinished = _unfinished.setdefault(os.getpid(), set())
    release = object()
    unfinished.add(release)
    return lambda: unfinished.discard(release)


def log(level: int, text: str) -> None:
    """Logs a line without waiting. A handler may block forever, for example on a full pipe, and
    that must not delay keep-alives or loss notifications.
    """
    # The caller whose queue gets stored starts the thread that writes it. This needs no lock.
    new: Lines = queue.SimpleQueue()
    lines = _lines.setdefault(os.getpid(), new)
    if lines is new:
        try:
            start("log", lambda: _write(lines))
        except RuntimeError:
            del _lines[os.getpid()]

    if lines.qsize() < LINES_MAX:
        lines.put((level, text))


def write_to_stderr(text: str) -> None:
    """Writes a line without taking the locks of `logging` and `sys.stderr`, because Python needs
    those locks to exit.
    """
    # If the process began without standard error, descriptor 2 is some other file.
    if sys.__stderr__:
        with contextlib.suppress(OSError, ValueError):
            os.write(sys.__stderr__.fileno(), f"quorate: {text}\n".encode(errors="replace"))


def _write(lines: Lines) -> None:
    while True:
        line = lines.get()
        if isinstance(line, threading.Event):
            line.set()
            continue

        level, text = line
        with contextlib.suppress(Exception):
            # Unless the application has set up logging or redirected `sys.stderr`, bypass both.
            if _logger.hasHandlers() or sys.stderr is not sys.__stderr__:
                _logger.log(level, "%s", text)
            elif level >= logging.WARNING and _logger.isEnabledFor(level):
                write_to_stderr(text)


@atexit.register
def _finish() -> None:
    """Waits for the releases in progress, and then for the log, which they may have added to."""
    deadline = time.monotonic() + EXIT_TIMEOUT
    while time.monotonic() < deadline and _unfinished.get(os.getpid()):
        time.sleep(EXIT_POLL_PERIOD)

    if os.getpid() in _lines:
        written = threading.Event()
        _lines[os.getpid()].put(written)
        written.wait(deadline - time.monotonic())
