"""A lease is never relied upon for longer than the server keeps it."""

import random
import unittest

from quorate.leases.validity import Validity


class ValidityTest(unittest.TestCase):
    def test_validity_is_measured_from_the_request_and_not_from_the_response(self):
        validity = Validity(1, 10)
        self.assertEqual(validity.remaining(1), 9)
        validity.renew(4, 10)
        self.assertEqual(validity.remaining(9), 4)
        self.assertEqual(validity.remaining(13), 0)

    def test_expiry_is_permanent(self):
        validity = Validity(0, 1)
        self.assertEqual(validity.remaining(0.9), 0)
        validity.renew(0.8, 1)
        self.assertEqual(validity.remaining(0), 0)

    def test_validity_ends_before_the_lease_despite_lost_or_late_messages(self):
        for seed in range(2_000):
            chance = random.Random(seed)
            ttl = chance.uniform(1, 20)
            # This is measured on the client's clock. The server's clock runs 10% faster.
            kept = ttl / 1.1
            validity, now, ends = Validity(0, ttl), 0.0, kept
            while validity.remaining(now):
                sent = now + chance.uniform(0, ttl / 2)
                arrived = sent + chance.choice([0, chance.uniform(0, ttl)])
                if arrived >= ends:
                    break
                ends = arrived + kept
                now = arrived
                if chance.random() < 0.7:
                    now += chance.uniform(0, ttl)
                    if validity.remaining(now):
                        validity.renew(sent, ttl)
                self.assertLessEqual(now + validity.remaining(now), max(ends, now), f"seed {seed}")
