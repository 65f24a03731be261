"""Requests to servers that need more than half of the client's timeout (protocol H10)."""

import contextlib
import json
import socket
import time
from typing import Callable
from unittest import mock

import quorate
from quorate.transport.epoch import Epoch
from quorate.transport.request import Request

from .servers import Server, WaitingTest, in_thread, responds
from .test_failover import ENTRY, hangs_up, is_silent

Handler = Callable[[socket.socket], bool]

#: A response that fits a read, a write, a new lease and a keep-alive.
GOOD = responds(
    200,
    json.dumps({**ENTRY, "lease": "a", "expires_in_ms": 60_000, "digest": "0"}),
    "quorate-incarnation: 1\r\n",
)
JOIN = Request("PUT", "groups/web/members/a", {"lease": "a"}, epoch=Epoch("a", "ap"))


def slowly(handler: Handler) -> Handler:
    def respond(connection: socket.socket) -> bool:
        time.sleep(1.1)
        return handler(connection)

    return respond


def fails(status: int, code: str, outcome: str) -> Handler:
    problem = {"title": "Failed.", "code": code, "outcome": outcome, "retryable": False}
    return responds(status, json.dumps(problem))


class SlowServersTest(WaitingTest):
    def client(self, *handlers: Handler, timeout: float = 2.0) -> quorate.Client:
        self.servers = [self.closing(Server(handler)) for handler in handlers]
        return quorate.Client([server.url for server in self.servers], timeout=timeout)

    def count(self, method: str) -> int:
        return sum(text.startswith(method) for server in self.servers for text in server.requests)

    def test_a_slow_response_to_a_read_counts(self) -> None:
        self.assertEqual(self.client(slowly(GOOD), slowly(GOOD)).whereis("x").owner, "a")

    def test_a_new_client_creates_a_lease_and_sends_its_join_only_once(self) -> None:
        client = self.client(slowly(GOOD), slowly(GOOD))
        self.closing(client.lease(60))
        client.call(JOIN, dict)
        self.assertEqual(self.count("PUT"), 1)

    def test_a_write_is_not_hedged_but_gets_more_time_after_a_timeout(self) -> None:
        client = self.client(slowly(GOOD), slowly(GOOD))
        with mock.patch("quorate.transport.transport.Hedge") as hedge:
            with contextlib.suppress(quorate.OutcomeUnknown):
                client.call(JOIN, dict)
            client.call(JOIN, dict)
        hedge.assert_not_called()

    def test_a_watch_opens(self) -> None:
        stream = slowly(responds(200, "event: progress\nid: 6-9f\ndata: {}\n\n"))
        with self.client(stream, stream).watch() as watch:
            kinds = (getattr(watch.next(10), "kind", None) for _ in range(2))
            self.assertIn("progress", kinds)

    def test_a_failed_request_reports_the_real_outcome_of_its_slow_attempt(self) -> None:
        invalid = fails(400, "bad_request", "not_applied")
        with self.assertRaises(quorate.NotApplied):
            self.client(slowly(invalid), invalid).lease(60)
        with self.assertRaises(quorate.OutcomeUnknown) as caught:
            self.client(slowly(hangs_up), invalid).lease(60)
        self.assertEqual(caught.exception.code, "connection_lost")

    def test_creating_a_lease_is_retried_after_an_unknown_outcome(self) -> None:
        client = self.client(fails(504, "timeout", "unknown"), GOOD)
        self.assertEqual(self.closing(client.lease(60)).id, "a")

    def test_a_long_timeout_does_not_delay_the_failover_of_a_keep_alive(self) -> None:
        client = self.client(is_silent, GOOD, timeout=60)
        in_thread(client.call, Request("POST", "leases/a/keepalive"), dict).result(10)

    def test_a_slow_keep_alive_goes_to_the_other_servers_instead_of_probes(self) -> None:
        client = self.client(is_silent, is_silent, is_silent, GOOD, timeout=60)
        in_thread(client.call, Request("POST", "leases/a/keepalive"), dict).result(10)
        self.assertEqual(self.count("GET"), 0)

    def test_a_request_that_ran_out_of_time_makes_the_next_one_start_elsewhere(self) -> None:
        # This timeout allows one attempt at each server, so the second server fails last.
        client = self.client(is_silent, is_silent, timeout=0.38)
        with self.assertRaises(quorate.OutcomeUnknown):
            client.call(JOIN, dict)
        first, second = client.endpoints.known()
        self.assertLess(second.rank, first.rank)

    def test_a_silent_server_is_left_long_before_its_share_ends(self) -> None:
        for request in Request("GET", "names/x"), JOIN:
            with self.subTest(request.method):
                handlers = iter([GOOD, is_silent, is_silent])
                client = self.client(lambda it, each=handlers: next(each)(it), GOOD, timeout=600)
                client.whereis("x")
                in_thread(client.call, request, dict).result(20)
                self.assertIn("/livez", self.servers[0].requests[-1])

    def test_a_server_that_responds_to_the_probe_keeps_its_share(self) -> None:
        handlers = iter([GOOD, slowly(GOOD), GOOD])
        client = self.client(lambda it: next(handlers)(it), GOOD, timeout=600)
        client.whereis("x")
        with mock.patch("quorate.transport.failover.OVERDUE_MIN", 0.7):
            client.call(JOIN, dict)
        self.assertEqual(self.servers[1].requests, [])
