"""Candidates of an election wait in a queue at the servers."""

import asyncio
import time

import quorate

from .servers import SOON, TTL, ClusterTest, in_thread
from .test_late_writes import Relay


class QueueTest(ClusterTest):
    def setUp(self):
        super().setUp()
        self.holder = self.closing(self.client().election(self.name, "first").try_now())

    def relayed_client(self):
        relay = self.closing(Relay(self.urls[0]))
        return self.closing(self.client(urls=[relay.url])), relay

    def waits(self, relay):
        return [text for text in relay.requests if "Quorate-Wait" in text]

    def enqueue(self, owner, ttl=600):
        """Returns once a candidate has repeated its request, and so has a place."""
        client, relay = self.relayed_client()
        future = in_thread(client.election(self.name, owner, ttl=ttl).campaign, SOON)
        self.until(f"{owner} has a place", lambda: len(self.waits(relay)) > 1)
        return future, relay

    def test_candidates_are_served_in_order_with_one_lease_and_no_watch(self):
        candidates = [self.enqueue(owner) for owner in "abcd"]
        holder = self.holder
        while candidates:
            self.assertFalse(any(future.done() for future, _ in candidates))
            token = holder.token
            holder.close()
            future, relay = candidates.pop(0)
            holder = self.closing(future.result(SOON))
            self.assertGreater(holder.token, token)
            targets = [text.partition("?")[0] for text in relay.requests]
            others = [text for text in targets if "PUT" not in text and "keepalive" not in text]
            self.assertEqual(others, ["POST /v1/cp/leases"])

    def test_a_wait_longer_than_the_ttl_ends_with_a_valid_lease(self):
        future, relay = self.enqueue("a", TTL)
        self.until("keep-alives", lambda: sum("keepalive" in text for text in relay.requests) > 3)
        self.holder.close()
        leader = self.closing(future.result(SOON))
        self.assertTrue(leader.holds(leader.entry))

    def test_a_candidate_keeps_its_place_after_a_broken_connection(self):
        first, relay = self.enqueue("a")
        second, _ = self.enqueue("b")
        relay.hold_next("PUT")
        self.until("the epoch is raised", lambda: 1 in relay.epochs("PUT"))
        self.holder.close()
        first.result(SOON).close()
        with second.result(SOON) as leader:
            self.assertEqual(relay.deliver(), "lease_expired")
            self.assertEqual(self.client().whereis(self.name), leader.entry)

    def test_a_candidate_that_has_given_up_blocks_no_successor(self):
        client, relay = self.relayed_client()
        began = time.monotonic()
        with self.assertRaisesRegex(TimeoutError, "was not free"):
            client.election(self.name, "timed out", ttl=600).campaign(0.5)
        self.assertGreaterEqual(time.monotonic() - began, 0.5)

        async def lead():
            async with client.election(self.name, "cancelled", ttl=600):
                self.fail("two leaders")

        async def cancel():
            known = len(self.waits(relay))
            task = asyncio.ensure_future(lead())
            while len(self.waits(relay)) < known + 2:
                await asyncio.sleep(0.01)
            task.cancel()

        asyncio.run(cancel())
        future, _ = self.enqueue("a")
        self.holder.close()
        future.result(SOON).close()

    def test_a_semaphore_with_a_limit_of_one_takes_its_turn_among_candidates(self):
        client, relay = self.relayed_client()
        permit = in_thread(client.semaphore(self.name, 1, ttl=600).acquire, SOON)
        self.until("the semaphore has a place", lambda: len(self.waits(relay)) > 1)
        later, _ = self.enqueue("a")
        self.holder.close()
        with permit.result(SOON):
            self.assertFalse(later.done())
        later.result(SOON).close()

    def test_a_candidate_that_gets_no_place_watches_the_name(self):
        client, relay = self.relayed_client()
        relay.has_queues = False
        future = in_thread(client.election(self.name, "a").campaign, SOON)
        self.until("a watch", lambda: any("/watch" in text for text in relay.requests))
        self.holder.close()
        self.assertIsInstance(self.closing(future.result(SOON)), quorate.Leader)
