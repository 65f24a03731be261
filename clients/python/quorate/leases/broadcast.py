"""Releases `ap` entries at all servers in parallel (protocol H4).

Releasing at one server is not enough. During a partition, the other servers would list the entry
until its lease expires. A former lease may also still be alive at a server that the client used
earlier. Its grants are older, so they would win against the next holders when the partition heals.

- A broadcast never causes a failover, because a healthy server may not know a former lease.
- Revoking a lease deletes only that lease's grants. Deleting by fencing token deletes all of the
  holder's grants that the server knows (protocol A7). That includes the grants of a *twin*, which
  is another process with the same owner or member id. So no fencing token is sent to a server that
  lists a twin.
- After a release has timed out at a server, the server counts as *silent* until it responds again.
  Later releases are still sent to it, but do not wait for it.
"""

from __future__ import annotations

import functools
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any, Callable, TypeVar

from ..entries import Entry, Token
from ..errors import Error
from ..runtime import background
from ..runtime.steps import run
from ..transport.backoff import backoff
from ..transport.endpoint import Endpoint
from ..transport.epoch import Epoch
from ..transport.request import Request
from ..transport.response import combine
from ..transport.transport import Transport
from .bindings import Binding
from .requests import revoke_request

T = TypeVar("T")
#: Maximum number of releases in flight to a silent server. Each uses a thread and a connection.
UNAWAITED_MAX = 8


class Broadcast:
    """One release. All its requests share one deadline."""

    def __init__(self, client: Transport, deadline: float) -> None:
        self._client = client
        self._deadline = deadline

    def revoke(self, epochs: list[Epoch], bindings: list[Binding]) -> None:
        """Revokes leases. If a server does not know a lease, deletes the entries there by fencing
        token, because the server that has the lease may be unreachable. The deletions spread when
        the partition heals.
        """
        self._on_all_servers(lambda server: self._revoke_at(server, epochs, bindings))

    def has_twin(self, path: str, entry: Entry, leases: list[str]) -> bool:
        """Returns true if any server lists the same holder under a lease not in `leases`."""
        found = self._on_all_servers(lambda server: self._has_twin_at(server, path, entry, leases))
        return any(found)

    def end(self, path: str, token: Token, former: Iterable[Token]) -> bool:
        """Deletes a grant and its predecessors. Returns false if the grant was already gone."""
        predecessors = [other for other in dict.fromkeys(former) if other != token]

        def end_all_at(server: Endpoint) -> bool:
            has_ended_now = self._end_at(server, path, token)
            for predecessor in predecessors:
                self._end_at(server, path, predecessor)
            return has_ended_now

        return any(self._on_all_servers(end_all_at))

    def _revoke_at(self, server: Endpoint, epochs: list[Epoch], bindings: list[Binding]) -> None:
        leases = [epoch.lease for epoch in epochs]
        unknown = set()
        for epoch in epochs:
            if not self._send(server, revoke_request(epoch), bool, unless="lease_unknown"):
                unknown.add(epoch.lease)

        for binding in bindings:
            tokens = [token for token, lease in binding.tokens.items() if lease in unknown]
            if tokens and not self._has_twin_at(server, binding.path, binding.entry, leases):
                for token in tokens:
                    self._end_at(server, binding.path, token)

    def _has_twin_at(self, server: Endpoint, path: str, entry: Entry, leases: list[str]) -> bool:
        request = Request("GET", f"{path}?include=hidden")
        listed = self._send(server, request, Entry.read, unless="not_found")
        return listed is not None and listed.owner == entry.owner and listed.lease not in leases

    def _end_at(self, server: Endpoint, path: str, token: Token) -> bool:
        request = Request("DELETE", f"{path}?token={token}")
        # A token from before a restart of all servers is stale.
        ended = self._send(server, request, lambda body: body["ended"], unless="token_stale")
        return ended == "now"

    def _send(
        self, server: Endpoint, request: Request, read: Callable[[Any], T], unless: str
    ) -> T | None:
        """Returns a server's result, or None if the request fails with the code `unless`."""
        try:
            return self._client.ask(server, request, read, self._deadline).get()
        except Error as error:
            if error.code == unless:
                return None
            if error.code == "timed_out":
                server.is_silent = True
            raise

    def _on_all_servers(self, job: Callable[[Endpoint], T]) -> list[T]:
        """Runs `job` for all servers, retrying until one succeeds. Returns the successes."""
        endpoints = self._client.endpoints
        tries: Counter[Endpoint] = Counter()
        while True:
            # Called only to wait for DNS if a host has not been resolved yet.
            run(endpoints.pick(tries, self._deadline))
            results, errors = self._round(job)
            if results:
                return results

            tries.update(endpoints.known())
            pause = backoff(endpoints.rounds(tries))
            is_retryable = any(error.retryable for error in errors)
            if not is_retryable or time.monotonic() + pause >= self._deadline:
                raise combine(errors)
            time.sleep(pause)

    def _round(self, job: Callable[[Endpoint], T]) -> tuple[list[T], list[Error]]:
        """Runs `job` once for each server, in parallel. Returns the results and the errors."""
        results: list[T] = []
        errors: list[Error] = []

        def run(server: Endpoint) -> None:
            try:
                results.append(job(server))
            except Error as error:
                errors.append(error)

        # If all servers are silent, wait for all of them.
        servers = sorted(self._client.endpoints.known(), key=lambda server: server.rank)
        awaited = [server for server in servers if not server.is_silent] or servers

        threads = []
        for server in servers:
            work = functools.partial(run, server)
            if server not in awaited:
                _start_unawaited(server, work)
                continue
            try:
                threads.append(background.start("stop", work))
            except RuntimeError:
                # Threads cannot be started during interpreter shutdown.
                work()

        for thread in threads:
            thread.join()
        # The threads that were not awaited may still append to the lists.
        return results.copy(), errors.copy()


def _start_unawaited(server: Endpoint, work: Callable[[], None]) -> None:
    """Starts the work for a silent server, unless too much is in flight there already."""
    server.unawaited = [thread for thread in server.unawaited if thread.is_alive()]
    if len(server.unawaited) >= UNAWAITED_MAX:
        return

    allow_exit = background.delay_exit()

    def run() -> None:
        try:
            work()
        finally:
            allow_exit()

    try:
        server.unawaited.append(background.start("stop", run))
    except RuntimeError:
        allow_exit()
