"""The current release joins a cluster of version 3, and opens the data of stopped clusters."""

import json

from harness import ProgramTest, http
from releases import CURRENT, OLDER, PREVIOUS, VERSION, MixedCluster, check_logs
from support import PROGRAM, run, until

ADVICE = "quorate cluster upgrade"
# The lowest version at which the current release serves `cp`.
SPOKEN_VERSION = 4
LISTS = {"names": "names", "groups/web/members": "members", "leases": "leases"}


class ClusterTest(ProgramTest):
    def tearDown(self):
        check_logs(self)

    def start_with(self, *programs):
        """Bootstraps a cluster with the first program, and lets each program add data in turn."""
        self.nodes = MixedCluster(self.box, programs[0])
        self.write("first")
        for program in programs[1:]:
            self.stop(*self.nodes.ids)
            self.start(program, *self.nodes.ids)
            self.write("second")

    def start(self, program, *nodes):
        self.nodes.program = program
        self.nodes.start(*nodes)

    def stop(self, *nodes):
        for node in nodes:
            self.assertEqual(self.nodes.processes.pop(node).stop(), 0)

    def send(self, node, method, path, body=None):
        return http(f"{self.nodes.url(node)}/v1/{path}", method, body)

    def apply(self, node, method, path, body=None):
        """Repeats an idempotent request until it succeeds, and returns the response's body."""
        return until(f"{method} {path}", lambda: self.send(node, method, path, body).json())

    def write(self, prefix):
        """Writes names, members and leases, half of which end up in each node's snapshot."""
        for part in (f"{prefix}-snapshot", f"{prefix}-log"):
            self.apply(1, "POST", "cp/leases", {"lease": part, "ttl_ms": 3_600_000})
            for node in self.nodes.ids:
                leased = {"lease": part, "meta": {"node": node}}
                self.apply(node, "PUT", f"cp/names/{part}-{node}", {"owner": "o", **leased})
                self.apply(node, "PUT", f"cp/groups/web/members/{part}-{node}", leased)
                self.apply(node, "PUT", f"cp/groups/web/members/{part}-{node}-unleased", {})
            self.apply(1, "POST", "cp/batch", {"commands": [{"unregister": {"name": f"{part}-2"}}]})
            if part.endswith("snapshot"):
                for node in self.nodes.ids:
                    self.apply(node, "POST", "cluster/snapshot")

    def table(self, node):
        """Returns the entries and leases, as a linearizable read at this node finds them."""
        table = {
            field: self.apply(node, "GET", f"cp/{path}?limit=1000")[field]
            for path, field in LISTS.items()
        }
        table["leases"] = {lease["lease"]: lease["ttl_ms"] for lease in table["leases"]}
        self.assertTrue(all(table.values()), table)
        return table

    def check(self, table, version):
        for node in self.nodes.processes:
            self.assertEqual(self.table(node), table)
            self.assertEqual(self.nodes.status(node)["cluster_version"], version)

    def upgrade(self, node):
        return run(PROGRAM, "cluster", "upgrade", "--endpoints", self.nodes.url(node))


class FirstUpgradedServer(ClusterTest):
    """Node 3 gets the current release, while the previous one leads a cluster of version 3."""

    def setUp(self):
        self.start_with(OLDER, PREVIOUS)
        self.check(self.table(1), 3)
        transfer = ["cluster", "transfer", "node-1", "--endpoints", self.nodes.url(1)]
        if self.nodes.leader() != 1:
            until("the leadership is transferred", lambda: run(PROGRAM, *transfer))
        self.stop(3)

    def launch_current(self):
        self.nodes.program = CURRENT
        self.nodes.launch(3)

        def has_advice():
            response = http(f"{self.nodes.url(3)}/readyz")
            return response.status == 500 and ADVICE in response.body.decode()

        until("node 3 says why it is not ready", has_advice)
        self.wait_until_replicated()

    def wait_until_replicated(self):
        applied = self.nodes.status(1)["applied"]
        until(
            "node 3 catches up", lambda: (self.nodes.status(3) or {}).get("applied", 0) >= applied
        )

    def upgrade_and_check(self):
        table = self.table(1)
        self.assertEqual(self.nodes.status(1)["cluster_version"], 3)
        self.assertIn(f"version {SPOKEN_VERSION} now", self.upgrade(3))
        until("node 3 is ready", lambda: http(f"{self.nodes.url(3)}/readyz").status == 200)
        self.check(table, SPOKEN_VERSION)

        self.write("upgraded")
        self.check(self.table(1), SPOKEN_VERSION)

    def test_it_says_what_to_do_and_serves_only_ap(self):
        self.launch_current()
        address = self.nodes.url(3).removeprefix("http://")
        health = self.box.run(PROGRAM, "health", "--http", address, "--ready", check=False)
        self.assertNotEqual(health.returncode, 0)
        self.assertIn(ADVICE, health.stdout + health.stderr)
        until("node 3 logs the advice", lambda: ADVICE in self.nodes.processes[3].output())

        table = self.table(1)
        for method, path, body in [
            ("PUT", "cp/names/early", {"owner": "o"}),
            ("DELETE", "cp/names/first-log-1", None),
            ("POST", "cp/leases", {"ttl_ms": 60_000}),
            ("POST", "cp/batch", {"commands": [{"join": {"group": "web", "member": "early"}}]}),
            ("GET", "cp/names/first-log-1", None),
        ]:
            response = self.send(3, method, path, body)
            self.assertGreaterEqual(response.status, 400, response)
            self.assertIn(ADVICE, response.body.decode())
            if method != "GET":
                self.assertEqual(json.loads(response.body)["outcome"], "not_applied")
        self.assertEqual(self.table(1), table)

        for writer, reader in [(3, 1), (1, 3)]:
            self.apply(writer, "PUT", f"ap/names/from-{writer}", {"owner": "o"})
            self.apply(reader, "GET", f"ap/names/from-{writer}")

        # Without node 2, a write is committed only if node 3 stores it.
        self.stop(2)
        self.apply(1, "PUT", "cp/names/replicated", {"owner": "o"})
        self.wait_until_replicated()
        self.start(PREVIOUS, 2)
        self.upgrade_and_check()

    def test_it_installs_a_snapshot_of_version_3_and_can_be_rolled_back(self):
        self.nodes.outgrow_history(1, "cp")
        covered = self.nodes.status(1)["cp"]["snapshot"]
        self.launch_current()
        self.assertGreaterEqual(self.nodes.status(3)["cp"]["snapshot"], covered)

        self.nodes.kill(3)
        self.start(PREVIOUS, 3)
        self.check(self.table(1), 3)
        self.stop(3)
        self.launch_current()
        self.upgrade_and_check()


class StoppedCluster(ClusterTest):
    """All nodes are killed, and then get the current release."""

    def kill_and_open(self, programs, version, is_leader_missing):
        self.start_with(*programs)
        self.check(self.table(1), version)

        # Only the leader and one follower need to have the last write.
        leader = self.nodes.leader()
        self.apply(leader, "PUT", "cp/names/last", {"owner": "o"})
        table = self.table(leader)
        self.nodes.kill()

        present = [node for node in self.nodes.ids if node != leader or not is_leader_missing]
        self.start(CURRENT, *present)
        self.check(table, SPOKEN_VERSION)
        self.apply(present[0], "POST", "cp/leases/first-snapshot/keepalive")
        added = self.apply(present[0], "PUT", "cp/names/new?keep_meta=true", {"owner": "o"})
        self.assertGreater(int(added["token"]), max(int(name["token"]) for name in table["names"]))
        table = self.table(present[0])

        if is_leader_missing:
            self.start(CURRENT, leader)
        self.check(table, SPOKEN_VERSION)

        self.assertIn(f"version {VERSION} now", self.upgrade(leader))
        self.check(table, VERSION)

    def test_of_0_6_0(self):
        self.kill_and_open([OLDER], 3, is_leader_missing=False)

    def test_of_0_6_0_without_its_leader(self):
        self.kill_and_open([OLDER], 3, is_leader_missing=True)

    def test_of_the_previous_release_at_version_3(self):
        self.kill_and_open([OLDER, PREVIOUS], 3, is_leader_missing=False)

    def test_of_the_previous_release_at_version_3_without_its_leader(self):
        self.kill_and_open([OLDER, PREVIOUS], 3, is_leader_missing=True)

    def test_of_the_previous_release(self):
        self.kill_and_open([PREVIOUS], 4, is_leader_missing=False)

    def test_of_the_previous_release_without_its_leader(self):
        self.kill_and_open([PREVIOUS], 4, is_leader_missing=True)
