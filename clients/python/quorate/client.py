"""`Client`, the entry point for applications.

Its methods only send a single request, or create an object of the layers below. The base classes
do the rest: `Transport` fails over between servers, and `Session` stores what those objects share.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Iterable
from typing import Callable

from . import aio
from .batching import DELETIONS, LOOKUPS, REGISTRATIONS, Batcher, look_up_each
from .encoding import segment
from .entries import Entry, Guard, History, Meta, Token, check_not_empty, member_path, name_path
from .errors import LeaseLost
from .leases import ending
from .leases.block import InterruptedBlocks, acquire_or_release
from .leases.lease import DeferredLease, Lease
from .leases.renewer import Renewer
from .listing import Pages
from .recipes.config import Config
from .recipes.election import Election
from .recipes.group import Group
from .recipes.semaphore import Semaphore
from .recipes.shards.shards import RunningWorkers, Shards
from .runtime.steps import Steps, run
from .session import Session
from .transactions import Command, registration, transact
from .transport.access import Settings, TlsFiles, check_paths, complete_urls, header_source
from .transport.connection import Origin
from .transport.endpoints import Endpoints
from .transport.request import Request, register_command
from .transport.response import Health
from .watches.stream import Filters
from .watches.view import View
from .watches.watch import OpenWatches, Watch


class Client(Session):
    """A client for one cluster. It is thread-safe, and can be used after a fork.

    A request goes to the server that responded last. If that server cannot serve it, the client
    tries the other servers until `timeout` seconds have passed. A write that may have been applied
    is sent again only if its first attempt is harmless at any later time. In `ap`, the client also
    fails over from an unsure server if a better one is available.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        mode: str = "cp",
        timeout: float = 2.0,
        cluster_id: str | None = None,
        credential: str | Callable[[], str] | None = None,
        credential_file: str | None = None,
        tls_roots: str | None = None,
        tls_cert: str | None = None,
        tls_key: str | None = None,
    ) -> None:
        """Creates a client without connecting.

        `endpoints` is a list or a comma-separated string of `http://HOST:PORT` or
        `https://HOST:PORT`. Every address of a HOST counts as a server. With a `cluster_id`,
        servers of other clusters reject each request, and the client fails over.

        A bare `HOST:PORT` means https with a `tls_` argument, or with an access token if the host
        is another machine. `http://` together with a `tls_` argument is an error.

        `credential` is an access token, and `credential_file` is the path of one. The `tls_`
        arguments are paths of PEM files. Replacing a file is enough to rotate its content.

        `credential` may also be a function that returns the current access token. It is called now
        and for each request, in any thread or event loop, so it must not block. If a later call
        fails, the previous token stays in use.

        Without `endpoints`, the client takes the settings that it lacks from the variables of the
        commands: `QUORATE_ENDPOINTS`, `QUORATE_CLUSTER_ID`, `QUORATE_CREDENTIAL_FILE` or
        `QUORATE_CREDENTIAL`, `QUORATE_TLS_ROOTS`, and `QUORATE_TLS_CERT` with `QUORATE_TLS_KEY`. It
        ignores `QUORATE_MODE`, so that a variable never weakens a lock.
        """
        if mode not in ("cp", "ap"):
            raise ValueError(f"mode must be 'cp' or 'ap', not {mode!r}")
        if not 0 < timeout <= 24 * 60 * 60:
            raise ValueError(f"timeout must be more than 0 s and at most a day, not {timeout!r}")
        check_paths(
            credential_file=credential_file, tls_roots=tls_roots, tls_cert=tls_cert, tls_key=tls_key
        )

        listed = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints or ())
        given = Settings(
            listed, cluster_id, credential, credential_file, tls_roots, tls_cert, tls_key
        )
        settings = given if listed else given.with_variables()
        urls = [url.strip() for url in settings.endpoints if url.strip()]
        if not urls:
            advice = "pass endpoints, or omit them and set QUORATE_ENDPOINTS"
            raise ValueError(f"a client needs at least one endpoint: {advice}")
        headers = header_source(settings.credential, settings.credential_file, settings.cluster_id)

        has_token = bool(settings.credential or settings.credential_file)
        tls_files = (settings.tls_roots, settings.tls_cert, settings.tls_key)
        urls = complete_urls(urls, has_token, has_tls=any(tls_files))
        is_secure = any(url.startswith("https:") for url in urls)
        tls = TlsFiles(*tls_files) if is_secure else None

        origins = (Origin.parse(url, tls, headers) for url in urls)
        super().__init__(Endpoints(origins), mode, timeout)

    def __repr__(self) -> str:
        urls = ",".join(host.origin.url for host in self.endpoints.hosts)
        return f"Client({urls!r}, mode={self.mode!r})"

    def close(self) -> None:
        """Stops this process's workers, and closes its watches, memberships and leases.

        A lease whose `with` block is still running becomes invalid, but is kept alive until the
        block exits. Afterwards, creating a lease or a watch raises `RuntimeError`.
        """
        # Handlers may still need the client during their grace period.
        self._shared(RunningWorkers).stop_all()

        # The flag comes first. A lease or watch that is created concurrently either sees the flag,
        # or is found below.
        self._is_closed = True
        self._shared(OpenWatches).close_all()
        ending.close_with_client(self._shared(Renewer).leases())

        for endpoint in self.endpoints.known():
            endpoint.close_idle()

    async def aclose(self) -> None:
        """Like `close`, for asyncio. It also waits for the elections and permits of other tasks.
        After a cancellation, it continues in the background."""
        await aio.in_thread("close", self.close)
        await self._shared(InterruptedBlocks).wait_closed(self.timeout)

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
        guards: Iterable[Guard] | None = None,
        timeout: float | None = None,
    ) -> Entry:
        """Registers a name without a lease, so it stays until it is unregistered. Use
        `Lease.register` for a name that should expire when this process exits.

        With `if_match`, the entry must still have that `revision`. With `if_absent`, the name must
        not exist. Otherwise `Refused` is raised, with the code `revision_stale` or `name_exists`.
        In `cp`, all `guards` must hold, or else `GuardFailed` is raised. The writes that one of
        this client's names guards are applied in order, even after `OutcomeUnknown`.
        """
        command = register_command(
            name, owner, meta, takeover=takeover, if_match=if_match, if_absent=if_absent
        )
        return self.call(registration(self, command, guards), Entry.read, timeout)

    async def register_async(
        self,
        name: str,
        owner: str,
        *,
        meta: Meta | None = None,
        takeover: bool = False,
        if_match: str | None = None,
        if_absent: bool = False,
        guards: Iterable[Guard] | None = None,
        timeout: float | None = None,
    ) -> Entry:
        """Like `register`, for asyncio. After a cancellation, the outcome is unknown."""
        command = register_command(
            name, owner, meta, takeover=takeover, if_match=if_match, if_absent=if_absent
        )

        def alone(left: float) -> Steps[Entry]:
            request = registration(self, command, guards)
            return (yield from self.call_steps(request, Entry.read, left)).get()

        if guards is not None:
            return await self._run_async(alone(self._limit(timeout)))
        item = {"register": command}
        return await self._shared(Batcher).call(self, REGISTRATIONS, item, alone, timeout, name)

    def transact(
        self,
        commands: Iterable[Command],
        *,
        guards: Iterable[Guard] = (),
        timeout: float | None = None,
    ) -> list[Entry | bool]:
        """Applies up to 1,000 commands in order, all or none. Requires `cp`.

        Returns the entry of each `Register` and `Join`, and for each `Unregister` and `Leave`
        whether it has deleted one. Raises `GuardFailed` if a guard does not hold, and `Refused`
        with the index in `command` if a command is rejected. After `OutcomeUnknown`, read the
        entries instead of repeating the call.

        A lease of this client treats these commands like those of any other client.
        """
        return run(transact(self, commands, guards, timeout))

    async def transact_async(
        self,
        commands: Iterable[Command],
        *,
        guards: Iterable[Guard] = (),
        timeout: float | None = None,
    ) -> list[Entry | bool]:
        """Like `transact`, for asyncio. After a cancellation, the outcome is unknown."""
        return await self._run_async(transact(self, commands, guards, timeout))

    def history(self, name: str, *, timeout: float | None = None) -> History:
        """Returns who has held a name under a lease, and why that ended. Requires `cp`."""
        return self.call(Request("GET", f"{name_path(name)}/history"), History.read, timeout)

    async def history_async(self, name: str, *, timeout: float | None = None) -> History:
        """Like `history`, for asyncio."""
        request = Request("GET", f"{name_path(name)}/history")
        return (await self._run_async(self.call_steps(request, History.read, timeout))).get()

    def whereis(self, name: str, *, timeout: float | None = None) -> Entry | None:
        """Returns the entry of a name, if it has an owner."""
        return self.get(name_path(name), timeout)

    async def whereis_async(self, name: str, *, timeout: float | None = None) -> Entry | None:
        """Like `whereis`, for asyncio."""
        check_not_empty("a name", name)

        def alone(left: float) -> Steps[Entry | None]:
            return self.get_steps(name_path(name), left)

        return await self._shared(Batcher).call(self, LOOKUPS, name, alone, timeout)

    def whereis_each(
        self, names: Iterable[str], *, timeout: float | None = None
    ) -> list[Entry | None]:
        """Returns what `whereis` would for each name, in order, with one request for 1,000 names.
        Raises the error of the first name that cannot be read. The result is not a snapshot."""
        return run(look_up_each(self, _as_list(names), self._limit(timeout)))

    async def whereis_each_async(
        self, names: Iterable[str], *, timeout: float | None = None
    ) -> list[Entry | None]:
        """Like `whereis_each`, for asyncio."""
        return await self._run_async(look_up_each(self, _as_list(names), self._limit(timeout)))

    def unregister(self, name: str, token: Token) -> bool:
        """Deletes the registration with this fencing token, and never a later registration.

        Returns false if it was already gone. If one of this client's leases holds the name, that
        lease keeps its other entries.
        """
        return self._release(name_path(name), token)

    async def unregister_async(self, name: str, token: Token) -> bool:
        """Like `unregister`, for asyncio. After a cancellation, the outcome is unknown."""
        item = {"unregister": {"name": name, "token": str(token)}}
        return await self._release_async(name_path(name), token, item)

    def leave(self, group: str, member: str, token: Token) -> bool:
        """Deletes the membership with this fencing token, as `unregister` does for a name."""
        return self._release(member_path(group, member), token)

    async def leave_async(self, group: str, member: str, token: Token) -> bool:
        """Like `leave`, for asyncio. After a cancellation, the outcome is unknown."""
        item = {"leave": {"group": group, "member": member, "token": str(token)}}
        return await self._release_async(member_path(group, member), token, item)

    def _release(self, path: str, token: Token) -> bool:
        delete = self._take_from_lease(path, token)
        return delete() if delete else self.end(path, token)

    async def _release_async(self, path: str, token: Token, item: object) -> bool:
        # This deletion has to outlast a cancellation, or the lease would keep the entry alive.
        if delete := self._take_from_lease(path, token):
            return await aio.in_thread("release", delete)
        alone = functools.partial(self.end_steps, path, token)
        return await self._shared(Batcher).call(self, DELETIONS, item, alone, None, path)

    def _take_from_lease(self, path: str, token: Token) -> Callable[[], bool] | None:
        """If one of our leases holds the entry, keeps it from restoring the entry, and returns the
        function that deletes the entry."""
        for lease in self._shared(Renewer).leases():
            if binding := lease.forget(path, token):
                return functools.partial(ending.delete, lease, binding.entry, binding)
        return None

    def names(self, prefix: str = "", *, meta: bool = True) -> Pages:
        """Lists the names that begin with `prefix`, in byte order, with `for` or `async for`.

        In `cp`, the list shows one revision. The client's timeout applies anew to each 64 KiB of
        it. With `meta=False`, all metadata is omitted.
        """
        return Pages(self, f"names?prefix={segment(prefix)}", "names", meta)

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
        `ttl` seconds. `on_lost` is called in a separate thread as soon as the name may be lost, or
        the leader is asked to yield.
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


def _filters(
    names: Iterable[str],
    name_prefixes: Iterable[str],
    groups: Iterable[str],
    group_prefixes: Iterable[str],
) -> Filters:
    """Returns the query parameters of a watch."""
    selections = {
        "name": names,
        "name_prefix": name_prefixes,
        "group": groups,
        "group_prefix": group_prefixes,
    }

    filters = []
    for key, texts in selections.items():
        filters += [(key, text) for text in _as_list(texts)]
    return filters


def _as_list(texts: Iterable[str]) -> list[str]:
    # A single string counts as one item, and not as a sequence of characters.
    return [texts] if isinstance(texts, str) else list(texts)
