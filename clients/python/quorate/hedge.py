"""Hedged requests (Dean and Barroso, "The Tail at Scale", 2013), for keep-alives (protocol H10)."""

from __future__ import annotations

import queue
import time
from typing import Any, Callable

from . import background
from .connection import Endpoint, TransportError
from .errors import Error
from .responses import Reply


class Hedge:
    """The attempts of one request. A slow attempt continues while the next server is asked, so the
    request must be safe to apply several times, in any order.
    """

    def __init__(self, delay: float) -> None:
        self._delay = delay
        self._results: queue.SimpleQueue[tuple[object, Endpoint, Reply[Any] | Error]]
        self._results = queue.SimpleQueue()

    def ask(
        self, at: Endpoint, send: Callable[[float], Reply[Any]], share: float, deadline: float
    ) -> tuple[Endpoint, Reply[Any]]:
        """Starts an attempt, and returns the first reply to it or to an earlier attempt. `send`
        takes a deadline. Raises the attempt's error, or `TransportError` if there is no reply after
        the delay, or by `share`.
        """
        until = min(time.monotonic() + self._delay, share)

        def attempt() -> None:
            try:
                self._results.put((send, at, send(deadline)))
            except Error as error:
                self._results.put((send, at, error))

        try:
            background.start("keep-alive", attempt)
        except RuntimeError:
            # No thread can be started, so a slow attempt has to be cancelled.
            return at, send(share)

        while True:
            try:
                sender, server, result = self._results.get(timeout=max(until - time.monotonic(), 0))
            except queue.Empty:
                at.close_idle()
                raise TransportError("timed_out", "", True) from None
            if not isinstance(result, Error):
                return server, result
            if sender is send:
                raise result
