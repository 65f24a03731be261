"""The workloads of locks. Every one of them fails if two holders overlap.

A *handover* lasts from the moment at which a holder begins its release until the next holder runs.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import statistics
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import quorate
from calls import TTL, etcd_leases, quorate_leases, round_trips, unique
from harness import until
from systems import HOST, Connection, Etcd, Quorate, Systems

#: The seconds for which a holder works.
HOLD = 0.005
#: Returns a context manager that holds a lock once.
Lock = Callable[[], AbstractContextManager[object]]
#: Returns a new candidate's lock of a name, whose connection the stack closes.
Connect = Callable[[Systems, ExitStack, str], Lock]


def election(systems: Systems, stack: ExitStack, name: str) -> Lock:
    client = stack.enter_context(systems.quorate.client())
    return lambda: client.election(name, unique(), ttl=60)


def semaphore(limit: int) -> Connect:
    """The first candidate also keeps all permits but one, so that the last one acts as a lock."""
    names = set()

    def connect(systems: Systems, stack: ExitStack, name: str) -> Lock:
        client = stack.enter_context(systems.quorate.client())
        permit: Lock = client.semaphore(name, limit, ttl=60).permit
        if name not in names:
            names.add(name)
            for _ in range(limit - 1):
                stack.enter_context(permit())
        return permit

    return connect


def etcd_lock(systems: Systems, stack: ExitStack, name: str) -> Lock:
    client = stack.enter_context(systems.etcd.client())
    lease = client.lease(TTL)
    return lambda: _hold_in_etcd(client, name, lease.id)


@contextlib.contextmanager
def _hold_in_etcd(client: Any, name: str, lease: int) -> Iterator[None]:
    """Uses etcd's lock service, which queues. The lock of python-etcd3 wakes all waiters."""
    # The library lacks these messages. Each begins with a short string as its first field.
    varint = bytes(lease >> shift & 0x7F | (0x80 if shift < 63 else 0) for shift in range(0, 64, 7))
    key = f"{name}/{lease:x}"
    lock = client.channel.unary_unary("/v3lockpb.Lock/Lock")
    assert key.encode() in lock(b"\n%c%s\x10%s" % (len(name), name.encode(), varint))
    yield
    client.channel.unary_unary("/v3lockpb.Lock/Unlock")(b"\n%c%s" % (len(key), key.encode()))


def kazoo_lock(systems: Systems, stack: ExitStack, name: str) -> Lock:
    client = systems.zookeeper.client()
    stack.callback(client.close)
    stack.callback(client.stop)
    lock = client.Lock(f"/{name}")
    return lambda: lock


class Turn(NamedTuple):
    began: float
    ended: float
    #: The number of other turns that began while this holder waited.
    waited: int


def contend(
    systems: Systems,
    connect: Connect,
    waiters: int,
    handovers: int,
    queues_again: bool = True,
    work: Callable[[], object] = lambda: time.sleep(HOLD),
) -> list[Turn]:
    """Returns the first turns at a lock. Each candidate has a thread and a client of its own."""
    turns: list[Turn] = []
    asked = threading.Semaphore(0)

    def take_turn(lock: Lock, before: Callable[[], object] = lambda: None) -> None:
        known = len(turns)
        asked.release()
        with lock():
            began = time.perf_counter()
            before()
            if len(turns) <= handovers:
                work()
            turns.append(Turn(began, time.perf_counter(), len(turns) - known))

    def compete(lock: Lock) -> None:
        while len(turns) <= handovers:
            take_turn(lock)
            if not queues_again:
                break

    with ExitStack() as stack, ThreadPoolExecutor(waiters + 1) as pool:
        name = unique()
        first, *others = [connect(systems, stack, name) for _ in range(waiters + 1)]
        futures: list[Future[None]] = []

        def start_waiters() -> None:
            futures.extend(pool.submit(compete, lock) for lock in others)
            for _ in range(waiters + 1):
                asked.acquire()
            wait_until_idle()

        take_turn(first, start_waiters)
        if queues_again:
            compete(first)
        for future in futures:
            future.result()

    check_exclusion([(turn.began, turn.ended) for turn in turns])
    return turns[: handovers + 1]


def wait_until_idle() -> None:
    """Waits until the machine is mostly idle, and so all waiters are queued, for 10 s at most."""

    def ticks() -> tuple[int, int]:
        with open("/proc/stat") as file:
            counts = list(map(int, file.readline().split()[1:]))
        return counts[3], sum(counts)

    for _ in range(50):
        idle, total = ticks()
        time.sleep(0.2)
        idle_now, total_now = ticks()
        if idle_now - idle > 0.6 * (total_now - total):
            return


def check_exclusion(spans: list[tuple[float, float]]) -> None:
    for earlier, later in itertools.pairwise(sorted(spans)):
        assert earlier[1] <= later[0], f"two holders overlap: {earlier} and {later}"


def gaps(spans: list[tuple[float, float]]) -> list[float]:
    return [1000 * (later[0] - earlier[1]) for earlier, later in itertools.pairwise(spans)]


def handover(systems: Systems, connect: Connect, waiters: int) -> float:
    """Returns the median milliseconds of a handover, while former holders queue again."""
    turns = contend(systems, connect, waiters, handovers=50)
    return statistics.median(gaps([(turn.began, turn.ended) for turn in turns]))


def longest_wait(systems: Systems, connect: Connect, waiters: int) -> float:
    """Returns the most turns that a candidate waited for. In a fair queue, that is `waiters`."""
    return max(turn.waited for turn in contend(systems, connect, waiters, handovers=3 * waiters))


def log_entries(systems: Systems, connect: Connect, waiters: int) -> float:
    """Returns the mean log entries of a handover. Nobody queues again, which would add entries."""
    system = systems.etcd if connect is etcd_lock else systems.quorate
    indexes: list[int] = []
    handovers = min(waiters, 20)
    contend(systems, connect, waiters, handovers, False, lambda: indexes.append(system.log_index()))
    return (indexes[-1] - indexes[0]) / handovers


@contextlib.asynccontextmanager
async def _hold_over_http(
    system: Quorate | Etcd, connection: Connection, name: str, lease: str, limit: int | None
) -> AsyncIterator[None]:
    """Holds a lock, or with a `limit`, a permit of Quorate's semaphore. etcd has none."""
    if isinstance(system, Etcd):
        body = {"name": base64.b64encode(name.encode()).decode(), "lease": lease}
        key = json.loads(await connection.send("POST", "/v3/lock/lock", body))["key"]
        yield
        await connection.send("POST", "/v3/lock/unlock", {"key": key})
    else:
        path = f"/v1/cp/{'semaphores' if limit else 'names'}/{name}"
        waiter = {"owner": "owner", "lease": lease, **({"limit": limit} if limit else {})}
        await connection.send("PUT", path, waiter, "Quorate-Wait: 60000\r\n")
        yield
        await connection.send("DELETE", f"/v1/cp/leases/{lease}", None)


def loopback_bytes() -> int:
    """Returns the bytes that all processes of this machine have sent to each other."""
    return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())


def handover_over_http(
    systems: Systems, system: Quorate | Etcd, waiters: int, unit: str, limit: int | None = None
) -> float:
    """Returns the median `ms`, or the mean `bytes` or `log entries` of a handover among tasks.
    Thousands of threads would starve each other of the GIL. Nobody queues again."""
    create_leases = etcd_leases if isinstance(system, Etcd) else quorate_leases
    kept = limit - 1 if limit and isinstance(system, Quorate) else 0
    # A release may revoke its lease, so the cached leases do not fit.
    leases = list(map(str, create_leases.__wrapped__(systems, kept + waiters + 1)))
    name = unique()
    handovers = 20
    count = system.log_index if unit == "log entries" else loopback_bytes
    counts: list[int] = []
    spans: list[tuple[float, float]] = []

    async def take_turn(lease: str, may_release: asyncio.Event) -> None:
        connection = await Connection.open(system.port)
        with contextlib.closing(connection.writer):
            async with _hold_over_http(system, connection, name, lease, limit):
                began = time.perf_counter()
                await may_release.wait()
                if len(counts) <= handovers:
                    counts.append(count())
                    await asyncio.sleep(HOLD)
                spans.append((began, time.perf_counter()))

    async def until_quiet(seconds: float = 0.5) -> None:
        known = None
        while known != (known := system.log_index()):
            await asyncio.sleep(seconds)

    async def measure() -> None:
        # As in `semaphore`, all permits but one stay taken.
        never = asyncio.Event()
        keepers = [asyncio.ensure_future(take_turn(lease, never)) for lease in leases[:kept]]
        await until_quiet()

        all_queued = asyncio.Event()
        tasks = []
        for lease in leases[kept:]:
            tasks.append(asyncio.ensure_future(take_turn(lease, all_queued)))
            # A burst would overflow the listener's backlog, or the server's limit on requests.
            await asyncio.sleep(0.001)
            if len(tasks) % 50 == 0:
                await until_quiet(0.05)

        # A waiter's arrival is a log entry, which must not count as a part of a handover.
        await until_quiet()
        all_queued.set()

        # etcd's next lock would hang if thousands of waiters were cancelled, so all get their turn.
        await asyncio.gather(*tasks)
        for keeper in keepers:
            keeper.cancel()
        await asyncio.gather(*keepers, return_exceptions=True)

    systems.run(asyncio.wait_for(measure(), 120))
    check_exclusion(spans)
    if unit == "ms":
        return statistics.median(gaps(spans)[:handovers])
    return (counts[handovers] - counts[0]) / handovers


def command_handover(systems: Systems, system: Quorate | Etcd, waiters: int) -> float:
    """Like `handover`, from the end of a locked command until the start of the next one."""
    name = "etcdctl" if isinstance(system, Etcd) else "quorate"
    times: list[float] = []
    while len(times) < 10:
        log = systems.box.dir / unique()
        lock = [name, "lock", f"--endpoints={system.url}", log.name, "--", "bash", "-c"]
        work = f"a=$EPOCHREALTIME; sleep {HOLD}; echo $a $EPOCHREALTIME >>{log}"
        # The first holder waits for the deletion of a file.
        gate = f"touch {log}.held; while [ -e {log}.held ]; do sleep 0.1; done; {work}"

        processes = [systems.box.start(*lock, gate, env={"LC_ALL": "C"})]
        until("the lock is held", log.with_suffix(".held").exists, period=0.01)
        processes += [systems.box.start(*lock, work, env={"LC_ALL": "C"}) for _ in range(waiters)]
        wait_until_idle()
        log.with_suffix(".held").unlink()
        for process in processes:
            assert process.popen.wait(120) == 0, process.output()

        lines = map(str.split, log.read_text().splitlines())
        spans = [(float(began), float(ended)) for began, ended in lines]
        check_exclusion(spans)
        # The later handovers have far fewer waiters.
        times += gaps(spans)[: max(waiters // 2, 2)]
    return statistics.median(times)


def free_lock(lock: Lock) -> float:
    """Returns the round trips to acquire a lock that nobody holds."""
    with ExitStack() as held:
        return round_trips(lambda: [held.enter_context(lock())], held.close)


def free_quorate(systems: Systems, kind: str) -> float:
    name = unique()
    url = f"http://{HOST}:{systems.delays.to(systems.quorate.port)}"
    with quorate.Client(url) as client, client.lease(60) as lease:

        @contextlib.contextmanager
        def under_lease() -> Iterator[None]:
            entry = lease.register(name, "owner")
            yield
            lease.release(entry)

        locks: dict[str, Lock] = {
            "name": under_lease,
            "election": lambda: client.election(name, "owner"),
            "semaphore": client.semaphore(name, 1).permit,
        }
        return free_lock(locks[kind])


def free_etcd(systems: Systems, has_lease: bool) -> float:
    name = unique()
    with systems.etcd.client(systems.delays.to(systems.etcd.port)) as client:
        lease = client.lease(TTL)
        return free_lock(
            lambda: _hold_in_etcd(client, name, (lease if has_lease else client.lease(TTL)).id)
        )
