"""Starts real servers, agents and services for the tests, and injects network faults.

Everything belongs to a `Sandbox`, which cleans it up:

    with Sandbox() as box:
        cluster = Cluster(box)
        network = Network(box, cluster.urls)
        agent = Agent(box, "cp", network.urls)
        service = Service(box, "cp", cluster.urls, "web")
        until("the service is listed", lambda: http(f"{agent.url}/v1/health/service/web").json())
        network.partition()
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.error
import urllib.request
from collections import namedtuple
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# The default timeout in seconds. It is deliberately generous, and is not a performance requirement.
TIMEOUT = 60.0
# Errors of a request to a program that has not started yet, or has just exited.
UNREACHABLE = (OSError, HTTPException)

# Handle SIGTERM like Ctrl-C, so that the sandboxes are closed. Their programs do not receive the
# signals that are sent to this process.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def program(name):
    """Returns the path of a program. Those from `install` come before the system's."""
    if name == "quorate":
        return os.environ["QUORATE_PROGRAM"]
    installed = os.environ.get("QUORATE_PROGRAMS", ROOT / "target/programs")
    directories = [f"{installed}/{each}/bin" for each in ["conda", "registration", "venv"]]
    path = ":".join([*directories, os.environ["PATH"], "/usr/sbin"])
    found = shutil.which(name, path=path)
    if found is None:
        raise RuntimeError(f"{name} is missing: tests/acceptance/integrations/install says where it comes from")
    return found


def until(what, condition, timeout=TIMEOUT, period=0.1):
    """Returns the first true value of `condition`. An unreachable program counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            last = condition()
            if last:
                return last
        except UNREACHABLE as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout} s waiting for: {what} (last: {last!r})")
        time.sleep(period)


def throughout(seconds, check, period=0.25):
    """Calls the assertion `check` repeatedly for the given number of seconds."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        check()
        time.sleep(period)
    check()


class Response(namedtuple("Response", "status headers body")):
    """An HTTP response, with its body as bytes."""

    def json(self):
        """Returns the parsed body, or None if the status is not a success."""
        return json.loads(self.body) if self.status < 300 else None


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None


_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), _NoRedirects)


def http(url, method="GET", body=None, headers=None, timeout=30):
    """Returns the response, regardless of its status. A body that is not bytes is sent as JSON."""
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
    request = urllib.request.Request(url, body, headers or {}, method=method)
    try:
        response = _OPENER.open(request, timeout=timeout)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return Response(response.status, response.headers, response.read())


def dig(box, port, name, kind, *options):
    """Returns the status of a DNS response, such as NOERROR, and the data of its records."""
    flags = ["+noall", "+comments", "+answer", *options]
    lines = box.run("dig", "@127.0.0.1", "-p", port, name, kind, *flags).stdout
    records = [line.split(None, 4)[4] for line in lines.splitlines() if line[:1] not in ";"]
    return re.search(r"status: (\w+)", lines)[1], records


AGENT_PAGES = [
    "docs/guides/agent.md",
    "docs/guides/load-balancers.md",
    "docs/guides/patroni.md",
    "docs/guides/prometheus.md",
    "docs/reference/dns.md",
]


def doc_block(language, containing, replacements=None, page=None):
    """Returns the one fenced block of a page that has this language and contains this text.

    `replacements` maps documented text, such as a port, to the test's value. Each key must occur.
    Without `page`, the block is on one of the agent's pages.
    """
    pages = [page] if page else AGENT_PAGES
    markdown = "".join((ROOT / path).read_text() for path in pages)
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", markdown, re.M | re.S)
    found = [text for kind, text in blocks if kind == language and containing in text]
    assert len(found) == 1, f"{pages} have {len(found)} {language} blocks with {containing!r}"
    replacements = {str(old): str(new) for old, new in (replacements or {}).items()}
    for old in replacements:
        assert old in found[0], f"the block with {containing!r} lacks {old!r}"
    if not replacements:
        return found[0]
    # Replace in one pass, because a new port may contain the digits of a documented port.
    pattern = "|".join(map(re.escape, replacements))
    return re.sub(pattern, lambda match: replacements[match[0]], found[0])


def run_console_block(box, block, env=None):
    """Runs the commands of a `console` block. Returns the block with their actual output."""
    lines = [line for line in block.splitlines() if line.startswith("$ ")]
    return "".join(f"{line}\n{box.run(*shlex.split(line[2:]), env=env).stdout}" for line in lines)


class Process:
    """A program in its own process group. Its stdout and stderr go to one file."""

    def __init__(self, command, log, **options):
        self.log = log
        with open(log, "ab") as output:
            # A background job inherits ignored signals, and most programs leave them ignored.
            self.popen = subprocess.Popen(
                ["env", "--default-signal", *map(str, command)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
                **options,
            )
        self.pid = self.popen.pid

    def output(self):
        return self.log.read_text(errors="replace")

    def is_running(self):
        return self.popen.poll() is None

    def signal(self, number):
        self.popen.send_signal(number)

    def stop(self):
        """Sends SIGTERM, and returns the exit code."""
        self.signal(signal.SIGTERM)
        return self.popen.wait(TIMEOUT)

    def kill(self):
        """Kills the program's whole process group."""
        if self.popen.stdin.closed:
            return
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.popen.wait()
        self.popen.stdin.close()


class Sandbox(contextlib.ExitStack):
    """A temporary directory, ports and processes, which are cleaned up in reverse order."""

    def __init__(self):
        super().__init__()
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="quorate-")))
        self.processes = []

    def port(self):
        """Returns a port of 127.0.0.1 that stays reserved, also while its program restarts.

        The kernel does not reassign a bound port. A server can still listen on it, because this
        socket does not listen, and servers set SO_REUSEADDR.
        """
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return holder.getsockname()[1]

    def write(self, name, text):
        """Writes a file into the directory, and returns its path."""
        path = self.dir / name
        path.write_text(text)
        return path

    def start(self, name, *arguments, env=None, **options):
        """Starts the program of this name. `env` adds to the environment."""
        log = self.dir / f"{len(self.processes)}-{Path(name).name}.log"
        options = {"cwd": self.dir, "env": {**os.environ, **(env or {})}, **options}
        process = Process([program(name), *arguments], log, **options)
        self.processes.append(process)
        self.callback(process.kill)
        return process

    def run(self, name, *arguments, env=None, check=True, **options):
        """Runs a program to completion, and returns its `CompletedProcess` with text output."""
        options = {"cwd": self.dir, "env": {**os.environ, **(env or {})}, **options}
        command = [program(name), *map(str, arguments)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, **options)
        assert not check or done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done

    def logs(self, lines=12):
        """Returns the last lines of each process."""
        tails = [(each.log.name, each.output().splitlines()[-lines:]) for each in self.processes]
        return "\n".join(f"{name}: {line[:300]}" for name, tail in tails for line in tail)


class ProgramTest(unittest.TestCase):
    """A test with a sandbox, `self.box`. If the test fails, the tail of each log is printed."""

    def run(self, result=None):
        result = result or self.defaultTestResult()
        before = len(result.failures + result.errors)
        with Sandbox() as self.box:
            super().run(result)
            if len(result.failures + result.errors) > before:
                print(self.box.logs(), file=sys.stderr)
        return result


class Cluster:
    """A cluster of `quorate serve` processes. Node ids start at 1, so `urls[0]` is node 1."""

    def __init__(self, box, count=3, flags=()):
        self._box, self._flags = box, flags
        self.ids = list(range(1, count + 1))
        self.urls = [f"http://127.0.0.1:{box.port()}" for _ in self.ids]
        self._peers = [f"127.0.0.1:{box.port()}" for _ in self.ids]
        self._seeds = self.advertise(self._peers)
        self._data = tempfile.mkdtemp(dir=box.dir)
        self.processes = {}
        self.start()

    def advertise(self, peers):
        """Returns the addresses at which the nodes reach each other. A subclass can add proxies."""
        return peers

    def spawn(self, node):
        """Returns a new process of a node. A subclass can run another program."""
        return self._box.start("quorate", "serve", *self.flags(node))

    def url(self, node):
        return self.urls[node - 1]

    def data_dir(self, node):
        return f"{self._data}/{node}"

    def start(self, *nodes):
        """Starts the given nodes, or all stopped nodes, and waits until they serve both modes."""
        nodes = nodes or [node for node in self.ids if node not in self.processes]
        for node in nodes:
            self.launch(node)
        try:
            for node in nodes:
                until(f"node {node} serves", lambda: http(f"{self.url(node)}/readyz").status == 200)
        except AssertionError as error:
            logs = "\n".join(process.output()[-5000:] for process in self.processes.values())
            raise AssertionError(f"{error}. The logs end with:\n{logs}") from None

    def launch(self, node):
        """Starts a node without waiting for it."""
        self.processes[node] = self.spawn(node)

    def flags(self, node):
        flags = ["--name", f"node-{node}", "--data", self.data_dir(node)]
        flags += ["--http", self.url(node).removeprefix("http://")]
        flags += ["--peer", self._peers[node - 1], "--advertise-peer", self._seeds[node - 1]]
        flags += ["--seeds", ",".join(self._seeds), "--bootstrap-expect", len(self._seeds)]
        return flags + ["--found-after-ms", 0, "--enable-faults", "--exit-with-stdin", *self._flags]

    def kill(self, *nodes):
        """Kills the given nodes, or all nodes by default."""
        for node in nodes or list(self.processes):
            self.processes.pop(node).kill()

    def status(self, node):
        return http(f"{self.url(node)}/v1/cluster").json()

    def leader(self):
        """Waits for a leader that reaches a majority, and returns its id."""

        def leads(node):
            status = self.status(node)
            return status and status["quorum"] and status["leader"] == node

        return until("a leader", lambda: next(filter(leads, self.processes), None))

    def until_sure(self):
        """Waits until no running node is unsure in `ap`, which takes 10 s in a new cluster."""
        for node in self.processes:
            until(f"node {node} is sure", lambda: self.status(node)["ap"]["sure"])

    def partition(self, *side):
        """Drops all traffic between these nodes and the others. Clients still reach every node."""
        dropped = {"incoming": {"drop": True}, "outgoing": {"drop": True}}
        for node in self.processes:
            far = [other for other in self.ids if (other in side) != (node in side)]
            body = {"peers": {str(other): dropped for other in far}}
            response = http(f"{self.url(node)}/v1/faults", "PUT", body)
            assert response.status < 300, response

    def heal(self):
        self.partition()


class Network:
    """A TCP proxy for each given URL. A client that connects through `urls` can be partitioned."""

    def __init__(self, box, urls):
        self._box = box
        self._forwarding = threading.Event()
        self._forwarding.set()
        self._refuses = False
        self._sockets = set()
        self.urls = []
        for url in urls:
            host, port = url.removeprefix("http://").split(":")
            proxy_port = self.forward(("127.0.0.1", 0), (host, int(port)))
            self.urls.append(f"http://127.0.0.1:{proxy_port}")
        box.callback(self.refuse)

    def forward(self, address, target):
        """Adds a proxy from `address` to `target`, each a host and a port. Returns its port."""
        listener = self._box.enter_context(socket.create_server(address))
        self._box.callback(_shut_down, listener)
        _background(self._accept, listener, target)
        return listener.getsockname()[1]

    def partition(self):
        """Silently blocks all traffic, like a network that drops packets."""
        self._forwarding.clear()

    def refuse(self):
        """Closes all current and future connections, as if the servers had stopped."""
        self._refuses = True
        for connection in list(self._sockets):
            _shut_down(connection)
        self._forwarding.set()

    def heal(self):
        """Resumes forwarding. Blocked data is delivered, as TCP retransmission would deliver it."""
        self._refuses = False
        self._forwarding.set()

    def _accept(self, listener, target):
        with contextlib.suppress(OSError):
            while True:
                _background(self._connect, listener.accept()[0], target)

    def _connect(self, client, target):
        with client, contextlib.suppress(OSError), socket.create_connection(target) as server:
            self._sockets.update((client, server))
            if not self._refuses:
                responses = _background(self._relay, server, client)
                self._relay(client, server)
                responses.join()
            self._sockets.difference_update((client, server))

    def _relay(self, source, target):
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                self._forwarding.wait()
                target.sendall(data)
        # A partition also delays the closing of a connection.
        self._forwarding.wait()
        _shut_down(target)


def _background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _shut_down(connection):
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Agent:
    """A `quorate agent`. `address` and `url` are its Consul port, `dns_port` is its DNS port."""

    def __init__(self, box, mode, urls, flags=(), wait=True):
        self._box = box
        self.port, self.dns_port = box.port(), box.port()
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"http://{self.address}"
        self._flags = ["--mode", mode, "--endpoints", ",".join(urls), *flags]
        self._flags += ["--consul", self.address, "--dns", f"127.0.0.1:{self.dns_port}"]
        self._flags += ["--registrations", box.dir / f"registrations-{self.port}.json"]
        self.start(wait)

    def start(self, wait=True):
        """Starts the agent. With `wait`, returns once its copy of the catalog is complete."""
        self.process = self._box.start("quorate", "agent", *self._flags)
        path = "readyz" if wait else "livez"
        until(f"the agent's /{path}", lambda: http(f"{self.url}/{path}").status == 200)


class Consul:
    """A real Consul in its development mode, with the same fields as an `Agent`."""

    def __init__(self, box, flags=()):
        self.port, self.dns_port = box.port(), box.port()
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"http://{self.address}"
        ports = {"http": self.port, "dns": self.dns_port, "server": box.port()}
        ports |= {"serf_lan": box.port(), "serf_wan": -1, "grpc": -1}
        config = {"ports": ports, "disable_update_check": True, "log_level": "warn"}
        path = box.write(f"consul-{self.port}.json", json.dumps(config))
        self.process = box.start("consul", "agent", "-dev", "-config-file", path, *flags)
        # A session needs the node's health check, which appears shortly after the election.
        until("Consul serves", lambda: http(f"{self.url}/v1/health/service/consul").json())


class Service:
    """A web server that joins a group as `address`, using `quorate join --ttl`.

    It responds to every GET with its address in a comment, which Prometheus accepts as metrics.
    """

    def __init__(self, box, mode, urls, group, meta=None, host="127.0.0.1"):
        self._server = box.enter_context(ThreadingHTTPServer((host, 0), _AddressHandler))
        _background(self._server.serve_forever)
        box.callback(self._server.shutdown)
        self.port = self._server.server_port
        self.address = f"{host}:{self.port}"
        flags = ["--mode", mode, "--endpoints", ",".join(urls), "--ttl", "10s"]
        flags += ["--meta", json.dumps(meta or {})]
        self.process = box.start("quorate", "join", group, self.address, *flags)

    def leave(self):
        """Leaves the group but keeps serving, so proxies can learn of it only from the registry."""
        self.process.stop()

    @staticmethod
    def address_in(response):
        """Returns the address of the service that responded, or the status of a failed request."""
        return response.body.decode()[2:-1] if response.status == 200 else response.status


class _AddressHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = "# {}:{}\n".format(*self.server.server_address).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
