"""A release that fails continues in the background."""

import threading

import quorate
from quorate.leases.cleanup import Cleanup

from .servers import SOON, ClusterTest

#: Longer than any test waits, so that lease expiry cannot make a test pass.
LONG = 600


class CleanupTest(ClusterTest):
    def test_failed_releases_are_repeated_and_spare_a_name_that_is_registered_again(self):
        for mode in ["cp", "ap"]:
            with self.subTest(mode):
                proxy = self.proxies()[0]
                client = self.closing(self.client(mode, [proxy.url]))
                lease = client.lease(LONG)
                entries = [lease.register(f"{self.name}/{at}", "a") for at in range(2)]
                leader = client.election(self.name, "a", ttl=LONG).try_now()

                client.timeout, proxy.accepts = 0.05, False
                proxy.disconnect()
                leader.close()
                for entry in entries:
                    self.assertRaises(quorate.OutcomeUnknown, lease.release, entry)

                client.timeout, proxy.accepts = SOON, True
                again = lease.register(entries[0].name, "a")
                self.assertNotEqual(again.token, entries[0].token)
                self.until("the retries have ended", lambda: not lease._state.bindings.orphans)
                self.until("one name is left", lambda: [*client.names(self.name)] == [again])

    def test_a_dead_cluster_gets_one_release_at_a_time(self):
        cleanup = Cleanup(8)
        failed, released = [], []

        def release():
            if len(failed) < 2:
                failed.append(threading.current_thread())
                raise quorate.NotApplied("unreachable", "", retryable=True)
            released.append(True)

        for _ in range(1000):
            cleanup.add(release)
        self.until("all are released", lambda: len(released) == 1000)
        self.assertIs(*failed)
