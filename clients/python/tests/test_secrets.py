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
