"""Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10).

Cancelling a slow attempt throws away a response that may be about to arrive. If all servers are
slow, no attempt would ever succeed. So a hedged request lets the slow attempt continue in a thread
while it asks the next server, and uses whichever reply comes first.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Iterator
from typing import Any, Callable, NamedTuple

from ..errors import Error
from ..runtime import background
from .connection import TransportError
from .endpoint import Endpoint
from .response import Reply

#: One attempt, as a function of its deadline.
Send = Callable[[float], Reply[Any]]


class Finished(NamedTuple):
    """An attempt that has ended."""

    send: Send
    server: Endpoint
    result: Reply[Any] | Error


class Hedge:
    """The attempts of one request, which must be harmless even if it is applied after it has
    returned. Only the request's own thread may call the public methods."""

    def __init__(self, delay_max: float) -> None:
        #: The longest wait for an attempt before the next server is asked too, in seconds.
        self._delay_max = delay_max
        self._finished: queue.SimpleQueue[Finished | Exception] = queue.SimpleQueue()
        #: The number of attempts whose result has not been taken from `_finished` yet.
        self._running = 0
        #: The earlier attempts that failed while `ask` was waiting for a later one.
        self._late_failures: list[Finished] = []

    def ask(
        self, server: Endpoint, send: Send, hedge_at: float, deadline: float
    ) -> tuple[Endpoint, Reply[Any]]:
        """Starts an attempt, and returns the first reply to it or to an earlier attempt, with its
        server. Raises the attempt's error, or `TransportError` if there is no reply after
        `delay_max` or by `hedge_at`.
        """
        until = min(time.monotonic() + self._delay_max, hedge_at)
        if until >= deadline and not self._running:
            # No other attempt can overlap with this one, so it needs no thread.
            return server, send(deadline)

        try:
            background.start("request", lambda: self._attempt(server, send, deadline))
        except RuntimeError:
            # No thread can be started, so a slow attempt has to be cancelled.
            return server, send(hedge_at)
        self._running += 1

        while True:
            try:
                finished = self._receive(max(until - time.monotonic(), 0))
            except queue.Empty:
                server.close_idle()
                # The attempt counts as not sent until `late_results` reports its real outcome.
                raise TransportError("timed_out", "", is_sent=False) from None

            if not isinstance(finished.result, Error):
                return finished.server, finished.result
            if finished.send is send:
                raise finished.result
            self._late_failures.append(finished)

    def has_result(self) -> bool:
        """Returns true if a slow attempt has ended since the last `ask`."""
        return not self._finished.empty()

    def late_results(self) -> Iterator[Finished]:
        """Waits for the slow attempts, which end by their deadline, and yields them. A request must
        read all of them before it fails, because one may have an unknown outcome (protocol C3).
        """
        yield from self._late_failures
        while self._running:
            yield self._receive(timeout=None)

    def _attempt(self, server: Endpoint, send: Send, deadline: float) -> None:
        try:
            self._finished.put(Finished(send, server, send(deadline)))
        except Error as error:
            self._finished.put(Finished(send, server, error))
        except Exception as unexpected:
            # The caller would otherwise wait forever for this attempt.
            self._finished.put(unexpected)

    def _receive(self, timeout: float | None) -> Finished:
        finished = self._finished.get(timeout=timeout)
        self._running -= 1
        if isinstance(finished, Exception):
            raise finished
        return finished
