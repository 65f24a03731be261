"""A client without endpoints reads the variables of the commands."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import quorate

from .servers import Server, responds

NOT_FOUND = '{"code": "not_found", "title": "Not found.", "retryable": false}'


class VariablesTest(unittest.TestCase):
    def setUp(self):
        self.server = Server(responds(404, NOT_FOUND, "Quorate-Revision: 1\r\n"))
        self.addCleanup(self.server.close)
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.file = Path(directory.name, "token")
        self.file.write_text("from-file\n")

        patch = mock.patch.dict(os.environ, clear=True)
        patch.start()
        self.addCleanup(patch.stop)
        self.set(ENDPOINTS=f"\ufeff{self.server.url},\r", CLUSTER_ID="abc", CREDENTIAL="variable")

    def set(self, **variables):
        os.environ.update({f"QUORATE_{name}": str(text) for name, text in variables.items()})

    def request(self, *endpoints, **options):
        with quorate.Client(*endpoints, timeout=10, **options) as client:
            self.assertIsNone(client.whereis("a"))
        return self.server.requests[-1]

    def test_variables_fill_only_the_settings_that_were_not_given(self):
        self.set(MODE="ap", CREDENTIAL_FILE="", TLS_ROOTS=" ")
        for text in ["GET /v1/cp/", "Bearer variable\r", "Quorate-Cluster-Id: abc\r"]:
            self.assertIn(text, self.request())

        self.set(CREDENTIAL_FILE=self.file)
        self.assertIn("Bearer from-file\r", self.request([]))
        for text in ["Bearer own\r", "Quorate-Cluster-Id: def\r"]:
            self.assertIn(text, self.request(credential="own", cluster_id="def"))

    def test_a_client_with_endpoints_reads_no_variable(self):
        self.set(TLS_ROOTS="missing.crt")
        self.assertNotRegex(self.request(self.server.url), "Bearer|Cluster-Id")

    def test_the_variables_for_tls_fill_the_tls_arguments(self):
        self.set(
            ENDPOINTS="127.0.0.1:1", TLS_ROOTS=self.file, TLS_CERT=__file__, TLS_KEY=os.devnull
        )
        own = str(self.file.parent)
        with mock.patch("quorate.client.TlsFiles") as files:
            self.assertIn("https://127.0.0.1:1", repr(quorate.Client()))
            files.assert_called_with(str(self.file), __file__, os.devnull)
            quorate.Client(tls_cert=own)
            files.assert_called_with(str(self.file), own, None)

    def test_an_error_names_its_variable(self):
        self.set(TLS_ROOTS="missing.crt")
        with self.assertRaisesRegex(FileNotFoundError, "QUORATE_TLS_ROOTS"):
            quorate.Client()

        self.set(TLS_ROOTS="", ENDPOINTS="")
        with self.assertRaisesRegex(ValueError, "set QUORATE_ENDPOINTS"):
            quorate.Client()
