"""The client, which sends requests to a cluster and fails over between its servers."""

from __future__ import annotations

import contextlib
import json
import math
import socket
import time
from collections.abc import Iterable
from typing import Any, Callable, TypeVar

from . import aio
from .entries import Entry, Meta, Token, copy_meta, member_path, name_path
from .errors import Error, LeaseLost, NoAnswer, Refused
from .leases import ending as release
from .leases.block import GRACE, acquire_or_release
from .leases.lease import DeferredLease, Lease
from .leases.validity import now
from .listing import Pages
from .recipes.config import Config
from .recipes.election import Election
from .recipes.group import Group
from .recipes.semaphore import Semaphore
from .recipes.shards.run import Shards
from .resources import Resources
from .runtime.scheduling import PerProcess
from .transport.access import TlsFiles, token_source
from .transport.connection import Endpoint, Health, Origin, Request, TransportError, segment
from .transport.endpoints import Endpoints
from .transport.failover import Attempts
from .transport.hedge import Hedge
from .transport.response import LEASE_GONE, UNREADABLE, Reply, failure, problem
from .watches.view import View
from .watches.watch import Watch

T = TypeVar("T")
#: Maximum request timeout that a server accepts, in seconds.
SERVER_TIMEOUT_MAX = 30.0
#: The seconds that a keep-alive may take even if the client's timeout is shorter (protocol H10).
KEEP_ALIVE_TIMEOUT = 5.0
#: The longest wait for a keep-alive's response before the next server is asked too, in seconds.
HEDGE_DELAY_MAX = 1.0


class Client:
    """A client for one cluster. It is thread-safe, and can be used after a fork.

    A request goes to the server that responded last. If that server cannot serve it, the client
    tries the other servers until `timeout` seconds have passed. A write that may have been applied
    is retried only if it is idempotent. In `ap`, the client also fails over from an unsure server
    if a better one is available.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        mode: str = "cp",
        timeout: float = 2.0,
        cluster_id: str | None = None,
        credential: str | None = None,
        credential_file: str | None = None,
        tls_roots: str | None = None,
        tls_cert: str | None = None,
        tls_key: str | None = None,
    ) -> None:
        """Creates a client without connecting.

        `endpoints` is a list or a comma-separated string of `http://HOST:PORT` or
        `https://HOST:PORT`. Every address of a HOST counts as a server. With a `cluster_id`,
        servers of other clusters reject each request, and the client fails over.

        `credential` is an access token, and `credential_file` is the path of one. The `tls_`
        arguments are paths of PEM files. Replacing a file is enough to rotate its content.
        """
        if mode not in ("cp", "ap"):
            raise ValueError(f"mode must be 'cp' or 'ap', not {mode!r}")
        urls = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
        if not urls:
            raise ValueError("a client needs at least one endpoint")
        token = token_source(credential, credential_file)
        fixed_headers = {}
        if cluster_id:
            if not all("!" <= character <= "~" for character in cluster_id):
                raise ValueError(f"cluster_id must contain only visible ASCII, not {cluster_id!r}")
            fixed_headers["Quorate-Cluster-Id"] = cluster_id

        def headers() -> dict[str, str]:
            current = token()
            bearer = {"Authorization": f"Bearer {current}"} if current else {}
            return {**bearer, **fixed_headers}

        scheme = "https" if tls_roots else "http"
        urls = [url.strip() if "://" in url else f"{scheme}://{url.strip()}" for url in urls]
        is_secure = any(url.startswith("https:") for url in urls)
        tls = TlsFiles(tls_roots, tls_cert, tls_key) if is_secure else None
        self.endpoints = Endpoints(Origin.parse(url, tls, headers) for url in urls)
        self.mode = mode
        self.timeout = timeout
        self._resources = PerProcess(Resources)
        self._is_closed = False
        self._was_last_list_sure = True

    def __repr__(self) -> str:
        urls = ",".join(host.origin.url for host in self.endpoints.hosts)
        return f"Client({urls!r}, mode={self.mode!r})"

    def close(self) -> None:
        """Stops this process's workers, and closes its watches, memberships and leases.

        A lease whose `with` block is still running becomes invalid, but is kept alive until the
        block exits. Afterwards, creating a lease or a watch raises `RuntimeError`.
        """
        resources = self._resources.get()
        # Handlers may still need the client during their grace period.
        resources.stop_workers()
        self._is_closed = True
        resources.close()
        for endpoint in self.endpoints.known():
            endpoint.close_idle()

    async def aclose(self) -> None:
        """Like `close`, for asyncio. It also waits for the elections and permits of other tasks.
        After a cancellation, it continues in the background."""
        await aio.in_thread("close", self.close)
        deadline = time.monotonic() + GRACE + self.timeout
        for block in self._resources.get().interrupted.copy():
            await block.wait_closed(deadline - time.monotonic())

    def __enter__(self) -> Client:
        self._check_open()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Client:
        return self.__enter__()

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        # A coroutine that is being destroyed must not wait.
        if not isinstance(error, GeneratorExit):
            await self.aclose()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError(f"{self!r} is closed")

    @property
    def is_sure(self) -> bool:
        """False if the current server may be missing live entries, or no server has responded."""
        return self.endpoints.health() is Health.SURE

    def register(
        self,
        name: str,
        owner: str,
        *,
        meta: Meta | None = None,
        takeover: bool = False,
        if_match: str | None = None,
        if_absent: bool = False,
        timeout: float | None = None,
    ) -> Entry:
        """Registers a name without a lease, so it stays until it is unregistered. Use
        `Lease.register` for a name that should expire when this process exits.

        With `if_match`, the entry must still have that `revision`. With `if_absent`, the name must
        not exist. Otherwise `Refused` is raised, with the code `revision_stale` or `name_exists`.
        """
        path = name_path(name) + ("?takeover=true" if takeover else "")
        body = {"owner": owner, "meta": copy_meta(meta)}
        headers = {}
        if if_match is not None:
            headers["If-Match"] = f'"{if_match}"'
        if if_absent:
            headers["If-None-Match"] = "*"
        request = Request("PUT", path, body, headers, is_idempotent=False)
        return self.call(request, Entry.read, timeout)

    def whereis(self, name: str, *, timeout: float | None = None) -> Entry | None:
        """Returns the entry of a name, if it has an owner."""
        return self.get(name_path(name), timeout)

    def unregister(self, name: str, token: Token) -> bool:
        """Deletes the registration with this fencing token, and never a later registration.

        Returns false if it was already gone. If one of this client's leases holds the name, that
        lease keeps its other entries.
        """
        return self._release(name_path(name), token)

    def leave(self, group: str, member: str, token: Token) -> bool:
        """Deletes the membership with this fencing token, as `unregister` does for a name."""
        return self._release(member_path(group, member), token)

    def _release(self, path: str, token: Token) -> bool:
        for lease in self._resources.get().keeper.leases():
            binding = lease._forget(path, token)
            if binding:
                return release.delete(lease, binding.entry, binding)
        return self.end(path, token)

    def names(self, prefix: str = "") -> Pages:
        """Lists the names that begin with `prefix`, in byte order."""
        return Pages(self, f"names?prefix={segment(prefix)}", "names")

    def lease(self, ttl: float = 10.0) -> Lease:
        """Creates a lease that a background thread keeps alive. `ttl` is in seconds.

        This method does not block a running event loop. In that case, the lease is created by
        `async with`, or else by its first use, which blocks.
        """
        if aio.running_loop():
            return DeferredLease(self, ttl)
        return acquire_or_release(lambda stop: Lease(self, ttl, stop=stop), aio.Stop())

    def election(
        self,
        name: str,
        owner: str,
        *,
        ttl: float = 10.0,
        meta: Meta | None = None,
        on_lost: Callable[[LeaseLost], object] | None = None,
    ) -> Election:
        """Returns a candidate for a name. If the leader crashes, another candidate takes over after
        `ttl` seconds. `on_lost` is called in a separate thread as soon as the name may be lost.
        """
        return Election(self, name, owner, ttl, meta, on_lost)

    def group(self, name: str) -> Group:
        """Returns a handle for joining, listing and watching a group."""
        return Group(self, name)

    def semaphore(
        self, name: str, limit: int, *, owner: str | None = None, ttl: float = 10.0
    ) -> Semaphore:
        """Returns a fair semaphore with `limit` permits. `owner` labels this process in the
        registry, and is the host name by default. Requires `cp`."""
        return Semaphore(self, name, limit, owner or socket.gethostname(), ttl)

    def shards(
        self,
        pool: str,
        count: int,
        *,
        worker: str | None = None,
        ttl: float = 10.0,
        ready_after: float = 5.0,
        grace: float = 5.0,
    ) -> Shards:
        """Returns one worker of a pool that shares `count` shards. Requires `cp`.

        `worker` labels this process in the registry, and is the host name by default. Ready workers
        hand shards over to it `ready_after` seconds after it has joined. A handler has `grace`
        seconds to return once `shard.valid` is false.
        """
        return Shards(self, pool, count, worker or socket.gethostname(), ttl, ready_after, grace)

    def config(self, name: str) -> Config:
        """Returns the shared configuration that is stored under a name."""
        return Config(self, name)

    def view(
        self,
        *,
        names: Iterable[str] = (),
        name_prefixes: Iterable[str] = (),
        groups: Iterable[str] = (),
        group_prefixes: Iterable[str] = (),
    ) -> View:
        """Returns a local copy of these names and groups, or of everything, that stays current."""
        return View(self, _filters(names, name_prefixes, groups, group_prefixes))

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
        """Watches these names and groups, or everything if no filter is given.

        With `initial`, the watch starts with the current state. With the `position` of another
        watch, it starts with the changes since that position.
        """
        self._check_open()
        wanted = _filters(names, name_prefixes, groups, group_prefixes)
        return Watch(self, wanted, initial, position)

    def is_transient(self, error: Error) -> bool:
        """Returns true if a later attempt may succeed, if necessary with a new lease."""
        # Waiting does not help if every endpoint belongs to another cluster.
        codes = [cause.code for cause in (error, *error.others)]
        if codes.count("wrong_cluster") >= len(self.endpoints):
            return False
        return error.retryable or error.code in (*LEASE_GONE, "name_lost", "member_lost")

    def get(self, path: str, timeout: float | None = None) -> Entry | None:
        """Returns the entry at a path, if there is one."""
        try:
            return self.call(Request("GET", path), Entry.read, timeout)
        except Refused as error:
            if error.code == "not_found":
                return None
            raise

    def end(self, path: str, token: Token, timeout: float | None = None) -> bool:
        """Deletes the entry at a path. Returns false if it was already gone."""
        request = Request("DELETE", f"{path}?token={token}")
        return self.call(request, lambda body: bool(body["ended"] == "now"), timeout)

    def call(self, request: Request, read: Callable[[Any], T], timeout: float | None = None) -> T:
        """Sends a request to each server in turn until one returns a definite result. `read` parses
        the JSON body. `timeout` can shorten the client's timeout, but not extend it.
        """
        return self.call_timed(request, read, timeout).get()

    def call_timed(
        self, request: Request, read: Callable[[Any], T], timeout: float | None = None
    ) -> Reply[T]:
        """Like `call`, but includes the send time, and returns a rejection without raising."""
        deadline = time.monotonic() + min(self.timeout, math.inf if timeout is None else timeout)
        reply = self._send_with_failover(request, read, deadline)
        if reply.health < Health.SURE:
            # Only a read benefits from waiting for a better server. A write is already applied.
            wait = (deadline - time.monotonic()) / 2 if request.method == "GET" else 0
            if self.endpoints.find_better(Health.UNSURE, wait) and request.method == "GET":
                with contextlib.suppress(NoAnswer):
                    return self._send_with_failover(request, read, deadline)
        return reply

    def call_keep_alive(
        self, request: Request, read: Callable[[Any], T], timeout: float
    ) -> Reply[T]:
        """Sends a keep-alive, which may take longer than the client's timeout."""
        deadline = time.monotonic() + self._keep_alive_timeout(timeout)
        reply = self._send_with_failover(request, read, deadline)
        if reply.health < Health.SURE:
            self.endpoints.find_better(Health.UNSURE, 0)
        return reply

    def _keep_alive_timeout(self, remaining: float) -> float:
        return min(max(self.timeout, KEEP_ALIVE_TIMEOUT), remaining)

    def _send_with_failover(
        self, request: Request, read: Callable[[Any], T], deadline: float
    ) -> Reply[T]:
        """Tries each server in turn until the registry accepts or rejects the request."""
        attempts = Attempts(self.endpoints, request, deadline)
        delay_max = min(HEDGE_DELAY_MAX, self.timeout / 2) if request.is_keep_alive else math.inf
        hedge = Hedge(delay_max) if request.is_hedged else None
        longest = 0.0

        def accept(at: Endpoint, reply: Reply[T]) -> Reply[T]:
            attempts.agreement.accept()
            self.endpoints.mark_responded(at)
            if request.method != "GET":
                self.endpoints.write_time = now() - reply.sent
            return reply

        while True:
            at = attempts.next_server(lambda: bool(hedge and hedge.has_result()))
            began = time.monotonic()
            try:
                try:
                    attempts.agreement.probe(at, deadline)
                except TransportError as broken:
                    # The request itself has not been sent.
                    broken.is_sent = False
                    raise failure(request, broken, at.name) from None

                if hedge:
                    share = attempts.hedge_time()
                    return accept(*self._ask_hedged(hedge, at, request, read, share, deadline))
                return accept(at, self.ask(at, request, read, deadline))
            except Error as error:
                longest = max(longest, time.monotonic() - began)
                wait = attempts.retry_after(at, error)

            if wait is None:
                break
            time.sleep(wait)

        if hedge:
            for at, result in hedge.late_results():
                if not isinstance(result, Error):
                    return accept(at, result)
                attempts.record(at, result)
        else:
            self.endpoints.write_time = longest

        raise attempts.give_up()

    def ask(
        self, endpoint: Endpoint, request: Request, read: Callable[[Any], T], deadline: float
    ) -> Reply[T]:
        """Sends a request to one server, without changing the client's current server."""
        share = self.endpoints.cancel_deadline(deadline)
        # A non-idempotent request cannot be retried once sent, so it gets all the remaining time.
        whole = share if request.is_idempotent else deadline
        return self._exchange(endpoint, request, read, share, whole)

    def _ask_hedged(
        self,
        hedge: Hedge,
        at: Endpoint,
        request: Request,
        read: Callable[[Any], T],
        share: float,
        deadline: float,
    ) -> tuple[Endpoint, Reply[T]]:
        def send(until: float) -> Reply[T]:
            return self._exchange(at, request, read, until, until)

        try:
            return hedge.ask(at, send, share, deadline)
        except TransportError as late:
            raise failure(request, late, at.name) from None

    def _exchange(
        self,
        endpoint: Endpoint,
        request: Request,
        read: Callable[[Any], T],
        connect_by: float,
        deadline: float,
    ) -> Reply[T]:
        sent = now()
        try:
            path = self.path(request.path, deadline - time.monotonic())
            response = endpoint.send(request, path, connect_by, deadline)
        except TransportError as broken:
            raise failure(request, broken, endpoint.name) from None
        if response.status >= 300:
            error = problem(request, response, endpoint.name)
            if not isinstance(error, Refused):
                raise error
            endpoint.health = response.health
            return Reply(error, sent, response.health)
        endpoint.health = response.health
        try:
            return Reply(read(json.loads(response.body)), sent, response.health)
        except UNREADABLE as cause:
            unreadable = TransportError("unreadable", f"status {response.status}: {cause!r}", True)
            raise failure(request, unreadable, endpoint.name) from None

    def path(self, path: str, timeout: float) -> str:
        """Adds the API prefix and the timeout to a path. The server gets a slightly shorter timeout
        than the client, so that its response arrives before the client's deadline.
        """
        timeout_ms = int(1000 * min(timeout - min(timeout / 10, 0.1), SERVER_TIMEOUT_MAX))
        separator = "&" if "?" in path else "?"
        return f"/v1/{self.mode}/{path}{separator}timeout_ms={max(timeout_ms, 1)}"


def _filters(*selections: Iterable[str]) -> list[tuple[str, str]]:
    """Returns the query parameters of a watch."""
    return [
        (key, text)
        for key, texts in zip(["name", "name_prefix", "group", "group_prefix"], selections)
        for text in ([texts] if isinstance(texts, str) else texts)
    ]
