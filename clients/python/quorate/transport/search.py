"""Searches for a better server than one that works: a sure one in `ap`, and the leader in `cp`.

An `ap` server keeps responding while it is partitioned, so no error makes the client fail over. The
client therefore asks all other servers for their health. It asks in parallel, because some of them
may hang (protocol H4).
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from typing import Callable

from ..runtime import background
from ..runtime.steps import run
from .connection import TransportError
from .endpoint import Endpoint
from .request import PLAIN_GET
from .response import Health

#: The timeout of a search, and the minimum interval between two searches, in seconds.
SEARCH_TIMEOUT = 1.0
#: Callers stop waiting this many seconds after a search has started, because servers may hang.
SEARCH_WAIT_MAX = 0.3


class Search:
    """One search. The constructor starts a thread for each server, which calls `on_response` if
    the server has reported its health."""

    def __init__(
        self, endpoints: list[Endpoint], on_response: Callable[[Endpoint, Health], None]
    ) -> None:
        self.began = time.monotonic()
        #: Set once a sure server is found, or all servers have been asked.
        self.ended = threading.Event()
        self._pending = set(endpoints)
        self._on_response = on_response

        for endpoint in endpoints:
            # If no thread can be started, the next search tries again.
            with contextlib.suppress(RuntimeError):
                background.start("search", functools.partial(self._ask, endpoint))

    def _ask(self, endpoint: Endpoint) -> None:
        health = _read_health(endpoint)
        if health is not None:
            self._on_response(endpoint, health)

        self._pending.discard(endpoint)
        if health is Health.SURE or not self._pending:
            self.ended.set()


def is_leader(endpoint: Endpoint) -> bool:
    """Asks for a read that a follower may not forward. Its redirect is not followed, because the
    access token must go only to the configured servers."""
    deadline = time.monotonic() + SEARCH_TIMEOUT
    path = "/v1/cp/groups?limit=1&forward=redirect"
    try:
        return run(endpoint.send(PLAIN_GET, path, deadline, deadline)).status == 200
    except TransportError:
        return False


def _read_health(endpoint: Endpoint) -> Health | None:
    deadline = time.monotonic() + SEARCH_TIMEOUT
    try:
        # Every credential is allowed to list names, and only the response headers matter.
        response = run(endpoint.send(PLAIN_GET, "/v1/ap/names?limit=1", deadline, deadline))
    except TransportError:
        return None
    return response.health if response.status == 200 else None
