"""Decides when a rejection that depends on one server's configuration is final (protocol H9).

Such a *local rejection*, for example `unauthorized`, may only mean that one server lacks a new
access token. So the client asks every other server, and gives up only if none accepts it.
"""

from __future__ import annotations

import time

from ..errors import Error
from ..runtime.steps import Steps
from .endpoint import Endpoint
from .endpoints import Endpoints
from .probe import send_probe
from .response import LOCAL_REJECTIONS, cause_rank

#: The seconds in which a server has to show that it is alive after another server has rejected the
#: client. A silent server must not hold back the error for a wrong access token.
CONFIRM_TIMEOUT = 2.0


class Agreement:
    """The latest error of each server since the first local rejection.

    Earlier errors do not count: a server whose connection has just broken may be the only one that
    accepts the client.
    """

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self._errors: dict[Endpoint, Error] = {}

    def record(self, endpoint: Endpoint, error: Error) -> None:
        self._errors[endpoint] = error
        if not self._rejecting():
            self._errors.clear()

    def is_pending(self) -> bool:
        """Returns true if a server has rejected the client, so that the others are being asked."""
        return bool(self._errors)

    def _rejecting(self) -> list[Endpoint]:
        errors = self._errors.items()
        return [endpoint for endpoint, error in errors if error.code in LOCAL_REJECTIONS]

    def probe(self, endpoint: Endpoint, deadline: float) -> Steps[None]:
        """Raises `TransportError` if a server has rejected the client, and this one is silent. A
        write would otherwise wait for it, and get an unknown outcome.
        """
        if self.is_pending():
            attempt_deadline = self._endpoints.attempt_deadline(deadline)
            confirm_by = time.monotonic() + CONFIRM_TIMEOUT
            yield from send_probe(endpoint, min(attempt_deadline, confirm_by))

    def unanimous(self) -> Error | None:
        """Returns the rejection if every server has been asked, and all that responded agree."""
        if not all(endpoint in self._errors for endpoint in self._endpoints.known()):
            return None

        # Any other response of the cluster outranks a local rejection, but silence does not.
        first, *others = sorted(self._errors.values(), key=cause_rank, reverse=True)
        if first.code not in LOCAL_REJECTIONS:
            return None
        first.others = tuple(others)
        return first

    def accept(self) -> None:
        """Leaves the servers that have rejected the client, because another one has accepted it."""
        for endpoint in self._rejecting():
            self._endpoints.mark_failed(endpoint)
        self._errors.clear()
