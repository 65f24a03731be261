"""The workloads of plain calls. Each function measures one round of one client."""

import asyncio
import contextlib
import functools
import random
import statistics
import time
import uuid
from collections.abc import Awaitable, Callable
from http.client import HTTPConnection
from pathlib import Path

import aetcd
from systems import HOST, ROUND_TRIP, Connection, Systems, post

CALLERS = 64
#: The number of leases that are renewed.
LEASES = 10_000
#: The TTL of leases that must not expire during a run, in seconds.
TTL = 3600
AsyncCall = Callable[[], Awaitable[object]]


def unique() -> str:
    return uuid.uuid4().hex


def timed(call: Callable[[], object]) -> float:
    """Returns the milliseconds of a call, which has to return a true value."""
    began = time.perf_counter()
    assert call()
    return 1000 * (time.perf_counter() - began)


def in_turn(call: Callable[[], object], seconds: float = 0.5) -> float:
    """Returns the mean milliseconds of calls in a loop, after a warm-up of the same length."""
    for _ in ("warm-up", "measurement"):
        began, count = time.perf_counter(), 0
        while time.perf_counter() - began < seconds:
            assert call()
            count += 1
    return 1000 * (time.perf_counter() - began) / count


async def concurrently(calls: list[AsyncCall], count: int) -> float:
    """Returns the milliseconds for `count` calls. Each function has a caller of its own."""

    async def caller(call: AsyncCall) -> None:
        for _ in remaining:
            assert await call()

    await asyncio.gather(*(call() for call in calls))
    remaining = iter(range(count))
    began = time.perf_counter()
    await asyncio.gather(*map(caller, calls))
    return 1000 * (time.perf_counter() - began)


def round_trips(call: Callable[[], object], undo: Callable[[], object] = lambda: None) -> float:
    """Returns the mean round trips of lone calls, at random times between the heartbeats."""
    times = []
    for _ in range(9):
        time.sleep(random.uniform(0, ROUND_TRIP))
        times.append(timed(call))
        undo()
    # The first call has to connect.
    return statistics.mean(times[1:]) / 1000 / ROUND_TRIP


# Renewals


def renew_session(agent: str) -> float:
    session = post(f"{agent}/v1/session/create", {"TTL": "60s"}, "PUT")["ID"]
    with contextlib.closing(HTTPConnection(agent.removeprefix("http://"))) as connection:

        def renew() -> bool:
            connection.request("PUT", f"/v1/session/renew/{session}")
            return session.encode() in connection.getresponse().read()

        return in_turn(renew)


@functools.cache
def quorate_leases(systems: Systems, count: int) -> list[str]:
    ids = [unique() for _ in range(count)]
    unused = iter(ids)

    def request() -> tuple[str, object]:
        return "/v1/cp/leases", {"lease": next(unused), "ttl_ms": 1000 * TTL}

    callers = min(CALLERS, count)
    systems.run(over_http(systems.quorate.port, request, callers, count - callers))
    return ids


async def over_http(
    port: int, request: Callable[[], tuple[str, object]], callers: int, count: int
) -> float:
    """Like `concurrently`, for `POST` requests."""

    async def call(connection: Connection) -> bytes:
        return await connection.send("POST", *request())

    connections = [await Connection.open(port) for _ in range(callers)]
    figure = await concurrently([functools.partial(call, each) for each in connections], count)
    for connection in connections:
        connection.writer.close()
    return figure


def renew_quorate(systems: Systems, callers: int, leases: int, count: int) -> float:
    ids = quorate_leases(systems, leases)

    def request() -> tuple[str, object]:
        return f"/v1/cp/leases/{random.choice(ids)}/keepalive", {}

    return systems.run(over_http(systems.quorate.port, request, callers, count))


@functools.cache
def etcd_leases(systems: Systems, count: int) -> list[int]:
    async def grant() -> list[int]:
        ids: list[int] = []
        async with aetcd.Client(HOST, systems.etcd.port) as client:
            # etcd rejects requests while thousands of them wait to be applied.
            while missing := min(CALLERS, count - len(ids)):
                leases = await asyncio.gather(*(client.lease(TTL) for _ in range(missing)))
                ids += [lease.id for lease in leases]
        return ids

    return systems.run(grant())


def renew_etcd(systems: Systems, callers: int, leases: int, count: int) -> float:
    """Each caller has one stream of gRPC, which is etcd's cheapest way to renew."""
    ids = etcd_leases(systems, leases)

    async def measure() -> float:
        async with aetcd.Client(HOST, systems.etcd.port) as client:
            streams = [client.leasestub.LeaseKeepAlive() for _ in range(callers)]

            async def renew(index: int) -> bool:
                await streams[index].write(aetcd.rpc.LeaseKeepAliveRequest(ID=random.choice(ids)))
                return bool((await streams[index].read()).TTL > 0)

            return await concurrently([functools.partial(renew, i) for i in range(callers)], count)

    return systems.run(measure())


# Lookups and registrations


def look_up_quorate(systems: Systems) -> float:
    with systems.quorate.client() as client:
        name = client.register(unique(), "owner").name
        return in_turn(lambda: client.whereis(name))


def look_up_etcd(systems: Systems) -> float:
    with systems.etcd.client() as client:
        client.put("found", "owner")
        return in_turn(lambda: client.get("found")[0])


def look_up_zookeeper(systems: Systems) -> float:
    client = systems.zookeeper.client()
    path = client.create(f"/{unique()}", b"owner")
    # The JVM needs a longer warm-up.
    figure = in_turn(lambda: client.get(path)[0], seconds=1.5)
    client.stop()
    return figure


def await_quorate(systems: Systems, writes: bool) -> float:
    """Returns the microseconds per call."""
    with systems.quorate.client() as client:
        name = client.register(unique(), "owner").name

        def call() -> Awaitable[object]:
            result: Awaitable[object] = (
                client.register_async(unique(), "owner") if writes else client.whereis_async(name)
            )
            return result

        return systems.run(concurrently([call] * CALLERS, 5000)) / 5


def await_etcd(systems: Systems, writes: bool) -> float:
    async def measure() -> float:
        async with aetcd.Client(HOST, systems.etcd.port) as client:
            await client.put(b"found", b"owner")

            def call() -> Awaitable[object]:
                result: Awaitable[object] = (
                    client.put(unique().encode(), b"owner") if writes else client.get(b"found")
                )
                return result

            return await concurrently([call] * CALLERS, 5000) / 5

    return systems.run(measure())


def read_alone_quorate(systems: Systems) -> float:
    with systems.distant_quorate.client() as client:
        name = client.register(unique(), "owner").name
        return round_trips(lambda: client.whereis(name))


def read_alone_etcd(systems: Systems) -> float:
    with systems.distant_etcd.client() as client:
        client.put("found", "owner")
        return round_trips(lambda: client.get("found")[0])


# Watches


def watch_quorate(systems: Systems) -> float:
    name = unique()
    with systems.quorate.client() as client, client.watch(names=[name], initial=True) as watch:
        next(event for event in watch if event.kind == "synced")
        changes = (event for event in watch if event.changes)
        return in_turn(lambda: client.register(name, "a", meta={"n": unique()}) and next(changes))


def watch_etcd(systems: Systems) -> float:
    name = unique()
    with systems.etcd.client() as client:
        changes, cancel = client.watch(name)
        figure = in_turn(lambda: client.put(name, unique()) and next(changes))
        cancel()
        return figure


# Elixir


def in_elixir(systems: Systems, workload: str, size: int = 0) -> float:
    """Returns the milliseconds of a workload of `workloads.exs`."""
    url = systems.etcd.url if workload.startswith("etcd") else systems.quorate.url
    script = Path(__file__).with_name("workloads.exs")
    arguments = ["-pa", systems.elixir_library, script, workload, url, size]
    # Idle schedulers would otherwise spin on the cores that the servers need.
    env = {"ERL_FLAGS": "+sbwt none +sbwtdcpu none +sbwtdio none", "LC_ALL": "C.UTF-8"}
    return float(systems.box.run("elixir", *arguments, env=env).stdout.split()[-1])
