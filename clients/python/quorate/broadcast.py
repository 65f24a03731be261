"""Clean stops in `ap`, which go to all servers at once.

One server is not enough. Across a cut the others would list the entry until its lease runs out.
And a former lease may live on at a server that the client has left: its grants are the older ones,
and would take the names from their next holders at the heal.

- Nothing here moves the client. A server that does not know a former lease is not a bad one.
- A revoke ends only the grants of that lease. A token ends all grants of its holder that a server
  knows, also those of a twin (protocol A7). So no token is sent where a twin is listed.
- A server that has let a stop time out is not waited for until it answers again.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Callable, TypeVar

from . import background
from .answers import weight
from .bindings import Binding
from .connection import Endpoint, Request, segment
from .entry import Entry, Token
from .errors import Error

if TYPE_CHECKING:
    from .client import Client

T = TypeVar("T")
#: The most stops that are under way to a silent server. Each keeps a thread and a connection.
UNAWAITED_MAX = 8


class Broadcast:
    """One stop. All of its calls end within one timeout of the client."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._deadline = time.monotonic() + client.timeout

    def revoke(self, leases: list[str], bindings: list[Binding]) -> None:
        """Ends leases. A server that does not know a lease gets the tokens instead, and remembers
        their end until the heal: the server that has the lease may be out of the client's reach."""

        def revoke_at(server: Endpoint) -> None:
            requests = {lease: Request("DELETE", f"leases/{segment(lease)}") for lease in leases}
            unknown = {
                lease
                for lease, request in requests.items()
                if not self._ask(server, request, bool, unless="lease_unknown")
            }
            for binding in bindings:
                tokens = [token for token, lease in binding.tokens.items() if lease in unknown]
                if tokens and not self._has_twin(server, binding.path, binding.entry, leases):
                    self._end(server, binding.path, tokens)

        self._at_all(revoke_at)

    def has_twin(self, path: str, entry: Entry, leases: list[str]) -> bool:
        """Returns true if a server lists the entry's holder under none of these leases."""
        return any(self._at_all(lambda server: self._has_twin(server, path, entry, leases)))

    def end(self, path: str, token: Token, former: Iterable[Token]) -> bool:
        """Ends a grant and the former ones. Returns false if the grant had ended before."""
        tokens = [*dict.fromkeys([token, *former])]
        return any(self._at_all(lambda server: self._end(server, path, tokens)[0]))

    def _has_twin(self, server: Endpoint, path: str, entry: Entry, leases: list[str]) -> bool:
        request = Request("GET", f"{path}?include=hidden")
        listed = self._ask(server, request, Entry.read, unless="not_found")
        return listed is not None and listed.owner == entry.owner and listed.lease not in leases

    def _end(self, server: Endpoint, path: str, tokens: list[Token]) -> list[bool]:
        requests = [Request("DELETE", f"{path}?token={token}") for token in tokens]
        # A token from before a restart of all servers is stale.
        return [
            self._ask(server, request, lambda body: body["ended"], unless="token_stale") == "now"
            for request in requests
        ]

    def _ask(
        self, server: Endpoint, request: Request, read: Callable[[Any], T], unless: str
    ) -> T | None:
        """Returns a server's answer, or None if it refuses with the code `unless`."""
        try:
            return self._client.ask(server, request, read, self._deadline).get()
        except Error as error:
            if error.code == unless:
                return None
            if error.code == "timed_out":
                server.is_silent = True
            raise

    def _at_all(self, job: Callable[[Endpoint], T]) -> list[T]:
        """Returns the results of the servers that have done a job. Repeats it until one has."""
        endpoints = self._client.endpoints
        tries: Counter[Endpoint] = Counter()
        while True:
            # This waits for the addresses of a host that has none yet.
            endpoints.pick(tries, self._deadline)
            results, errors = self._round(job)
            if results:
                return results
            tries.update(endpoints.known())
            pause = endpoints.pause(tries)
            is_retryable = any(error.retryable for error in errors)
            if not is_retryable or time.monotonic() + pause >= self._deadline:
                first, *others = sorted(errors, key=weight, reverse=True)
                first.others = tuple(others)
                raise first
            time.sleep(pause)

    def _round(self, job: Callable[[Endpoint], T]) -> tuple[list[T], list[Error]]:
        results: list[T] = []
        errors: list[Error] = []

        def run(server: Endpoint) -> None:
            try:
                results.append(job(server))
            except Error as error:
                errors.append(error)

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
                # No thread can be started while the process ends.
                work()
        for thread in threads:
            thread.join()
        return [*results], [*errors]


def _start_unawaited(server: Endpoint, work: Callable[[], None]) -> None:
    server.unawaited = [thread for thread in server.unawaited if thread.is_alive()]
    if len(server.unawaited) < UNAWAITED_MAX:
        with contextlib.suppress(RuntimeError):
            thread = background.start("stop", work)
            server.unawaited.append(thread)
            background.finish_before_exit(thread)
