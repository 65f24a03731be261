"""The client follows its files, and gets past a server that rejects it (protocol H8 and H9)."""

import contextlib
import json
import os
import ssl
import subprocess
import tempfile
import threading
from pathlib import Path
from unittest import mock

import quorate

from .servers import SOON, ClusterTest, Server, WaitingTest, in_thread, responds
from .test_failover import GOOD, hangs_up, is_silent


def fails(status, code, retryable=False):
    body = {"title": code, "code": code, "retryable": retryable, "outcome": "not_applied"}
    return responds(status, json.dumps(body))


UNAUTHORIZED = fails(401, "unauthorized")
REJECTING = [UNAUTHORIZED, fails(403, "forbidden"), fails(403, "unknown_host")]
DOWN = "http://127.0.0.1:1"
NOT_FOUND = {"title": "Not found.", "code": "not_found", "retryable": False}
#: The headers of a rejection by the registry, after which the client needs a new connection.
CLOSE = "quorate-revision: 1\r\nConnection: close\r\n"


def serve(test, *handlers):
    return [test.closing(Server(handler)).url for handler in handlers]


class RejectionTest(WaitingTest):
    def test_a_write_gets_past_rejecting_servers_and_the_client_stays_away_from_them(self):
        first = self.closing(Server(UNAUTHORIZED))
        client = quorate.Client([first.url, *serve(self, *REJECTING, GOOD)], timeout=SOON)
        for _ in range(2):
            self.assertEqual(client.register("x", "a").token, 7)
        self.assertEqual(len(first.requests), 1)

    def test_a_rejection_is_final_although_other_servers_are_silent_or_down(self):
        client = quorate.Client([*serve(self, UNAUTHORIZED, is_silent), DOWN], timeout=1)
        with self.assertRaises(quorate.NotApplied) as caught:
            client.election("x", "a").campaign(SOON)
        self.assertEqual(caught.exception.code, "unauthorized")
        with self.assertRaisesRegex(quorate.NoAnswer, "unauthorized"):
            client.watch().next(SOON)

    def test_a_rejected_access_token_has_an_error_class_of_its_own(self):
        for handler in REJECTING[:2]:
            client = quorate.Client(serve(self, handler), timeout=SOON)
            self.assertRaises(quorate.Denied, client.whereis, "x")
            self.assertRaises(quorate.Denied, client.register, "x", "a")

    def test_a_rejection_is_not_final_while_an_accepting_server_has_no_leader(self):
        no_leader = fails(503, "no_leader", retryable=True)
        handlers = iter([no_leader] * 6)
        recovers = serve(self, lambda connection: next(handlers, GOOD)(connection))
        client = quorate.Client(serve(self, UNAUTHORIZED) + recovers, timeout=SOON)
        self.assertEqual(client.register("x", "a").token, 7)

    def test_a_rejection_does_not_hide_an_unknown_outcome(self):
        client = quorate.Client(serve(self, hangs_up, UNAUTHORIZED), timeout=SOON)
        with self.assertRaises(quorate.OutcomeUnknown):
            client.unregister("x", 7)


class ClusterRejectionTest(ClusterTest):
    def test_a_watch_gets_past_rejecting_servers(self):
        client = self.client(urls=serve(self, *REJECTING) + self.urls)
        with client.watch(names=[self.name], initial=True) as watch:
            self.until("the state", lambda: watch.next(SOON).kind == "synced")

    def test_a_permit_survives_a_short_rejection_by_all_responding_servers(self):
        proxy = self.proxies()[0]
        rejecting = self.closing(Server(UNAUTHORIZED))
        client = self.client(urls=[proxy.url, rejecting.url])
        permit = self.closing(client.semaphore(self.name, 2, ttl=SOON).acquire(SOON))
        # The permit's watch may or may not be open by now.
        proxy.accepts = False
        proxy.disconnect()

        def rejections():
            return sum("/watch?" in request for request in rejecting.requests)

        self.until("the watch has tried again", lambda: permit.lost or rejections() >= 3)
        proxy.accepts = True
        self.assertIsNone(permit.lost)


class PoolTest(WaitingTest):
    def test_a_timeout_closes_all_idle_connections(self):
        together = threading.Barrier(8)
        dead = set()

        def handler(connection):
            if connection in dead:
                return is_silent(connection)
            if len(dead) < together.parties:
                together.wait(SOON)
                dead.add(connection)
            return GOOD(connection)

        client = quorate.Client(serve(self, handler), timeout=SOON)
        for lookup in [in_thread(client.whereis, "x") for _ in range(together.parties)]:
            lookup.result()
        with self.assertRaises(quorate.NoAnswer):
            client.whereis("x", timeout=0.05)
        self.assertEqual(client.whereis("x", timeout=5).owner, "a")


class FilesTest(WaitingTest):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)

    @contextlib.contextmanager
    def warns_once(self):
        with mock.patch("quorate.transport.reload.log") as log:
            yield
        self.assertEqual(log.call_count, 1)

    def test_the_access_token_follows_its_file(self):
        server = self.closing(Server(GOOD))
        file = self.dir / "token"
        file.write_text("old\n")
        client = quorate.Client(server.url, credential_file=str(file), timeout=SOON)

        def sent():
            client.whereis("x")
            return server.requests[-1].split("Bearer ")[1].split()[0]

        for damage in [lambda: file.write_text(""), file.unlink]:
            damage()
            with self.warns_once():
                self.assertEqual([sent(), sent()], ["old", "old"])
        file.write_text("new")
        self.assertEqual(sent(), "new")

    def certificate(self, name):
        """Creates a self-signed certificate, which is its own CA. Returns its two paths."""
        cert, key = f"{self.dir}/{name}.crt", f"{self.dir}/{name}.key"
        command = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}"
        command += " -addext subjectAltName=IP:127.0.0.1"
        arguments = ["openssl", *command.split(), "-out", cert, "-keyout", key]
        subprocess.run(arguments, check=True, capture_output=True)
        return cert, key

    def test_certificates_follow_their_files(self):
        own, next_own, old, new = map(self.certificate, ["own", "next", "old", "new"])
        server = self.closing(Server(responds(404, json.dumps(NOT_FOUND), CLOSE)))

        def secure(identity, client_ca):
            server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            server.tls.load_cert_chain(*identity)
            server.tls.load_verify_locations(client_ca)
            server.tls.verify_mode = ssl.CERT_REQUIRED

        secure(old, own[0])
        url = server.url.replace("http", "https")
        client = quorate.Client(url, tls_roots=old[0], tls_cert=own[0], tls_key=own[1], timeout=5)
        self.assertIsNone(client.whereis("x"))

        # A new CA takes effect, although the new certificate does not match the old key.
        secure(new, own[0])
        Path(old[0]).write_bytes(Path(new[0]).read_bytes())
        os.replace(next_own[0], own[0])
        with self.warns_once():
            self.assertEqual([client.whereis("x"), client.whereis("x")], [None, None])

        secure(new, own[0])
        os.replace(next_own[1], own[1])
        Path(old[0]).write_text("")
        with self.warns_once():
            self.assertEqual([client.whereis("x"), client.whereis("x")], [None, None])
