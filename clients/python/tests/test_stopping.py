"""In `ap`, a release takes effect on both sides of a partition, so a successor need not wait."""

import functools
import threading
import time

import quorate
from quorate.leases import ending
from quorate.transport.request import Request
from quorate.recipes.election import RETURN_MAX
from quorate.entries import member_path, name_path

from .servers import SOON, ClusterTest, Server, start_cluster
from .test_failover import is_silent

#: Longer than any test waits, so that lease expiry cannot make a test pass.
LONG = 120


class StoppingTest(ClusterTest):
    @classmethod
    def setUpClass(cls):
        cls.nodes = start_cluster(cls.addClassCleanup, 3)

    def endpoints(self):
        self.nodes.start()
        return self.nodes.urls

    def at(self, *which):
        return self.client("ap", [self.urls[at] for at in which])

    def lease(self, client, ttl=LONG):
        lease = client.lease(ttl)
        self.addCleanup(lease.close)
        return lease

    def hold(self, lease):
        return [lease.register(self.name, "a"), lease.join(self.name, "a")]

    def held(self, at):
        client = self.at(at)
        return [*client.names(self.name), *client.group(self.name).members()]

    def converge(self):
        """Waits until all earlier writes have reached every server."""
        marks = [f"mark/{self.name}/{time.monotonic()}/{at}" for at in range(3)]
        for at, mark in enumerate(marks):
            self.at(at).register(mark, "test")
        for client in map(self.at, range(3)):
            self.until("it has caught up", lambda client=client: all(map(client.whereis, marks)))

    def hold_and_move(self):
        """Binds entries at a partitioned server, and then fails over. Returns the client, its
        lease, its proxy to the first server, and a function that heals the partition.
        """
        self.converge()
        first, second, _ = self.proxies()
        second.freeze()
        client = quorate.Client([first.url, second.url], mode="ap", timeout=4)
        heal = self.isolate_first_server()
        lease = self.lease(client)
        self.hold(lease)
        self.assertEqual((len(self.held(0)), self.held(1)), (2, []))
        second.thaw()
        self.until("both have moved", lambda: len(self.held(1)) == 2)
        self.until("the lease knows their tokens", lambda: lease.entries == self.held(1))
        return client, lease, first, heal

    def assert_successor_stays(self, heal):
        entries = [self.lease(self.at(1)).register(self.name, "b")]
        heal()
        self.converge()
        self.assertEqual([self.held(0), self.held(1)], [entries, entries])

    def test_a_close_just_after_a_partition_reaches_both_sides(self):
        lease = self.lease(self.at(0, 1, 2))
        self.hold(lease)
        self.converge()
        self.isolate_first_server()
        lease.close()
        self.assertEqual([self.held(at) for at in range(3)], [[]] * 3)

    def test_a_queued_close_reaches_both_sides_of_a_partition_that_begins_meanwhile(self):
        client = self.at(0, 1, 2)
        first, second = self.lease(client), self.lease(client)
        first.join(self.name, "a")
        second.join(self.name, "b")
        self.converge()
        queued_at = time.monotonic() - 1
        first.abandon(quorate.LeaseLost("lease_closed", ""))
        ending.revoke(first._state, queued_at)

        self.isolate_first_server()
        second.abandon(quorate.LeaseLost("lease_closed", ""))
        ending.revoke(second._state, queued_at)
        self.assertEqual([self.held(at) for at in range(3)], [[]] * 3)

    def test_a_close_revokes_a_former_lease_without_causing_a_failover(self):
        client, lease, _, heal = self.hold_and_move()
        server = client.endpoints.current()
        lease.close()
        self.assertEqual(self.held(0), [])
        self.assertIs(client.endpoints.current(), server)
        self.assert_successor_stays(heal)

    def test_a_close_deletes_the_grants_of_a_server_that_it_cannot_reach(self):
        _, lease, first, heal = self.hold_and_move()
        first.cut()
        lease.close()
        self.assert_successor_stays(heal)

    def test_a_release_deletes_former_grants(self):
        client, lease, _, heal = self.hold_and_move()
        name, member = lease.entries
        self.assertTrue(lease.release(name))
        self.assertTrue(client.leave(self.name, "a", member.token))
        self.assertEqual(self.held(0), [])
        self.assert_successor_stays(heal)

    def test_a_release_spares_a_twin_that_is_hidden(self):
        self.converge()
        twin = self.lease(self.at(0), ttl=3)
        entries = self.hold(twin)
        self.converge()
        heal = self.isolate_first_server()
        self.until("the twin is hidden", lambda: not self.held(1))
        lease = self.lease(self.at(1, 0), ttl=3)
        for entry in self.hold(lease):
            lease.release(entry)
        self.until("the released entries have ended", lambda: not self.held(1))
        heal()
        self.converge()
        self.until("the twin is shown", lambda: self.held(1) == entries)

    def test_a_close_spares_a_twin_where_its_own_lease_has_expired(self):
        self.converge()
        self.isolate_first_server()
        way = self.proxies()[1]
        lease = self.lease(self.client("ap", [way.url]), ttl=2)
        self.hold(lease)
        way.freeze()
        self.until("the lease has expired", lambda: not self.held(1))
        entries = self.hold(self.lease(self.at(1)))
        # The lease must not be replaced before the close.
        lease.abandon(quorate.LeaseLost("lease_closed", ""))
        way.thaw()
        lease.close()
        self.assertEqual(self.held(1), entries)

    def test_a_server_that_hangs_delays_only_the_first_release(self):
        hanging = Server(is_silent)
        self.addCleanup(hanging.close)
        client = quorate.Client([self.urls[0], hanging.url], mode="ap", timeout=6)
        lease = self.lease(client)
        entries = [lease.register(f"{self.name}/{at}", "a") for at in range(20)]
        members = [client.group(self.name).join(str(at), ttl=LONG) for at in range(20)]
        times = [time.monotonic()]
        for entry, member in zip(entries, members):
            for stop in [functools.partial(lease.release, entry), member.close]:
                stop()
                times.append(time.monotonic())
        *others, longest = sorted(end - start for start, end in zip(times, times[1:]))
        self.assertLess(longest, client.timeout)
        # One attempt at a server gets half of the timeout.
        self.assertLess(max(others), client.timeout / 2)
        self.assertEqual(self.held(0), [])

    def test_a_member_replaces_its_dead_predecessor(self):
        self.converge()
        client = self.at(1)
        dead = client.call(Request("POST", "leases", {"ttl_ms": 1000 * LONG}), dict)["lease"]
        client.call(Request("PUT", member_path(self.name, "a"), {"lease": dead}), bool)
        self.converge()
        way = self.proxies()[1]
        way.freeze()
        self.isolate_first_server()
        lease = self.lease(self.client("ap", [self.urls[0], way.url]))
        lease.join(self.name, "a")
        way.thaw()
        self.until("it has the membership", lambda: self.held(1) == lease.entries)


class CandidateTest(ClusterTest):
    def endpoints(self):
        self.nodes = start_cluster(self.addCleanup, 1)
        return self.nodes.urls

    def test_the_holder_gets_a_new_grace_period_after_each_restart_of_all_servers(self):
        client, won = self.client("ap"), []
        # This holder never comes back.
        client.call(Request("PUT", name_path(self.name), {"owner": "a"}), bool)

        def campaign():
            with self.client("ap").election(self.name, "b").campaign(2 * SOON):
                won.append(time.monotonic())

        with self.assertLogs("quorate") as logs:
            threading.Thread(target=campaign, daemon=True).start()
            self.until(
                "the candidate waits", lambda: any("is waiting" in line for line in logs.output)
            )
        # The second restart happens halfway through the holder's first grace period.
        for _ in range(2):
            time.sleep(RETURN_MAX / 2)
            self.nodes.kill()
            killed = time.monotonic()
            self.nodes.start()
        self.until("the candidate has the name", lambda: won)
        self.assertGreater(won[0] - killed, RETURN_MAX)
