"""Under every kind of failure, a holder stops before its name is granted to another process."""

import contextlib
import json
import logging
import os
import signal
import threading
import time
import urllib.request
from unittest import mock

import quorate
from quorate.transport.request import Request
from quorate.runtime.clock import now

from .servers import SOON, TTL, ClusterTest

#: Prints the fencing token and, once the lease is lost, the last time at which it was valid.
HOLDER = """
import sys, time, quorate
from quorate.runtime.clock import now
urls, name, ttl = sys.argv[1:]
leader = quorate.Client(urls).election(name, owner="first", ttl=float(ttl)).campaign()
print(leader.token, flush=True)
last, looked = 0, now()
while leader.valid:
    last, looked = looked, now()
    time.sleep(0.001)
print(last, flush=True)
"""
#: Does something that cannot be interrupted.
STUCK = """
import sys, time, quorate
urls, name, ttl = sys.argv[1:]
election = quorate.Client(urls).election(name, "first", ttl=float(ttl), on_lost=quorate.end_process)
with election as leader:
    print(leader.token, flush=True)
    time.sleep(1000)
"""


class HoldingTest(ClusterTest):
    def granted_to_another(self):
        """Waits until another candidate holds the name. Returns when that was, and its token."""
        with self.client().election(self.name, owner="second", ttl=TTL) as leader:
            return now(), leader.token

    def test_a_disconnected_holder_stops_before_its_name_is_granted_again(self):
        proxies = self.proxies()
        lost = []
        client = self.client(urls=[proxy.url for proxy in proxies])
        leader = client.election(self.name, "first", ttl=TTL, on_lost=lost.append).campaign()
        self.assertIn("s left", repr(leader))
        # Wait longer than the lease would last without keep-alives.
        self.assertIsNone(leader.wait_lost(2 * TTL))
        for proxy in proxies:
            proxy.freeze()
        granted = []
        contender = threading.Thread(target=lambda: granted.append(self.granted_to_another()))
        contender.start()
        last, looked = 0, now()
        while leader.valid:
            last, looked = looked, now()
            time.sleep(0.001)
        contender.join(SOON)
        [(at, token)] = granted
        self.assertLess(last, at)
        self.assertGreater(token, leader.token)
        self.until("on_lost was called", lambda: lost)
        self.assertEqual(lost[0].code, "lease_expired")
        with self.assertRaises(quorate.LeaseLost):
            leader.check()

    def test_a_suspended_process_does_not_believe_that_it_still_holds_its_name(self):
        process = self.process(HOLDER, self.urls)
        token = int(process.stdout.readline())
        process.send_signal(signal.SIGSTOP)
        at, next_token = self.granted_to_another()
        process.send_signal(signal.SIGCONT)
        self.assertLess(float(process.stdout.readline()), at)
        self.assertGreater(next_token, token)

    def test_work_that_cannot_be_interrupted_ends_with_its_process(self):
        proxies = self.proxies()
        process = self.process(STUCK, [proxy.url for proxy in proxies])
        process.stdout.readline()
        for proxy in proxies:
            proxy.freeze()
        self.granted_to_another()
        self.assertEqual(process.poll(), 2)
        self.assertIn("could not be kept alive", process.stderr.read())

    def test_a_block_whose_name_was_taken_ends_with_an_error(self):
        with self.assertRaises(quorate.LeaseLost) as caught:
            with self.client().election(self.name, "first", ttl=TTL) as leader:
                self.client().register(self.name, "thief", takeover=True)
                while leader.valid:
                    time.sleep(0.01)
        self.assertEqual(caught.exception.code, "name_lost")
        self.assertIn(self.name, str(caught.exception))
        self.assertEqual(self.client().whereis(self.name).owner, "thief")
        # Another error in the block is not hidden.
        with self.assertRaises(ZeroDivisionError):
            with self.client().lease() as lease:
                self.client().call(Request("DELETE", f"leases/{lease.id}"), bool)
                lease.wait_lost()
                1 / 0

    def test_the_loser_of_a_conflict_is_notified(self):
        heal = self.isolate_first_server()
        first, second = [self.client("ap", [url]) for url in self.urls[:2]]
        one, two = [
            client.election(self.name, owner, ttl=5).campaign()
            for client, owner in [(first, "a"), (second, "b")]
        ]
        heal()
        self.until("one of them lost", lambda: not (one.valid and two.valid))
        [loser] = [leader for leader in [one, two] if not leader.valid]
        self.assertEqual(loser.lost.code, "name_lost")
        [winner] = [leader for leader in [one, two] if leader.valid]
        self.assertIn(f"taken by {winner.entry.owner!r}", str(loser.lost))
        self.assertEqual(first.whereis(self.name).token, winner.token)
        self.until("the loser has seen it", self.conflict_is_acknowledged)
        one.close()
        two.close()

    def conflict_is_acknowledged(self):
        with urllib.request.urlopen(f"{self.urls[0]}/v1/ap/conflicts?limit=1000") as response:
            records = json.load(response)["conflicts"]
        return [record["acknowledged"] for record in records if record["name"] == self.name] == [
            True
        ]

    def full_pipe(self):
        """Returns a full pipe that is never read."""
        reader, writer = os.pipe()
        self.addCleanup(os.close, reader)
        self.addCleanup(os.close, writer)
        os.set_blocking(writer, False)
        for size in [4096, 1]:
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(writer, bytes(size))
        os.set_blocking(writer, True)
        return writer

    def test_a_process_terminates_in_time_even_if_it_cannot_print_the_reason(self):
        reader, unread = os.pipe()
        os.close(reader)
        self.addCleanup(os.close, unread)
        for what, stderr in [("full", self.full_pipe()), ("closed", unread)]:
            with self.subTest(what):
                proxies = self.proxies()
                process = self.process(STUCK, [proxy.url for proxy in proxies], stderr=stderr)
                process.stdout.readline()
                for proxy in proxies:
                    proxy.freeze()
                self.granted_to_another()
                self.assertEqual(process.poll(), 2)

    def test_a_full_stderr_does_not_prevent_exit(self):
        process = self.process(HOLDER, self.urls, stderr=self.full_pipe())
        self.client().unregister(self.name, int(process.stdout.readline()))
        self.assertEqual(process.wait(SOON), 0)

    def test_a_blocked_log_delays_neither_keep_alives_nor_loss_notifications(self):
        blocked, free = threading.Event(), threading.Event()
        handler, logger = logging.Handler(), logging.getLogger("quorate")
        handler.emit = lambda _: blocked.set() or free.wait(2 * SOON)
        logger.addHandler(handler)
        self.addCleanup(logger.removeHandler, handler)
        self.addCleanup(logger.setLevel, logger.level)
        self.addCleanup(free.set)
        logger.setLevel(logging.INFO)
        lost, proxy = [], self.proxies()[0]
        client = self.client(urls=[proxy.url])
        leader = client.election(self.name, "first", ttl=4, on_lost=lost.append).campaign()
        # A keep-alive fails, and that is logged.
        client.timeout = 0.2
        with mock.patch("quorate.transport.transport.KEEP_ALIVE_TIMEOUT", 0.2):
            proxy.freeze()
            self.assertTrue(blocked.wait(SOON))
        client.timeout = 10
        proxy.thaw()
        self.keep_alives(leader, 1)
        self.client().unregister(self.name, leader.token)
        self.until("on_lost was called", lambda: lost)
        self.assertEqual((leader.valid, lost[0].code), (False, "name_lost"))

    def test_a_candidate_logs_why_it_is_waiting(self):
        with self.client().election(self.name, "first"):
            self.assertIn(
                "is waiting: 'first' has the name",
                self.process(HOLDER, self.urls).stderr.readline(),
            )
        line = self.process(HOLDER, ["http://127.0.0.1:1"]).stderr.readline()
        self.assertIn("is waiting: http://127.0.0.1:1: No connection.", line)

    def test_a_campaign_times_out_even_if_no_server_responds(self):
        proxy = self.proxies()[0]
        proxy.freeze()
        begun = time.monotonic()
        with self.assertRaisesRegex(TimeoutError, "Timed out"):
            self.client(urls=[proxy.url]).election(self.name, "first").campaign(timeout=0.3)
        self.assertLess(time.monotonic() - begun, 5)

    def test_ctrl_c_releases_the_name_immediately(self):
        first = self.process(STUCK, self.urls, ttl=600)
        token = int(first.stdout.readline())
        second = self.process(STUCK, self.urls, ttl=600)
        third = self.process(STUCK, self.urls, ttl=600)
        # Python can swallow a signal that arrives during its imports.
        self.assertIn("is waiting", third.stderr.readline())
        # A waiting candidate can be interrupted too.
        third.send_signal(signal.SIGINT)
        self.assertIn("KeyboardInterrupt", third.communicate(timeout=SOON)[1])
        first.send_signal(signal.SIGINT)
        self.assertGreater(int(second.stdout.readline()), token)
        self.assertIn("KeyboardInterrupt", first.communicate(timeout=SOON)[1])

    def test_a_lease_belongs_to_the_process_that_created_it(self):
        with self.client().election(self.name, owner="parent") as leader:
            child = os.fork()
            if not child:
                code = 1
                try:
                    leader.close()
                    leader.wait_lost()
                    code = 3 if leader.valid else 0
                finally:
                    os._exit(code)
            self.assertEqual(os.waitpid(child, 0)[1], 0)
            self.assertTrue(leader.valid)
            self.assertEqual(self.client().whereis(self.name).token, leader.token)

    def test_many_threads_lead_one_after_the_other(self):
        client = self.client()
        tokens, leading = [], []

        def lead(owner):
            with client.election(self.name, owner) as leader:
                leading.append(owner)
                self.assertEqual(leading, [owner])
                tokens.append(leader.token)
                time.sleep(0.01)
                leading.remove(owner)

        threads = [threading.Thread(target=lead, args=[f"worker-{at}"]) for at in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(SOON)
        self.assertEqual(len(tokens), 8)
        self.assertEqual(tokens, sorted(tokens))
