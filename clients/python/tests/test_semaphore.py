"""A semaphore grants at most its limit, in the order of arrival."""

import asyncio
from unittest import mock

import quorate
from quorate.recipes import admission
from quorate.recipes.semaphore import _Place
from quorate.watches.local_copy import LocalCopy

from .servers import SOON, TTL, ClusterTest, in_thread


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

    def test_a_waiter_that_times_out_does_not_log_that_it_queues_again(self):
        proxy = self.proxies()[0]
        proxy.freeze()
        semaphore = self.client(urls=[proxy.url]).semaphore(self.name, 1)
        with mock.patch("quorate.recipes.semaphore.log") as log:
            self.assertRaises(TimeoutError, semaphore.acquire, 0.1)
        log.assert_not_called()

    def test_a_waiter_never_lists_the_queue_and_wakes_up_only_for_its_turn(self):
        with mock.patch.object(LocalCopy, "_listing", side_effect=AssertionError):
            holder = self.semaphore(1).acquire(SOON)
            waiter = self.enqueue(self.semaphore(1))
            holder.close()
            waiter.result(SOON).close()

        def member(token):
            return quorate.Entry("", "", "g", str(token), {"limit": 2}, None, token, "")

        place = _Place(member(100), 2)
        wakeups = []
        joins = [(None, member(token)) for token in range(110)]
        for old, new in joins + [(member(token), None) for token in range(100)]:
            place.replace(old, new)
            place.settle()
            if place.changed.is_set():
                wakeups.append(((old or new).token, place.obstacle))
            place.changed.clear()
        self.assertEqual(wakeups, [(100, "all permits are taken"), (98, None)])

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
            self.assertRaisesRegex(TimeoutError, "'plain' has", self.semaphore(1).acquire, 0)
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
            with self.semaphore(1).permit() as permit:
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
        semaphore = self.semaphore(1)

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
