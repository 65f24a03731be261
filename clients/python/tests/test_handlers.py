"""An orderly stop is a signal, a grace period, and then force."""

import asyncio
import threading
import time

import quorate

from .servers import SOON, TTL, ClusterTest

STUCK = """
import asyncio, contextlib, sys, time, quorate
def thread(shard):
    pool.stop()
    time.sleep(600)
async def task(shard):
    pool.stop()
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
with quorate.Client(sys.argv[1]) as client:
    pool = client.shards(sys.argv[2] + "/%s", 1, ttl=600, grace=0)
    %s
"""


class HandlersTest(ClusterTest):
    def held(self):
        return [entry.name.removeprefix(self.name) for entry in self.client().names(self.name)]

    def test_a_handler_can_be_tested_with_a_constructed_shard(self):
        shard = quorate.Shard(3, 17)

        async def main():
            self.assertTrue(await shard.sleep_async(0))
            asyncio.get_running_loop().call_soon(shard.stop)
            self.assertFalse(await shard.sleep_async())

        asyncio.run(main())
        self.assertEqual((shard.token, shard.sleep(), shard.owned), (17, False, True))

    def test_a_thread_that_a_task_waits_for_ends_before_its_shard_is_released(self):
        pool = self.client().shards(self.name, 1, grace=SOON)
        owned = []

        def job(shard):
            pool.stop()
            time.sleep(0.4)
            owned.append(shard.owned)

        asyncio.run(pool.run_async(lambda shard: asyncio.to_thread(job, shard)))
        self.assertEqual((owned, self.held()), ([True], []))

    def test_a_task_whose_thread_outlasts_its_cancellation_or_timeout_is_stuck(self):
        finish = threading.Event()
        self.addCleanup(finish.set)

        async def run(name, wait):
            pool = self.client().shards(f"{self.name}/{name}", 1, grace=0)
            started = threading.Event()

            def job():
                started.set()
                finish.wait(SOON)

            async def work(_):
                thread = asyncio.ensure_future(asyncio.to_thread(job))
                await asyncio.to_thread(started.wait, SOON)
                await wait(pool, thread)

            with self.assertRaises(quorate.HandlerStuck):
                await pool.run_async(work)

        async def stop(pool, thread):
            pool.stop()
            await thread

        async def main():
            try:
                timed_out = run("b", lambda _, thread: asyncio.wait_for(thread, 0))
                await asyncio.gather(run("a", stop), timed_out)
                self.assertEqual(self.held(), ["/a/shards/0", "/b/shards/0"])
            finally:
                finish.set()

        asyncio.run(main())
        self.until("the shards are released", lambda: not self.held())

    def test_a_handler_that_asyncio_cancels_at_its_end_still_gets_the_grace_period(self):
        pool = self.client().shards(self.name, 1, grace=0.5)

        async def main():
            started = asyncio.Event()

            async def work(_):
                started.set()
                await asyncio.sleep(SOON)

            self.worker = asyncio.ensure_future(pool.run_async(work))
            await started.wait()
            return time.monotonic()

        ended = asyncio.run(main())
        self.assertGreaterEqual(time.monotonic() - ended, 0.5)
        self.assertEqual(self.held(), [])

    def test_a_worker_that_is_cancelled_repeatedly_still_waits_for_its_handlers(self):
        pool = self.client().shards(self.name, 1, grace=SOON)
        cancellations = []

        async def work(_):
            for _ in range(5):
                cancellations.append(self.worker.cancel())
                await asyncio.sleep(0.01)

        async def main():
            self.worker = asyncio.ensure_future(pool.run_async(work))
            await asyncio.wait([self.worker])

        asyncio.run(main())
        self.assertEqual(cancellations, [True] * 5)

    def test_a_loss_cancels_a_task_during_its_grace_period(self):
        client = self.client()
        pool = client.shards(self.name, 1, grace=600)
        finished = []

        async def work(shard):
            pool.stop()
            await shard.sleep_async()
            client.unregister(f"{self.name}/shards/0", shard.token)
            await asyncio.sleep(SOON)
            finished.append(shard)

        asyncio.run(pool.run_async(work))
        self.assertEqual(finished, [])

    def test_a_stuck_thread_keeps_only_its_own_shard_until_it_ends(self):
        client = self.client()
        pool = client.shards(self.name, 2, ttl=TTL, grace=0)
        started = threading.Barrier(2, action=pool.stop)
        finish = threading.Event()
        self.addCleanup(finish.set)
        stuck = []

        def work(shard):
            started.wait(SOON)
            if shard.index == 0:
                stuck.append(shard)
                finish.wait()

        with self.assertRaisesRegex(quorate.HandlerStuck, "shard 0"), client:
            pool.run(work)
        self.keep_alives(stuck[0]._lease, 1)
        self.assertEqual(self.held(), ["/shards/0"])
        finish.set()
        self.until("the shard is released", lambda: not self.held())

    def test_a_process_with_a_stuck_handler_exits_without_releasing_its_shard(self):
        runs = {"task": "asyncio.run(pool.run_async(task))", "thread": "pool.run(thread)"}
        for process in [self.process(STUCK % run, self.urls) for run in runs.items()]:
            self.assertIn("HandlerStuck", process.communicate(timeout=SOON)[1])
        self.assertEqual(self.held(), ["/task/shards/0", "/thread/shards/0"])
