"""A semaphore grants at most its limit, in the order of arrival."""

import asyncio
import logging
from unittest import mock

import quorate
from quorate.encoding import segment
from quorate.recipes import admission

from .servers import SOON, TTL, ClusterTest, in_thread
from .test_late_writes import Relay, fails


class SemaphoreTest(ClusterTest):
    def semaphore(self, limit, ttl=600):
        return self.client().semaphore(self.name, limit, ttl=ttl)

    def queue(self):
        members = self.client().group(f"{self.name}/waiters").members()
        return sorted(members, key=lambda entry: entry.token)

    def enqueue(self, semaphore):
        before = len(self.queue())
        waiter = in_thread(semaphore.acquire, SOON)
        self.until("the waiter has joined", lambda: len(self.queue()) > before)
        return waiter

    def remove(self, entry):
        self.client().leave(entry.group, entry.member, entry.token)

    def test_waiters_are_served_in_order_up_to_the_limit(self):
        semaphore = self.semaphore(2)
        self.closing(semaphore.acquire(0))
        permit = semaphore.acquire(0)
        self.assertRaises(TimeoutError, semaphore.acquire, 0)
        self.assertRaises(TimeoutError, semaphore.acquire, 0.1)
        self.until("both have left", lambda: len(self.queue()) == 2)
        waiters = [self.enqueue(semaphore) for _ in range(3)]
        while waiters:
            self.assertFalse(any(waiter.done() for waiter in waiters))
            permit.close()
            permit = self.closing(waiters.pop(0).result(SOON))

    @mock.patch("quorate.recipes.semaphore.EXTRA_WAITERS", 0)
    def test_surplus_waiters_wait_locally_in_order_and_leave_nothing_behind(self):
        client, served = self.client(), []

        async def wait(index, timeout=SOON):
            async with client.semaphore(self.name, 1).permit(timeout):
                served.append(index)

        async def until_waiting(count):
            def condition():
                return sum(map(len, admission._queues.copy().values())) == count

            await asyncio.to_thread(self.until, f"{count} wait", condition)

        async def main():
            async with client.semaphore(self.name, 1).permit():
                tasks = []
                for index in range(5):
                    tasks.append(asyncio.ensure_future(wait(index)))
                    await until_waiting(index + 1)
                for timeout in [0, 0.05]:
                    with self.assertRaisesRegex(TimeoutError, "waiters of this client"):
                        await wait(None, timeout)
                self.until("only one waiter has joined", lambda: len(self.queue()) == 2)
                tasks.pop(2).cancel()
                tasks.pop(0).cancel()
                await until_waiting(3)
            await asyncio.gather(*tasks)

        asyncio.run(main())
        self.assertEqual((served, admission._queues), ([1, 3, 4], {}))

    def test_a_waiter_that_times_out_does_not_log_that_it_keeps_trying(self):
        proxy = self.proxies()[0]
        proxy.freeze()
        semaphore = self.client(urls=[proxy.url]).semaphore(self.name, 1)
        with mock.patch("quorate.recipes.semaphore.log") as log:
            self.assertRaises(TimeoutError, semaphore.acquire, 0.1)
        log.assert_not_called()

    def test_a_waiter_watches_nothing_and_keeps_its_place_after_a_broken_connection(self):
        for limit in [1, 2]:
            self.name += "x"
            holders = [self.closing(self.semaphore(limit).acquire(SOON)) for _ in range(limit)]
            relay = self.closing(Relay(self.urls[0]))
            relay.hold_next("PUT /v1/cp/semaphores/" + segment(self.name) + "?token=")
            first = self.enqueue(self.client(urls=[relay.url]).semaphore(self.name, limit, ttl=600))
            second = self.enqueue(self.semaphore(limit))
            self.until("it has asked again", lambda relay=relay: 1 in relay.epochs("PUT"))
            others = [text.partition("?")[0] for text in relay.requests if "PUT" not in text]
            self.assertEqual([it for it in others if "keepalive" not in it], ["POST /v1/cp/leases"])

            holders[0].close()
            with first.result(SOON):
                self.assertFalse(second.done())
            second.result(SOON).close()

    def test_an_older_server_is_an_error_that_asks_for_an_upgrade(self):
        relay = self.closing(Relay(self.urls[0]))
        relay.hold_next("PUT", fails(404, "no_such_route", "not_applied", retryable=False))
        semaphore = self.client(urls=[relay.url]).semaphore(self.name, 2)
        self.assertRaisesRegex(quorate.NotApplied, "Upgrade the servers", semaphore.acquire, SOON)

    @mock.patch("quorate.recipes.semaphore.LOG_DELAY", 0)
    def test_only_unusual_waiting_is_a_warning(self):
        with self.semaphore(1).permit(), mock.patch("quorate.recipes.semaphore.log") as log:
            first = self.enqueue(self.semaphore(1))
            self.until("the first has logged", lambda: log.call_count == 1)
            second = self.enqueue(self.semaphore(9))
            self.until("the second has logged", lambda: log.call_count == 2)
            levels = [call.args[0] for call in log.call_args_list]
        first.result(SOON).close()
        second.result(SOON).close()
        self.assertEqual(levels, [logging.INFO, logging.WARNING])

    def test_recipes_reject_invalid_names(self):
        for recipe in [self.client().semaphore, self.client().shards]:
            for name in ["", ".", ".."]:
                self.assertRaisesRegex(ValueError, "not a valid name", recipe, name, 1)

    def test_a_waiter_obeys_the_smallest_limit_among_itself_and_those_ahead(self):
        self.assertRaises(ValueError, self.client("ap").semaphore, self.name, 2)
        self.assertRaisesRegex(quorate.Error, "malformed", self.semaphore(2, ttl=0).acquire, SOON)
        with self.semaphore(2).permit(), self.semaphore(3).permit(SOON):
            self.assertRaisesRegex(TimeoutError, "smaller limit", self.semaphore(9).acquire, 0)
            self.assertRaisesRegex(TimeoutError, "are taken", self.semaphore(1).acquire, 0)
        with self.client().group(f"{self.name}/waiters").join("odd", meta={"limit": "9"}):
            self.assertRaisesRegex(TimeoutError, "smaller limit", self.semaphore(9).acquire, 0)

    def test_a_greater_limit_waits_for_the_name_of_a_holder_with_a_limit_of_one(self):
        permit = self.closing(self.semaphore(1).acquire())
        waiter = self.enqueue(self.semaphore(2))
        self.remove(self.queue()[0])
        self.assertRaisesRegex(TimeoutError, "has the name", self.semaphore(2).acquire, 0)
        permit.close()
        waiter.result(SOON).close()

    def test_a_limit_of_one_and_a_plain_lock_exclude_each_other(self):
        election = self.client().election(self.name, "plain")
        with election:
            self.assertRaisesRegex(TimeoutError, "a lock has", self.semaphore(1).acquire, 0)
        with self.semaphore(1).permit(SOON) as permit:
            self.assertEqual(permit.token, self.client().whereis(self.name).token)
            self.assertRaises(quorate.Refused, election.try_now)

    def test_a_plain_lock_is_an_error_with_a_greater_limit(self):
        permit = self.closing(self.semaphore(2).acquire())
        with self.client().election(self.name, "plain"):
            self.assertIn("plain lock", str(permit.wait_lost(SOON)))
            self.assertRaises(quorate.Incompatible, self.semaphore(2).acquire)

    def test_a_removed_waiter_queues_again_and_a_removed_holder_does_not(self):
        with self.assertRaisesRegex(quorate.LeaseLost, "was removed"):
            with self.semaphore(1, TTL).permit() as permit:
                waiter = self.enqueue(self.semaphore(1, TTL))
                holding, waiting = self.queue()
                self.remove(waiting)
                self.until("the waiter is back", lambda: len(self.queue()) == 2)
                self.assertNotEqual(self.queue()[1].member, waiting.member)
                self.remove(holding)
                permit.wait_lost(SOON)
        waiter.result(SOON).close()
        self.assertEqual(self.queue(), [])

    def test_a_cancelled_task_leaves_the_queue_and_a_loss_cancels_the_holder(self):
        semaphore = self.semaphore(1, TTL)

        async def wait():
            async with semaphore.permit():
                self.fail("two holders")

        async def main():
            async with semaphore.permit():
                waiter = asyncio.ensure_future(wait())
                await asyncio.to_thread(self.until, "it waits", lambda: len(self.queue()) == 2)
                waiter.cancel()
                await asyncio.to_thread(self.until, "it has left", lambda: len(self.queue()) == 1)
                self.remove(self.queue()[0])
                await asyncio.sleep(SOON)
                self.fail("the body continues")

        self.assertRaises(quorate.LeaseLost, asyncio.run, main())
