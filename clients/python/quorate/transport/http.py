"""The client's side of HTTP/1.1 (RFC 9112), and server-sent events.

`http.client` can only block, and takes several times the CPU time of all the rest of a request.
"""

from __future__ import annotations

import contextlib
import math
import re
import socket
import time
from collections.abc import Mapping
from typing import Callable, NamedTuple

from ..runtime.steps import Steps, run
from .connection import TransportError, receive, transport_error

#: A stream is considered dead after this many silent seconds. The server sends data every 5 s.
QUIET_MAX = 8.0
#: Maximum size of a response's headers, and of the line that begins a chunk, in bytes.
HEAD_MAX = 65536

_TARGET = re.compile(r"[!-~]+")
_CONTROL = re.compile(r"[\0\r\n]")
_STATUS = re.compile(r"HTTP/1\.(\d) +([1-9]\d\d)\b")
_HEAD_END = re.compile(rb"\n\r?\n")
_LINE_END = re.compile(rb"\n")
_CHUNK_SIZE = re.compile(rb"[0-9a-fA-F]{1,16}\b")
_LENGTH = re.compile(r"[0-9]{1,18}")


def encode_request(method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Raises `ValueError` for an argument that would break out of its line."""
    if not _TARGET.fullmatch(path):
        raise ValueError(f"{path!r} must contain only visible ASCII: check the fencing token")

    head = f"{method} {path} HTTP/1.1\r\nAccept-Encoding: identity\r\n"
    for name, value in headers.items():
        if _CONTROL.search(value):
            raise ValueError(f"the value for the header {name} must be one line of text")
        head += f"{name}: {value}\r\n"
    if body or method in ("PUT", "POST"):
        head += f"Content-Length: {len(body)}\r\n"
    return f"{head}\r\n".encode("latin-1") + body


class ResponseReader:
    """Reads one response. Its steps raise `OSError`, or `TransportError` if it is not HTTP."""

    def __init__(self, sock: socket.socket, deadline: float) -> None:
        self.sock = sock
        self.deadline = deadline
        #: The longest wait for the next bytes, in seconds.
        self.quiet_max = math.inf
        self._buffer = b""
        self._is_persistent = False
        #: True while more chunks follow.
        self._is_chunked = False
        #: The unread bytes of the body or its current chunk. None if it ends with the connection.
        self._left: int | None = None

    def is_reusable(self) -> bool:
        """Returns true if another request may follow, now that the whole body has been read."""
        return self._is_persistent and self._left == 0 and not self._buffer

    def read_head(self) -> Steps[tuple[int, dict[str, str]]]:
        """Returns the status, and the headers with their names in lower case."""
        while True:
            # Another protocol may never send the empty line that ends the headers.
            self._buffer = self._buffer or (yield from self._receive())
            if not b"HTTP/".startswith(self._buffer[:5]):
                raise _not_http()
            first, *lines = (yield from self._read_until(_HEAD_END)).decode("latin-1").split("\n")
            if not (match := _STATUS.match(first)):
                raise _not_http()
            # An interim response precedes the real one.
            if (status := int(match[2])) >= 200:
                break

        headers = {}
        for line in lines:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()

        options = headers.get("connection", "").lower()
        self._is_persistent = "keep-alive" in options if match[1] == "0" else "close" not in options
        if status in (204, 304):
            self._left = 0
        elif headers.get("transfer-encoding", "").lower() == "chunked":
            self._is_chunked = True
        elif _LENGTH.fullmatch(headers.get("content-length", "")):
            self._left = int(headers["content-length"])
        return status, headers

    def read_body(self) -> Steps[bytes]:
        parts = []
        while part := (yield from self.read_part()):
            parts.append(part)
        return b"".join(parts)

    def read_part(self) -> Steps[bytes]:
        """Returns the next bytes of the body as soon as they arrive, or none at its end."""
        if self._is_chunked and not self._left:
            # A line break follows the data of the previous chunk.
            if self._left == 0 and (yield from self._read_until(_LINE_END)).strip():
                raise _not_http()
            if not (size := _CHUNK_SIZE.match((yield from self._read_until(_LINE_END)))):
                raise _not_http()
            self._left = int(size[0], 16)

            # The last chunk is empty, and is followed by trailers and an empty line.
            self._is_chunked = self._left > 0
            while not self._is_chunked and (yield from self._read_until(_LINE_END)).strip():
                pass

        if self._left == 0:
            return b""
        data = self._buffer or (yield from self._receive(may_end=self._left is None))
        part = data[: self._left]
        self._buffer = data[len(part) :]
        if self._left is not None:
            self._left -= len(part)
        return part

    def _read_until(self, end: re.Pattern[bytes]) -> Steps[bytes]:
        while not (match := end.search(self._buffer)):
            if len(self._buffer) > HEAD_MAX:
                raise _not_http()
            self._buffer += yield from self._receive()
        text, self._buffer = self._buffer[: match.start()], self._buffer[match.end() :]
        return text

    def _receive(self, may_end: bool = False) -> Steps[bytes]:
        data = yield from receive(self.sock, min(self.deadline, time.monotonic() + self.quiet_max))
        if not data and not may_end:
            raise ConnectionError("the server closed it before the end of its response")
        return data


def _not_http() -> TransportError:
    detail = "it is not HTTP: if the server uses TLS, use https://"
    return TransportError("unreadable", detail, is_sent=True)


class Download:
    """A response body that is still to be read. Dropping it closes its connection."""

    def __init__(self, reader: ResponseReader, release: Callable[[ResponseReader], None]) -> None:
        self._reader = reader
        #: Takes the connection back, and is None once it has.
        self._release: Callable[[ResponseReader], None] | None = release

    def read_part(self, deadline: float) -> Steps[bytes]:
        """Returns the next bytes, or none at the end. Raises `TransportError`."""
        self._reader.deadline = deadline
        try:
            part = yield from self._reader.read_part()
        except OSError as error:
            raise transport_error(error, is_sent=True) from None

        if not part and self._release:
            release, self._release = self._release, None
            release(self._reader)
        return part

    def close(self) -> None:
        if self._release:
            self._reader.sock.close()

    __del__ = close


class ServerEvent(NamedTuple):
    """One server-sent event. A heartbeat has an empty `kind`."""

    kind: str
    id: str | None
    data: str


class EventStream:
    """A response body that consists of server-sent events."""

    def __init__(self, reader: ResponseReader) -> None:
        self._reader = reader
        self._reader.quiet_max = QUIET_MAX
        self._buffer = bytearray()

    def read(self, deadline: float) -> ServerEvent:
        """Reads the next event, which consists of `field: value` lines and an empty line."""
        fields: dict[str, str] = {}
        data = []
        self._reader.deadline = deadline
        try:
            while True:
                # A comment has a value but no field, and is skipped.
                field, _, value = self._read_line().partition(":")
                if field == "data":
                    data.append(value.removeprefix(" "))
                elif field:
                    fields[field] = value.removeprefix(" ")
                elif not value:
                    break
        except BaseException as error:
            # A part of the event is lost, so nothing after it may be read.
            self._reader.sock.close()
            if isinstance(error, OSError):
                raise transport_error(error, is_sent=True) from None
            raise

        # The server's heartbeat is only a comment.
        if not data:
            return ServerEvent("", None, "")
        return ServerEvent(fields.get("event", ""), fields.get("id"), "\n".join(data))

    def _read_line(self) -> str:
        if self._reader.sock.fileno() < 0:
            raise ConnectionError("an earlier read was interrupted")

        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            self._buffer += run(self._reader.read_part())
            if len(self._buffer) == searched:
                raise ConnectionError("the server closed the stream")

        line = self._buffer[:end].decode(errors="replace").rstrip("\r")
        del self._buffer[: end + 1]
        return line

    def close(self) -> None:
        """Shuts down the stream, which interrupts a `read` in another thread."""
        with contextlib.suppress(OSError):
            self._reader.sock.shutdown(socket.SHUT_RDWR)

    def __del__(self) -> None:
        # `close` cannot do this, because another thread may still be reading.
        self._reader.sock.close()
