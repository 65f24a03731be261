"""Test fixtures: a real cluster, misbehaving servers, and a proxy that simulates partitions."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import unittest
import urllib.request
import uuid
from concurrent.futures import Future

import quorate
from harness import Cluster, Sandbox

from . import restart_watchdog

SOON = 30.0
TTL = 2
ACCESS = ["credential", "tls_roots", "tls_cert", "tls_key"]


class WaitingTest(unittest.TestCase):
    """Tests that wait for conditions."""

    def run(self, result=None):
        restart_watchdog()
        return super().run(result)

    def closing(self, held):
        self.addCleanup(held.close)
        return held

    def until(self, what, condition, period=0.02):
        deadline = time.monotonic() + SOON
        while not condition():
            self.assertLess(time.monotonic(), deadline, what)
            time.sleep(period)


class ClusterTest(WaitingTest):
    """Tests against a running cluster."""

    def setUp(self):
        self.urls = self.endpoints()
        # A name that no other test and no earlier run has used.
        self.name = f"test/{uuid.uuid4()}"

    def endpoints(self):
        if "QUORATE_ENDPOINTS" not in os.environ:
            self.skipTest("QUORATE_ENDPOINTS is not set")
        return os.environ["QUORATE_ENDPOINTS"].split(",")

    def client(self, mode="cp", urls=None):
        # Use the same environment variables as the command line.
        options = {key: os.environ.get(f"QUORATE_{key.upper()}") for key in ACCESS}
        return quorate.Client(urls or self.urls, mode=mode, timeout=10, **options)

    def proxies(self):
        """Returns a proxy for each server."""
        proxies = [Proxy(url) for url in self.urls]
        for proxy in proxies:
            self.addCleanup(proxy.cut)
        return proxies

    def process(self, program, urls, ttl=TTL, stderr=subprocess.PIPE):
        """Runs a program with the endpoints, the name and the TTL as its arguments."""
        process = subprocess.Popen(
            [sys.executable, "-c", program, ",".join(urls), self.name, str(ttl)],
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            # A background job inherits an ignored SIGINT, and Python then leaves it ignored.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return process

    def isolate_first_server(self):
        """Partitions the first server from the others. Returns a function that heals it."""

        def put(peers):
            body = json.dumps({"peers": peers}).encode()
            request = urllib.request.Request(f"{self.urls[0]}/v1/faults", body, method="PUT")
            urllib.request.urlopen(request).close()

        with urllib.request.urlopen(f"{self.urls[0]}/v1/cluster") as response:
            cluster = json.load(response)
        others = [str(node["id"]) for node in cluster["nodes"] if node["id"] != cluster["node"]]
        put(dict.fromkeys(others, {"incoming": {"drop": True}, "outgoing": {"drop": True}}))
        self.addCleanup(put, {})
        return lambda: put({})

    def keep_alives(self, lease, count):
        """Waits until `count` more keep-alives have extended a lease."""
        for _ in range(count):
            sent = lease._state.validity.sent
            self.until(
                "a keep-alive", lambda sent=sent: lease.check() or lease._state.validity.sent > sent
            )


def start_cluster(add_cleanup, count, flags=()):
    """Returns servers that a test may kill, pause and restart."""
    if "QUORATE_PROGRAM" not in os.environ:
        raise unittest.SkipTest("QUORATE_PROGRAM is not set")
    box = Sandbox()
    add_cleanup(box.close)
    return Cluster(box, count, flags)


class Server:
    """A fake server that records each request, and calls `handler` with its connection."""

    def __init__(self, handler):
        self.requests = []
        #: `current.request` is the request that the calling handler serves.
        self.current = threading.local()
        #: The TLS context for new connections, if any.
        self.tls = None
        self._handler = handler
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection):
        if self.tls:
            connection = self.tls.wrap_socket(connection, server_side=True)
        with connection:
            while request := connection.recv(65536):
                while b"\r\n\r\n" not in request:
                    request += connection.recv(65536)
                head, body = request.split(b"\r\n\r\n", 1)
                length = [line for line in head.lower().split(b"\r\n") if b"content-length" in line]
                while length and len(body) < int(length[0].split(b":")[1]):
                    body += connection.recv(65536)
                self.current.request = (head + b"\r\n\r\n" + body).decode()
                self.requests.append(self.current.request)
                try:
                    if not self._handler(connection):
                        return
                except OSError:
                    return

    def close(self):
        self._listener.close()


def in_thread(function, *arguments):
    """Calls a function in a thread that cannot keep a failed run alive. Returns its future."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def address(url):
    host, port = url.rsplit("/", 1)[-1].split(":")
    return host, int(port)


def responds(status, body, headers=""):
    """Returns a handler that sends a fixed response and keeps the connection open."""

    def handler(connection):
        head = f"HTTP/1.1 {status} -\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
        connection.sendall((head + body).encode())
        return True

    return handler


class Proxy:
    """Forwards traffic between clients and one server until it is frozen or disconnected."""

    def __init__(self, url):
        #: While this is false, new connections are closed immediately.
        self.accepts = True
        #: The next request that begins with these bytes is applied, but its response is lost.
        self.loses_response_to = None
        self._muted = set()
        self._target = address(url)
        self._passes = threading.Event()
        self._passes.set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._connections = []
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def freeze(self):
        """Silently holds all traffic back from now on."""
        self._passes.clear()

    def thaw(self):
        """Forwards the delayed traffic, and resumes normal operation."""
        self._passes.set()

    def cut(self):
        """Closes all connections, and stops accepting new ones."""
        self._listener.close()
        self.disconnect()

    def disconnect(self):
        """Closes all connections."""
        for connection in self._connections:
            try:
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
        self._passes.set()

    def _accept(self):
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            try:
                if not self.accepts:
                    raise ConnectionRefusedError
                server = socket.create_connection(self._target)
            except OSError:
                client.close()
                continue
            self._connections += [client, server]
            for pair in [(client, server), (server, client)]:
                threading.Thread(target=self._pass_on, args=pair, daemon=True).start()

    def _pass_on(self, source, target):
        try:
            while data := source.recv(65536):
                self._passes.wait()
                if source in self._muted:
                    break
                if self.loses_response_to and data.startswith(self.loses_response_to):
                    self.loses_response_to = None
                    self._muted.add(target)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            pass
