"""A cluster under load goes from the release to the next version, back, up again, and raises its version.

Only the test build can read a log entry or an `ap` message of the next version. So the release fails here
if it is sent one.
"""

import json
import os
import subprocess
import tempfile
import unittest
import urllib.request
from pathlib import Path

from support import PROGRAM, Load, run, until

OLD = [PROGRAM, "serve"]
NEW = [os.environ["QUORATE_NEXT"], "serve", "--next-version"]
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
        # More than the log of `cp` and the history of `ap` keep.
        for mode, batches in (("cp", 130), ("ap", 15)):
            for batch in range(batches):
                meta = {"fill": f"{batch:015000}"}
                commands = [{"register": {"name": f"long/{at}", "owner": "o", "meta": meta}} for at in range(50)]
                body = json.dumps({"commands": commands}).encode()
                until("a batch is taken", lambda: urllib.request.urlopen(f"{other}/v1/{mode}/batch", body).read())
        covered = min(self.status(peer)["cp"]["snapshot"] for peer in self.processes)
        self.start(node, program)
        self.wait_ready(node)
        self.assertGreaterEqual(self.status(node)["cp"]["snapshot"] or 0, covered)
        until("ap agrees", lambda: self.status(node)["ap"]["names"] >= 50 + len(load.acknowledged["ap"]))
        load.check()

    def test_up_back_up_and_no_way_back(self):
        for node in NODES:
            self.start(node, OLD)
        for node in NODES:
            self.wait_ready(node)
        urls = ",".join(URLS.values())
        load = Load({"cp": urls, "ap": urls}, ttl=10)
        for program in (NEW, OLD):
            self.restart_far_behind(1, program, load)
            refusal = self.cluster("upgrade", check=False)
            self.assertIn("speaks nothing above version 2", refusal)
            self.restart(2, program, load)
            self.restart(3, program, load)
        for node in NODES:
            self.restart(node, NEW, load)
        self.assertIn("a message of the next version", self.logs())
        self.assertNotIn("a step of the next version", self.logs())
        self.assertIn("run quorate cluster upgrade", self.cluster())

        self.assertEqual(self.cluster("upgrade"), "the cluster has version 3 now\n")
        load.check()
        self.assertIn("a step of the next version", self.logs())
        self.stop(3)
        refusal = run(*OLD, *self.flags(3), check=False, timeout=10)
        self.assertRegex(refusal, r"\Aquorate: .* has version 3, .* start a newer release\n\Z")
        self.start(3, NEW)
        self.wait_ready(3)
        load.check()
        load.stop()
        self.assertNotRegex(self.logs(), "not well formed|cannot be applied|cannot be read")
