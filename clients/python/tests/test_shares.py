"""The decisions of a worker, without a server."""

import math
import unittest

from quorate import Entry
from quorate.recipes.shards.readiness import Failures
from quorate.recipes.shards.shares import decide, member_meta


def entry(meta, token=0, name="", member=""):
    return Entry(name, "", "workers" if member else "", member, meta, None, token, "")


def shares(*metas):
    """Returns the share of each member. The fencing tokens sort differently as text."""
    entries = [entry(meta, 9 + at, member=str(at)) for at, meta in enumerate(metas)]
    return [decide(entries[::-1], one.member, one.meta["shards"]).share for one in entries]


class DecisionTest(unittest.TestCase):
    def test_the_shares_depend_on_the_states_and_numbers_of_shards(self):
        for members, expected in [
            ([(7, "ready"), (7, "ready")], [4, 3]),
            ([(7, "starting"), (7, "failing"), (7, "ready")], [None, None, 7]),
            ([(7, "stopping"), (7, "failing"), (7, "starting")], [None, 4, 3]),
            ([(9, "starting"), (7, "ready"), (9, "ready")], [0, 7, 0]),
            ([(7, "stopping"), (9, "standby")], [None, 9]),
            ([(7, "failing"), (9, "standby")], [0, 9]),
            ([(9, "starting"), (7, "failing")], [0, 7]),
            ([(7, "failing"), (9, "failing")], [7, 0]),
        ]:
            self.assertEqual(shares(*[member_meta(*one) for one in members]), expected, members)

    def test_a_member_without_a_state_is_ignored(self):
        self.assertEqual(shares({"shards": 9}, member_meta(4, "starting")), [None, 4])

    def test_a_missing_member_keeps_its_shards(self):
        self.assertIsNone(decide([entry(member_meta(9, "ready"), member="b")], "a", 4).share)

    def test_only_a_claim_for_another_number_conflicts(self):
        for other, conflicts in [
            (entry({"shards": 9}, name="0"), True),
            (entry({"shards": 4}, name="0"), False),
            (entry({}, name="0"), False),
            (entry(member_meta(9, "standby"), member="b"), False),
        ]:
            self.assertEqual(bool(decide([other], "a", 4).conflict), conflicts, other.meta)


class FailuresTest(unittest.TestCase):
    def test_one_poisoned_shard_does_not_fail_a_worker(self):
        failures = Failures()
        self.assertFalse(any(failures.record(0, at, 2, math.inf) for at in range(100)))

    def test_failures_count_for_a_minute_unless_a_handler_has_outlived_them(self):
        for at, oldest_start, expected in [(20, 11, True), (20, 9, False), (71, 11, False)]:
            failures = Failures()
            failures.record(0, 10, 2, oldest_start)
            self.assertEqual(failures.record(1, at, 2, oldest_start), expected)

    def test_the_pause_doubles_up_to_a_limit_and_is_reset_by_a_healthy_period(self):
        failures = Failures()
        at = 0
        for healthy, pause in [(0, 30), (1, 60), (1, 120), (1, 240), (1, 300), (300, 30)]:
            at += healthy
            self.assertTrue(failures.record(0, at, 0, math.inf))
            self.assertEqual(failures.pause, pause)
            at += pause

    def test_failing_during_a_pause_only_restarts_it(self):
        failures = Failures()
        failures.record(0, 0, 1, math.inf)
        self.assertFalse(failures.record(0, 20, 1, math.inf))
        self.assertEqual([failures.is_failing(49), failures.is_failing(50)], [True, False])

    def test_a_handler_that_keeps_running_ends_the_pause(self):
        failures = Failures()
        failures.record(0, 0, 1, math.inf)
        for at, expected in [(5, True), (6, False)]:
            failures.recover(at, oldest_start=1)
            self.assertEqual(failures.is_failing(at), expected)
