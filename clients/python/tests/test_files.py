"""Token, CA and key files mean the same as they do to the command line and the other clients."""

import json
import ssl
import subprocess
import tempfile
from pathlib import Path
from unittest import mock

import quorate
from harness import ROOT
from quorate.transport.connection import Origin

from .servers import SOON, Server, WaitingTest, responds
from .test_reconnect import CLOSE, NOT_FOUND


class SharedFilesTest(WaitingTest):
    @classmethod
    def setUpClass(cls):
        directory = tempfile.TemporaryDirectory()
        cls.addClassCleanup(directory.cleanup)
        cls.dir = Path(directory.name)
        subprocess.run([ROOT / "tests/data/access/generate", cls.dir], check=True)

    def server(self, name):
        server = self.closing(Server(responds(404, json.dumps(NOT_FOUND), CLOSE)))
        server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.tls.load_cert_chain(self.dir / f"{name}.pem", self.dir / f"{name}.key")
        server.tls.load_verify_locations(self.dir / "new-ca.pem")
        server.tls.verify_mode = ssl.CERT_REQUIRED
        return server

    def client(self, server, roots="new-ca.pem", cert="client.pem", key="client.key", token=None):
        return quorate.Client(
            server.url.replace("http", "https"),
            timeout=SOON,
            tls_roots=str(self.dir / roots),
            tls_cert=str(self.dir / cert),
            tls_key=str(self.dir / key),
            credential_file=str(self.dir / (token or "token.txt")),
        )

    def test_each_shared_file_is_accepted_or_rejected_as_expected(self):
        old, new = self.server("old-server"), self.server("new-server")
        token = (self.dir / "token.txt").read_text().strip()

        for line in (self.dir / "expected.tsv").read_text().splitlines():
            kind, file, result = line.split("\t")
            with self.subTest(file):
                if result == "rejected":
                    with self.assertRaises((OSError, ValueError)) as raised:
                        self.client(new, **{kind: file})
                    self.assertNotRegex(str(raised.exception), f"{token}|BEGIN")
                    continue

                for server in [old, new] if kind == "roots" else [new]:
                    self.assertIsNone(self.client(server, **{kind: file}).whereis("x"))
                    self.assertIn(f"Bearer {token}\r\n", server.requests[-1])

    def test_a_client_that_predates_a_patch_of_ssl_uses_the_patched_class(self):
        server = self.server("new-server")
        client = self.client(server)
        wrapped = []

        class Patched(ssl.SSLContext):
            # Those of the base class would look the patched class up by its name, and recurse.
            verify_flags = ssl._SSLContext.verify_flags
            verify_mode = ssl._SSLContext.verify_mode

            def wrap_socket(self, *arguments, **options):
                wrapped.append(self)
                return super().wrap_socket(*arguments, **options)

        with mock.patch("ssl.SSLContext", Patched):
            self.assertEqual([client.whereis("x"), client.whereis("x")], [None, None])
        self.assertEqual((len(wrapped), len(set(wrapped))), (2, 1))


class HeadersTest(WaitingTest):
    def test_the_host_header_omits_only_the_default_port_of_its_scheme(self):
        for url, host in [
            ("https://db", "db"),
            ("https://db:80", "db:80"),
            ("http://db", "db"),
            ("http://db:443", "db:443"),
        ]:
            self.assertEqual(Origin.parse(url, None, dict).authority(), host)

    def test_a_source_is_asked_for_the_access_token_of_each_request(self):
        server = self.closing(Server(responds(404, json.dumps(NOT_FOUND), CLOSE)))
        source = mock.Mock(side_effect=["a", "b\n", KeyError("s3cret"), "s3 cret", "c"])
        client = quorate.Client(server.url, credential=source, timeout=SOON)

        with mock.patch("quorate.transport.access.log") as log:
            for _ in range(4):
                client.whereis("x")
        sent = [request.split("Bearer ")[1].split()[0] for request in server.requests]
        self.assertEqual((sent, log.call_count), (["b", "b", "b", "c"], 1))
        self.assertNotIn("s3", str(log.call_args))
        self.assertRaises(ValueError, quorate.Client, server.url, credential=lambda: None)
