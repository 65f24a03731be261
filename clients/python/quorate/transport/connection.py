"""HTTP connections to one address. Every request completes or fails by its deadline."""

from __future__ import annotations

import collections
import contextlib
import enum
import http.client
import json
import math
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any, Callable, NamedTuple
from urllib.parse import quote, urlsplit

from .access import TlsFiles

#: Maximum idle time of a reused connection. This avoids racing with the server's 30 s idle timeout.
IDLE_MAX = 10.0
#: A stream is considered dead after this many silent seconds. The server sends data every 5 s.
QUIET_MAX = 8.0


class Request(NamedTuple):
    """A request. `path` is what follows the mode in the HTTP API."""

    method: str
    path: str
    body: Mapping[str, Any] | None = None
    headers: Mapping[str, str] = {}
    #: Whether the request is safe to send twice.
    is_idempotent: bool = True

    @property
    def is_keep_alive(self) -> bool:
        return self.method == "POST" and self.path.endswith("/keepalive")

    @property
    def is_hedged(self) -> bool:
        """Whether a duplicate is harmless even after the response (protocol H10). A late join, for
        example, would undo a leave or restore old metadata, but an unused lease simply expires.
        """
        creates_fresh_lease = self.path == "leases" and "lease" not in (self.body or {})
        return self.method == "GET" or self.is_keep_alive or creates_fresh_lease


class Health(enum.IntEnum):
    """A server's health, which decides where the client fails over to. Greater is better."""

    #: The server reaches at most half of all servers.
    NO_MAJORITY = 0
    #: The server reaches a majority, and becomes sure within 10 s. Leases must move to it by then.
    UNSURE = 1
    #: The server is sure, or the mode is `cp`.
    SURE = 2


class Response(NamedTuple):
    """An HTTP response, with either its complete body or a stream of events."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    events: EventStream | None = None

    @property
    def health(self) -> Health:
        """The server's health according to the response headers."""
        if self.headers.get("quorate-sure") != "false":
            return Health.SURE
        peers = re.fullmatch(r"(\d{1,9})/(\d{1,9})", self.headers.get("quorate-peers", ""))
        # Add one to both counts, because the header does not include the server itself.
        if peers and 2 * (int(peers[1]) + 1) <= int(peers[2]) + 1:
            return Health.NO_MAJORITY
        return Health.UNSURE


class TransportError(Exception):
    """No usable response arrived. If `is_sent`, the server may have received the request."""

    def __init__(self, code: str, detail: str, is_sent: bool) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.is_sent = is_sent


class _DeadlineMixin:
    """A socket mixin that enforces a read deadline, even if bytes keep trickling in."""

    deadline = math.inf
    quiet_max = math.inf

    def recv_into(self, *args: Any) -> Any:
        left = min(self.deadline - time.monotonic(), self.quiet_max)
        if left <= 0:
            raise socket.timeout
        self.settimeout(left)  # type: ignore[attr-defined]
        return super().recv_into(*args)  # type: ignore[misc]


class _PlainSocket(_DeadlineMixin, socket.socket):
    pass


class _TlsSocket(_DeadlineMixin, ssl.SSLSocket):
    pass


class Origin(NamedTuple):
    """A configured URL, with the certificates and headers for all connections to it."""

    url: str
    host: str
    port: int
    tls: TlsFiles | None
    #: Returns the headers of the next request, which contain the current access token.
    headers: Callable[[], Mapping[str, str]]

    def __repr__(self) -> str:
        return f"<Origin {self.url}>"

    @classmethod
    def parse(
        cls, url: str, tls: TlsFiles | None, headers: Callable[[], Mapping[str, str]]
    ) -> Origin:
        if "@" in url:
            raise ValueError("an endpoint must not contain a user or password: pass credential=")
        parts = urlsplit(url)
        is_address = parts.path in ("", "/") and not parts.query
        if parts.scheme not in ("http", "https") or not parts.hostname or not is_address:
            raise ValueError(f"{url!r} is not http://HOST:PORT or https://HOST:PORT")
        is_secure = parts.scheme == "https"
        port = parts.port or (443 if is_secure else 80)
        url = f"{parts.scheme}://{parts.netloc}"
        return cls(url, parts.hostname, port, tls if is_secure else None, headers)


class Address(NamedTuple):
    """An address as the resolver returns it."""

    family: int
    sockaddr: tuple[Any, ...]


class Endpoint:
    """One resolved address of a URL, with its pool of idle connections. It is thread-safe."""

    def __init__(self, origin: Origin, address: Address | None) -> None:
        self._process = os.getpid()
        self._idle: collections.deque[tuple[http.client.HTTPConnection, float]]
        self._idle = collections.deque()
        self.origin = origin
        self.address = address
        #: The reason why there is no address.
        self.lookup_error = "no response from DNS"
        #: The order of preference in `Endpoints`. The lowest rank is tried first.
        self.rank = 0
        #: The health according to the server's last response or event.
        self.health = Health.SURE
        #: True if a release has timed out at this server, and it has not responded since.
        self.is_silent = False
        #: The threads of releases that did not wait for this server because it was silent.
        self.unawaited: list[threading.Thread] = []
        is_named = address and address.sockaddr[0] != origin.host
        self.name = f"{origin.url} ({address.sockaddr[0]})" if address and is_named else origin.url

    def __del__(self) -> None:
        self.close_idle()

    def close_idle(self) -> None:
        """Empties the pool. After a timeout or a broken connection, the other connections have
        probably failed too, for example with a load balancer, and each would cost another timeout.
        """
        # Other threads may take connections at the same time.
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop()[0].close()

    def send(
        self,
        request: Request,
        path: str,
        connect_by: float,
        deadline: float,
        is_stream: bool = False,
    ) -> Response:
        """Sends a request and reads its response."""
        try:
            return self._exchange(request, path, connect_by, deadline, is_stream)
        except TransportError:
            self.close_idle()
            raise

    def _exchange(
        self, request: Request, path: str, connect_by: float, deadline: float, is_stream: bool
    ) -> Response:
        body = None if request.body is None else encode(request.body)
        connection = self._take() or self._connect(connect_by)
        sock: Any = connection.sock
        with _closed_if_broken(connection):
            sock.deadline = deadline
            sock.settimeout(max(deadline - time.monotonic(), 0.001))
            headers = {**self.origin.headers(), **request.headers}
            connection.request(request.method, path, body, headers)
            response = connection.getresponse()
            self.is_silent = False
            response_headers: Any = response.headers
            if is_stream and response.status == 200:
                events = EventStream(connection, sock, response)
                return Response(response.status, response_headers, b"", events)
            result = Response(response.status, response_headers, response.read())
        if connection.sock:
            self._idle.append((connection, time.monotonic()))
        return result

    def _take(self) -> http.client.HTTPConnection | None:
        """Returns an idle connection that the server has not closed."""
        if self._process != os.getpid():
            # A forked process must not write to its parent's connections.
            self.close_idle()
            self._process = os.getpid()
        while True:
            try:
                connection, used = self._idle.pop()
            except IndexError:
                return None
            if time.monotonic() - used < IDLE_MAX and _is_open(connection.sock):
                return connection
            connection.close()

    def _connect(self, deadline: float) -> http.client.HTTPConnection:
        _, host, port, tls, _ = self.origin
        if not self.address:
            raise TransportError(
                "unreachable", f"cannot look up {host!r}: {self.lookup_error}", False
            )
        try:
            with contextlib.ExitStack() as unless_connected:
                sock: socket.socket = _PlainSocket(self.address.family)
                unless_connected.enter_context(sock)
                # Requests are written in one piece, so Nagle's algorithm would only delay them.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.settimeout(max(deadline - time.monotonic(), 0.001))
                sock.connect(self.address.sockaddr)
                if tls:
                    context = tls.context()
                    context.sslsocket_class = _TlsSocket
                    sock.settimeout(max(deadline - time.monotonic(), 0.001))
                    sock = context.wrap_socket(sock, server_hostname=host)
                unless_connected.pop_all()
        except (OSError, UnicodeError) as error:
            raise _broken(error, False) from None
        connection = http.client.HTTPConnection(host, port)
        connection.sock = sock
        return connection


class EventStream:
    """A response body that consists of server-sent events."""

    def __init__(
        self, connection: http.client.HTTPConnection, sock: Any, response: http.client.HTTPResponse
    ) -> None:
        self._connection = connection
        # Proxies send `Connection: close`, after which `connection.sock` is None.
        self._sock = sock
        self._sock.quiet_max = QUIET_MAX
        self._response = response

    def read(self, deadline: float) -> tuple[str, str | None, str]:
        """Returns the name, id and data of the next event. A heartbeat comment from the server is
        returned as an event with an empty name.
        """
        event: dict[str, str] = {}
        self._sock.deadline = deadline
        with _closed_if_broken(self._connection):
            while True:
                line = self._response.readline()
                if not line:
                    raise ConnectionError("the server closed the stream")
                # A comment has an empty field.
                field, _, value = line.decode(errors="replace").rstrip("\r\n").partition(":")
                if field:
                    event[field] = value[1:] if value.startswith(" ") else value
                elif not value and "data" in event:
                    return event.get("event", ""), event.get("id"), event["data"]
                elif not value:
                    return "", None, ""

    def close(self) -> None:
        """Shuts down the stream, which interrupts a `read` in another thread."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def __del__(self) -> None:
        # `close` cannot do this, because another thread may still be reading.
        self._response.close()
        self._connection.close()


def _is_open(sock: socket.socket) -> bool:
    """Returns true if an idle connection is reusable: neither data nor EOF is pending."""
    try:
        sock.settimeout(0)
        sock.recv(1)
    except (BlockingIOError, ssl.SSLWantReadError):
        return True
    except OSError:
        pass
    return False


@contextlib.contextmanager
def _closed_if_broken(connection: http.client.HTTPConnection) -> Iterator[None]:
    """Closes the connection on failure, so that leftover bytes cannot corrupt the next response."""
    try:
        yield
    except BaseException as error:
        connection.close()
        if isinstance(error, (OSError, http.client.HTTPException)):
            raise _broken(error, True) from None
        raise


def _broken(error: Exception, is_sent: bool) -> TransportError:
    """Converts a socket, TLS or HTTP error, and adds advice for the common causes."""
    detail = getattr(error, "strerror", None) or str(error) or type(error).__name__
    code = "connection_lost" if is_sent else "unreachable"
    if isinstance(error, socket.timeout):
        code, detail = "timed_out", ""
    elif isinstance(error, ConnectionRefusedError):
        detail += ": is a server running there?"
    elif isinstance(error, ssl.SSLCertVerificationError) and "mismatch" in detail:
        detail += ": use a name that the server's certificate lists"
    elif isinstance(error, ssl.SSLCertVerificationError):
        detail += ": pass the CA certificate of the server as tls_roots"
    elif isinstance(error, ssl.SSLError) and not is_sent:
        detail += ": if the server does not use TLS, use http://"
    elif isinstance(error, http.client.HTTPException) and not isinstance(error, OSError):
        code, detail = "unreadable", "it is not HTTP: if the server uses TLS, use https://"
    return TransportError(code, detail, is_sent)


def encode(body: Mapping[str, Any]) -> bytes:
    """Encodes compact JSON, so that metadata at the size limit can be read and written back."""
    text = json.dumps(body, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="backslashreplace")


def segment(text: str) -> str:
    """Percent-encodes a string as one path segment."""
    return quote(text, safe="")
