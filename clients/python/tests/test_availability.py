"""In `ap`, live members and names survive server failures."""

import asyncio
import signal
import threading
import time

import quorate
from quorate.transport.request import Request
from quorate.entries import member_path

from .servers import SOON, ClusterTest, Server, start_cluster
from .test_failover import is_silent

TTL = 4
#: Longer than any test waits, so that lease expiry cannot make a test pass.
LONG = 60


class AvailabilityTest(ClusterTest):
    """The tests share a cluster. A server is unsure for 10 s after a partition or a full restart,
    so the tests are named to run in the order that minimises waiting.
    """

    @classmethod
    def setUpClass(cls):
        cls.nodes = start_cluster(cls.addClassCleanup, 3)

    def endpoints(self):
        self.nodes.start()
        return self.nodes.urls

    def at(self, *which):
        return self.client("ap", [self.urls[at] for at in which])

    def wait_until_sure(self, *which):
        for client in map(self.at, which):
            self.until("it is sure", lambda at=client: not at.whereis("nobody") and at.is_sure)

    def hanging(self):
        """Returns the URL of a server that never responds."""
        server = Server(is_silent)
        self.addCleanup(server.close)
        return server.url

    def join(self, client, member, ttl=TTL):
        return self.closing(client.group(self.name).join(member, ttl=ttl))

    def join_and_die(self, client, member, ttl):
        """Joins with a lease that nobody keeps alive. Returns the lease."""
        lease = client.call(Request("POST", "leases", {"ttl_ms": 1000 * ttl}), dict)["lease"]
        self.put(client, member, {"lease": lease})
        return lease

    def put(self, client, member, body):
        client.call(Request("PUT", member_path(self.name, member), body), bool)

    def listed(self, client):
        return [entry.member for entry in client.group(self.name).members()]

    def watch(self, client, members):
        """Waits until a watch shows these members. Returns a list that collects later states."""
        watch, lists = self.closing(client.group(self.name).watch()), []

        def read():
            for entries in watch:
                seen = [entry.member for entry in entries]
                is_new = seen != lists[-1] if lists else seen == members
                if is_new:
                    lists.append(seen)

        threading.Thread(target=read, daemon=True).start()
        self.until("the watch shows all", lambda: lists)
        return lists

    def assert_stays(self, seconds, members, clients):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for client in clients:
                self.assertEqual(self.listed(client), members)
            time.sleep(0.05)

    def assert_shows_next(self, lists, *expected):
        self.until("the watch shows the change", lambda: len(lists) > len(expected))
        self.assertEqual(lists[1:], [*expected])

    def test_a_restart_of_all_servers_preserves_names_and_memberships(self):
        client, lost, won = self.at(0, 1, 2), [], []
        self.join(client, "a", LONG)
        self.join(self.at(2, 1, 0), "b", LONG)
        self.join_and_die(client, "dead", LONG)
        lists = self.watch(self.at(1, 2, 0), ["a", "b", "dead"])

        async def wait_for_name():
            async with self.at(0).election(self.name, "contender"):
                won.append(True)

        async def main():
            async with client.election(self.name, "a", ttl=LONG, on_lost=lost.append) as leader:
                with self.assertLogs("quorate") as logs:
                    contender = asyncio.ensure_future(wait_for_name())
                    await asyncio.to_thread(self.until, "the contender waits", lambda: logs.output)
                await asyncio.to_thread(restart, leader)
                self.assertEqual((leader.valid, lost, won), (True, [], []))
            await asyncio.wait_for(contender, SOON)

        def restart(leader):
            first = leader.token
            self.nodes.kill()
            self.nodes.start()
            self.until("the members are back", lambda: self.listed(self.at(1)) == ["a", "b"])
            self.until("the name is back", lambda: self.at(1).whereis(self.name) == leader.entry)
            self.assertNotEqual(leader.token, first)
            self.assert_shows_next(lists, ["a", "b"])

        asyncio.run(main())

    def test_clients_move_away_from_a_partitioned_server(self):
        self.wait_until_sure(0, 1, 2)
        urls = [self.urls[0], self.hanging(), self.urls[1]]
        holder, reader, watcher = [self.client("ap", urls) for _ in range(3)]
        lease = self.closing(holder.lease(TTL))
        entries = [lease.register(self.name, "a"), lease.join(self.name, "a")]
        self.join(self.at(2), "b")
        lists = self.watch(watcher, ["a", "b"])
        others = [self.at(1), self.at(2)]
        self.until("all list both", lambda: all(self.listed(at) == ["a", "b"] for at in others))
        self.assertEqual(self.listed(reader), ["a", "b"])
        self.isolate_first_server()
        self.assert_stays(TTL + 2, ["a", "b"], [reader, *others])
        self.until("the server that is cut off lists nobody", lambda: not self.listed(self.at(0)))
        self.assertEqual((lease.valid, lease.entries), (True, entries))
        # Ordinary requests and the watch have both failed over.
        self.put(holder, "c", {})
        self.assert_shows_next(lists, ["a", "b", "c"])
        # A client that starts at the partitioned server must not take a name that is hidden there.
        with self.assertRaises(quorate.Refused):
            self.client("ap", urls).election(self.name, "contender").try_now()

    def test_clients_leave_a_server_that_dies(self):
        self.leave_first_server(lambda: self.nodes.kill(1))

    def test_clients_leave_a_server_that_hangs(self):
        process = self.nodes.processes[1]
        self.addCleanup(process.signal, signal.SIGCONT)
        self.leave_first_server(lambda: process.signal(signal.SIGSTOP))

    def leave_first_server(self, harm):
        self.wait_until_sure(0, 1, 2)
        client, other = self.at(0, 1, 2), self.at(2)
        self.join(client, "a")
        self.join(other, "b")
        lists = self.watch(self.at(0, 1, 2), ["a", "b"])
        self.until("the others list both", lambda: self.listed(other) == ["a", "b"])
        harm()
        self.assert_stays(TTL + 2, ["a", "b"], [other])
        self.put(client, "c", {})
        self.assert_shows_next(lists, ["a", "b", "c"])

    def test_each_holder_that_stops_leaves_the_name_to_its_successor(self):
        self.wait_until_sure(1, 2)
        # The holder cannot reach the majority yet.
        bridge = self.proxies()[1]
        bridge.freeze()
        lease = self.closing(self.client("ap", [self.urls[0], bridge.url]).lease(TTL))
        names, other = [f"{self.name}/{at}" for at in range(2)], self.at(1)
        held = [lease.register(name, "a") for name in names]
        self.until("the others have both", lambda: len([*other.names(self.name)]) == 2)
        heal = self.isolate_first_server()
        elections = [other.election(name, "b", ttl=TTL) for name in names]
        contenders = [self.closing(election.campaign(SOON)) for election in elections]
        bridge.thaw()
        for entry in held:
            self.assertIn("taken by 'b'", str(lease.wait_lost(SOON, entry=entry)))
        self.until("the lease stays valid without the names", lambda: lease.valid)
        # The former lease is still alive at the first server, and its grants are the older ones.
        heal()
        entries = [contender.entry for contender in contenders]
        self.until("the contenders have both", lambda: [*self.at(0).names(self.name)] == entries)
        for contender in contenders:
            self.keep_alives(contender, 1)

    def test_each_side_of_a_partition_serves_its_own_clients(self):
        self.wait_until_sure(1, 2)
        small = self.client("ap", [self.urls[0], self.hanging(), self.hanging()])
        large = self.at(1, 2)
        lease = self.closing(small.lease(TTL))
        entry = lease.join(self.name, "a")
        self.join(large, "b")
        dying = self.join_and_die(small, "dead", TTL)
        lists = self.watch(small, ["a", "b", "dead"])
        self.until("all list all", lambda: self.listed(large) == ["a", "b", "dead"])
        heal = self.isolate_first_server()
        # One side changes a member that expires on the other side.
        self.put(large, "dead", {"lease": dying, "meta": {"x": 1}})
        self.until("each side lists its own", lambda: self.listed(large) == ["b"])
        self.until("each side lists its own", lambda: self.listed(small) == ["a"])
        self.assertFalse(small.is_sure)
        with small.group(self.name).join("c"):
            self.assert_shows_next(lists, ["a", "b", "c", "dead"])
        self.assert_shows_next(lists, ["a", "b", "c", "dead"], ["a", "b", "dead"])
        heal()
        self.until("all list all", lambda: self.listed(large) == self.listed(small) == ["a", "b"])
        self.assert_shows_next(lists, ["a", "b", "c", "dead"], ["a", "b", "dead"], ["a", "b"])
        # The unresponsive servers did not delay any keep-alive.
        self.assertEqual(lease.entries, [entry])
