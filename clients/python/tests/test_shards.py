"""Workers share shards evenly, and no shard has two handlers."""

import asyncio
import threading

import quorate

from .servers import SOON, TTL, ClusterTest, in_thread


class ShardsTest(ClusterTest):
    def setUp(self):
        super().setUp()
        #: The worker of each running handler, by its shard.
        self.running = {}
        self.started = []
        self.overlaps = []
        self.addCleanup(lambda: self.assertEqual(self.overlaps, []))

    def start(self, worker, count, work=quorate.Shard.sleep, ttl=600, client=None):
        def handle(shard):
            self.overlaps += [other for other in [*self.running] if other.index == shard.index]
            self.started.append(shard)
            self.running[shard] = worker
            try:
                work(shard)
            finally:
                del self.running[shard]

        pool = (client or self.client()).shards(self.name, count, worker=worker, ttl=ttl)
        self.addCleanup(in_thread(pool.run, handle).result, SOON)
        self.addCleanup(pool.stop)
        return pool

    def wait_for(self, workers):
        self.until(workers, lambda: "".join(sorted(self.running.values())) == workers)

    def test_a_fifth_worker_moves_exactly_two_of_twelve_shards(self):
        for shares in ["aaaaaaaaaaaa", "aaaaaabbbbbb", "aaaabbbbcccc", "aaabbbcccddd"]:
            self.start(shares[-1], 12)
            self.wait_for(shares)
        self.started.clear()
        fifth = self.start("e", 12)
        self.wait_for("aaabbbccddee")
        self.assertEqual(len(self.started), 2)
        fifth.stop()
        self.wait_for("aaabbbcccddd")
        self.assertEqual(len(self.started), 4)

    def test_a_slow_handler_keeps_its_shard_and_delays_no_other(self):
        first, finish = threading.Lock(), threading.Event()

        def work(shard):
            shard.sleep()
            if first.acquire(blocking=False):
                finish.wait(SOON)

        self.start("a", 4, work)
        self.wait_for("aaaa")
        self.start("b", 4)
        self.wait_for("aaab")
        self.assertEqual([shard.owned for shard in self.running if not shard.valid], [True])
        finish.set()
        self.wait_for("aabb")

    def test_a_stopping_worker_gives_up_its_share_but_still_decides_the_count(self):
        finish = threading.Event()
        pool = self.start("a", 4, lambda shard: shard.sleep() if shard.index else finish.wait())
        self.addCleanup(finish.set)
        self.wait_for("aaaa")
        pool.stop()
        self.start("b", 4)
        self.wait_for("abbb")
        with self.assertRaisesRegex(quorate.Incompatible, "'a/.* 4 shards, not 3"):
            self.client().shards(self.name, 3).run(self.started.append)
        finish.set()
        self.wait_for("bbbb")

    def test_a_loss_or_a_crash_restarts_only_that_handler(self):
        first = threading.Lock()

        def work(shard):
            if shard.index == 0 and first.acquire(blocking=False):
                raise RuntimeError("a crash")
            shard.sleep()

        self.start("a", 3, work, TTL)
        self.until("all have started", lambda: len(self.started) >= 3)
        other = self.client()
        [member] = other.group(f"{self.name}/workers").members()
        other.leave(member.group, member.member, member.token)
        entry = other.whereis(f"{self.name}/shards/1")
        other.unregister(entry.name, entry.token)
        self.until("both have restarted", lambda: len(self.started) >= 5)
        self.assertEqual(sorted(shard.index for shard in self.started), [0, 0, 1, 1, 2])

    def test_a_disconnected_worker_stops_in_time_and_comes_back(self):
        proxy = self.proxies()[0]
        proxy.loses_response_to = b"PUT /v1/cp/names"
        self.start("a", 2, ttl=TTL, client=self.client(urls=[proxy.url]))
        self.wait_for("aa")
        proxy.freeze()
        self.start("b", 2)
        self.wait_for("bb")
        proxy.thaw()
        self.wait_for("ab")

    def test_a_misconfigured_worker_fails(self):
        self.start("a", 2)
        self.wait_for("aa")
        with self.assertRaisesRegex(quorate.Incompatible, "2 shards, not 3"):
            self.client().shards(self.name, 3).run(self.started.append)
        with self.assertRaisesRegex(quorate.Error, "malformed"):
            self.client().shards("x" * 1000, 3).run(self.started.append)
        self.assertRaises(ValueError, self.client("ap").shards, self.name, 2)
        self.assertEqual([shard.valid for shard in self.started], [True, True])

    def test_cancelled_handlers_clean_up_before_their_shards_are_released(self):
        client, cleaned = self.client(), []

        async def work(shard):
            self.running[shard] = "a"
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.15)
                cleaned.append(shard.owned)

        async def main():
            task = asyncio.ensure_future(client.shards(self.name, 2).run_async(work))
            await asyncio.to_thread(self.wait_for, "aa")
            task.cancel()
            await asyncio.wait([task], timeout=SOON)
            self.assertEqual((task.cancelled(), cleaned), (True, [True, True]))
            view = client.view(name_prefixes=[self.name], group_prefixes=[self.name])
            self.assertEqual(view.entries, [])

        asyncio.run(main())

    def test_a_signal_is_handled_even_if_it_does_not_interrupt_the_main_thread(self):
        prelude = (
            "import quorate, signal, sys, threading\n"
            "signal.signal(signal.SIGTERM, lambda *_: sys.exit())\n"
            "client, name = quorate.Client(sys.argv[1]), sys.argv[2]\n"
            "threading.Timer(0.3, signal.raise_signal, [signal.SIGTERM]).start()\n"
        )
        waits = ["client.shards(name, 1).run(quorate.Shard.sleep)", "[*client.group(name).watch()]"]
        for process in [self.process(prelude + wait, self.urls) for wait in waits]:
            self.assertEqual(process.wait(SOON), 0)
