"""Chooses the server at which a watch opens its stream, and decides when the watch gives up.

A watch follows the same rules as a request: it tries the servers in order, probes them after a
timeout (protocol H10), and accepts a rejection only if all servers agree (protocol H9). Unlike a
request, it has no deadline, and keeps trying throughout an outage.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from typing import Callable

from ..errors import Error
from ..runtime.steps import run
from ..transport.agreement import Agreement
from ..transport.backoff import backoff
from ..transport.endpoint import Endpoint
from ..transport.endpoints import Endpoints
from ..transport.response import LOCAL_REJECTIONS


class Reconnector:
    """The attempts of one watch to open its stream."""

    def __init__(self, endpoints: Endpoints, grace: float) -> None:
        self._endpoints = endpoints
        #: The server of the latest attempt, or of the open stream.
        self.server: Endpoint
        #: The failures at each server since a stream last worked.
        self.tries: Counter[Endpoint] = Counter()
        #: The time of `time.monotonic` at which the backoff ends.
        self.open_at = 0.0
        #: True if the next attempt follows a timeout.
        self.needs_probes = False

        self._agreement = Agreement(endpoints)
        #: The seconds for which all servers may reject a watch that has been open. A holder's watch
        #: keeps trying for as long as its lease could.
        self._grace = grace
        #: The time at which a unanimous rejection becomes final. It is None from the opening of a
        #: stream until the next such rejection. Before that it has passed, except for a holder,
        #: who may already be working.
        self._give_up_at: float | None = None if 0 < grace < math.inf else -math.inf

    def choose_server(self, deadline: float, is_closed: Callable[[], bool]) -> float:
        """Sets `server` for the next attempt, and returns the deadline of that attempt. Raises
        `TransportError` if a probe has shown that the server is silent."""
        # A rejection becomes final only after every server was asked, so none may be skipped.
        if self.needs_probes and not self._agreement.is_pending():
            limit = (deadline - time.monotonic()) / 2
            run(self._endpoints.skip_silent(self.tries, limit, is_closed))
        self.needs_probes = False

        self.server = run(self._endpoints.pick(self.tries, deadline))
        run(self._agreement.probe(self.server, deadline))

        # Once all servers have failed, an attempt gets all the time, because they may just be slow.
        if self.tries[self.server]:
            return deadline
        return self._endpoints.cancel_deadline(deadline)

    def record_opened(self) -> None:
        self._agreement.accept()
        self._give_up_at = None

    def raise_if_final(self, error: Error) -> None:
        """Records a failed attempt, and raises an error if no other attempt can succeed."""
        if not error.retryable and error.code not in LOCAL_REJECTIONS:
            raise error

        self._agreement.record(self.server, error)
        rejection = self._agreement.unanimous()
        if not rejection:
            return

        if self._give_up_at is None:
            self._give_up_at = time.monotonic() + self._grace
        if time.monotonic() >= self._give_up_at:
            # A reader that tries again has to ask all servers again.
            self._agreement = Agreement(self._endpoints)
            raise rejection

    def leave_server(self, *, is_rejected: bool) -> float:
        """Moves on to the next server. Returns the backoff, which is 0 until all were tried."""
        # A rejection is the fault of its server only if another server accepts the watch.
        if not is_rejected:
            self._endpoints.mark_failed(self.server)
        self.tries[self.server] += 1

        pause = backoff(self._endpoints.rounds(self.tries))
        self.open_at = time.monotonic() + pause
        return pause
