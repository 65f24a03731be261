"""A cancelled task never leaks a name or a membership, regardless of where it is cancelled."""

import asyncio
import contextlib
import signal
import sys
import threading
import time

import quorate
from quorate.transport.request import Request

from .servers import SOON, TTL, ClusterTest

#: Longer than any test waits, so that lease expiry cannot make a test pass.
LONG = 600
#: A program that joins a group and campaigns for a name.
PROGRAM = """
import asyncio, sys, quorate
urls, name, ttl = sys.argv[1:]
async def main():
    client = quorate.Client(urls, timeout=60)
    async with client.group(name).join("a", ttl=float(ttl)):
        print("joined", flush=True)
        async with client.election(name, "a", ttl=float(ttl)):
            print("leading", flush=True)
            async for _ in client.group(name).watch():
                pass
"""
RUN = "asyncio.run(main())"
#: Unlike `asyncio.run`, this does not cancel tasks after Ctrl-C.
RUN_BY_HAND = "asyncio.new_event_loop().run_until_complete(main())"


def threads():
    return {thread for thread in threading.enumerate() if thread.name == "quorate block"}


class AsyncioTest(ClusterTest):
    def blocks(self, client):
        """Returns a function for each kind of block."""
        return [
            lambda: client.election(self.name, "a", ttl=LONG),
            lambda: client.group(self.name).join("a", ttl=LONG),
        ]

    def held(self):
        client = self.client()
        return [*client.names(self.name), *client.group(self.name).members()]

    def assert_nothing_stays(self):
        self.until("the threads have ended", lambda: not threads())
        self.until("nothing is held", lambda: not self.held())

    def test_a_block_holds_its_entry_until_it_exits(self):
        async def main():
            client = self.client()
            room = client.group(self.name)
            seen = room.watch().__aiter__()
            self.assertEqual(await seen.__anext__(), [])
            async with room.join("a"), client.election(self.name, "a") as leader:
                self.assertEqual(self.held(), [leader.entry, *await seen.__anext__()])
            self.assertFalse(leader.valid)
            self.assertEqual(self.held(), [])
            self.assertEqual(await seen.__anext__(), [])
            with self.assertRaisesRegex(quorate.Error, "malformed"):
                async with client.election("..", "a"):
                    pass

        asyncio.run(main())

    def test_a_lease_is_created_without_blocking_the_loop_and_cancels_its_body_when_lost(self):
        async def main():
            proxy = self.proxies()[0]
            proxy.freeze()
            asyncio.get_running_loop().call_soon(proxy.thaw)
            async with self.client(urls=[proxy.url]).lease(LONG) as lease:
                lease.join(self.name, "a")
                lease.release(lease.register(self.name, "a", required=True))
                await asyncio.sleep(LONG)

        self.assertRaisesRegex(quorate.LeaseLost, "was released", asyncio.run, main())
        self.assert_nothing_stays()

    def test_a_lease_works_in_a_loop_without_async_with(self):
        async def main():
            unused = self.client().lease()
            self.assertIsNone(unused.lost)
            self.assertIn("not created yet", repr(unused))
            unused.close()
            with self.client().lease(LONG) as lease:
                self.assertEqual([lease.register(self.name, "a")], self.held())

        asyncio.run(main())
        self.assertEqual(self.held(), [])

    def test_a_lease_that_is_first_used_after_its_client_has_closed_is_revoked(self):
        async def main():
            client = self.client()
            lease = client.lease(LONG)
            client.close()
            self.assertRaisesRegex(RuntimeError, "is closed", lease.register, self.name, "a")
            return lease.id

        request = Request("GET", f"leases/{asyncio.run(main())}")
        other = self.client()
        self.until(
            "the lease is gone",
            lambda: isinstance(other.call_timed(request, bool).result, quorate.Refused),
        )

    def test_a_candidate_that_gave_up_does_not_win_later(self):
        async def lead():
            async with self.client().election(self.name, "b", ttl=LONG):
                self.fail("two leaders")

        with self.client().election(self.name, "a"):
            with self.assertRaises(asyncio.TimeoutError):
                asyncio.run(asyncio.wait_for(lead(), 1.5))
            begun = time.monotonic()
            self.until("the thread has ended", lambda: not threads())
            self.assertLess(time.monotonic() - begun, 10)
        self.assert_nothing_stays()

    def test_a_task_may_be_cancelled_at_any_step(self):
        async def hold(block):
            async with block():
                await asyncio.sleep(0)

        async def main(block):
            # Advance the loop by a counted number of steps, and let the threads run in between.
            for steps in range(1000):
                task = asyncio.ensure_future(hold(block))
                for _ in range(steps):
                    time.sleep(0.02)
                    await asyncio.sleep(0)
                if task.done():
                    return task.result()
                while not task.done():
                    task.cancel()
                    await asyncio.sleep(0)
                self.assertTrue(task.cancelled())
                self.assert_nothing_stays()

        for block in self.blocks(self.client()):
            asyncio.run(main(block))

    def test_silent_servers_do_not_block_the_loop_and_late_grants_are_released(self):
        async def hold(block):
            async with block():
                self.fail("no server has responded")

        async def main():
            both = asyncio.gather(*map(hold, self.blocks(self.client(urls=[proxy.url]))))
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(both, 0.2)

        proxy = self.proxies()[0]
        proxy.freeze()
        begun = time.monotonic()
        asyncio.run(main())
        self.assertLess(time.monotonic() - begun, 5)
        proxy.thaw()
        self.assert_nothing_stays()

    def test_closing_the_loop_releases_everything(self):
        async def hold(block, entered):
            async with block():
                entered.set_result(None)
                await asyncio.sleep(LONG)

        for block in self.blocks(self.client()):
            loop = asyncio.new_event_loop()
            loop.set_exception_handler(lambda *_: None)
            entered = loop.create_future()
            task = loop.create_task(hold(block, entered))
            loop.run_until_complete(entered)
            loop.close()
            self.assert_nothing_stays()
            self.assertFalse(task.done())

    def test_a_loss_cancels_the_body_even_if_it_swallows_a_cancellation(self):
        async def main():
            with self.assertRaises(quorate.LeaseLost):
                async with self.client().election(self.name, "a", ttl=TTL) as leader:
                    self.client().unregister(self.name, leader.token)
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.sleep(SOON)
                    await asyncio.sleep(SOON)
                    self.fail("the body kept running")
            # The task itself is not cancelled.
            await asyncio.sleep(1.1)
            if sys.version_info >= (3, 11):
                self.assertEqual(asyncio.current_task().cancelling(), 0)

        asyncio.run(main())

    def test_a_loss_cancels_the_work_although_the_task_that_entered_the_block_has_ended(self):
        client = self.client()

        async def work(stack):
            elections = [client.election(f"{self.name}/{at}", "a", ttl=TTL) for at in range(2)]
            leader, _ = await asyncio.gather(*map(stack.enter_async_context, elections))
            client.unregister(leader.entry.name, leader.token)
            await asyncio.sleep(2 * TTL)
            self.fail("the work has continued")

        async def with_stack():
            bystander = asyncio.ensure_future(asyncio.sleep(LONG))
            with self.assertRaises(quorate.LeaseLost):
                async with contextlib.AsyncExitStack() as stack:
                    await work(stack)
            self.assertFalse(bystander.done())

        async def by_hand():
            election = client.election(self.name, "a", ttl=TTL)
            leader = await asyncio.ensure_future(election.__aenter__())
            client.unregister(self.name, leader.token)
            with self.assertRaises(asyncio.CancelledError) as raised:
                await asyncio.sleep(2 * TTL)
            with self.assertRaises(quorate.LeaseLost):
                await election.__aexit__(type(raised.exception), raised.exception, None)

        asyncio.run(with_stack())
        asyncio.run(by_hand())
        self.assert_nothing_stays()

    def test_an_external_cancellation_is_not_mistaken_for_a_loss(self):
        async def main():
            client = self.client()
            async with client.election(self.name, "a") as leader:
                client.unregister(self.name, leader.token)
                try:
                    await asyncio.sleep(SOON)
                finally:
                    asyncio.current_task().cancel()
                    await asyncio.sleep(SOON)

        # Earlier versions do not count cancellations.
        is_counted = sys.version_info >= (3, 11)
        with self.assertRaises(asyncio.CancelledError if is_counted else quorate.LeaseLost):
            asyncio.run(main())

    def test_a_blocked_loop_keeps_its_name_and_is_still_notified_of_a_loss(self):
        async def main():
            lost = []
            election = self.client().election(self.name, "a", ttl=TTL, on_lost=lost.append)
            async with election as leader:
                self.keep_alives(leader, 2)
                self.client().unregister(self.name, leader.token)
                self.until("on_lost was called", lambda: lost)

        with self.assertRaises(quorate.LeaseLost):
            asyncio.run(main())

    def test_a_join_without_a_block_logs_a_warning(self):
        program = "import asyncio, sys, quorate\nasync def main():\n"
        program += " quorate.Client(sys.argv[1]).group(sys.argv[2]).join('a')\n"
        program += f" await asyncio.sleep({SOON})\n{RUN}"
        self.assertIn("async with", self.process(program, self.urls).stderr.readline())

    def test_ctrl_c_releases_everything_and_terminates_the_process(self):
        for run in [RUN, RUN_BY_HAND]:
            with self.subTest(run):
                leading = self.process(PROGRAM + run, self.urls, ttl=LONG)
                self.assertEqual([leading.stdout.readline() for _ in "12"][1], "leading\n")
                waiting = self.process(PROGRAM + run, self.urls, ttl=LONG)
                waiting.stdout.readline()
                for process in [waiting, leading]:
                    process.send_signal(signal.SIGINT)
                    self.assertIn("KeyboardInterrupt", process.communicate(timeout=10)[1])
                self.assertEqual(self.held(), [])

    def test_ctrl_c_terminates_the_process_even_if_no_server_responds(self):
        # Before Python 3.11, Ctrl-C may raise its exception inside of the body.
        inside = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
def interrupted(*_):
    signal.sigwait([signal.SIGINT])
    raise KeyboardInterrupt
quorate.Group.watch = interrupted
"""
        for program in [PROGRAM, PROGRAM + inside]:
            self.name += "x"
            proxy = self.proxies()[0]
            process = self.process(program + RUN, [proxy.url], ttl=LONG)
            self.assertEqual([process.stdout.readline() for _ in "12"][1], "leading\n")
            proxy.freeze()
            process.send_signal(signal.SIGINT)
            self.assertIn("KeyboardInterrupt", process.communicate(timeout=15)[1])
