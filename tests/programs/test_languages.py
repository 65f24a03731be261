"""Runs the programs and commands of docs/other-languages.md. Only their ports are changed."""

import os
import shlex
import signal

from extras import conda_package
from harness import SOON, Agent, Cluster, Consul, ProgramTest, http, printed, throughout, until

PAGE = "docs/other-languages.md"


class Examples:
    """The tests for one kind of `self.agent`."""

    def start(self, language, file, env):
        """Starts an instance of an example. Returns its process and its address."""
        port = self.box.port()
        directory = self.box.dir / str(port)
        directory.mkdir()
        source = printed(language, "register", {8500: self.agent.port, 8000: port}, PAGE)
        (directory / file).write_text(source)

        *builds, command = map(shlex.split, printed("sh", file, page=PAGE).splitlines())
        for build in builds:
            compiler = self.box.start("env", *build, env=env, cwd=directory)
            # Go's first build compiles the standard library.
            self.assertEqual(compiler.popen.wait(10 * SOON), 0)
        return self.box.start("env", *command, env=env, cwd=directory), f"127.0.0.1:{port}"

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
        self.assertEqual(first.popen.wait(SOON), 128 + signal.SIGTERM if language == "java" else 0)
        self.assertEqual(first.output(), "")

    def test_go(self):
        go = conda_package("go-nocgo", "1.26.3")
        env = {"PATH": f"{go}/bin:{os.environ['PATH']}", "GOCACHE": f"{go}/cache"}
        self.check("go", "web.go", {**env, "CGO_ENABLED": "0"})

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
