"""Applications can test their work with doubles, or with a server that one call starts."""

import asyncio
import os
from unittest import mock

import quorate
from quorate import testing

from .servers import SOON, WaitingTest, in_thread


class TestingTest(WaitingTest):
    def test_a_double_yields_and_is_lost_like_the_real_thing(self):
        for create, name in [
            (testing.leader, "name"),
            (testing.permit, "name"),
            (testing.shard, "pool/shards/0"),
        ]:
            held = create(token=7)
            self.assertEqual((held.token, held.guard), (7, quorate.Guard(name, token=7)))
            self.assertEqual((held.valid, held.owned), (True, True))
            waiting = in_thread(held.sleep if create is testing.shard else held.wait_lost)
            testing.ask_to_yield(held)
            waiting.result(SOON)
            self.assertEqual((held.valid, held.owned), (False, True))
            testing.lose(held)
            self.assertEqual((held.valid, held.owned), (False, False))

    def test_a_double_works_in_blocks_and_sends_nothing(self):
        with testing.leader() as leader:
            self.assertTrue(leader.holds(leader.entry))
            self.assertRaisesRegex(RuntimeError, "no server", leader.register, "x", "a")
        with self.assertRaises(quorate.LeaseLost), testing.permit(limit=2) as permit:
            testing.lose(permit)

        async def work():
            async with testing.leader() as leader:
                testing.lose(leader)
                await asyncio.sleep(SOON)
                self.fail("the body continues")

        self.assertRaises(quorate.LeaseLost, asyncio.run, work())

    @mock.patch.dict(os.environ, {"QUORATE_CREDENTIALS": "/of/another/cluster"})
    def test_a_server_runs_for_one_block(self):
        if "QUORATE_PROGRAM" not in os.environ:
            self.skipTest("QUORATE_PROGRAM is not set")

        with testing.server(os.environ["QUORATE_PROGRAM"]) as url:
            client = self.closing(quorate.Client(url, timeout=SOON))
            with client.election("x", "a") as leader:
                self.assertRaises(TypeError, testing.lose, leader)
        self.assertRaises(quorate.NoAnswer, client.whereis, "x", timeout=0.05)

        for program, error in [("no-such-program", FileNotFoundError), ("false", RuntimeError)]:
            with self.assertRaises(error), testing.server(program):
                pass
