"""Runs the web servers of docs/clients/other-languages.md. Only their ports are changed."""

import os
import signal

from extras import conda_package
from harness import TIMEOUT, Agent, Cluster, Consul, ProgramTest, doc_block, http, throughout, until
from languages import PAGE, start


class Examples:
    """The tests for one kind of `self.agent`."""

    def start(self, language, file, env):
        """Starts an instance of an example. Returns its process and its address."""
        port = self.box.port()
        source = doc_block(language, "register", {8500: self.agent.port, 8000: port}, PAGE)
        return start(self.box, file, source, env), f"127.0.0.1:{port}"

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

    def test_java(self):
        self.check("java", "Web.java")

    def test_typescript(self):
        node = conda_package("nodejs", "24.16.0")
        self.check("typescript", "web.mts", {"PATH": f"{node}/bin:{os.environ['PATH']}"})


class WithQuorate(Examples, ProgramTest):
    def setUp(self):
        flags = ["--advertise", "127.0.0.1"]
        self.agent = Agent(self.box, "cp", Cluster(self.box).urls, flags)


class WithConsul(Examples, ProgramTest):
    def setUp(self):
        self.agent = Consul(self.box)
