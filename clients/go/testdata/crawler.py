"""The crawler of examples/crawler in Python, which shares its pool, permits and checkpoints."""

import contextlib
import os
import signal
import sys

import quorate

client = quorate.Client(os.environ["QUORATE_ENDPOINTS"])
fetches = client.semaphore("crawl/fetches", 4, owner="python")


def crawl(shard: quorate.Shard) -> None:
    name = f"crawl/checkpoints/{shard.index}"
    checkpoint = client.whereis(name)
    page = checkpoint.meta["page"] if checkpoint else 0

    while shard.valid:
        with contextlib.suppress(TimeoutError, quorate.OutcomeUnknown, quorate.NotApplied):
            with fetches.permit(timeout=2):
                os.write(2, f"python fetches page {page} of partition {shard.index}\n".encode())
                shard.sleep(0.1)
            page += 1
            client.register(name, "crawl", meta={"page": page}, guards=[shard.guard])


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with client:
    client.shards("crawl", 12, worker="python").run(crawl)
