"""Concurrent calls share requests, and each keeps its own outcome."""

import asyncio
import json
import os
import threading
from unittest import mock

import quorate
from harness import Sandbox
from quorate.batching import Batcher

from .servers import SOON, ClusterTest, Server, WaitingTest, responds, start_cluster
from .test_failover import ENTRY, GOOD, hangs_up
from .test_late_writes import Relay, fails


def gather(calls):
    """Starts the calls together, so that all but the first two wait for a batch."""

    async def main():
        return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(main())


def bodies(server, path, mode="cp"):
    texts = [text for text in server.requests if text.startswith(f"POST /v1/{mode}/{path}?")]
    return [json.loads(text.partition("\r\n\r\n")[2]) for text in texts]


class BatchingTest(ClusterTest):
    def setUp(self):
        super().setUp()
        self.relay = self.closing(Relay(self.urls[0]))
        self.own = self.closing(self.client(urls=[self.relay.url]))
        self.names = [f"{self.name}/{number}" for number in range(10)]

    def register_all(self):
        return gather([self.own.register_async(name, "a") for name in self.names])

    def test_calls_share_requests_and_get_their_own_results(self):
        taken = self.own.register(self.names[5], "b", meta={"port": 25})
        results = self.register_all()
        rejection = results.pop(5)
        self.assertIsInstance(rejection, quorate.Refused)
        self.assertEqual((rejection.code, rejection.current), ("name_taken", taken))
        results.insert(5, taken)
        self.assertEqual([entry.name for entry in results], self.names)

        lookups = [self.own.whereis_async(name) for name in [*self.names, self.name]]
        self.assertEqual(gather(lookups), [*results, None])

        self.own.unregister(taken.name, taken.token)
        deletions = [self.own.unregister_async(entry.name, entry.token) for entry in results]
        self.assertEqual(gather(deletions), [entry != taken for entry in results])

        self.assertEqual([len(body["commands"]) for body in bodies(self.relay, "batch")], [8, 8])
        self.assertEqual([len(body["names"]) for body in bodies(self.relay, "lookup")], [9])
        self.assertEqual(self.own._shared(Batcher)._lanes, {})

    def test_conditions_mean_the_same_in_a_batch(self):
        options = [{"takeover": True}, {"if_absent": True}, {"if_match": "1"}, {"if_match": None}]
        for name in self.names:
            revision = self.own.register(name, "a").revision
        names = [self.name, f"{self.name}/other", *self.names[-5:]]
        options = [{}, {}, *options, {"if_match": revision}]

        calls = [self.own.register_async(name, "b", **how) for name, how in zip(names, options)]
        outcomes = [getattr(result, "code", None) for result in gather(calls)[2:]]
        self.assertEqual(outcomes, [None, "name_exists", "revision_stale", "name_taken", None])
        self.assertEqual(len(bodies(self.relay, "batch")), 1)

    def test_an_invalid_call_fails_no_other(self):
        calls = [self.own.register_async(name, "a") for name in [*self.names, ".."]]
        calls.append(self.own.register_async(self.name, "a", if_match="*"))
        calls.append(self.own.register_async(self.name, object()))
        *entries, dots, star, not_json = gather(calls)
        self.assertEqual([entry.name for entry in entries], self.names)
        self.assertEqual((dots.code, star.code), ("malformed", "malformed"))
        self.assertIsInstance(not_json, TypeError)

        *found, dots = gather([self.own.whereis_async(name) for name in [*self.names, ".."]])
        self.assertEqual((found, dots.code), (entries, "malformed"))

    def test_a_rejection_that_one_call_may_have_caused_sends_each_alone(self):
        for status, code, retryable in [(403, "forbidden", False), (507, "registry_full", True)]:
            self.relay.requests.clear()
            self.relay.hold_next("POST", fails(status, code, "not_applied", retryable))
            self.assertEqual([entry.name for entry in self.register_all()], self.names)
            self.assertEqual(len(bodies(self.relay, "batch")), 1)

    def test_a_lost_batch_is_resent_only_if_each_of_its_calls_would_be(self):
        self.relay.hold_next("POST")
        kinds = [type(result) for result in self.register_all()]
        self.assertEqual(kinds, [quorate.Entry] * 2 + [quorate.OutcomeUnknown] * 8)
        self.assertEqual(len(bodies(self.relay, "batch")), 1)
        self.relay.deliver()

        self.relay.hold_next("POST")
        entries = gather([self.own.whereis_async(name) for name in self.names])
        self.relay.hold_next("POST")
        deletions = [self.own.unregister_async(entry.name, entry.token) for entry in entries]
        self.assertEqual(gather(deletions), [True] * 10)

        # The first attempt arrives after the names are in use again.
        entries = self.register_all()
        self.relay.deliver()
        self.assertEqual(self.own.whereis_each(self.names), entries)

    def test_a_batch_is_small_and_writes_each_entry_once(self):
        names = [f"{self.name}/{number // 2}" for number in range(20)]
        names += [f"{self.name}/more/{number:06}" for number in range(100)]
        gather([self.own.register_async(name, "a") for name in names])
        for body in bodies(self.relay, "batch"):
            written = [command["register"]["name"] for command in body["commands"]]
            self.assertEqual(len(written), len(set(written)))
            # A server also counts the target of the request, and 64 bytes for the log entry.
            counted = len("/v1/cp/batch?timeout_ms=10000") + 64
            self.assertLessEqual(len(json.dumps(body, separators=(",", ":"))) + counted, 2048)
        self.assertNotIn(None, self.own.whereis_each(names))

    def test_in_ap_only_lookups_share_requests(self):
        client = self.closing(self.client("ap", [self.relay.url]))
        entries = gather([client.register_async(name, "a") for name in self.names])
        self.assertEqual(gather([client.whereis_async(name) for name in self.names]), entries)
        self.assertEqual(bodies(self.relay, "batch", "ap"), [])
        self.assertEqual([len(body["names"]) for body in bodies(self.relay, "lookup", "ap")], [8])

    def test_several_names_are_looked_up_in_both_modes(self):
        for mode in ["cp", "ap"]:
            client = self.closing(self.client(mode, [self.relay.url]))
            entry = client.register(self.name, "a")
            self.assertEqual(client.whereis_each([]), [])
            self.assertEqual(client.whereis_each(self.name), [entry])
            names = [*self.names * 100, self.name]
            found = asyncio.run(client.whereis_each_async(names))
            self.assertEqual(found, [None] * 1000 + [entry])

    def test_a_rejected_lookup_of_several_names_becomes_single_lookups(self):
        entry = self.own.register(self.name, "a")
        for respond in [fails(404, "no_such_route", "not_applied", False), responds(405, "<html>")]:
            client = self.closing(self.client(urls=[self.relay.url]))
            self.relay.requests.clear()
            self.relay.hold_next("POST", respond)
            self.assertEqual(client.whereis_each([self.names[0], self.name]), [None, entry])
            self.assertEqual(len(bodies(self.relay, "lookup")), 1)


class PermissionTest(ClusterTest):
    def endpoints(self):
        if "QUORATE_PROGRAM" not in os.environ:
            self.skipTest("QUORATE_PROGRAM is not set")
        box = self.closing(Sandbox())
        new = box.run("quorate", "credential", "new", "clerk", "--write", "billing/")
        self.token, line = new.stdout.splitlines()
        flags = ["--credentials", box.write("credentials", line)]
        return start_cluster(self.addCleanup, 1, flags).urls

    def test_a_forbidden_call_fails_no_other(self):
        relay = self.closing(Relay(self.urls[0]))
        client = self.closing(quorate.Client(relay.url, timeout=SOON, credential=self.token))
        names = [*(f"billing/{number}" for number in range(5)), "payroll"]

        *entries, error = gather([client.register_async(name, "a") for name in names])
        self.assertEqual([entry.name for entry in entries], names[:-1])
        self.assertEqual((error.code, error.outcome), ("forbidden", "not_applied"))

        *found, error = gather([client.whereis_async(name) for name in names])
        self.assertEqual((found, error.code), (entries, "forbidden"))
        self.assertEqual([len(bodies(relay, path)) for path in ["batch", "lookup"]], [1, 1])

        with self.assertRaises(quorate.NoAnswer) as raised:
            client.whereis_each(names)
        self.assertEqual(raised.exception.code, "forbidden")


class LeaderTest(ClusterTest):
    def endpoints(self):
        self.cluster = start_cluster(self.addCleanup, 3)
        return self.cluster.urls

    def test_a_busy_client_sends_its_batches_to_the_leader(self):
        leader = self.cluster.url(self.cluster.leader())
        urls = sorted(self.urls, key=lambda url: url == leader)
        relays = [self.closing(Relay(url)) for url in urls]
        client = self.closing(self.client(urls=[relay.url for relay in relays]))

        def has_batch_at_leader():
            self.assertEqual(gather([client.whereis_async("x") for _ in range(20)]), [None] * 20)
            return any(bodies(relay, "lookup") for relay in relays[1:])

        self.until("a batch leaves the first server", has_batch_at_leader)
        self.assertEqual(bodies(relays[1], "lookup"), [])


class WaitingCallsTest(WaitingTest):
    """A server holds single requests back, and responds to batches with `self.on_batch`."""

    def setUp(self):
        self.may_respond = threading.Event()
        self.addCleanup(self.may_respond.set)
        self.server = self.closing(Server(self.respond))
        self.client = quorate.Client(self.server.url, timeout=SOON)

    def respond(self, connection):
        if self.server.current.request.startswith("POST"):
            return self.on_batch(connection)
        return self.may_respond.wait(SOON) and GOOD(connection)

    def on_batch(self, connection):
        results = [{"status": 201, "entry": ENTRY}] * self.server.current.request.count("register")
        return responds(200, json.dumps({"results": results, "revision": "7"}))(connection)

    async def start(self, names, **options):
        calls = [self.client.register_async(name, "a", **options) for name in names]
        tasks = list(map(asyncio.ensure_future, calls))
        await asyncio.sleep(0)
        return tasks

    def test_slow_requests_hold_up_no_call_and_a_cancelled_one_is_never_sent(self):
        async def main():
            first, second, cancelled, *others = await self.start("abcde")
            cancelled.cancel()
            await asyncio.gather(*others)
            self.assertFalse(first.done() or second.done())

        asyncio.run(main())
        [body] = bodies(self.server, "batch")
        self.assertEqual([command["register"]["name"] for command in body["commands"]], ["d", "e"])

    @mock.patch("quorate.batching.WAIT_MAX", 2 * SOON)
    def test_the_end_of_a_request_sends_the_next_batch(self):
        self.may_respond.set()
        results = gather([self.client.register_async(name, "a") for name in "abcd"])
        self.assertEqual([entry.owner for entry in results], ["a"] * 4)
        self.assertEqual(len(bodies(self.server, "batch")), 1)

    def test_a_batch_outlasts_one_cancellation_and_ends_with_the_last(self):
        on_batch, may_finish, is_closed = self.on_batch, threading.Event(), threading.Event()

        async def cancel(names, count):
            sent = len(bodies(self.server, "batch"))
            tasks = (await self.start(names))[-2:]
            while len(bodies(self.server, "batch")) == sent:
                await asyncio.sleep(0.01)
            for task in tasks[:count]:
                task.cancel()
            return tasks[-1]

        async def main():
            self.on_batch = lambda connection: may_finish.wait(SOON) and on_batch(connection)
            kept = await cancel("abcd", 1)
            await asyncio.sleep(0)
            may_finish.set()
            self.assertEqual((await kept).owner, "a")

            self.on_batch = lambda connection: connection.recv(1) or is_closed.set()
            await cancel("ef", 2)
            self.assertTrue(await asyncio.to_thread(is_closed.wait, SOON))

        asyncio.run(main())

    def test_a_short_timeout_ends_no_other_call(self):
        self.on_batch = lambda connection: self.may_respond.wait(SOON) and hangs_up(connection)

        async def main():
            patient = await self.start("abcd")
            hasty = await self.start("efgh", timeout=1)
            errors = await asyncio.gather(*hasty, return_exceptions=True)
            self.assertEqual({error.code for error in errors}, {"timed_out"})
            self.assertFalse(any(task.done() for task in patient))

        asyncio.run(main())
