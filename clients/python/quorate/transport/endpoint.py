"""Sends one request to one server, over a pooled connection. Nothing is retried here."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import time
from collections import deque
from typing import NamedTuple

from ..encoding import encode
from ..runtime.steps import Steps
from .connection import Address, Origin, TransportError, connect, is_reusable, send, transport_error
from .http import Download, EventStream, ResponseReader, encode_request
from .request import Request
from .response import Health, Response

#: Maximum idle time of a reused connection, in seconds. This avoids racing with the server, which
#: closes a connection after 30 s.
IDLE_MAX = 10.0


class _Idle(NamedTuple):
    sock: socket.socket
    since: float


class Endpoint:
    """One resolved address of a URL, with its idle connections and what is known of its server.

    It is thread-safe without a lock, because each use of the pool is a single `pop` or `append`.
    """

    def __init__(self, origin: Origin, address: Address | None) -> None:
        self._process = os.getpid()
        self._idle: deque[_Idle] = deque()

        self.origin = origin
        #: None until a DNS lookup of the host has succeeded.
        self.address = address
        #: The reason why there is no address.
        self.lookup_error = "no response from DNS"
        #: The server's name in messages.
        self.name = origin.url
        if address and address.sockaddr[0] != origin.host:
            self.name = f"{origin.url} ({address.sockaddr[0]})"
        #: The value of the header `Host`.
        self._authority = origin.authority() if address else ""

        #: The order of preference in `Endpoints`. The lowest rank is tried first.
        self.rank = 0
        #: The health according to the server's last response or event.
        self.health = Health.SURE
        #: True if a release has timed out at this server, and it has not responded since.
        self.is_silent = False
        #: The start of the first attempt that its caller has abandoned since the last response.
        self.unanswered_since = math.inf
        #: The threads of releases that did not wait for this server because it was silent.
        self.unawaited: list[threading.Thread] = []

    def __del__(self) -> None:
        self.close_idle()

    def send(
        self,
        request: Request,
        path: str,
        connect_by: float,
        deadline: float,
        is_stream: bool = False,
    ) -> Steps[Response]:
        """Sends a request to the complete `path`, and reads the response by `deadline`. A new
        connection must be open by `connect_by`. Raises `TransportError` without a response."""
        try:
            return (yield from self._exchange(request, path, connect_by, deadline, is_stream))
        except TransportError:
            self.close_idle()
            raise

    def close_idle(self) -> None:
        """Empties the pool. After a timeout or a broken connection, the other connections have
        probably failed too, and each would cost another timeout (protocol H8).
        """
        # Other threads may take connections at the same time.
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().sock.close()

    def _exchange(
        self, request: Request, path: str, connect_by: float, deadline: float, is_stream: bool
    ) -> Steps[Response]:
        body = b"" if request.body is None else encode(request.body)
        headers = {"Host": self._authority, **self.origin.headers(), **request.headers}
        message = encode_request(request.method, path, headers, body)
        sock = self._take_idle() or (yield from self._connect(connect_by))

        try:
            # The process or its event loop may have been paused while it connected. Nobody would
            # wait for the response, so the outcome would be unknown.
            if time.monotonic() >= deadline:
                raise TransportError("timed_out", "", is_sent=False)
            yield from send(sock, message, deadline)

            reader = ResponseReader(sock, deadline)
            status, headers = yield from reader.read_head()
            self.is_silent = False
            self.unanswered_since = math.inf

            # A stream keeps its connection, which never returns to the pool.
            if is_stream and status == 200:
                return Response(status, headers, b"", EventStream(reader))
            if request.is_list and status == 200:
                return Response(status, headers, b"", download=Download(reader, self._release))
            response = Response(status, headers, (yield from reader.read_body()))
        except BaseException as error:
            # Leftover bytes would corrupt the next response.
            sock.close()
            if isinstance(error, OSError):
                raise transport_error(error, is_sent=True) from None
            raise

        self._release(reader)
        return response

    def _release(self, reader: ResponseReader) -> None:
        """Takes a connection back, once its response has been read."""
        if reader.is_reusable():
            self._idle.append(_Idle(reader.sock, time.monotonic()))
        else:
            reader.sock.close()

    def _take_idle(self) -> socket.socket | None:
        """Returns an idle connection that the server has not closed."""
        if self._process != os.getpid():
            # A forked process must not write to its parent's connections.
            self.close_idle()
            self._process = os.getpid()

        while True:
            try:
                idle = self._idle.pop()
            except IndexError:
                return None
            if time.monotonic() - idle.since < IDLE_MAX and is_reusable(idle.sock):
                return idle.sock
            idle.sock.close()

    def _connect(self, deadline: float) -> Steps[socket.socket]:
        if not self.address:
            detail = f"cannot look up {self.origin.host!r}: {self.lookup_error}"
            raise TransportError("unreachable", detail, is_sent=False)
        return connect(self.origin, self.address, deadline)
