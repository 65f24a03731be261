"""HTTP connections to one address. Every exchange ends by its deadline."""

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
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

#: The server closes a connection that is idle for 30 s, and might do so just when it is used.
IDLE_MAX = 10.0
#: A stream is given up after so much silence. The server sends something every 5 s.
QUIET_MAX = 8.0


class Request(NamedTuple):
    """A request. `path` is what follows the mode in the HTTP API."""

    method: str
    path: str
    body: Mapping[str, Any] | None = None
    headers: Mapping[str, str] = {}
    #: Whether the request is safe to send twice.
    is_repeatable: bool = True


class Standing(enum.IntEnum):
    """How good a server is for a client, from worst to best."""

    #: It reaches at most half of all servers.
    NO_MAJORITY = 0
    #: It reaches a majority, and is sure within 10 s. Leases have to be there by then.
    UNSURE = 1
    #: It is sure, or the mode is `cp`.
    SURE = 2


class Answer(NamedTuple):
    """An answer, read whole, or a stream of events."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    events: EventStream | None = None

    @property
    def standing(self) -> Standing:
        """The server's standing, as its headers say."""
        if self.headers.get("quorate-sure") != "false":
            return Standing.SURE
        peers = re.fullmatch(r"(\d{1,9})/(\d{1,9})", self.headers.get("quorate-peers", ""))
        # The server counts, too, but is not among its peers.
        if peers and 2 * (int(peers[1]) + 1) <= int(peers[2]) + 1:
            return Standing.NO_MAJORITY
        return Standing.UNSURE


class Broken(Exception):
    """No answer came. `is_sent`: the server may have received the request."""

    def __init__(self, code: str, detail: str, is_sent: bool) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.is_sent = is_sent


class _Timed:
    """A socket that reads until a deadline, however slowly the bytes come."""

    deadline = math.inf
    quiet_max = math.inf

    def recv_into(self, *args: Any) -> Any:
        left = min(self.deadline - time.monotonic(), self.quiet_max)
        if left <= 0:
            raise socket.timeout
        self.settimeout(left)  # type: ignore[attr-defined]
        return super().recv_into(*args)  # type: ignore[misc]


class _PlainSocket(_Timed, socket.socket):
    pass


class _TlsSocket(_Timed, ssl.SSLSocket):
    pass


def tls_context(roots: str | None, cert: str | None, key: str | None) -> ssl.SSLContext:
    """Returns how https servers are verified, and what they are shown. Without `roots`, the
    system's authorities are trusted."""
    context = ssl.create_default_context(cafile=roots)
    if roots:
        # Python 3.13 asks for extensions that many an authority of one's own does not have.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if cert:
        context.load_cert_chain(cert, key)
    context.sslsocket_class = _TlsSocket
    return context


class Origin(NamedTuple):
    """A URL that the user gave, and what every connection to it needs."""

    url: str
    host: str
    port: int
    tls: ssl.SSLContext | None
    headers: Mapping[str, str]

    def __repr__(self) -> str:
        # The headers contain the access token.
        return f"<Origin {self.url}>"

    @classmethod
    def parse(cls, url: str, tls: ssl.SSLContext | None, headers: Mapping[str, str]) -> Origin:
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
    place: tuple[Any, ...]


class Endpoint:
    """One address of a URL, and the connections to it that no call uses. Any thread may use it."""

    def __init__(self, origin: Origin, address: Address | None) -> None:
        self._process = os.getpid()
        self._idle: collections.deque[tuple[http.client.HTTPConnection, float]]
        self._idle = collections.deque()
        self.origin = origin
        self.address = address
        #: The reason why there is no address.
        self.lookup_error = "no answer from DNS"
        #: The place in the order of `Endpoints`: the lowest is asked first.
        self.rank = 0
        #: The standing by the server's last answer or event.
        self.standing = Standing.SURE
        #: True if a stop has timed out here, and no call was answered since.
        self.is_silent = False
        #: The threads of the stops that did not wait for this server because it was silent.
        self.unawaited: list[threading.Thread] = []
        is_named = address and address.place[0] != origin.host
        self.name = f"{origin.url} ({address.place[0]})" if address and is_named else origin.url

    def __del__(self) -> None:
        self._hang_up()

    def _hang_up(self) -> None:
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
    ) -> Answer:
        """Sends a request and reads its answer."""
        body = None if request.body is None else encode(request.body)
        connection = self._take() or self._connect(connect_by)
        sock: Any = connection.sock
        with _closed_if_broken(connection):
            sock.deadline = deadline
            sock.settimeout(max(deadline - time.monotonic(), 0.001))
            headers = {**self.origin.headers, **request.headers}
            connection.request(request.method, path, body, headers)
            response = connection.getresponse()
            self.is_silent = False
            said: Any = response.headers
            if is_stream and response.status == 200:
                events = EventStream(connection, sock, response)
                return Answer(response.status, said, b"", events)
            answer = Answer(response.status, said, response.read())
        if connection.sock:
            self._idle.append((connection, time.monotonic()))
        return answer

    def _take(self) -> http.client.HTTPConnection | None:
        """Returns an idle connection that the server has not closed."""
        if self._process != os.getpid():
            # A forked process must not write to its parent's connections.
            self._hang_up()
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
            raise Broken("unreachable", f"cannot look up {host!r}: {self.lookup_error}", False)
        try:
            with contextlib.ExitStack() as unless_connected:
                sock: socket.socket = _PlainSocket(self.address.family)
                unless_connected.enter_context(sock)
                # Requests are written whole: waiting to fill a segment would only delay them.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.settimeout(max(deadline - time.monotonic(), 0.001))
                sock.connect(self.address.place)
                if tls:
                    sock.settimeout(max(deadline - time.monotonic(), 0.001))
                    sock = tls.wrap_socket(sock, server_hostname=host)
                unless_connected.pop_all()
        except (OSError, UnicodeError) as error:
            raise _broken(error, False) from None
        connection = http.client.HTTPConnection(host, port)
        connection.sock = sock
        return connection


class EventStream:
    """An answer of server-sent events."""

    def __init__(
        self, connection: http.client.HTTPConnection, sock: Any, response: http.client.HTTPResponse
    ) -> None:
        self._connection = connection
        # After `Connection: close`, as proxies send it, the connection has let go of its socket.
        self._sock = sock
        self._sock.quiet_max = QUIET_MAX
        self._response = response

    def read(self, deadline: float) -> tuple[str, str | None, str]:
        """Returns the next event: what it is called, its id, and its data. A comment, by which
        the server shows that it is alive, is an event without a name."""
        event: dict[str, str] = {}
        self._sock.deadline = deadline
        with _closed_if_broken(self._connection):
            while True:
                line = self._response.readline()
                if not line:
                    raise ConnectionError("the server ended the stream")
                # A comment has an empty field.
                field, _, value = line.decode(errors="replace").rstrip("\r\n").partition(":")
                if field:
                    event[field] = value[1:] if value.startswith(" ") else value
                elif not value and "data" in event:
                    return event.get("event", ""), event.get("id"), event["data"]
                elif not value:
                    return "", None, ""

    def close(self) -> None:
        """Ends the stream, and with it a `read` of another thread."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def __del__(self) -> None:
        # Not before: another thread may still read.
        self._response.close()
        self._connection.close()


def _is_open(sock: socket.socket) -> bool:
    """Returns whether an idle connection can be used: it has nothing to read, not even its end."""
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
    """Closes a connection if an exchange breaks: its rest must not be taken for the next answer."""
    try:
        yield
    except BaseException as error:
        connection.close()
        if isinstance(error, (OSError, http.client.HTTPException)):
            raise _broken(error, True) from None
        raise


def _broken(error: Exception, is_sent: bool) -> Broken:
    """Says what is wrong and, where that is known, what to do."""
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
        detail += ": if the server does not speak TLS, use http://"
    elif isinstance(error, http.client.HTTPException) and not isinstance(error, OSError):
        code, detail = "unreadable", "it is not HTTP: if the server speaks TLS, use https://"
    return Broken(code, detail, is_sent)


def encode(body: Mapping[str, Any]) -> bytes:
    """Writes JSON without padding, so that a meta that was read still fits when it is written."""
    text = json.dumps(body, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="backslashreplace")


def segment(text: str) -> str:
    """Quotes a text as one segment of a path."""
    return quote(text, safe="")
