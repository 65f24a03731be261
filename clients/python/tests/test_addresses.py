"""Every address of a host name is a server."""

import json
import os
import socket
import threading
import time
import unittest
from unittest import mock

import quorate

from .servers import SOON, ClusterTest, Server, address, responds
from .test_failover import ENTRY, GOOD, is_silent

STARTING = {"title": "Starting.", "code": "starting", "retryable": True, "outcome": "not_applied"}


def resolve(test, host, look_up):
    """Resolves `host` to the addresses that `look_up` returns, for the rest of the test."""
    real = socket.getaddrinfo

    def getaddrinfo(name, *args, **options):
        if name != host:
            return real(name, *args, **options)
        return [found for at in look_up() for found in real(*at, type=socket.SOCK_STREAM)]

    patch = mock.patch("socket.getaddrinfo", getaddrinfo)
    patch.start()
    test.addCleanup(patch.stop)


def drops_packets(test):
    """Returns an address whose backlog is full, so that the kernel drops new connections."""
    listener = socket.create_server(("127.0.0.1", 0), backlog=0)
    test.addCleanup(listener.close)
    test.addCleanup(socket.create_connection(listener.getsockname()).close)
    return listener.getsockname()


def serves(test, handler):
    server = Server(handler)
    test.addCleanup(server.close)
    return address(server.url)


class AddressesTest(unittest.TestCase):
    def hangs(self):
        over = threading.Event()
        self.addCleanup(over.set)
        return lambda: over.wait(SOON) and []

    def test_a_request_skips_addresses_that_fail(self):
        bad = [
            drops_packets(self),
            serves(self, is_silent),
            serves(self, responds(503, json.dumps(STARTING))),
        ]
        addresses = [*bad, serves(self, GOOD)]
        resolve(self, "registry", lambda: addresses)
        self.assertEqual(quorate.Client("registry:7401").whereis("x").owner, "a")

    def test_a_blackholed_address_family_does_not_use_up_the_timeout(self):
        dropped = [(socket.AF_INET6, 0, 0, "", (f"2001:db8::{at}", 1, 0, 0)) for at in range(9)]
        found = [*dropped, (socket.AF_INET, 0, 0, "", serves(self, GOOD))]
        connect, blackhole = socket.socket.connect, drops_packets(self)

        def connect_to_ipv4(sock, place):
            if sock.family == socket.AF_INET:
                return connect(sock, place)
            with socket.socket() as substitute:
                substitute.setblocking(False)
                os.dup2(substitute.fileno(), sock.fileno())
                connect(substitute, blackhole)

        with mock.patch("socket.getaddrinfo", lambda *_, **__: found):
            with mock.patch("socket.socket.connect", connect_to_ipv4):
                self.assertEqual(quorate.Client("registry:7401").whereis("x").owner, "a")

    def test_after_an_unknown_outcome_the_next_request_uses_another_server(self):
        addresses = [serves(self, is_silent), serves(self, GOOD)]
        resolve(self, "registry", lambda: addresses)
        client = quorate.Client("registry:7401", timeout=1)
        with self.assertRaises(quorate.OutcomeUnknown) as caught:
            client.register("x", "a")
        self.assertEqual(caught.exception.endpoint, "http://registry:7401 (127.0.0.1)")
        self.assertEqual(client.register("x", "a").owner, "a")

    def test_a_host_is_resolved_again_and_its_addresses_survive_a_dns_outage(self):
        # Each request needs a new connection.
        good = serves(self, responds(200, json.dumps(ENTRY), "Connection: close\r\n"))
        answers = [lambda: [("127.0.0.1", 1)], lambda: [good]]
        hangs = self.hangs()
        resolve(self, "registry", lambda: (answers.pop(0) if answers else hangs)())
        client = quorate.Client("registry:7401", timeout=5)
        self.assertEqual(client.whereis("x").owner, "a")
        with mock.patch("quorate.transport.hosts.LOOKUP_PERIOD", 0):
            self.assertEqual(client.whereis("x").owner, "a")

    def test_a_hanging_dns_lookup_respects_the_deadline_and_allows_failover(self):
        resolve(self, "registry", self.hangs())
        begun = time.monotonic()
        with self.assertRaisesRegex(quorate.NotApplied, "cannot look up 'registry'"):
            quorate.Client("registry:7401", timeout=0.3).register("x", "a")
        self.assertIsNone(quorate.Client("registry:7401").watch().next(0))
        self.assertLess(time.monotonic() - begun, 5)
        other = "{}:{}".format(*serves(self, GOOD))
        self.assertEqual(quorate.Client(["registry:7401", other]).whereis("x").owner, "a")


class ClusterAddressesTest(ClusterTest):
    def client_behind(self, first):
        """Returns a client of a name with two addresses: `first`, and that of a real server."""
        scheme = self.urls[0].split(":")[0]
        real = "127.0.0.1", address(self.urls[0])[1]
        resolve(self, "localhost", lambda: [first, real])
        client = self.client(urls=[f"{scheme}://localhost:7401"])
        client.timeout = 3
        return client

    def test_a_server_is_verified_by_its_name_at_any_address(self):
        # Failing over from the first address takes longer than the lease's TTL.
        with self.client_behind(drops_packets(self)).lease(ttl=1.5) as lease:
            lease.register(self.name, "a")

    def test_a_watch_gets_past_a_frozen_address_however_short_its_timeouts_are(self):
        with self.client_behind(serves(self, is_silent)).watch(names=[self.name]) as watch:
            self.until("an event", lambda: watch.next(0.15) == quorate.Event("progress"))
