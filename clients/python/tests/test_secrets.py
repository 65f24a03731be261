"""An access token appears in no repr and in no error message."""

import gc
import unittest

import quorate


class SecretsTest(unittest.TestCase):
    def test_no_object_of_the_client_prints_the_access_token(self):
        client = quorate.Client("127.0.0.1:1", credential="s3cret")
        pending, seen = [client], set()
        while pending:
            value = pending.pop()
            is_ours = type(value).__module__.startswith("quorate")
            if is_ours:
                self.assertNotIn("s3cret", repr(value))
            if id(value) not in seen and (is_ours or isinstance(value, (dict, list))):
                seen.add(id(value))
                pending += gc.get_referents(value)

    def test_a_misplaced_secret_is_not_printed(self):
        for url, credential in [("http://me:s3cret@host:1", None), ("127.0.0.1:1", "s3cret\nmore")]:
            with self.assertRaises(ValueError) as raised:
                quorate.Client(url, credential=credential)
            self.assertNotIn("s3cret", str(raised.exception))

    def test_a_secret_in_place_of_a_path_or_an_endpoint_is_not_printed(self):
        key = "-----BEGIN PRIVATE KEY-----\ns3cret\n-----END PRIVATE KEY-----"
        for secret in [key, f"quorate_{'0' * 64}s3cret", "s3cret+/" * 6]:
            for name in ["credential_file", "tls_roots", "tls_cert", "tls_key", "endpoints"]:
                with self.subTest(name), self.assertRaises((OSError, ValueError)) as raised:
                    quorate.Client(**{"endpoints": "https://127.0.0.1:1", name: secret})
                self.assertNotIn("s3cret", str(raised.exception))
        with self.assertRaisesRegex(FileNotFoundError, "tls_roots .*/no/such/ca"):
            quorate.Client("127.0.0.1:1", tls_roots="/no/such/ca")

    def test_an_access_token_leaves_the_machine_in_clear_text_only_on_request(self):
        # An IP address needs no DNS lookup, and creating a client opens no connection.
        for endpoints, credential, expected in [
            ("192.0.2.1:1,", None, "http://192.0.2.1:1"),
            ("192.0.2.1:1", "token", "https://192.0.2.1:1"),
            ("http://192.0.2.1:1", "token", "http://192.0.2.1:1"),
            ("LocalHost:1,[::1]:1", "token", "http://LocalHost:1,http://[::1]:1"),
        ]:
            with self.subTest(endpoints):
                client = quorate.Client(endpoints, credential=credential)
                self.assertIn(repr(expected), repr(client))
        with self.assertRaisesRegex(ValueError, "would ignore the tls_ arguments"):
            quorate.Client("http://127.0.0.1:1", tls_roots=__file__)
