"""A cluster under load is upgraded node by node, rolled back, upgraded again, and raises its version."""

import json
import os
import subprocess
import tempfile
import unittest
import urllib.request
from pathlib import Path

from support import PROGRAM, Load, run, until

PREVIOUS = [os.environ["QUORATE_PREVIOUS"], "serve"]
CURRENT = [PROGRAM, "serve"]
NEXT = [os.environ["QUORATE_NEXT"], "serve", "--next-version"]
NODES = (1, 2, 3)
URLS = {node: f"http://127.0.0.1:740{node}" for node in NODES}


class Upgrade(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.processes = {}
        self.addCleanup(lambda: [self.stop(node) for node in list(self.processes)])

    def flags(self, node):
        flags = ["--name", f"node-{node}", "--data", self.dir / str(node), "--memory", "256MiB"]
        flags += ["--http", f"127.0.0.1:740{node}", "--peer", f"127.0.0.1:750{node}"]
        return flags + ["--seeds", ",".join(f"127.0.0.1:750{seed}" for seed in NODES)]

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
        return json.loads(self.cluster("--json", node=node))

    def restart(self, node, program, load):
        self.stop(node)
        self.start(node, program)
        self.wait_ready(node)
        load.check()

    def restart_far_behind(self, node, program, load):
        """Restarts a node that then needs a snapshot, and the state of `ap`, from the other release."""
        self.stop(node)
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
        until("ap agrees", lambda: self.status(node)["ap"]["names"] >= 50 + len(load.acknowledged["ap"]))
        load.check()

    def upgrade_roll_back_and_upgrade(self, old, new, old_version):
        """Returns the load, which keeps running."""
        for node in NODES:
            self.start(node, old)
        for node in NODES:
            self.wait_ready(node)
        urls = ",".join(URLS.values())
        load = Load({"cp": urls, "ap": urls}, ttl=10)
        # The next test uses the same ports, so no lease of this one may survive.
        for lease in load.leases.values():
            self.addCleanup(lease.close)
        self.addCleanup(load.stop)
        for program in (new, old):
            self.restart_far_behind(1, program, load)
            # The leader may run either release, and the releases word this rejection differently.
            self.assertRegex(self.cluster("upgrade", check=False), rf"node_unfit.* (above version|version above) {old_version}")
            self.restart(2, program, load)
            self.restart(3, program, load)
        for node in NODES:
            self.restart(node, new, load)
        self.assertIn("run quorate cluster upgrade", self.cluster())
        return load

    def raise_version(self, old, new, version, load):
        """Raises the cluster version, after which the old program must not start."""
        self.assertRegex(self.cluster("upgrade"), rf"\Athe cluster .*version {version}")
        load.check()
        self.stop(3)
        error = run(*old, *self.flags(3), check=False, timeout=10)
        self.assertRegex(error, rf"\Aquorate: .* version {version}, .* start a newer release\n\Z")
        self.start(3, new)
        self.wait_ready(3)
        load.check()
        self.assertNotRegex(self.logs(), "not well formed|malformed|cannot be applied|cannot be read")

    def test_from_the_previous_release(self):
        self.assertNotEqual(run(PREVIOUS[0], "--version"), run(PROGRAM, "--version"))
        load = self.upgrade_roll_back_and_upgrade(PREVIOUS, CURRENT, old_version=1)
        self.raise_version(PREVIOUS, CURRENT, 2, load)

    def test_to_the_next_protocol_version(self):
        """Only the test build can decode the next version, so the release fails if it is sent any of it."""
        load = self.upgrade_roll_back_and_upgrade(CURRENT, NEXT, old_version=2)
        self.assertIn("a message of the next version", self.logs())
        self.assertNotIn("a step of the next version", self.logs())
        self.raise_version(CURRENT, NEXT, 3, load)
        self.assertIn("a step of the next version", self.logs())
