"""The access token and the certificates with which a client reaches its servers.

A client may reconnect long after these were rotated. So it checks the file of the access token for
each request, and the files of the certificates for each new connection (protocol H8).
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import logging
import os
import re
import ssl
import sys
from collections.abc import Iterator
from typing import Callable, NamedTuple, Union
from urllib.parse import urlsplit

from ..encoding import is_visible_ascii
from ..runtime.background import log
from .reload import Reloaded, read_text

_CERTIFICATE = re.compile(
    r"^-----BEGIN CERTIFICATE-----\n[A-Za-z0-9+/=\n]+-----END CERTIFICATE-----", re.MULTILINE
)
_SECRET = re.compile(r"-----BEGIN|quorate_[0-9a-fA-F]{64}|:.*@", re.DOTALL)
_ENCODED = re.compile(r"[A-Za-z0-9+/=_ \r\n-]{32,}")

#: An access token, or a function that returns the current one.
Credential = Union[str, Callable[[], str]]


class Settings(NamedTuple):
    """The arguments of `Client` for which the commands have variables."""

    endpoints: list[str]
    cluster_id: str | None
    credential: Credential | None
    credential_file: str | None
    tls_roots: str | None
    tls_cert: str | None
    tls_key: str | None

    def with_variables(self) -> Settings:
        """Fills the settings that were not given. Only a client without endpoints may call this, or
        it could send the access token of one cluster to another."""
        filled = self._replace(
            endpoints=(_variable("QUORATE_ENDPOINTS") or "").split(","),
            cluster_id=self.cluster_id or _variable("QUORATE_CLUSTER_ID"),
            tls_roots=self.tls_roots or _path_variable("QUORATE_TLS_ROOTS"),
        )

        if self.credential is None and self.credential_file is None:
            path = _path_variable("QUORATE_CREDENTIAL_FILE")
            token = None if path else _variable("QUORATE_CREDENTIAL")
            filled = filled._replace(credential=token, credential_file=path)

        identity = ("QUORATE_TLS_CERT", "QUORATE_TLS_KEY")
        if not self.tls_cert and not self.tls_key and all(map(_variable, identity)):
            cert, key = map(_path_variable, identity)
            filled = filled._replace(tls_cert=cert, tls_key=key)
        return filled


def _variable(name: str) -> str | None:
    """Returns a variable without the white space and byte order mark that a file may have added."""
    return os.environ.get(name, "").replace("\ufeff", "").strip() or None


def _path_variable(name: str) -> str | None:
    path = _variable(name)
    check_paths(**{name: path})
    return path


def _shown(text: str) -> str:
    """Returns a path or an address for an error, unless it may be a key, a token or a password."""
    # A path has a dot, or more slashes than base64 has.
    is_dense = "+" in text or "=" in text or text.count("/") * 20 < len(text)
    if _SECRET.search(text) or (_ENCODED.fullmatch(text) and is_dense):
        return "(a value that may be a secret)"
    return text


def check_paths(**paths: str | None) -> None:
    """Rejects an argument that names no file. It may be the content, which `open` would quote."""
    for name, path in paths.items():
        if path and not os.path.exists(path):
            reason = f"{name} must be the path of an existing file"
            raise FileNotFoundError(errno.ENOENT, reason, _shown(os.fsdecode(path)))


def complete_urls(urls: list[str], has_token: bool, has_tls: bool) -> list[str]:
    """Checks the endpoints, and adds the scheme to a bare address. An access token leaves this
    machine in clear text only if a URL says `http://`."""
    # This check comes first, because a comma in a password has split its URL.
    if any("@" in url for url in urls):
        raise ValueError("an endpoint must not contain a user or password: pass credential=")

    completed = []
    for url in urls:
        parts = urlsplit(url if "://" in url else f"//{url}")
        is_address = parts.path in ("", "/") and not parts.query and _shown(url) == url
        if parts.scheme not in ("", "http", "https") or not parts.hostname or not is_address:
            shown = _shown(re.sub(r"\?.*", "?…", url))
            raise ValueError(f"{shown!r} is not http://HOST:PORT or https://HOST:PORT")
        if parts.scheme == "http" and has_tls:
            ignored = "the tls_ arguments or QUORATE_TLS_ variables"
            raise ValueError(f"{url} would ignore {ignored}: write https://, or omit them")

        needs_tls = has_tls or (has_token and not _is_loopback(parts.hostname))
        scheme = parts.scheme or ("https" if needs_tls else "http")
        completed.append(f"{scheme}://{parts.netloc}")
    return completed


def _is_loopback(host: str) -> bool:
    """Returns whether a host is this machine. DNS is not asked, because its answer may change."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def header_source(
    token: Credential | None, token_file: str | None, cluster_id: str | None
) -> Callable[[], dict[str, str]]:
    """Returns a function that returns the headers which every request needs."""
    current_token = _token_source(token, token_file)
    if cluster_id and not is_visible_ascii(cluster_id):
        raise ValueError("cluster_id must contain only visible ASCII")

    def current_headers() -> dict[str, str]:
        headers = {}
        if bearer := current_token():
            headers["Authorization"] = f"Bearer {bearer}"
        if cluster_id:
            headers["Quorate-Cluster-Id"] = cluster_id
        return headers

    return current_headers


def _token_source(token: Credential | None, path: str | None) -> Callable[[], str | None]:
    """Returns a function that returns the current access token, if there is one."""
    if token and path:
        raise ValueError("pass either credential or credential_file, not both")
    if callable(token):
        return _SuppliedToken(token).current
    if not path:
        fixed = token and _parse_token(token, "credential")
        return lambda: fixed

    # The process may change its working directory later.
    absolute = os.path.abspath(path)
    return Reloaded([absolute], lambda: _parse_token(read_text(absolute), absolute)).current


class _SuppliedToken:
    """The access token from the application's function. As with a file, only the first call passes
    its error on, because a short outage of a secret store must not cost the leases."""

    def __init__(self, source: Callable[[], str]) -> None:
        self._source = source
        self._is_failing = False
        self._token = self._ask()

    def current(self) -> str:
        try:
            self._token = self._ask()
            self._is_failing = False
        except Exception as error:
            if not self._is_failing:
                # The message of the error may quote a secret.
                problem = f"its source has failed with {type(error).__name__}"
                log(logging.WARNING, f"The previous access token stays in use, because {problem}.")
            self._is_failing = True
        return self._token

    def _ask(self) -> str:
        return _parse_token(self._source(), "the result of credential()")


def _parse_token(text: object, origin: str) -> str:
    token = text.strip().strip("\ufeff") if isinstance(text, str) else ""
    if not token or not is_visible_ascii(token):
        raise ValueError(f"{origin} must contain one access token, in visible ASCII")
    return token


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
        if trusted == previous and isinstance(context, ssl.SSLContext):
            return context

        # Only a new context stops trusting the previous CA. One is also needed after gevent has
        # replaced the class, because the old class cannot wrap gevent's sockets.
        try:
            if all(map(os.path.isfile, self._identity)):
                context = self._context.value = self._build()
                return context
        except OSError:
            pass

        # Python loads a key only from a file, so the previous key exists only in its context. A
        # mismatched key must not hold back a new CA, which is therefore added to that context.
        if trusted != previous:
            context.load_verify_locations(cadata=trusted)
        return context

    def _build(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cadata=self._trusted)
        if self._trusted:
            # Python 3.13 requires extensions that many private CA certificates do not have.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self._identity:
            with _for_openssl(self._identity[0]) as cert, _for_openssl(self._identity[-1]) as key:
                context.load_cert_chain(cert, key, self._password)
        return context


def _normalize_pem(text: str) -> str:
    """Returns the text with each marker on a line of its own, and without comments."""
    # `cat` joins two markers if the first file has no final newline, and keeps byte order marks.
    text = text.replace("\ufeff", "").replace("----------BEGIN ", "-----\n-----BEGIN ")
    lines = (line.strip() for line in text.splitlines())
    return "".join(f"{line}\n" for line in lines if not line.startswith("#"))


@contextlib.contextmanager
def _for_openssl(path: str) -> Iterator[str]:
    """Yields a path at which OpenSSL finds a PEM file in the only form that it understands. That is
    a file in memory, which only Linux has, because a key must not be copied to a disk."""
    if sys.platform == "linux" and hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("pem"), "wb") as file:
            file.write(_normalize_pem(read_text(path)).encode())
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        yield path


def _load_roots(path: str | None) -> str | None:
    """Returns all certificates of a CA file, and fails rather than skip one."""
    if not path:
        return None

    text = _normalize_pem(read_text(path))

    # A marker in UTF-16 has zeros if it is read as UTF-8, and in the reverse case U+2D2D.
    found = _CERTIFICATE.findall(text)
    markers = re.findall("CERTIFICATE--|PKCS7--|\0|\u2d2d", text)
    if not found or len(markers) != 2 * len(found):
        raise ValueError(
            f"{path} must contain complete certificates in PEM form, in one encoding: "
            "write each one with `openssl x509`, and join them again"
        )

    roots = "\n".join(found)
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=roots)
    return roots
