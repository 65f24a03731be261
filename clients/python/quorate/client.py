"""The client of a cluster: several servers, of which one answers."""

from __future__ import annotations

import itertools
import json
import random
import time
from collections.abc import Iterable, Iterator
from typing import Any, Callable, TypeVar

from .answers import failure, problem, weight
from .connection import Broken, Endpoint, Request, segment, tls_context
from .election import Election
from .entry import Entry, Meta, Token
from .errors import Error, LeaseLost, Refused
from .group import Group
from .lease import Lease
from .watch import Watch

T = TypeVar("T")
#: The longest that a server may be asked to take, in seconds.
SERVER_TIMEOUT_MAX = 30.0


class Client:
    """A client of the servers of one cluster. Any thread may use it, and a forked process too.

    A call goes to the server that answered last. If that one cannot help, the next one is asked,
    until `timeout` seconds have passed. A command that may have been applied is sent again only if
    that is safe.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        mode: str = "cp",
        timeout: float = 2.0,
        credential: str | None = None,
        tls_roots: str | None = None,
        tls_cert: str | None = None,
        tls_key: str | None = None,
    ) -> None:
        """`endpoints`: `http://HOST:PORT` or `https://HOST:PORT`, several separated by commas.
        `credential` is a token, and the other three are PEM files."""
        if mode not in ("cp", "ap"):
            raise ValueError(f"mode is 'cp' or 'ap', not {mode!r}")
        urls = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
        if not urls:
            raise ValueError("a client needs at least one endpoint")
        headers = {"Authorization": f"Bearer {credential}"} if credential else {}
        scheme = "https" if tls_roots else "http"
        urls = [url.strip() if "://" in url else f"{scheme}://{url.strip()}" for url in urls]
        is_secure = any(url.startswith("https:") for url in urls)
        tls = tls_context(tls_roots, tls_cert, tls_key) if is_secure else None
        self.endpoints = [Endpoint(url, tls, headers) for url in urls]
        self.mode = mode
        self.timeout = timeout
        #: The place of the server that answered last.
        self.preferred = 0

    def __repr__(self) -> str:
        return f"Client({','.join(server.url for server in self.endpoints)!r}, mode={self.mode!r})"

    def register(
        self,
        name: str,
        owner: str,
        *,
        meta: Meta | None = None,
        takeover: bool = False,
    ) -> Entry:
        """Registers a name until it is unregistered. `Lease.register` does it for as long as this
        process lives."""
        path = f"names/{segment(name)}" + ("?takeover=true" if takeover else "")
        body = {"owner": owner, "meta": meta or {}}
        return self.call(Request("PUT", path, body, is_repeatable=False), Entry.read)

    def whereis(self, name: str) -> Entry | None:
        """Returns the entry of a name, if it has an owner."""
        try:
            return self.call(Request("GET", f"names/{segment(name)}"), Entry.read)
        except Refused as error:
            if error.code == "not_found":
                return None
            raise

    def unregister(self, name: str, token: Token) -> bool:
        """Ends the registration with this token, and never a later one. Returns false if it had
        ended before."""
        request = Request("DELETE", f"names/{segment(name)}?token={token}")
        return self.call(request, lambda body: bool(body["ended"] == "now"))

    def names(self, prefix: str = "") -> Iterator[Entry]:
        """Lists the names that begin with `prefix`, in byte order."""
        return self.pages(f"names?prefix={segment(prefix)}", "names")

    def lease(self, ttl: float = 10.0) -> Lease:
        """Creates a lease that keeps itself alive."""
        return Lease(self, ttl)

    def election(
        self,
        name: str,
        owner: str,
        *,
        ttl: float = 10.0,
        meta: Meta | None = None,
        on_lost: Callable[[LeaseLost], object] | None = None,
    ) -> Election:
        """Returns a candidate for a name. If the leader dies, the next one leads after `ttl`
        seconds. `on_lost` is called in a thread of its own as soon as the name may be lost."""
        return Election(self, name, owner, ttl, meta, on_lost)

    def group(self, name: str) -> Group:
        """Returns a group, to join it or to see who is in it."""
        return Group(self, name)

    def watch(
        self,
        *,
        names: Iterable[str] = (),
        name_prefixes: Iterable[str] = (),
        groups: Iterable[str] = (),
        group_prefixes: Iterable[str] = (),
        initial: bool = False,
        position: str | None = None,
    ) -> Watch:
        """Watches these names and groups, or everything. `initial`: first their present state.
        `position`: first what changed since that `position` of another watch."""
        keys = {"name": names, "name_prefix": name_prefixes}
        keys.update({"group": groups, "group_prefix": group_prefixes})
        wanted = [
            (key, text)
            for key, texts in keys.items()
            for text in ([texts] if isinstance(texts, str) else texts)
        ]
        return Watch(self, wanted, initial, position)

    def pages(self, path: str, key: str) -> Iterator[Entry]:
        """Asks for one page of a list after the other."""

        def read(body: Any) -> tuple[list[Entry], str | None]:
            return [Entry.read(entry) for entry in body[key]], body["next"]

        after: str | None = ""
        while after is not None:
            page = Request("GET", f"{path}&limit=1000&after={segment(after)}")
            entries, after = self.call(page, read)
            yield from entries

    def call(self, request: Request, read: Callable[[Any], T], timeout: float | None = None) -> T:
        """Sends a request to one server after the other, until one gives an answer that counts.
        `read` takes its JSON apart."""
        deadline = time.monotonic() + (self.timeout if timeout is None else timeout)
        failed: dict[int, Error] = {}
        at = self.preferred
        for tries in itertools.count(1):
            try:
                value = self._ask(self.endpoints[at], request, read, deadline)
                self.preferred = at
                return value
            except Error as error:
                if isinstance(error, Refused) and not error.retryable:
                    raise
                failed[at] = max(failed.get(at, error), error, key=weight)
                wait = self.pause(tries)
                if not error.retryable or time.monotonic() + wait >= deadline:
                    break
            time.sleep(wait)
            at = (at + 1) % len(self.endpoints)
        # Once one try may have been applied, the whole call may have been.
        first, *others = sorted(failed.values(), key=weight, reverse=True)
        first.others = tuple(others)
        raise first

    def _ask(
        self, endpoint: Endpoint, request: Request, read: Callable[[Any], T], deadline: float
    ) -> T:
        """Sends a request to one server."""
        now = time.monotonic()
        left = deadline - now
        # A silent server must not use up the time in which another one would answer. But what may
        # not be sent twice has all the time there is, once it is sent.
        share = left / 2 if len(self.endpoints) > 1 and left > 0.2 else left
        whole = share if request.is_repeatable else left
        try:
            path = self.path(request.path, whole)
            answer = endpoint.send(request, path, now + share, now + whole)
        except Broken as broken:
            raise failure(request, broken, endpoint.url) from None
        if answer.status >= 300:
            raise problem(request, answer, endpoint.url)
        try:
            return read(json.loads(answer.body))
        except (ValueError, KeyError, TypeError) as error:
            unreadable = Broken("unreadable", f"status {answer.status}: {error!r}", True)
            raise failure(request, unreadable, endpoint.url) from None

    def path(self, path: str, timeout: float) -> str:
        """Completes a path. The server gets a slightly shorter timeout than the client, so the client
        still gets its answer."""
        timeout_ms = int(1000 * min(timeout - min(timeout / 10, 0.1), SERVER_TIMEOUT_MAX))
        separator = "&" if "?" in path else "?"
        return f"/v1/{self.mode}/{path}{separator}timeout_ms={max(timeout_ms, 1)}"

    def pause(self, tries: int) -> float:
        """Returns the pause after so many tries: none until every server was asked, then longer
        ones. They are random, so that clients that have lost one server do not meet at the next."""
        rounds = tries // len(self.endpoints)
        return min(0.01 * 2 ** min(rounds, 16), 0.5) * random.uniform(0.5, 1) if rounds else 0.0
