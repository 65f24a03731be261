"""The Python program, with threads or asyncio. `Role` in programs.rs describes what it does."""

import asyncio
import contextlib
import itertools
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import quorate


def new_client():
    return quorate.Client(os.environ["QUORATE_ENDPOINTS"], mode=os.environ["QUORATE_MODE"])


client = new_client()
role = os.environ["HOLDERS_ROLE"]
name = os.environ["HOLDERS_NAME"]
worker = os.environ["HOLDERS_WORKER"]
ttl = float(os.environ["HOLDERS_TTL"])
count = int(os.environ["HOLDERS_COUNT"])
behaviour = os.environ["HOLDERS_BEHAVIOUR"]
is_careless = behaviour == "Careless"
file = os.open(os.environ.get("HOLDERS_FILE", os.devnull), os.O_WRONLY | os.O_APPEND)
group = client.group(name)


def record(resource, value):
    os.write(file, f"{resource} {value} {worker}\n".encode())


def blocks():
    """Yields one election or permit after the other."""
    while role == "Election":
        yield client.election(name, owner=worker, ttl=ttl)
    slots = client.semaphore(name, int(os.environ["HOLDERS_LIMIT"]), owner=worker, ttl=ttl)
    while True:
        yield slots.permit()


def steps(held):
    """Returns an iterator that ends when a leader or the holder of a permit has to stop."""
    is_endless = role == "Election" or is_careless
    planned = itertools.count() if is_endless else range(int(os.environ["HOLDERS_STEPS"]))
    return itertools.takewhile(lambda _: is_careless or held.valid, planned)


def hold():
    for block in blocks():
        with contextlib.suppress(quorate.LeaseLost), block as held:
            for _ in steps(held):
                record(name, held.token)
                time.sleep(0.02)


async def hold_async():
    for block in blocks():
        with contextlib.suppress(quorate.LeaseLost):
            async with block as held:
                for _ in steps(held):
                    record(name, held.token)
                    await asyncio.sleep(0.02)


def should_work(shard):
    if behaviour == "Fails":
        raise ConnectionError("the database password is wrong")
    return is_careless or behaviour == "Hangs" or shard.valid


def work(shard, lines):
    for _ in range(lines):
        record(shard.index, shard.token)
        time.sleep(0.05)


def handle(shard):
    while should_work(shard):
        work(shard, 1)


async def handle_async(shard):
    while should_work(shard):
        if behaviour == "Hangs":
            record(shard.index, shard.token)
            await asyncio.sleep(0.05)
        else:
            # This job overlaps with the next owner, unless it gets a grace period.
            await asyncio.to_thread(work, shard, 10)


def own_shards():
    try:
        options = {"ready_after": 0} if behaviour == "Hasty" else {}
        client.shards(name, count, worker=worker, ttl=ttl, **options).run(handle)
    finally:
        if is_careless:
            signal.pause()


async def own_shards_async():
    pool = client.shards(name, count, worker=worker, ttl=ttl)
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(count))
    loop.add_signal_handler(signal.SIGTERM, pool.stop)
    await pool.run_async(handle_async)


def stay_member():
    with group.join(worker, ttl=ttl) as member:
        for state in sys.stdin:
            member.set_meta({"state": state.strip()})


def join_and_leave():
    with client, ThreadPoolExecutor(16) as threads:
        _members = list(threads.map(lambda member: group.join(str(member), ttl=ttl), range(count)))
        input()
    signal.pause()


async def join_and_leave_async():
    async def visit(member):
        async with group.join(str(member), ttl=ttl):
            await line

    line = asyncio.create_task(asyncio.to_thread(input))
    await asyncio.gather(*map(visit, range(count)))
    signal.pause()


def register_names(lease):
    for index in range(count):
        lease.register(f"{name}/{index}", worker)


def own_names():
    with client.lease(ttl) as lease:
        register_names(lease)
        signal.pause()


async def own_names_async():
    async with client.lease(ttl) as lease:
        await asyncio.to_thread(register_names, lease)
        await asyncio.Event().wait()


def read():
    for members in group.watch():
        record("members", len(members))
        if behaviour == "Slow":
            time.sleep(0.2)


def list_members():
    for _ in sys.stdin:
        members = group.members()
        record("sure" if members.is_sure else "unsure", len(members))


def repeat(write):
    while True:
        with contextlib.suppress(quorate.Error):
            write()
            record("written", 0)
        time.sleep(0.05)


def write_name():
    repeat(lambda: client.register(name, worker))


def update():
    with client.lease(ttl) as lease:
        repeat(lambda: lease.join(name, worker))


async def update_async():
    async with client.lease(ttl) as lease:
        await asyncio.to_thread(repeat, lambda: lease.join(name, worker))


def serve():
    with group.join(worker, ttl=ttl):
        known = set()
        for entries in group.watch():
            members = {entry.member for entry in entries}
            for member in members ^ known:
                print("joined" if member in members else "left", member, flush=True)
            known = members


def attempt(step, key, call):
    try:
        result = call()
    except quorate.Error as error:
        print(f"{step}/{key}: {error!r}", flush=True)
        record(f"{step}/{key}", "unknown" if error.outcome == "unknown" else "failed")
        return None
    record(f"{step}/{key}", "ok")
    return result


def write_twice(key, line, lease, member):
    writes = os.environ["HOLDERS_WRITES"]
    write = {
        "Metadata": lambda state: lease.join(name, key, meta={"state": state}),
        "SetMeta": lambda state: member.set_meta({"state": state}),
        "Release": lambda state: lease.register(key, worker, meta={"state": state}),
    }[writes]
    lease.register(f"{key}.kept", worker)
    if writes != "Release":
        write("new")
    record(f"ready/{key}", "ok")
    line.wait()

    entry = attempt("first", key, lambda: write("up"))
    if writes == "Release":
        attempt("later", key, lambda: entry and lease.release(entry))
    else:
        attempt("later", key, lambda: write("draining"))
    threading.Event().wait()


def round_blocks(key):
    """Returns the lease of a new client, and its membership if the round needs one."""
    own = new_client()
    if os.environ["HOLDERS_WRITES"] == "SetMeta":
        return own.lease(ttl), own.group(name).join(key, ttl=ttl)
    return own.lease(ttl), contextlib.nullcontext()


def rewrite():
    def run_round(key):
        lease_block, member_block = round_blocks(key)
        with lease_block as lease, member_block as member:
            write_twice(key, line, lease, member)

    line = threading.Event()
    for key in os.environ["HOLDERS_KEYS"].split():
        threading.Thread(target=run_round, args=[key]).start()
    input()
    line.set()
    signal.pause()


async def rewrite_async():
    async def run_round(key):
        lease_block, member_block = round_blocks(key)
        async with lease_block as lease, member_block as member:
            await asyncio.to_thread(write_twice, key, line, lease, member)

    line = threading.Event()
    keys = os.environ["HOLDERS_KEYS"].split()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(keys) + 1))
    rounds = asyncio.gather(*map(run_round, keys))
    await asyncio.to_thread(input)
    line.set()
    await rounds


THREADS = {
    "Election": hold,
    "Semaphore": hold,
    "Shards": own_shards,
    "Member": stay_member,
    "Crowd": join_and_leave,
    "Owner": own_names,
    "Reader": read,
    "Lister": list_members,
    "Writer": write_name,
    "Updater": update,
    "Service": serve,
    "Rewriter": rewrite,
}
TASKS = {
    "Election": hold_async,
    "Semaphore": hold_async,
    "Shards": own_shards_async,
    "Crowd": join_and_leave_async,
    "Owner": own_names_async,
    "Writer": lambda: asyncio.to_thread(write_name),
    "Updater": update_async,
    "Rewriter": rewrite_async,
}

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
if os.environ["HOLDERS_PROGRAM"] == "asyncio":
    asyncio.run(TASKS[role]())
else:
    THREADS[role]()
