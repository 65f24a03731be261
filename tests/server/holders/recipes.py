"""A worker that appends its fencing token to a file while it holds a permit or owns a shard."""

import contextlib
import os
import signal
import sys
import time

import quorate

client = quorate.Client(os.environ["QUORATE_ENDPOINTS"])
tokens = os.open(os.environ["HOLDERS_FILE"], os.O_WRONLY | os.O_APPEND)
ttl = float(os.environ["HOLDERS_TTL"])
worker = os.environ["HOLDERS_WORKER"]
# The injected bug: a worker that never checks whether it still holds anything.
is_careless = "HOLDERS_BUG" in os.environ


def use_semaphore():
    slots = client.semaphore("slots", 2, owner=worker, ttl=ttl)
    while True:
        with contextlib.suppress(quorate.LeaseLost), slots.permit() as permit:
            writes = 0
            while is_careless or (writes < 50 and permit.valid):
                os.write(tokens, f"permit {permit.token} {worker}\n".encode())
                writes += 1
                time.sleep(0.02)


def handle(shard):
    while is_careless or shard.valid:
        os.write(tokens, f"{shard.index} {shard.token} {worker}\n".encode())
        time.sleep(0.05)


def use_shards():
    client.shards("pool", 12, worker=worker, ttl=ttl).run(handle)


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
recipes = {"semaphore": use_semaphore, "shards": use_shards}
recipes[os.environ["HOLDERS_RECIPE"]]()
