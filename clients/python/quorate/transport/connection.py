"""Opens HTTP connections, and reads server-sent events from them.

A socket's timeout applies to each single read, so a server that trickles bytes could hold a request
forever. The sockets here have a deadline instead, which is a time of `time.monotonic`.

Every failure becomes a `TransportError`, which says whether the request may have been sent.
"""

from __future__ import annotations

import contextlib
import http.client
import math
import socket
import ssl
import time
from collections.abc import Iterator, Mapping
from typing import Any, Callable, NamedTuple
from urllib.parse import urlsplit

from .access import TlsFiles

#: A stream is considered dead after this many silent seconds. The server sends data every 5 s.
QUIET_MAX = 8.0
#: The shortest timeout of a socket, in seconds. A timeout of zero would make it non-blocking.
TIMEOUT_MIN = 0.001


class TransportError(Exception):
    """No usable response arrived. If `is_sent`, the server may have received the request."""

    def __init__(self, code: str, detail: str, is_sent: bool) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.is_sent = is_sent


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
        """Parses a URL that `complete_urls` has returned."""
        parts = urlsplit(url)
        is_secure = parts.scheme == "https"
        port = parts.port or (443 if is_secure else 80)
        url = f"{parts.scheme}://{parts.netloc}"
        return cls(url, parts.hostname or "", port, tls if is_secure else None, headers)


class Address(NamedTuple):
    """An address as the resolver returns it."""

    family: int
    sockaddr: tuple[Any, ...]


def connect(origin: Origin, address: Address, deadline: float) -> http.client.HTTPConnection:
    """Connects to one address of an origin, and completes the TLS handshake if there is one."""
    try:
        with contextlib.ExitStack() as close_on_failure:
            sock: socket.socket = _PlainSocket(address.family)
            close_on_failure.enter_context(sock)

            # Requests are written in one piece, so Nagle's algorithm would only delay them.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.settimeout(timeout_until(deadline))
            sock.connect(address.sockaddr)

            if origin.tls:
                context = origin.tls.context()
                context.sslsocket_class = _TlsSocket
                sock.settimeout(timeout_until(deadline))
                sock = context.wrap_socket(sock, server_hostname=origin.host)
            close_on_failure.pop_all()
    except (OSError, UnicodeError) as error:
        raise _transport_error(error, is_sent=False) from None

    connection = http.client.HTTPConnection(origin.host, origin.port)
    connection.sock = sock
    return connection


def timeout_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), TIMEOUT_MIN)


def is_reusable(sock: socket.socket) -> bool:
    """Returns true if neither data nor the end of the stream is pending on an idle connection."""
    try:
        sock.settimeout(0)
        sock.recv(1)
    except (BlockingIOError, ssl.SSLWantReadError):
        return True
    except OSError:
        pass
    return False


class _DeadlineMixin:
    """A socket mixin that enforces a read deadline. `http.client` reads through `recv_into`."""

    deadline = math.inf
    #: The longest wait for the next bytes, in seconds.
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


class ServerEvent(NamedTuple):
    """One server-sent event. A heartbeat has an empty `kind`."""

    kind: str
    id: str | None
    data: str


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

    def read(self, deadline: float) -> ServerEvent:
        """Reads the next event, which consists of `field: value` lines and an empty line."""
        fields: dict[str, str] = {}
        self._sock.deadline = deadline
        with closed_if_broken(self._connection):
            while True:
                line = self._response.readline()
                if not line:
                    raise ConnectionError("the server closed the stream")

                # A comment has a value but no field, and is skipped.
                field, _, value = line.decode(errors="replace").rstrip("\r\n").partition(":")
                if field:
                    fields[field] = value.removeprefix(" ")
                elif not value:
                    break

        # The server's heartbeat is only a comment.
        if "data" not in fields:
            return ServerEvent("", None, "")
        return ServerEvent(fields.get("event", ""), fields.get("id"), fields["data"])

    def close(self) -> None:
        """Shuts down the stream, which interrupts a `read` in another thread."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def __del__(self) -> None:
        # `close` cannot do this, because another thread may still be reading.
        self._response.close()
        self._connection.close()


@contextlib.contextmanager
def closed_if_broken(connection: http.client.HTTPConnection) -> Iterator[None]:
    """Closes the connection on failure, so that leftover bytes cannot corrupt the next response."""
    try:
        yield
    except BaseException as error:
        connection.close()
        if isinstance(error, (OSError, http.client.HTTPException)):
            raise _transport_error(error, is_sent=True) from None
        raise


def _transport_error(error: Exception, *, is_sent: bool) -> TransportError:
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
