"""Runs the programs and commands of docs/clients/other-languages.md. Only their ports are changed."""

import os
import re
import shlex
import signal
import tempfile
from pathlib import Path

from extras import conda_package
from harness import TIMEOUT, Agent, Cluster, Consul, ProgramTest, doc_block, http, throughout, until

PAGE = "docs/clients/other-languages.md"


def go_environment():
    go = conda_package("go-nocgo", "1.26.3")
    return {"PATH": f"{go}/bin:{os.environ['PATH']}", "GOCACHE": f"{go}/cache", "CGO_ENABLED": "0"}


def build(box, file, source, env):
    """Builds an example with the documented commands. Returns a function that starts it."""
    directory = Path(tempfile.mkdtemp(dir=box.dir))
    (directory / file).write_text(source)

    *steps, command = map(shlex.split, doc_block("sh", file, page=PAGE).splitlines())
    for step in steps:
        compiler = box.start("env", *step, env=env, cwd=directory)
        # Go's first build compiles the standard library.
        assert compiler.popen.wait(10 * TIMEOUT) == 0, compiler.output()
    return lambda: box.start("env", *command, env=env, cwd=directory)


class Examples:
    """The tests for one kind of `self.agent`."""

    def start(self, language, file, env):
        """Starts an instance of an example. Returns its process and its address."""
        port = self.box.port()
        source = doc_block(language, "register", {8500: self.agent.port, 8000: port}, PAGE)
        return build(self.box, file, source, env)(), f"127.0.0.1:{port}"

    def registered(self):
        services = http(f"{self.agent.url}/v1/agent/services").json().values()
        return {f"{service['Address']}:{service['Port']}" for service in services}

    def check(self, language, file, env=None):
        first, first_address = self.start(language, file, env)
        second, second_address = self.start(language, file, env)
        both = {first_address, second_address}

        def peers():
            response = http(f"http://{first_address}/peers")
            return set(response.body.decode().split()) if response.status == 200 else response

        until("the first instance finds both", lambda: peers() == both)

        http(f"{self.agent.url}/v1/agent/service/register", "PUT", b'{"Name":"web","Port":1}')
        until("it finds an instance without an address", lambda: peers() == both | {"127.0.0.1:1"})
        http(f"{self.agent.url}/v1/agent/service/deregister/web", "PUT")

        second.kill()
        until("the health check notices the crash", lambda: peers() == {first_address})
        self.assertEqual(self.registered(), both)

        first.signal(signal.SIGTERM)
        until("the first instance has deregistered", lambda: self.registered() == {second_address})
        throughout(1, lambda: self.assertEqual(http(f"http://{first_address}/health").status, 200))
        # A JVM reports the signal even after its shutdown hooks have run.
        self.assertEqual(first.popen.wait(TIMEOUT), 128 + signal.SIGTERM if language == "java" else 0)
        self.assertEqual(first.output(), "")

    def test_go(self):
        self.check("go", "web.go", go_environment())

    def test_java(self):
        self.check("java", "Web.java")

    def test_typescript(self):
        node = conda_package("nodejs", "24.16.0")
        self.check("typescript", "web.mts", {"PATH": f"{node}/bin:{os.environ['PATH']}"})


class WithQuorate(Examples, ProgramTest):
    def setUp(self):
        flags = ["--service-mode", "ap", "--advertise", "127.0.0.1"]
        self.agent = Agent(self.box, "cp", Cluster(self.box).urls, flags)


class WithConsul(Examples, ProgramTest):
    def setUp(self):
        self.agent = Consul(self.box)


class Elections(ProgramTest):
    def check(self, language, file, env=None):
        url = Cluster(self.box).url(1)
        name = f"{url}/v1/cp/names/scheduler"
        source = doc_block(language, "names/scheduler", {"http://127.0.0.1:7401": url}, PAGE)
        start = build(self.box, file, source, env)

        def tokens(process):
            return [int(token) for token in re.findall(r"fencing token (\d+)\n", process.output())]

        # The test holds the name until both candidates are running, however slowly they start.
        http(name, "PUT", {"owner": "test"})
        candidates = [start(), start()]
        until("both wait", lambda: all("name_taken" in each.output() for each in candidates))
        http(name, "DELETE")
        first = until("one leads", lambda: next(filter(tokens, candidates), None))
        [second] = [each for each in candidates if each is not first]
        until("the leader continues", lambda: len(tokens(first)) >= 3)
        self.assertEqual(tokens(second), [])

        http(name, "DELETE")
        self.assertEqual(first.popen.wait(TIMEOUT), 1)
        self.assertIn("token_stale", first.output())
        self.assertEqual(second.popen.wait(TIMEOUT), 0)
        self.assertEqual(len(tokens(second)), 10)
        self.assertGreater(min(tokens(second)), max(tokens(first)))
        self.assertEqual(http(f"{url}/v1/cp/leases").json()["leases"], [])

    def test_go(self):
        self.check("go", "election.go", go_environment())

    def test_java(self):
        self.check("java", "Election.java")
