"""Non-blocking sockets, with or without TLS.

A socket's timeout applies to each single read, so a server that trickles bytes could hold a request
forever. The sockets here have a deadline instead, which is a time of `time.monotonic`.

Every failure becomes a `TransportError`, which says whether the request may have been sent.
"""

from __future__ import annotations

import os
import socket
import ssl
import time
from collections.abc import Mapping
from typing import Any, Callable, NamedTuple
from urllib.parse import urlsplit

from ..runtime.steps import Steps, Wait
from .access import TlsFiles

#: The bytes that one read asks for. A whole TLS record fits, so no decrypted bytes stay behind in
#: the TLS library, where a wait for the socket would miss them.
RECEIVE_SIZE = 65536
#: The exceptions which mean that an operation has to be repeated once the socket is ready.
NOT_READY = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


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

    def authority(self) -> str:
        """Returns the host and port for the header `Host`, without the zone of an IPv6 address."""
        host = self.host.partition("%")[0].encode("idna").decode()
        host = f"[{host}]" if ":" in host else host
        # A proxy's rule for a host does not match the same host with its default port.
        default_port = 443 if self.url.startswith("https:") else 80
        return host if self.port == default_port else f"{host}:{self.port}"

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


def connect(origin: Origin, address: Address, deadline: float) -> Steps[socket.socket]:
    """Connects to one address of an origin, and completes the TLS handshake if there is one."""
    sock = None
    try:
        sock = socket.socket(address.family)
        sock.setblocking(False)
        # Requests are written in one piece, so Nagle's algorithm would only delay them.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            sock.connect(address.sockaddr)
        except BlockingIOError:
            while not Wait(0, writable=(sock.fileno(),)).block():
                yield _wait(sock, deadline, to_write=True)
            if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code)) from None

        if origin.tls:
            sock = origin.tls.context().wrap_socket(
                sock, server_hostname=origin.host, do_handshake_on_connect=False
            )
            yield from _shake_hands(sock, deadline)
        return sock
    except BaseException as error:
        if sock:
            sock.close()
        if isinstance(error, (OSError, UnicodeError)):
            raise transport_error(error, is_sent=False) from None
        raise


def _shake_hands(sock: ssl.SSLSocket, deadline: float) -> Steps[None]:
    while True:
        try:
            return sock.do_handshake()
        except NOT_READY as error:
            to_write = isinstance(error, ssl.SSLWantWriteError)
        yield _wait(sock, deadline, to_write)


def send(sock: socket.socket, data: bytes, deadline: float) -> Steps[None]:
    """Sends all of the data, or raises `OSError`."""
    unsent = memoryview(data)
    while unsent:
        try:
            unsent = unsent[sock.send(unsent) :]
            continue
        except NOT_READY as error:
            to_write = not isinstance(error, ssl.SSLWantReadError)
        yield _wait(sock, deadline, to_write)


def receive(sock: socket.socket, deadline: float) -> Steps[bytes]:
    """Returns the next bytes, which are empty at the end of the stream, or raises `OSError`."""
    to_write = False
    while True:
        yield _wait(sock, deadline, to_write)
        try:
            return sock.recv(RECEIVE_SIZE)
        except NOT_READY as error:
            to_write = isinstance(error, ssl.SSLWantWriteError)


def _wait(sock: socket.socket, deadline: float, to_write: bool) -> Wait:
    if time.monotonic() >= deadline:
        raise socket.timeout
    descriptors = (sock.fileno(),)
    return Wait(deadline, (), descriptors) if to_write else Wait(deadline, descriptors)


def is_reusable(sock: socket.socket) -> bool:
    """Returns true if neither data nor the end of the stream is pending on an idle connection."""
    try:
        sock.recv(1)
    except OSError as error:
        return isinstance(error, NOT_READY)
    return False


def transport_error(error: Exception, *, is_sent: bool) -> TransportError:
    """Converts a socket or TLS error, and adds advice for the common causes."""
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
    return TransportError(code, detail, is_sent)
