"""A holder that is asked to yield stops in order, and the history says why each name has ended."""

import asyncio
import contextlib
import os
import queue
import subprocess
from unittest import mock

import quorate
from quorate.entries import name_path
from quorate.leases.renewer import Renewer
from quorate.transport.request import Request

from .servers import SOON, TTL, ClusterTest, in_thread, start_cluster
from .test_late_writes import LONG, Relay


class HolderTest(ClusterTest):
    def setUp(self):
        super().setUp()
        self.own = self.closing(self.client())
        self.other = self.closing(self.client())

    def ask_to_yield(self, name, query=""):
        """Also makes the keep-alives come early, so that a test can use a long TTL."""
        self.other.call(Request("POST", f"{name_path(name)}/yield{query}"), dict)
        for lease in self.own._shared(Renewer).leases():
            lease.keep_alive_in(0)

    def causes(self, name):
        return [grant.cause for grant in self.other.history(name).past]

    def save(self, holder):
        return self.own.register(f"{self.name}/checkpoint", "a", guards=[holder.guard])


class YieldTest(HolderTest):
    def test_a_leader_saves_a_checkpoint_and_only_then_does_the_next_one_start(self):
        reasons = queue.SimpleQueue()
        blocks = [
            self.own.election(self.name, "a", ttl=LONG, on_lost=reasons.put),
            self.own.semaphore(self.name, 1, ttl=LONG).permit(on_lost=reasons.put),
        ]
        # With a second lease, the keep-alives form a batch.
        bystander = self.closing(self.own.lease(LONG))
        for block in blocks:
            with self.assertRaises(quorate.LeaseLost) as raised, block as holder:
                successor = in_thread(self.other.election(self.name, "b").campaign, SOON)
                self.ask_to_yield(self.name)
                self.assertEqual(holder.wait_lost(SOON).code, "lease_yielded")
                self.assertEqual((holder.valid, holder.owned), (False, True))
                self.assertEqual(reasons.get(timeout=SOON).code, "lease_yielded")
                self.save(holder)
                self.assertFalse(successor.done())
            self.assertEqual((raised.exception.code, holder.owned), ("lease_yielded", False))
            successor.result(SOON).close()
        self.assertEqual(self.causes(self.name), ["intervention", "release"] * 2)
        self.assertEqual((bystander.valid, reasons.empty()), (True, True))

    def test_a_lease_may_update_its_entries_until_its_deadline_which_is_a_loss(self):
        lease = self.closing(self.own.lease(TTL))
        lease.register(self.name, "a")
        with mock.patch("quorate.leases.losses.end_process") as end_process:
            lease.when_lost(end_process)
        self.ask_to_yield(self.name)
        lease.wait_lost(SOON)

        self.assertEqual(lease.register(self.name, "a", meta={"row": 7}).meta, {"row": 7})
        self.assertRaises(quorate.Refused, lease.register, f"{self.name}/new", "a")
        end_process.assert_not_called()
        self.until("the deadline has come", lambda: end_process.called)
        self.assertEqual((lease.owned, lease.lost.code), (False, "lease_expired"))

    def test_a_body_may_stop_by_itself_and_is_otherwise_cancelled_before_its_deadline(self):
        async def check(leader):
            while leader.valid:
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.1)
            self.save(leader)

        async def never_check(leader):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(SOON)
            self.assertTrue(leader.owned)
            self.save(leader)

        async def lead(body, ttl):
            async with self.own.election(self.name, "a", ttl=ttl) as leader:
                self.ask_to_yield(self.name)
                await body(leader)
                ended.append(body)

        ended = []
        for body, ttl in [(check, LONG), (never_check, TTL)]:
            self.assertRaisesRegex(quorate.LeaseLost, "to yield", asyncio.run, lead(body, ttl))
        self.assertEqual(ended, [check, never_check])
        self.assertEqual(self.causes(self.name), ["intervention"] * 2)

    def test_one_of_several_permits_yields_to_a_waiter(self):
        semaphore = self.own.semaphore(self.name, 2, ttl=LONG)
        kept, asked = [self.closing(semaphore.acquire(SOON)) for _ in range(2)]
        waiter = in_thread(semaphore.acquire, SOON)
        self.ask_to_yield(self.name, f"?token={asked.token}")
        self.assertEqual(asked.wait_lost(SOON).code, "lease_yielded")
        self.assertEqual((kept.valid, asked.owned, waiter.done()), (True, True, False))
        asked.close()
        waiter.result(SOON).close()

    def test_a_handler_saves_a_checkpoint_and_its_worker_claims_the_shard_again(self):
        started, saved = queue.SimpleQueue(), []

        def handle(shard):
            started.put(shard)
            shard.sleep()
            saved.append((shard.owned, bool(self.save(shard))))

        async def handle_async(shard):
            started.put(shard)
            await shard.sleep_async()
            await asyncio.sleep(0.1)
            saved.append((shard.owned, bool(self.save(shard))))

        for run in [
            lambda pool: pool.run(handle),
            lambda pool: asyncio.run(pool.run_async(handle_async)),
        ]:
            pool = self.own.shards(self.name, 1, ttl=LONG, grace=SOON)
            with mock.patch("quorate.recipes.shards.run.log") as log:
                running = in_thread(run, pool)
                first = started.get(timeout=SOON)
                self.ask_to_yield(f"{self.name}/shards/0")
                self.assertGreater(started.get(timeout=SOON).token, first.token)
                pool.stop()
                running.result(SOON)
            log.assert_not_called()
        self.assertEqual(saved, [(True, True)] * 4)
        self.assertEqual(self.causes(f"{self.name}/shards/0"), ["intervention", "release"] * 2)


class HistoryTest(HolderTest):
    def test_a_cleanup_after_the_deadline_is_an_expiry_even_if_it_has_to_be_repeated(self):
        relay = self.closing(Relay(self.urls[0]))
        client = self.closing(self.client(urls=[relay.url]))

        for is_late, cause in [(False, "release"), (True, "expiry")]:
            lease = client.lease(LONG)
            entry, other = [lease.register(f"{self.name}/{cause}/{at}", "a") for at in range(2)]
            if is_late:
                # The servers still have the lease, as after an outage.
                lease._state.validity.until = 0

            def lose_request(_, lease=lease):
                lease._state.validity.until = 0

            lease.release(entry)
            relay.hold_next("DELETE", lose_request)
            lease.close()
            self.assertEqual([self.causes(entry.name), self.causes(other.name)], [[cause]] * 2)

    def test_a_name_that_lingers_says_so(self):
        body = {"ttl_ms": 1000 * LONG, "linger_ms": 1000 * LONG}
        lease = self.own.call(Request("POST", "leases", body), dict)["lease"]
        [held] = self.own.transact([quorate.Register(self.name, "a", lease=lease)])
        self.assertEqual((held.lingering, self.own.history(self.name).lingering), (False, None))
        self.assertEqual([entry.lingering for entry in self.own.names(self.name)], [False])

        self.own.call(Request("DELETE", f"leases/{lease}"), dict)
        entry = self.own.whereis(self.name)
        self.assertEqual((entry.lingering, "lingering" in repr(entry)), (True, True))
        self.assertEqual([*self.own.names(self.name)], [entry])
        history = self.own.history(self.name)
        self.assertEqual((history.current, history.lingering), (None, entry))
        self.own.unregister(self.name, entry.token)


class PermissionTest(ClusterTest):
    def endpoints(self):
        return start_cluster(self.addCleanup, 1).urls

    def credential(self, *arguments, admin=""):
        variables = {"QUORATE_ENDPOINTS": self.urls[0]}
        if admin:
            variables["QUORATE_CREDENTIAL"] = admin
        command = [os.environ["QUORATE_PROGRAM"], "credential", *arguments]
        done = subprocess.run(command, env=variables, check=True, capture_output=True, text=True)
        return done.stdout.strip()

    def test_a_waiter_that_loses_its_permission_fails_and_never_gets_the_name(self):
        admin = self.credential("create", "admin", "--admin")
        token = self.credential("create", "worker", "--write", self.name, admin=admin)
        holder = self.closing(quorate.Client(self.urls, credential=admin, timeout=SOON))
        client = self.closing(quorate.Client(self.urls, credential=token, timeout=SOON))

        def waiters():
            request = Request("GET", f"{name_path(self.name)}/description")
            return len(holder.call(request, dict)["waiters"])

        with (
            holder.election(self.name, "first"),
            mock.patch("quorate.leases.writes.QUEUE_WAIT_MAX", 0.2),
        ):
            waiting = [
                in_thread(client.election(self.name, "a", ttl=LONG).campaign),
                in_thread(client.semaphore(self.name, 1, ttl=LONG).acquire),
            ]
            self.until("both wait", lambda: waiters() == 2)
            self.credential("update", "worker", "--read", "other", admin=admin)
            self.assertEqual([each.exception(SOON).code for each in waiting], ["forbidden"] * 2)
            self.until("both have left", lambda: waiters() == 0)
        self.assertIsNone(holder.whereis(self.name))
        self.assertEqual(holder.group(f"{self.name}/waiters").members(), [])
