"""Agents and lock holders that keep running while the servers change."""

import contextlib
import json
import subprocess
import threading
import urllib.request

from support import until


@contextlib.contextmanager
def running(*command, **options):
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


class Agent:
    """An agent that runs until the end of a test."""

    def __init__(self, test, program, name, mode, urls):
        flags = ["--endpoints", urls, "--mode", mode, "--node-name", name, "--dns", "off", "--consul", "127.0.0.1:0"]
        environment = {"XDG_STATE_HOME": test.box.dir / name, "RUST_LOG": "error"}
        process = test.enterContext(running(program, "agent", *flags, stdout=subprocess.PIPE, env=environment))
        self.name = name
        self.url = "http://" + json.loads(process.stdout.readline())["consul"]

    def register(self, **service):
        body = json.dumps(service).encode()
        request = urllib.request.Request(f"{self.url}/v1/agent/service/register", body, method="PUT")
        until("the service is registered", lambda: urllib.request.urlopen(request, timeout=10).close() is None)

    def instances(self, service):
        with urllib.request.urlopen(f"{self.url}/v1/health/service/{service}", timeout=10) as response:
            return {entry["Service"]["ID"] for entry in json.load(response)}


class Fleet:
    """Runs three locks, and two agents in each mode, which must always list each other's service."""

    INSTANCES = {"web-1", "web-2"}

    def __init__(self, test, program, urls):
        self.agents = []
        for mode in ("cp", "ap"):
            for number in (1, 2):
                agent = Agent(test, program, f"{mode}-{number}", mode, ",".join(urls))
                agent.register(Name="web", ID=f"web-{number}", Address=f"10.0.0.{number}", Port=80)
                self.agents.append(agent)
        for agent in self.agents:
            until("the agent lists both instances", lambda: agent.instances("web") == self.INSTANCES)

        self.locks = []
        for first in range(len(urls)):
            endpoints = ",".join(urls[first:] + urls[:first])
            command = ["lock", f"job-{first}", "--endpoints", endpoints, "--", "sh", "-c", "echo held; exec sleep 1d"]
            lock = test.enterContext(running(program, *command, stdout=subprocess.PIPE))
            assert lock.stdout.readline() == b"held\n"
            self.locks.append(lock)

        self.wrong_responses = []
        self._stop = threading.Event()
        self._poller = threading.Thread(target=self._poll)
        self._poller.start()
        test.addCleanup(self._poller.join)
        test.addCleanup(self._stop.set)

    def _poll(self):
        while not self._stop.wait(0.1):
            for agent in self.agents:
                try:
                    response = agent.instances("web")
                except OSError as error:
                    response = error
                if response != self.INSTANCES:
                    self.wrong_responses.append((agent.name, response))

    def check(self):
        assert self._poller.is_alive()
        assert not self.wrong_responses, self.wrong_responses[:10]
        assert all(lock.poll() is None for lock in self.locks), "a lock was lost"
