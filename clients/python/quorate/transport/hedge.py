"""Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10)."""

from __future__ import annotations

import queue
import time
from collections.abc import Iterator
from typing import Any, Callable, NamedTuple

from ..errors import Error
from ..runtime import background
from .connection import Endpoint, TransportError
from .response import Reply

#: One attempt, as a function of its deadline.
Send = Callable[[float], Reply[Any]]


class _Finished(NamedTuple):
    send: Send
    server: Endpoint
    result: Reply[Any] | Error


class Hedge:
    """The attempts of one request. A slow attempt continues while the next server is asked, so the
    request must be safe to apply several times, even after it has returned.
    """

    def __init__(self, delay_max: float) -> None:
        self._delay_max = delay_max
        self._finished: queue.SimpleQueue[_Finished | Exception] = queue.SimpleQueue()
        self._running = 0
        self._late_errors: list[tuple[Endpoint, Error]] = []

    def ask(
        self, at: Endpoint, send: Send, share: float, deadline: float
    ) -> tuple[Endpoint, Reply[Any]]:
        """Starts an attempt, and returns the first reply to it or to an earlier attempt. Raises the
        attempt's error, or `TransportError` if there is no reply after `delay_max`, or by `share`.
        """
        until = min(time.monotonic() + self._delay_max, share)
        if until >= deadline and not self._running:
            # No other attempt can overlap with this one, so it needs no thread.
            return at, send(deadline)

        try:
            background.start("request", lambda: self._attempt(at, send, deadline))
        except RuntimeError:
            # No thread can be started, so a slow attempt has to be cancelled.
            return at, send(share)
        self._running += 1

        while True:
            try:
                sender, server, result = self._receive(max(until - time.monotonic(), 0))
            except queue.Empty:
                at.close_idle()
                # The attempt counts as not sent until `late_results` reports its real outcome.
                raise TransportError("timed_out", "", is_sent=False) from None
            if not isinstance(result, Error):
                return server, result
            if sender is send:
                raise result
            self._late_errors.append((server, result))

    def has_result(self) -> bool:
        """Returns true if a slow attempt has ended since the last `ask`."""
        return not self._finished.empty()

    def late_results(self) -> Iterator[tuple[Endpoint, Reply[Any] | Error]]:
        """Waits for the slow attempts, which end by their deadline, and yields their results. A
        request must read all of them before it fails (protocol C3).
        """
        yield from self._late_errors
        while self._running:
            _, server, result = self._receive(None)
            yield server, result

    def _attempt(self, at: Endpoint, send: Send, deadline: float) -> None:
        try:
            self._finished.put(_Finished(send, at, send(deadline)))
        except Error as error:
            self._finished.put(_Finished(send, at, error))
        except Exception as unexpected:
            # The caller would otherwise wait forever for this attempt.
            self._finished.put(unexpected)

    def _receive(self, timeout: float | None) -> _Finished:
        finished = self._finished.get(timeout=timeout)
        self._running -= 1
        if isinstance(finished, Exception):
            raise finished
        return finished
