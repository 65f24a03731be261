"""The access token and the certificates with which a client reaches its servers.

A client may reconnect long after these were rotated. So it checks the file of the access token for
each request, and the files of the certificates for each new connection (protocol H8).
"""

from __future__ import annotations

import os
import ssl
from typing import Callable

from ..encoding import is_visible_ascii
from .reload import Reloaded, read_file


def header_source(
    token: str | None, token_file: str | None, cluster_id: str | None
) -> Callable[[], dict[str, str]]:
    """Returns a function that returns the headers which every request needs."""
    current_token = _token_source(token, token_file)
    if cluster_id and not is_visible_ascii(cluster_id):
        raise ValueError(f"cluster_id must contain only visible ASCII, not {cluster_id!r}")

    def current_headers() -> dict[str, str]:
        headers = {}
        if bearer := current_token():
            headers["Authorization"] = f"Bearer {bearer}"
        if cluster_id:
            headers["Quorate-Cluster-Id"] = cluster_id
        return headers

    return current_headers


def _token_source(token: str | None, path: str | None) -> Callable[[], str | None]:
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
        text = read_file(absolute).strip().decode("latin-1")
        if not text or not is_visible_ascii(text):
            raise ValueError(f"{absolute} must contain one access token, in visible ASCII")
        return text

    return Reloaded([absolute], load).current


class TlsFiles:
    """The CA certificates that verify servers, and the client certificate, if any. Without `roots`,
    the client trusts the system's certificate authorities.
    """

    def __init__(self, roots: str | None, cert: str | None, key: str | None) -> None:
        roots_path = os.path.abspath(roots) if roots else None
        self._roots = Reloaded([roots_path] if roots_path else [], lambda: _load_roots(roots_path))
        #: The text of the CA file when a context was last requested.
        self._trusted = self._roots.current()

        #: The files of the client certificate and its key. One file may contain both.
        self._identity: list[str] = []
        if cert:
            self._identity = [os.path.abspath(path) for path in (cert, key) if path]

        # An encrypted key may prompt for its password now, but not in the background later.
        self._password: str | None = None
        self._context = Reloaded(self._identity, self._build)
        self._password = ""

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection."""
        trusted = self._roots.current()
        previous, self._trusted = self._trusted, trusted
        context = self._context.current()
        if trusted == previous:
            return context

        # The CA file has changed. Only a new context stops trusting the previous CA.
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

    # Only the comments of a PEM file can have characters other than ASCII.
    text = read_file(path).decode("ascii", errors="ignore")
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    return text
