"""Runs the elections of docs/clients/other-languages.md.

Their ports are changed, and a step of their work lasts until the test sends a line.
"""

import json
import os
import re
import zipfile
from pathlib import Path

from harness import TIMEOUT, Cluster, ProgramTest, doc_block, http, throughout, until
from languages import PAGE, build, go_environment

STEPS = 10
TTL = 10


def tokens(process):
    """Returns the fencing token of each step that a candidate has begun."""
    return [int(token) for token in re.findall(r"fencing token (\d+)\n", process.output())]


def end_step(process):
    process.popen.stdin.write(b"\n")
    process.popen.stdin.flush()


def take_step(process):
    """Ends the current step, and waits until the next one has begun."""
    begun = len(tokens(process))
    end_step(process)
    until("the next step begins", lambda: len(tokens(process)) > begun or not process.is_running())
    assert process.is_running(), process.output()


class Election:
    """The tests for one program, whose `build` returns a function that starts it."""

    def setUp(self):
        self.cluster = Cluster(self.box)
        self.urls = {f"http://127.0.0.1:740{node}": self.cluster.url(node) for node in self.cluster.ids}
        self.name = f"{self.cluster.url(1)}/v1/cp/names/scheduler"
        self.start = self.build()

    def go_election(self):
        work = {"time.Sleep(time.Second) // Do your work here.": "fmt.Scanln()"}
        return doc_block("go", "func campaign", self.urls | work, PAGE)

    def assert_no_lease_is_left(self):
        self.assertEqual(http(f"{self.cluster.url(1)}/v1/cp/leases").json()["leases"], [])

    def test_one_candidate_leads_until_it_loses_the_name(self):
        # The test holds the name until both candidates are running, however slowly they start.
        http(self.name, "PUT", {"owner": "test"})
        candidates = [self.start(), self.start()]
        until("both wait", lambda: all("409" in each.output() for each in candidates))
        http(self.name, "DELETE")

        first = until("one leads", lambda: next(filter(tokens, candidates), None))
        [second] = [each for each in candidates if each is not first]
        take_step(first)
        throughout(2, lambda: self.assertEqual(tokens(second), []))

        http(self.name, "DELETE")
        end_step(first)
        self.assertEqual(first.popen.wait(TIMEOUT), 1)
        self.assertRegex(first.output(), "no longer the leader: .*412")

        for _ in range(STEPS):
            end_step(second)
        self.assertEqual(second.popen.wait(TIMEOUT), 0)
        self.assertEqual(len(tokens(second)), STEPS)
        self.assertGreater(min(tokens(second)), max(tokens(first)))
        self.assert_no_lease_is_left()

    def test_the_leader_keeps_its_name_through_failovers_and_an_outage(self):
        leader = self.start()
        until("it leads", lambda: tokens(leader))

        # The first of these servers is the one that the program uses.
        for choose in [lambda: 1, self.cluster.leader]:
            self.cluster.kill(choose())
            take_step(leader)
            self.cluster.start()
            take_step(leader)

        # Without keep-alives, the leader must not work.
        self.cluster.kill()
        begun = len(tokens(leader))
        end_step(leader)
        throughout(TTL + 2, lambda: self.assertEqual(len(tokens(leader)), begun))

        self.cluster.start()
        until("it continues", lambda: len(tokens(leader)) > begun)
        self.assertEqual(set(tokens(leader)), {int(http(self.name).json()["token"])})

    def test_a_leader_that_finishes_during_an_outage_frees_its_name_afterwards(self):
        leader = self.start()
        until("it leads", lambda: tokens(leader))
        for _ in range(STEPS - 1):
            take_step(leader)

        self.cluster.kill()
        end_step(leader)
        until("all servers have failed it", lambda: leader.output().count("trying another server") > 3)

        self.cluster.start()
        self.assertEqual(leader.popen.wait(TIMEOUT), 0)
        self.assert_no_lease_is_left()


class Go(Election, ProgramTest):
    def build(self):
        sources = {"election.go": self.go_election(), "requests.go": doc_block("go", "func request", page=PAGE)}
        return build(self.box, sources, doc_block("sh", "requests.go", page=PAGE), go_environment())


class Java(Election, ProgramTest):
    def build(self):
        work = {"Thread.sleep(1000); // Do your work here.": "System.in.read();"}
        sources = {"Election.java": doc_block("java", "class Election", self.urls | work, PAGE)}
        return build(self.box, sources, doc_block("sh", "Election.java", page=PAGE), None)


class GeneratedGo(Election, ProgramTest):
    def build(self):
        sources = {"election.go": self.go_election(), "generated.go": doc_block("go", "func api", page=PAGE)}
        commands = doc_block("sh", "generated.go", {"http://127.0.0.1:7401": self.cluster.url(1)}, PAGE)

        env = go_environment()
        env["PATH"] += f":{os.environ['QUORATE_PROGRAMS']}/generator/bin"
        env |= {"GOPROXY": self.module_proxy().as_uri(), "GOSUMDB": "off"}
        env |= {"GOMODCACHE": str(self.box.dir / "modules"), "GOFLAGS": "-modcacherw"}
        return build(self.box, sources, commands, env)

    def module_proxy(self):
        """Returns a directory that serves Debian's copy of the generated client's only dependency."""
        module = "gopkg.in/validator.v2"
        version = "v2.0.0"
        versions = self.box.dir / "proxy" / module / "@v"
        versions.mkdir(parents=True)
        (versions / "list").write_text(version)
        (versions / f"{version}.info").write_text(json.dumps({"Version": version}))
        (versions / f"{version}.mod").write_text(f"module {module}")

        with zipfile.ZipFile(versions / f"{version}.zip", "w") as archive:
            for file in Path("/usr/share/gocode/src", module).glob("*.go"):
                if not file.name.endswith("_test.go"):
                    archive.write(file, f"{module}@{version}/{file.name}")
        return self.box.dir / "proxy"
