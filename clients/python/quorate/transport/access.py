"""Access tokens and certificates that follow their files (protocol H8).

A file is read whenever it is used. If it has become unreadable or invalid, the client logs one
warning, and keeps the previous content. Nothing here takes a lock, which a fork could inherit.
"""

from __future__ import annotations

import logging
import os
import ssl
from typing import Callable, Generic, TypeVar

from ..runtime.background import log

T = TypeVar("T")


class _Reloaded(Generic[T]):
    """A value that `load` derives from some files, and derives again when they change."""

    def __init__(self, paths: list[str], load: Callable[[], T]) -> None:
        # A pipe, such as /dev/stdin, can be read only once.
        self._paths = paths if all(map(os.path.isfile, paths)) else []
        self._load = load
        self._contents = self._read()
        self.value = load()

    def _read(self) -> list[bytes | None]:
        return [_read_regular(path) for path in self._paths]

    def current(self) -> T:
        contents = self._read()
        known, self._contents = self._contents, contents
        if contents != known:
            try:
                if None in contents:
                    raise OSError(f"cannot read {self._paths[contents.index(None)]}")
                self.value = self._load()
            except (OSError, ValueError) as error:
                subject = f"The previous content of {' and '.join(self._paths)} stays in use"
                log(logging.WARNING, f"{subject} until you correct the new content: {error}")
        return self.value


def _read_regular(path: str) -> bytes | None:
    try:
        # Opening a pipe could block forever.
        return _read(path) if os.path.isfile(path) else None
    except OSError:
        return None


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def token_source(token: str | None, path: str | None) -> Callable[[], str | None]:
    """Returns a function that returns the current access token, if there is one."""
    if token and path:
        raise ValueError("pass either credential or credential_file, not both")
    if token and not (token.isascii() and token.isprintable()):
        # The error of http.client would print the access token.
        raise ValueError("credential must contain only printable ASCII: strip any line break")
    if not path:
        return lambda: token
    # The process may change its working directory later.
    absolute = os.path.abspath(path)

    def load() -> str:
        text = _read(absolute).strip().decode("latin-1")
        if not text or not all("!" <= character <= "~" for character in text):
            raise ValueError(f"{absolute} must contain one access token, in visible ASCII")
        return text

    return _Reloaded([absolute], load).current


class TlsFiles:
    """The CA certificates that verify servers, and the client certificate, if any. Without `roots`,
    the client trusts the system's certificate authorities.
    """

    def __init__(self, roots: str | None, cert: str | None, key: str | None) -> None:
        roots_path = os.path.abspath(roots) if roots else None
        self._roots = _Reloaded([roots_path] if roots_path else [], lambda: _load_roots(roots_path))
        self._trusted = self._roots.current()
        self._identity = [os.path.abspath(path) for path in (cert, key) if cert and path]
        # An encrypted key may prompt for its password now, but not in the background later.
        self._password: str | None = None
        self._context = _Reloaded(self._identity, self._build)
        self._password = ""

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection."""
        trusted = self._roots.current()
        known, self._trusted = self._trusted, trusted
        context = self._context.current()
        if trusted == known:
            return context
        try:
            if all(map(os.path.isfile, self._identity)):
                context = self._context.value = self._build()
                return context
        except OSError:
            pass
        # Python loads a key only from a file, so the previous key exists only in its context. A
        # mismatched key must not hold back a new CA, which is therefore added to that context.
        context.load_verify_locations(cadata=trusted)
        return context

    def _build(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cadata=self._trusted)
        if self._trusted:
            # Python 3.13 requires extensions that many private CA certificates do not have.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self._identity:
            context.load_cert_chain(self._identity[0], self._identity[-1], self._password)
        return context


def _load_roots(path: str | None) -> str | None:
    """Returns the text of a CA file, after checking that it is valid."""
    if not path:
        return None
    # Only comments can have other characters.
    text = _read(path).decode("ascii", errors="ignore")
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    return text
