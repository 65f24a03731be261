"""A cluster under load is upgraded node by node, rolled back, upgraded again, and raises its version.

The nodes are in different regions. All clients and agents are those of the previous release.
"""

import json
import os
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from pathlib import Path

from fleet import Agent, Fleet, running
from support import PROGRAM, Load, run, until

PREVIOUS = [os.environ["QUORATE_PREVIOUS"], "serve"]
CURRENT = [PROGRAM, "serve"]
NEXT = [os.environ["QUORATE_NEXT"], "serve", "--next-version"]
NODES = (1, 2, 3)
URLS = {node: f"http://127.0.0.1:740{node}" for node in NODES}
ALL_URLS = ",".join(URLS.values())
ROUND_TRIP = 0.150


class Upgrade(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        routes = [f"760{node}:750{node}" for node in NODES]
        self.enterContext(running(sys.executable, "latency.py", str(ROUND_TRIP / 2), *routes))
        self.processes = {}
        self.addCleanup(lambda: [self.stop(node) for node in list(self.processes)])

    def flags(self, node):
        flags = ["--name", f"node-{node}", "--data", self.dir / str(node), "--memory", "256MiB"]
        flags += ["--http", f"127.0.0.1:740{node}", "--peer", f"127.0.0.1:750{node}"]
        flags += ["--advertise-peer", f"127.0.0.1:760{node}"]
        return flags + ["--seeds", ",".join(f"127.0.0.1:760{seed}" for seed in NODES)]

    def start(self, node, program):
        detail = "info,openraft=off,quorate_server::raft::table=debug,quorate_gossip::core=debug"
        with open(self.dir / f"{node}.log", "a") as log:
            self.processes[node] = subprocess.Popen(
                program + self.flags(node), stdout=log, stderr=log, env={"RUST_LOG": detail}
            )

    def stop(self, node):
        process = self.processes.pop(node)
        process.terminate()
        self.assertEqual(process.wait(), 0, self.logs())

    def logs(self):
        return "".join(log.read_text() for log in sorted(self.dir.glob("*.log")))

    def wait_ready(self, node):
        run(PROGRAM, "health", "--http", f"127.0.0.1:740{node}", "--ready", "--wait", 60)

    def cluster(self, *command, node=1, check=True):
        return run(PROGRAM, "cluster", *command, "--endpoints", URLS[node], check=check)

    def status(self, node=1):
        # Standard error names the servers of the previous release that are not among the endpoints.
        command = [PROGRAM, "cluster", "--json", "--endpoints", URLS[node]]
        return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)

    def check(self):
        self.load.check()
        self.fleet.check()

    def stop_when_safe(self, node):
        question = [PROGRAM, "cluster", "can-stop", f"node-{node}", "--endpoints", ALL_URLS]
        until(f"node {node} can stop", lambda: run(*question))
        self.stop(node)

    def restart(self, nodes, program):
        """Follows docs/operations/upgrades.md, without any pause in which the nodes could catch up."""
        for node in nodes:
            self.stop_when_safe(node)
            self.start(node, program)
            self.wait_ready(node)
        self.check()

    def restart_far_behind(self, node, program):
        """Restarts a node that then needs a snapshot, and the state of `ap`, from the other release."""
        self.stop_when_safe(node)
        other = URLS[node % 3 + 1]
        # Write more than the `cp` log and the `ap` history retain.
        for mode, batches in (("cp", 130), ("ap", 15)):
            for batch in range(batches):
                meta = {"fill": f"{batch:015000}"}
                commands = [{"register": {"name": f"long/{at}", "owner": "o", "meta": meta}} for at in range(50)]
                body = json.dumps({"commands": commands}).encode()
                until("a batch is accepted", lambda: urllib.request.urlopen(f"{other}/v1/{mode}/batch", body).read())
        covered = min(self.status(peer)["cp"]["snapshot"] for peer in self.processes)
        self.start(node, program)
        self.wait_ready(node)
        self.assertGreaterEqual(self.status(node)["cp"]["snapshot"] or 0, covered)
        wanted = 50 + len(self.load.acknowledged["ap"])
        until("ap agrees", lambda: self.status(node)["ap"]["names"] >= wanted)
        self.check()

    def start_under_load(self, program):
        for node in NODES:
            self.start(node, program)
        for node in NODES:
            self.wait_ready(node)
        self.fleet = Fleet(self, PREVIOUS[0], list(URLS.values()))
        self.load = Load({"cp": ALL_URLS, "ap": ALL_URLS}, ttl=10, writers=4)
        # The next test uses the same ports, so no lease of this one may survive.
        for lease in self.load.leases.values():
            self.addCleanup(lease.close)
        self.addCleanup(self.load.stop)

    def upgrade_roll_back_and_upgrade(self, old, new, upgrade_response):
        """`upgrade_response` is what `quorate cluster upgrade` must print while the programs are mixed."""
        for program in (new, old):
            self.restart_far_behind(1, program)
            self.assertRegex(self.cluster("upgrade", check=False), upgrade_response)
            self.restart([2, 3], program)
        self.restart(NODES, new)

    def raise_version(self, old, new, version):
        """Raises the cluster version, after which the old program must not start."""
        self.assertIn("run quorate cluster upgrade", self.cluster())
        self.assertRegex(self.cluster("upgrade"), rf"\Athe cluster .*version {version}")
        self.check()
        self.stop_when_safe(3)
        error = run(*old, *self.flags(3), check=False, timeout=10)
        self.assertRegex(error, rf"\Aquorate: .* version {version}, .* start a newer release\n\Z")
        self.start(3, new)
        self.wait_ready(3)
        self.check()

    def tearDown(self):
        self.assertNotRegex(self.logs(), "not well formed|malformed|cannot be applied|cannot be read")

    def test_from_the_previous_release(self):
        self.start_under_load(PREVIOUS)
        self.assertIn("mode: cp", run(PROGRAM, "whereis", "held", "--endpoints", ALL_URLS))
        self.upgrade_roll_back_and_upgrade(PREVIOUS, CURRENT, "node_unfit.* version above 2")
        self.raise_version(PREVIOUS, CURRENT, 3)

        agent = Agent(self, PROGRAM, "upgraded", "cp", ALL_URLS)
        agent.register(Name="api", ID="new", Address="10.0.0.9", Port=80)
        until("an old agent lists a new agent's service", lambda: self.fleet.agents[0].instances("api") == {"new"})
        self.check()

    def test_to_the_next_protocol_version(self):
        """Only the test build can decode the next version, so the release fails if it is sent any of it."""
        self.start_under_load(CURRENT)
        self.upgrade_roll_back_and_upgrade(CURRENT, NEXT, "node_unfit.* version above 3")
        self.assertIn("a message of the next version", self.logs())
        self.assertNotIn("a step of the next version", self.logs())
        self.raise_version(CURRENT, NEXT, 4)
        self.assertIn("a step of the next version", self.logs())
