"""Workers share shards evenly, and no shard has two handlers."""

import asyncio
import threading
from unittest import mock

import quorate
from quorate.transport.request import Request
from quorate.entries import entry_path

from .servers import SOON, TTL, ClusterTest, in_thread


class ShardsTest(ClusterTest):
    def setUp(self):
        super().setUp()
        #: The worker of each running handler, by its shard.
        self.running = {}
        self.started = []
        self.overlaps = []
        self.addCleanup(lambda: self.assertEqual(self.overlaps, []))

    def start(self, worker, count, work=quorate.Shard.sleep, ttl=600, client=None, ready_after=0):
        def handle(shard):
            self.overlaps += [other for other in [*self.running] if other.index == shard.index]
            self.started.append(shard)
            self.running[shard] = worker
            try:
                work(shard)
            finally:
                del self.running[shard]

        pool = (client or self.client()).shards(
            self.name, count, worker=worker, ttl=ttl, ready_after=ready_after, grace=SOON
        )
        self.addCleanup(in_thread(pool.run, handle).result, SOON)
        self.addCleanup(pool.stop)
        return pool

    def wait_for(self, workers):
        self.until(workers, lambda: "".join(sorted(self.running.values())) == workers)

    def member(self, worker, state):
        """Waits until a worker has this state, and returns its entry."""
        with self.client().group(f"{self.name}/workers").watch() as view:
            while (members := view.next(SOON)) is not None:
                for entry in members:
                    if entry.member.startswith(worker) and entry.meta.get("state") == state:
                        return entry
        self.fail(f"{worker} is not {state}")

    def test_a_starting_worker_gets_shards_only_while_nobody_is_ready(self):
        ready = self.start("a", 2)
        self.wait_for("aa")
        self.member("a", "ready")
        self.start("b", 2, ready_after=600)
        self.member("b", "starting")
        self.assertEqual([shard.sleep(0.1) for shard in self.started], [True, True])
        ready.stop()
        self.wait_for("bb")

    def test_a_worker_whose_handlers_all_fail_gives_up_its_share_and_its_place(self):
        broken = threading.Event()

        def work(shard):
            while not broken.is_set() and shard.sleep(0.02):
                pass

        self.start("a", 4, work)
        self.wait_for("aaaa")
        self.start("b", 4)
        self.wait_for("aabb")
        broken.set()
        self.wait_for("bbbb")
        self.assertGreater(self.member("a", "failing").token, self.member("b", "ready").token)

    def test_a_worker_corrects_metadata_that_a_delayed_write_has_restored(self):
        self.start("a", 1)
        entry = self.member("a", "ready")
        body = {"lease": entry.lease, "meta": {"shards": 1, "state": "starting"}}
        self.client().call(Request("PUT", entry_path(entry), body), bool)
        self.member("a", "ready")

    def test_another_count_stands_by_and_then_waits_for_the_last_old_handler(self):
        finish = threading.Event()
        old = self.start("a", 2, lambda shard: shard.sleep() if shard.index else finish.wait())
        self.addCleanup(finish.set)
        self.wait_for("aa")
        with self.assertLogs("quorate") as logs:
            self.start("b", 3)
            self.member("b", "standby")
            old.stop()
            self.member("b", "ready")
            self.until("it logs the conflict", lambda: "is waiting, because" in str(logs.output))
        self.assertEqual(str(logs.output).count("stands by"), 1)
        self.assertEqual(len(self.started), 2)
        finish.set()
        self.wait_for("bbb")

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

    def test_a_stopping_worker_gives_up_its_share(self):
        finish = threading.Event()
        pool = self.start("a", 4, lambda shard: shard.sleep() if shard.index else finish.wait())
        self.addCleanup(finish.set)
        self.wait_for("aaaa")
        pool.stop()
        self.start("b", 4)
        self.wait_for("abbb")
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
        with self.assertRaisesRegex(quorate.Error, "malformed"):
            self.client().shards("x" * 1000, 3).run(self.started.append)
        self.assertRaises(ValueError, self.client("ap").shards, self.name, 2)
        self.assertEqual([shard.valid for shard in self.started], [True, True])

    @mock.patch("quorate.recipes.shards.handlers.STUCK_MIN", SOON)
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
            task = asyncio.ensure_future(client.shards(self.name, 2, grace=0).run_async(work))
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
