"""Ordinary Python is correct: several readers, cancellation, `close`, forks and dictionary keys."""

import asyncio
import contextlib
import os
import sys
import threading
from unittest import mock

import quorate

from .servers import SOON, TTL, ClusterTest


async def cancel_a_read(reader):
    task = asyncio.ensure_future(reader.__anext__())
    await asyncio.sleep(0.05)
    task.cancel()
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


class IdiomsTest(ClusterTest):
    def held(self):
        with self.client().view(name_prefixes=[self.name], group_prefixes=[self.name]) as view:
            return view.entries

    def test_a_cancelled_reader_does_not_close_a_configuration(self):
        config = self.client().config(self.name)

        async def main():
            first = local.__aiter__()
            self.assertIsNone(await first.__anext__())
            await cancel_a_read(first)
            self.assertIsNone(local.value)
            second = local.__aiter__()
            self.assertIsNone(await second.__anext__())

            config.update(lambda _: {"x": 1})
            values = await asyncio.gather(first.__anext__(), second.__anext__())
            self.assertEqual(values, [{"x": 1}] * 2)
            asyncio.get_running_loop().call_later(0.01, local.close)
            self.assertEqual([value async for value in first], [])

        with config.watch() as local:
            asyncio.run(asyncio.wait_for(main(), SOON))

    def test_a_loop_does_not_take_lists_from_other_readers(self):
        with self.client().group(self.name).watch() as view:
            self.assertEqual(next(iter(view)), [])
            self.assertEqual(view.next(0), [])
            self.assertEqual(next(iter(view)), [])

    def test_a_watch_loses_no_event_to_a_break_or_a_cancellation(self):
        client = self.client()

        async def main():
            async for event in watch:
                if event.kind == "synced":
                    break
            await cancel_a_read(watch.__aiter__())
            client.register(self.name, "a")
            async for event in watch:
                if event.changes:
                    return event.changes[0].kind

        with client.watch(names=[self.name], initial=True) as watch:
            self.assertEqual(asyncio.run(asyncio.wait_for(main(), SOON)), "registered")

    def test_keys_that_collide_in_json_are_rejected(self):
        client = self.client()
        meta = {"nested": [{1: "a", "1": "b"}]}
        self.assertRaises(ValueError, client.config(self.name).update, lambda _: meta)
        self.assertRaises(ValueError, client.group(self.name).join, "a", meta=meta)

    def test_a_closed_client_holds_nothing_and_ends_its_readers(self):
        with self.client() as client:
            client.group(self.name).join("a", ttl=600)
            client.semaphore(self.name, 1, ttl=600).acquire()
            readers = [client.group(self.name).watch(), client.watch(names=[self.name])]
        client.close()
        self.assertEqual([self.held(), *map(list, readers)], [[], [], []])
        for create in [client.lease, client.view, client.watch]:
            self.assertRaisesRegex(RuntimeError, "closed", create)

    def test_closing_a_client_keeps_a_name_until_its_block_exits(self):
        client = self.client()
        with self.assertRaisesRegex(quorate.LeaseLost, "client was closed"):
            with client.election(self.name, "a", ttl=TTL) as leader:
                client.close()
                self.assertFalse(leader.valid)
                sent = leader._state.validity.sent
                self.until("a keep-alive", lambda: leader._state.validity.sent > sent)
                self.assertEqual(self.held(), [leader.entry])
        self.assertEqual(self.held(), [])

    @mock.patch("quorate.leases.block.GRACE", 0.01)
    def test_closing_a_client_waits_for_workers_and_ends_holders_and_candidates(self):
        started, saved = [], []

        async def work(shard):
            started.append(shard)
            await shard.sleep_async()
            await asyncio.sleep(0.05)
            saved.append(shard.owned)

        async def lead(client, owner):
            async with client.election(self.name, owner):
                started.append(owner)
                await asyncio.sleep(SOON)

        async def main():
            async with self.client() as client:
                worker = client.shards(self.name, 1).run_async(work)
                candidates = [lead(client, owner) for owner in "ab"]
                tasks = asyncio.gather(worker, *candidates, return_exceptions=True)
                await asyncio.to_thread(self.until, "both work", lambda: len(started) == 2)
            self.assertEqual(saved, [True])
            return {type(result) for result in await tasks}

        self.assertEqual(asyncio.run(main()), {type(None), quorate.LeaseLost, RuntimeError})
        self.assertEqual(self.held(), [])

    @mock.patch("quorate.leases.block.GRACE", SOON)
    def test_closing_a_client_waits_for_the_leader_of_another_task(self):
        finished = []

        async def lead(client, started):
            async with client.election(self.name, "a") as leader:
                started.set()
                while leader.valid:
                    await asyncio.sleep(0.3)
                finished.append(True)

        async def main():
            started = asyncio.Event()
            async with self.client() as client:
                task = asyncio.gather(lead(client, started), return_exceptions=True)
                await started.wait()
            self.assertEqual((finished, self.held()), ([True], []))
            await task

        asyncio.run(main())

    @mock.patch("quorate.leases.block.GRACE", SOON)
    def test_a_cancelled_leader_keeps_its_name_while_its_thread_may_run(self):
        started, finish = threading.Event(), threading.Event()

        def job():
            started.set()
            finish.wait(SOON)

        async def lead():
            async with self.client().election(self.name, "a", ttl=600):
                await asyncio.to_thread(job)

        async def main():
            task = asyncio.ensure_future(lead())
            await asyncio.to_thread(started.wait, SOON)
            task.cancel()
            await asyncio.wait([task])
            held = self.held()
            finish.set()
            return held

        self.assertEqual(len(asyncio.run(main())), 1)
        self.until("the release", lambda: not self.held())

    @mock.patch("quorate.leases.block.GRACE", 0)
    def test_a_name_is_kept_until_its_abandoned_thread_has_ended(self):
        started, finish = threading.Event(), threading.Event()
        self.addCleanup(finish.set)

        def job():
            started.set()
            finish.wait()

        async def lead():
            async with self.client().election(self.name, "a", ttl=TTL):
                await asyncio.to_thread(job)

        async def main():
            task = asyncio.ensure_future(lead())
            await asyncio.to_thread(started.wait, SOON)
            task.cancel()
            await asyncio.wait([task])

        # Unlike `asyncio.run`, closing a loop does not wait for its threads.
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(main())
        self.keep_alives(self.closing(self.client().lease(TTL)), 3)
        self.assertEqual(len(self.held()), 1)
        finish.set()
        self.until("the release", lambda: not self.held())

    @mock.patch("quorate.leases.block.GRACE", SOON)
    def test_a_lost_name_is_not_released_while_the_bodys_thread_may_run(self):
        finish = threading.Event()

        async def main():
            with self.assertRaises(quorate.LeaseLost):
                async with self.client().election(self.name, "a", ttl=600) as leader:
                    leader.abandon(quorate.LeaseLost("lease_expired", "No server has responded."))
                    await asyncio.to_thread(finish.wait, SOON)
            held = self.held()
            finish.set()
            return held

        self.assertEqual(len(asyncio.run(main())), 1)
        self.until("the release", lambda: not self.held())

    def test_a_forked_process_keeps_its_own_leases_and_spares_those_of_its_parent(self):
        client = self.client()
        lease = self.closing(client.lease())
        entry = lease.register(self.name, "parent")
        child = os.fork()
        if not child:
            try:
                lease.release(entry)
                self.keep_alives(client.lease(TTL), 1)
                client.close()
                os._exit(0)
            finally:
                os._exit(1)
        status = os.waitpid(child, 0)[1]
        self.assertEqual((self.held(), status), ([entry], 0))

    def test_a_signal_at_the_end_of_a_block_does_not_leak_its_name(self):
        def interrupt_next_call(*_):
            raise KeyboardInterrupt

        with self.assertRaises(KeyboardInterrupt):
            with self.client().election(self.name, "a", ttl=600):
                sys.settrace(interrupt_next_call)
        self.until("the release", lambda: not self.held())

    def test_only_the_end_of_its_own_with_statement_releases_a_block(self):
        election = self.client().election(self.name, "a", ttl=600)
        with election as leader:
            self.assertTrue(hasattr(election, "__exit__") and hasattr(leader, "__exit__"))
            with self.assertRaisesRegex(RuntimeError, "in use"), election:
                pass
            self.assertTrue(leader.valid)

        with contextlib.ExitStack() as stack:
            self.assertTrue(stack.enter_context(election).valid)
