"""A worker that appends its fencing token to a file while it holds a permit or owns a shard."""

import asyncio
import contextlib
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import quorate

client = quorate.Client(os.environ["QUORATE_ENDPOINTS"])
tokens = os.open(os.environ["HOLDERS_FILE"], os.O_WRONLY | os.O_APPEND)
ttl = float(os.environ["HOLDERS_TTL"])
worker = os.environ["HOLDERS_WORKER"]
behaviour = os.environ["HOLDERS_HANDLER"]
# The injected bug: a worker that never checks whether it still holds anything.
is_careless = "HOLDERS_BUG" in os.environ


def use_semaphore():
    slots = client.semaphore("slots", int(os.environ["HOLDERS_LIMIT"]), owner=worker, ttl=ttl)
    while True:
        with contextlib.suppress(quorate.LeaseLost), slots.permit() as permit:
            writes = 0
            while is_careless or (writes < 50 and permit.valid):
                os.write(tokens, f"permit {permit.token} {worker}\n".encode())
                writes += 1
                time.sleep(0.02)


def should_work(shard):
    if behaviour == "fails":
        raise ConnectionError("the database password is wrong")
    return is_careless or behaviour == "hangs" or shard.valid


def record(shard):
    os.write(tokens, f"{shard.index} {shard.token} {worker}\n".encode())


def work(shard, steps):
    for _ in range(steps):
        record(shard)
        time.sleep(0.05)


def handle(shard):
    while should_work(shard):
        work(shard, 1)


async def handle_async(shard):
    while should_work(shard):
        if behaviour == "hangs":
            record(shard)
            await asyncio.sleep(0.05)
        else:
            # This job overlaps with the next owner, unless it gets a grace period.
            await asyncio.to_thread(work, shard, 10)


async def run_async(pool):
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(pool.count))
    loop.add_signal_handler(signal.SIGTERM, pool.stop)
    await pool.run_async(handle_async)


def use_shards():
    pool = client.shards("pool", int(os.environ["HOLDERS_SHARDS"]), worker=worker, ttl=ttl)
    try:
        if "HOLDERS_ASYNCIO" in os.environ:
            asyncio.run(run_async(pool))
        else:
            pool.run(handle)
    finally:
        if is_careless:
            signal.pause()


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
recipes = {"semaphore": use_semaphore, "shards": use_shards}
recipes[os.environ["HOLDERS_RECIPE"]]()
