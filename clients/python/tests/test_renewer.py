"""Leases share threads and requests, but one lease cannot hold up another."""

import asyncio
import threading
from unittest import mock

import quorate
from quorate.leases import renewal
from quorate.session import POOL_SIZE
from quorate.transport.request import Request

from .servers import SOON, TTL, ClusterTest


class RenewerTest(ClusterTest):
    def hang(self):
        """Returns a function that blocks until the end of the test."""
        free = threading.Event()
        self.addCleanup(free.set)
        return mock.Mock(side_effect=lambda *_: free.wait())

    def test_held_blocks_and_shards_need_no_threads(self):
        client = self.client()
        before = set(threading.enumerate())
        count = 20
        held = []

        def is_idle():
            return len(held) == 4 * count and len(set(threading.enumerate()) - before) < count

        async def hold(block, done):
            async with block:
                held.append(block)
                await done.wait()

        async def work(shard):
            held.append(shard)
            await shard.sleep_async()

        async def main():
            done = asyncio.Event()
            pool = client.shards(self.name, count)
            blocks = []
            for at in range(count):
                blocks.append(client.group(self.name).join(str(at)))
                blocks.append(client.election(f"{self.name}/{at}", "a"))
                blocks.append(client.semaphore(self.name, count).permit())
            tasks = asyncio.gather(pool.run_async(work), *[hold(one, done) for one in blocks])
            await asyncio.to_thread(self.until, "few threads hold everything", is_idle)
            done.set()
            pool.stop()
            await tasks

        asyncio.run(main())
        view = client.view(name_prefixes=[self.name], group_prefixes=[self.name])
        self.assertEqual(view.entries, [])

    def test_a_batch_has_a_result_for_each_lease_despite_slow_checks_and_callbacks(self):
        client, other = self.closing(self.client()), self.client()
        client.call_keep_alive = requests = mock.Mock(wraps=client.call_keep_alive)
        on_lost = self.hang()
        healthy, revoked, removed, slow = [
            client.election(f"{self.name}/{at}", "a", ttl=TTL, on_lost=on_lost).try_now()
            for at in range(4)
        ]
        # Leases share a batch only if they were last renewed at about the same time.
        for leader in [healthy, revoked, removed, slow]:
            leader._state.keep_alive_in(0)
        self.keep_alives(slow, 1)
        requests.reset_mock()

        hang, check_tokens = self.hang(), renewal._check_tokens

        def check_or_hang(lease, digest):
            return hang() if lease is slow._state else check_tokens(lease, digest)

        patch = mock.patch.object(renewal, "_check_tokens", check_or_hang)
        patch.start()
        self.addCleanup(patch.stop)
        other.call(Request("DELETE", f"leases/{revoked.id}"), bool)
        for leader in [removed, slow]:
            other.unregister(leader.entry.name, leader.token)

        self.until("all three are notified", lambda: on_lost.call_count == 3)
        self.keep_alives(healthy, 1)
        self.assertEqual((removed.lost.code, slow.lost.code), ("name_lost", "lease_expired"))
        self.assertIn("leases/keepalive", [call.args[0].path for call in requests.call_args_list])

    def test_a_hanging_keep_alive_does_not_delay_another_lease(self):
        client = self.closing(self.client())
        with mock.patch.object(client, "call_keep_alive", self.hang()) as hanging:
            client.lease(600)._state.keep_alive_in(0)
            self.until("the request hangs", lambda: hanging.called)
        self.keep_alives(client.lease(TTL), 1)

    def test_queued_joins_do_not_time_out_one_after_another(self):
        client = self.closing(quorate.Client("127.0.0.1:1", timeout=0.05))
        all_queued, call_timed = threading.Event(), client.call_timed

        def call_once_all_are_queued(*arguments):
            # A join that is queued after the latest failure rightly gets a request of its own.
            all_queued.wait(SOON)
            return call_timed(*arguments)

        client.call_timed = requests = mock.Mock(side_effect=call_once_all_are_queued)

        async def join(member):
            async with client.group(self.name).join(member) as membership:
                self.assertFalse(membership.joined)

        async def main():
            joins = asyncio.gather(*[join(str(at)) for at in range(500)])
            # Each task runs until it has queued its join, before this one continues.
            await asyncio.sleep(0)
            all_queued.set()
            await joins

        # Only the first attempts count, because only they delay the application.
        with mock.patch.object(quorate.Membership, "_queue_retry"):
            with mock.patch("quorate.recipes.group.log"):
                asyncio.run(asyncio.wait_for(main(), SOON))
        # The breaker opens after POOL_SIZE failures. Each other thread may have one more in flight.
        self.assertLess(requests.call_count, 2 * POOL_SIZE)
