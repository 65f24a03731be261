"""Arguments that a client rejects before it connects."""

import unittest

import quorate


class Arguments(unittest.TestCase):
    def test_an_empty_string_has_no_endpoint(self):
        with self.assertRaisesRegex(ValueError, "at least one endpoint"):
            quorate.Client("")

    def test_a_timeout_must_be_positive(self):
        with self.assertRaisesRegex(ValueError, "timeout must be"):
            quorate.Client("localhost:7401", timeout=-1)
