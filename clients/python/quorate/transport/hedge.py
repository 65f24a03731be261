"""Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10).

Cancelling a slow attempt throws away a response that may be about to arrive. If all servers are
slow, no attempt would ever succeed. So a hedged request lets the slow attempt continue while it
asks the next server, and uses whichever reply comes first.
"""

from __future__ import annotations

import math
import socket
import time
from typing import Any, NamedTuple

from ..errors import Error
from ..runtime.steps import Race, Steps, Wait
from .connection import TransportError
from .endpoint import Endpoint
from .response import Reply


class Finished(NamedTuple):
    """An attempt that has ended."""

    attempt: Steps[Reply[Any]]
    server: Endpoint
    result: Reply[Any] | Error


class Hedge:
    """The attempts of one request, which must be harmless even if it is applied after it has
    returned."""

    def __init__(self, race: Race[Finished], delay_max: float) -> None:
        self._race = race
        #: The longest wait for an attempt before the next server is asked too, in seconds.
        self._delay_max = delay_max
        #: The earlier attempts that failed while `ask` was waiting for a later one.
        self._late_failures: list[Finished] = []

    def ask(
        self, server: Endpoint, attempt: Steps[Reply[Any]], hedge_at: float
    ) -> Steps[tuple[Endpoint, Reply[Any]]]:
        """Starts an attempt, and returns the first reply to it or to an earlier attempt, with its
        server. Raises the attempt's error, or `TransportError` if there is no reply after
        `delay_max` or by `hedge_at`.
        """
        until = min(time.monotonic() + self._delay_max, hedge_at)
        self._race.advance(_finish(server, attempt))

        while True:
            while self._race.finished:
                finished = self._race.finished.popleft()
                if not isinstance(finished.result, Error):
                    return finished.server, finished.result
                if finished.attempt is attempt:
                    raise finished.result
                self._late_failures.append(finished)

            if time.monotonic() >= until:
                server.close_idle()
                # The attempt counts as not sent until `late_result` reports its real outcome.
                raise TransportError("timed_out", "", is_sent=False)
            try:
                yield from self._race.wait(Wait(until))
            except socket.timeout:
                # The server has failed a probe, so the head start is over.
                until = -math.inf

    def late_result(self, deadline: float) -> Steps[Finished | None]:
        """Waits for the next slow attempt, if any. They all end by the deadline. A request must
        read all of them before it fails, because one may have an unknown outcome (protocol C3).
        """
        if self._late_failures:
            return self._late_failures.pop(0)
        while self._race.running and not self._race.finished:
            yield from self._race.wait(Wait(deadline))
        return self._race.finished.popleft() if self._race.finished else None


def _finish(server: Endpoint, attempt: Steps[Reply[Any]]) -> Steps[Finished]:
    try:
        return Finished(attempt, server, (yield from attempt))
    except Error as error:
        return Finished(attempt, server, error)
