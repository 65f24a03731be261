"""A cluster under load is upgraded node by node, rolled back, upgraded again, and raises its version.

The nodes are in different regions. All clients and agents are those of the previous release.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from fleet import Agent, Fleet, running
from harness import ProgramTest
from releases import CURRENT, PREVIOUS, PREVIOUS_VERSION, VERSION, MixedCluster, check_logs
from support import PROGRAM, Load, run, until

ROUND_TRIP = 0.150


class Regions(MixedCluster):
    """Three nodes with a delay between them."""

    def advertise(self, peers):
        ports = [self._box.port() for _ in peers]
        routes = [f"{port}:{peer.split(':')[1]}" for port, peer in zip(ports, peers)]
        self._box.start(sys.executable, Path(__file__).with_name("latency.py"), ROUND_TRIP / 2, *routes)
        return [f"127.0.0.1:{port}" for port in ports]


class Upgrade(ProgramTest):
    def start(self, node, program):
        self.nodes.program = program
        self.nodes.launch(node)
        address = self.nodes.url(node).removeprefix("http://")
        run(PROGRAM, "health", "--http", address, "--ready", "--wait", 60)

    def stop(self, node):
        self.assertEqual(self.nodes.processes.pop(node).stop(), 0)

    def cluster(self, *command, check=True):
        return run(PROGRAM, "cluster", *command, "--endpoints", self.nodes.url(1), check=check)

    def status(self, node):
        # Standard error names the servers that could not be asked.
        return json.loads(self.box.run(PROGRAM, "cluster", "--json", "--endpoints", self.nodes.url(node)).stdout)

    def check(self):
        self.load.check()
        self.fleet.check()

    def wait_until_spare(self, node):
        question = [PROGRAM, "cluster", "can-stop", f"node-{node}", "--endpoints", self.endpoints]
        until(f"node {node} can stop", lambda: run(*question))

    def stop_when_safe(self, node):
        self.wait_until_spare(node)
        self.stop(node)

    def restart(self, nodes, program):
        """Follows docs/operations/upgrades.md, without any pause in which the nodes could catch up."""
        for node in nodes:
            self.stop_when_safe(node)
            self.start(node, program)
        self.check()

    def restart_after_crash(self, node, program):
        """Kills a node while it leads. The other release then has to recover from its files."""
        self.wait_until_spare(node)
        self.cluster("transfer", f"node-{node}")
        with self.load.excusing_latest_ap_writes():
            self.nodes.kill(node)
        self.start(node, program)
        self.check()

    def restart_far_behind(self, node, program):
        """Restarts a node that then needs a snapshot, and the state of `ap`, from the other release."""
        self.stop_when_safe(node)
        for mode in ("cp", "ap"):
            self.nodes.outgrow_history(node % 3 + 1, mode)
        covered = min(self.status(peer)["cp"]["snapshot"] for peer in self.nodes.processes)
        self.start(node, program)
        self.assertGreaterEqual(self.status(node)["cp"]["snapshot"] or 0, covered)
        wanted = 50 + len(self.load.acknowledged["ap"])
        until("ap agrees", lambda: self.status(node)["ap"]["names"] >= wanted)
        self.check()

    def start_under_load(self, program):
        self.nodes = Regions(self.box, program)
        self.addCleanup(lambda: [self.stop(node) for node in list(self.nodes.processes)])
        self.endpoints = ",".join(self.nodes.urls)
        self.fleet = Fleet(self, PREVIOUS[0], self.nodes.urls)
        self.load = Load({"cp": self.endpoints, "ap": self.endpoints}, ttl=10, writers=4)
        for lease in self.load.leases.values():
            self.addCleanup(lease.close)
        self.addCleanup(self.load.stop)

    def upgrade_roll_back_and_upgrade(self, old, new, upgrade_response):
        """`upgrade_response` is what `quorate cluster upgrade` must print while the programs are mixed."""
        for program in (new, old):
            self.restart_far_behind(1, program)
            self.assertRegex(self.cluster("upgrade", check=False), upgrade_response)
            self.restart_after_crash(2, program)
            self.restart([3], program)
        self.restart(self.nodes.ids, new)

    def raise_version(self, old, new, version):
        """Raises the cluster version, after which the old program must not start."""
        self.assertIn("run quorate cluster upgrade", self.cluster())
        self.assertRegex(self.cluster("upgrade"), rf"\Athe cluster .*version {version}")
        self.check()
        self.stop_when_safe(3)
        rejected = self.box.start(*old, *self.nodes.flags(3))
        self.assertNotEqual(rejected.popen.wait(10), 0)
        self.assertRegex(rejected.output(), rf"\Aquorate: .* version {version}, .* start a newer release\n\Z")
        self.start(3, new)
        self.check()

    def tearDown(self):
        check_logs(self)

    def test_from_the_previous_release(self):
        self.start_under_load(PREVIOUS)
        self.assertEqual(self.status(1)["cluster_version"], PREVIOUS_VERSION)
        self.assertIn("mode: cp", run(PROGRAM, "whereis", "held", "--endpoints", self.endpoints))
        self.upgrade_roll_back_and_upgrade(PREVIOUS, CURRENT, f"node_unfit.* version above {PREVIOUS_VERSION}")
        self.assertEqual(self.status(1)["cluster_version"], PREVIOUS_VERSION)
        self.raise_version(PREVIOUS, CURRENT, VERSION)

        # The log and the snapshots now have data of both versions.
        self.restart_after_crash(2, CURRENT)
        self.restart_far_behind(1, CURRENT)

        agent = Agent(self, PROGRAM, "upgraded", "cp", self.endpoints)
        agent.register(Name="api", ID="new", Address="10.0.0.9", Port=80)
        until("an old agent lists a new agent's service", lambda: self.fleet.agents[0].instances("api") == {"new"})
        self.check()


class AccessTokens(ProgramTest):
    """A cluster that the previous release has provisioned keeps its access tokens, and a lock."""

    HOSTS = {"db1": "127.0.0.11", "db2": "127.0.0.12", "db3": "127.0.0.13"}

    def shell(self, script, program=PROGRAM, **options):
        (link := self.dir / "quorate").unlink(missing_ok=True)
        link.symlink_to(program)
        return run("bash", "-euc", script, cwd=self.dir, env={"PATH": f"{self.dir}:{os.environ['PATH']}"}, **options)

    def start(self, name, program):
        """Runs a server with its settings. The directory `name` stands in for its /etc/quorate."""
        host = self.HOSTS[name]
        text = (self.dir / name / "quorate.env").read_text().replace("0.0.0.0", host).replace("/etc/quorate", str(self.dir / name))
        settings = dict(line.split("=", 1) for line in text.splitlines())
        self.servers[name] = self.box.start(*program, "--data", self.dir / f"{name}.data", "--memory", "256MiB", env=settings)

    def restart_each(self, program):
        for name, host in self.HOSTS.items():
            until(f"{name} can stop", lambda: self.shell(f"secrets/admin cluster can-stop {name}"))
            self.assertEqual(self.servers[name].stop(), 0)
            self.start(name, program)
            until(f"{name} serves the team", lambda: self.whereis(host))
        self.check()

    def whereis(self, host, **options):
        access = f"--endpoints https://{host}:7401 --tls-roots secrets/ca.crt --credential-file team.token"
        return self.shell(f"quorate whereis team/job --json {access}", **options)

    def check(self):
        for host in self.HOSTS.values():
            self.assertIn(f'"token":"{self.fencing_token}"', until("the lock is found", lambda: self.whereis(host)))
        self.assertIsNone(self.lock.poll(), "the lock was lost")
        until("the servers agree", lambda: self.shell("secrets/admin cluster"))

    def start_and_lock(self):
        self.dir = Path(self.box.dir)
        self.servers = {}
        machines = " ".join(f"{name}={host}" for name, host in self.HOSTS.items())
        self.shell(f"quorate provision secrets {machines}; cp -r secrets/db? .", program=PREVIOUS[0])
        for name in self.HOSTS:
            self.start(name, PREVIOUS)
        until("the cluster is bootstrapped", lambda: self.shell("secrets/admin cluster"))
        until("the admin is imported", lambda: "admin" in self.shell("secrets/admin credential list"))
        self.shell("secrets/admin credential create team --write team/ > team.token", program=PREVIOUS[0])

        endpoints = ",".join(f"https://{host}:7401" for host in self.HOSTS.values())
        access = ["--endpoints", endpoints, "--tls-roots", "secrets/ca.crt", "--credential-file", "team.token"]
        command = [PREVIOUS[0], "lock", "team/job", *access, "--", "sh", "-c", "echo $QUORATE_FENCING_TOKEN; exec sleep 1d"]
        self.lock = self.box.enter_context(running(*command, cwd=self.dir, stdout=subprocess.PIPE))
        self.fencing_token = int(self.lock.stdout.readline())

    def check_revocation(self):
        self.lock.terminate()
        self.lock.wait()
        self.shell("secrets/admin credential revoke team")
        for host in self.HOSTS.values():
            self.assertIn("unauthorized", self.whereis(host, check=False))

    def test_through_a_rollback_and_an_upgrade(self):
        self.start_and_lock()
        for program in (CURRENT, PREVIOUS, CURRENT):
            self.restart_each(program)
        self.assertIn(f"version {VERSION} now", self.shell("secrets/admin cluster upgrade"))
        self.check()
        self.check_revocation()
