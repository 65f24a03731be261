"""Requests to servers that are down, slow or misbehaving."""

import json
import os
import re
import threading
import time
import unittest
from collections import defaultdict
from unittest import mock

import quorate
from quorate.leases import renewal
from quorate.transport.request import Request

from .servers import Server, responds

ENTRY = {"name": "x", "owner": "a", "meta": {}, "lease": None, "token": "7", "registered_at": "now"}
GOOD = responds(200, json.dumps(ENTRY))
REJECTION = {"title": "The name is taken.", "status": 409, "code": "name_taken", "retryable": False}


def hangs_up(_):
    return False


def is_silent(_):
    time.sleep(60)


class FailoverTest(unittest.TestCase):
    def client(self, *handlers, timeout=2.0):
        self.servers = [Server(handler) for handler in handlers]
        for server in self.servers:
            self.addCleanup(server.close)
        return quorate.Client([server.url for server in self.servers], timeout=timeout)

    def test_overloaded_servers_get_the_longest_backoff_except_from_keep_alives(self):
        problem = {"title": "Busy.", "status": 429, "code": "overloaded", "retryable": True}
        busy = responds(429, json.dumps({**problem, "outcome": "not_applied"}))
        for path, longest in [("leases", 0.5), ("leases/a/keepalive", 0.02)]:
            handlers = iter([busy, GOOD])
            client = self.client(lambda connection: next(handlers)(connection), busy, timeout=30)
            # The clients of earlier tests may still be repeating their releases in other threads.
            sleeps = defaultdict(list)

            def sleep(seconds):
                sleeps[threading.get_ident()].append(seconds)
                yield from ()

            with mock.patch("quorate.transport.transport.sleep", sleep):
                client.call(Request("POST", path), dict)
            failover, backoff = sleeps[threading.get_ident()]
            self.assertEqual(failover, 0)
            self.assertTrue(longest / 2 <= backoff <= longest, (path, backoff))

    def test_a_list_of_an_unsure_server_says_so(self):
        body = json.dumps({"members": [ENTRY], "next": None})
        client = self.client(responds(200, body, "quorate-sure: false\r\n"), timeout=30)
        members = client.group("g").members()
        self.assertEqual((len(members), members.is_sure), (1, False))
        self.assertIn("may be incomplete", repr(members))

    def test_a_lost_lease_is_kept_alive_while_a_full_registry_rejects_a_new_one(self):
        created = responds(201, json.dumps({"lease": "old", "expires_in_ms": 200}))
        full = {"title": "Full.", "status": 507, "code": "registry_full", "retryable": True}
        full["outcome"] = "not_applied"
        handlers, rejection = iter([created]), responds(507, json.dumps(full))
        client = self.client(lambda connection: next(handlers, rejection)(connection), timeout=30)
        client.mode = "ap"
        lease = client.lease(0.2)
        client.timeout = 0.2
        self.addCleanup(lease.close)

        def paths_since_loss():
            paths = [request.split()[1].split("?")[0] for request in self.servers[0].requests[1:]]
            return paths[paths.index("/v1/ap/leases") :] if "/v1/ap/leases" in paths else []

        deadline = time.monotonic() + 10
        while "/v1/ap/leases/old/keepalive" not in paths_since_loss():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.02)

    def test_a_short_campaign_leaves_the_server_enough_time_for_a_reservation(self):
        body = {**ENTRY, "lease": "a", "expires_in_ms": 600_000}
        client = self.client(responds(200, json.dumps(body)), timeout=30)
        client.mode = "ap"
        self.addCleanup(client.election("x", "a", ttl=600).campaign(10).close, 0)

        registration = next(text for text in self.servers[0].requests if text.startswith("PUT"))
        self.assertGreater(int(re.search(r"timeout_ms=(\d+)", registration)[1]), 10_000)

    def test_a_lease_is_kept_while_each_server_needs_more_than_the_timeout(self):
        body = json.dumps({"lease": "slow", "expires_in_ms": 60_000, "digest": "0"})
        handlers = iter([responds(201, body, "quorate-incarnation: 1\r\n")])

        def is_slow(connection):
            time.sleep(0.3)
            return responds(200, body)(connection)

        client = self.client(lambda connection: next(handlers, is_slow)(connection), is_slow)
        lease = client.lease(60)
        self.addCleanup(lease.close)
        client.timeout = 0.2
        self.assertEqual(renewal.send_keep_alive(lease._state, []).get().expires_in, 60)

    def test_a_silent_server_does_not_use_up_the_time_of_the_others(self):
        client = self.client(is_silent, GOOD)
        self.assertEqual(client.whereis("x").owner, "a")
        # The next request starts at the server that responded.
        client.whereis("x")
        self.assertEqual([len(server.requests) for server in self.servers], [1, 2])

    def requests_except_probes(self):
        return [sum("/livez" not in text for text in server.requests) for server in self.servers]

    @mock.patch("quorate.transport.probe.PROBE_TIMEOUT", 30)
    def test_after_a_timeout_a_retry_skips_the_other_silent_servers(self):
        for request in [Request("GET", "names/x"), Request("DELETE", "names/x?token=7")]:
            client = self.client(is_silent, is_silent, is_silent, GOOD, timeout=30)
            # Only the first attempt is short, so that the test does not wait for its timeout.
            first = client.endpoints.known()[0]
            client.endpoints.attempt_deadline = lambda end: end if first.rank else time.monotonic()
            client.call(request, dict)
            self.assertEqual(self.requests_except_probes()[1:], [0, 0, 1])

    @mock.patch("quorate.transport.probe.PROBE_TIMEOUT", 30)
    def test_after_a_timeout_the_next_request_skips_the_other_silent_servers(self):
        client = self.client(is_silent, is_silent, is_silent, GOOD, timeout=30)
        self.assertRaises(quorate.Error, client.register, "x", "a", timeout=0.1)
        for _ in range(2):
            client.register("x", "a")
        self.assertEqual(self.requests_except_probes()[1:], [0, 0, 2])
        self.assertEqual(len(self.servers[3].requests), 3, "only the first write needs a probe")

    @mock.patch("quorate.transport.probe.PROBE_TIMEOUT", 30)
    def test_after_a_timeout_a_watch_skips_the_other_silent_servers(self):
        stream = responds(200, "event: progress\nid: 6-9f\ndata: {}\n\n")
        client = self.client(is_silent, is_silent, is_silent, stream, timeout=30)
        first = client.endpoints.known()[0]
        client.endpoints.attempt_deadline = lambda end: end if first.rank else time.monotonic()
        with client.watch() as watch:
            self.assertEqual(watch.next(30).kind, "progress")
        self.assertEqual(self.requests_except_probes()[1:], [0, 0, 1])

    def test_a_command_that_may_have_been_applied_is_not_sent_again(self):
        client = self.client(hangs_up, GOOD)
        with self.assertRaises(quorate.OutcomeUnknown) as caught:
            client.register("x", "a")
        error = caught.exception
        self.assertEqual((error.code, error.outcome), ("connection_lost", "unknown"))
        self.assertEqual(error.endpoint, self.servers[0].url)
        self.assertFalse(error.retryable)
        self.assertEqual(self.servers[1].requests, [])

    def test_a_command_that_was_not_applied_goes_to_the_next_server(self):
        no = {"title": "No leader.", "status": 503, "code": "no_leader", "retryable": True}
        client = self.client(responds(503, json.dumps({**no, "outcome": "not_applied"})), GOOD)
        self.assertEqual(client.register("x", "a").token, 7)
        self.servers[1].close()

    def test_a_rejected_request_is_not_retried(self):
        body = json.dumps({**REJECTION, "outcome": "not_applied", "current": ENTRY})
        client = self.client(responds(409, body, "quorate-revision: 9\r\n"), GOOD)
        with self.assertRaises(quorate.Refused) as caught:
            client.register("x", "b")
        self.assertEqual((caught.exception.current.owner, caught.exception.position), ("a", "9"))
        self.assertEqual(self.servers[1].requests, [])

    def test_a_response_from_a_proxy_does_not_decide_the_outcome(self):
        client = self.client(responds(404, "<html>"))
        with self.assertRaises(quorate.OutcomeUnknown) as caught:
            client.register("x", "a")
        self.assertEqual(caught.exception.code, "unreadable")
        with self.assertRaises(quorate.NoAnswer):
            client.whereis("x")

    def test_a_request_respects_its_deadline_while_bytes_trickle_in(self):
        def trickles(connection):
            for byte in b"HTTP/1.1 200 -\r\n" + b"a: b\r\n" * 50:
                connection.send(bytes([byte]))
                time.sleep(0.05)

        client = self.client(trickles, timeout=0.5)
        begun = time.monotonic()
        with self.assertRaises(quorate.NoAnswer) as caught:
            client.whereis("x")
        self.assertEqual(caught.exception.code, "timed_out")
        self.assertLess(time.monotonic() - begun, 5)

    def test_an_error_names_every_server_and_its_reason(self):
        client = self.client(hangs_up, hangs_up, timeout=0.3)
        self.servers[1].close()
        with self.assertRaises(quorate.NoAnswer) as caught:
            client.whereis("x")
        for server in self.servers:
            self.assertIn(server.url, str(caught.exception))

    def test_an_error_message_does_not_repeat_itself(self):
        title = "This node is starting and does not serve requests yet."
        no = {"title": title, "detail": "this node is starting", "code": "starting"}
        starting = responds(503, json.dumps({**no, "retryable": True}))
        with self.assertRaises(quorate.NoAnswer) as caught:
            self.client(starting, starting, timeout=1).whereis("x")
        self.assertEqual(str(caught.exception).count("starting"), 1, caught.exception)

    def test_a_stream_may_end_with_its_connection_as_behind_a_proxy(self):
        def streams(connection):
            connection.sendall(b"HTTP/1.0 200 OK\r\n\r\nevent: progress\nid: 6-9f\ndata: {}\n\n")
            time.sleep(60)

        with self.client(streams).watch() as watch:
            self.assertEqual((watch.next(30).kind, watch.position), ("progress", "6-9f"))
            self.assertIsNone(watch.next(0.1))

    def test_a_closed_connection_is_not_used_again(self):
        def responds_once(connection):
            GOOD(connection)
            return False

        client = self.client(responds_once)
        for _ in range(3):
            self.assertEqual(client.register("x", "a").owner, "a")
            time.sleep(0.05)

    def test_a_forked_process_has_connections_of_its_own(self):
        client = self.client(GOOD)
        client.whereis("x")
        child = os.fork()
        if not child:
            os._exit(0 if client.whereis("x").owner == "a" else 1)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        client.whereis("x")
        self.assertEqual(len(self.servers[0].requests), 3)

    def test_an_invalid_endpoint_is_rejected(self):
        for url in ["ftp://a", "http://a/v1", "http://u:p@a", "", "http://a:port"]:
            with self.subTest(url), self.assertRaises(ValueError):
                quorate.Client(url)
        self.assertEqual(
            repr(quorate.Client("a:1, b:2")), "Client('http://a:1,http://b:2', mode='cp')"
        )
