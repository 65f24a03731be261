"""Tests how deploys and crashes affect clients, behind the documented proxies.

All proxies stand in front of the same four servers, and each gets 50 requests a second. Each path
is unique and names its proxy, so the servers' logs show where and how often a request arrived.
"""

import itertools
import random
import signal
import socket
import sys
import threading
import time
from collections import Counter, namedtuple
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import proxies
from harness import UNREACHABLE, Agent, Cluster, ProgramTest, http, until

REQUESTS_PER_SECOND = 50
HOSTS = [f"127.0.0.{number}" for number in range(11, 15)]

# `error` is None, a status, or a text. `sent` is a time of the machine's monotonic clock.
Outcome = namedtuple("Outcome", "proxy method path sent error")


def send(url, method="GET", body=None):
    """Sends one request on a new connection, without a retry. Returns its error, or None."""
    try:
        response = http(url, method, body, {"Host": "web.example.com"})
    except UNREACHABLE as error:
        return repr(error)
    if response.status != 200:
        return response.status
    return None if response.body == (body or b"") else "the body was changed"


def report(text):
    print(f"\n  {text}", end=" ", file=sys.stderr)


class Load:
    """GET and POST requests to each proxy, at a rate that slow responses do not lower."""

    def __init__(self, box, urls):
        self._urls = urls
        self._requests = []
        self._stopping = threading.Event()
        self._pool = box.enter_context(ThreadPoolExecutor(1000))
        self._schedule = self._pool.submit(self._run)
        box.callback(self._stopping.set)

    def _run(self):
        # Alternating methods would synchronise with round robin, so two servers would get no POST.
        methods = random.Random(0)
        start = time.monotonic()
        for number in itertools.count():
            if self._stopping.wait(start + number / REQUESTS_PER_SECOND - time.monotonic()):
                return
            method = methods.choice(["GET", "POST"])
            for proxy in self._urls:
                self._requests.append(self._pool.submit(self._send, proxy, method, number))

    def _send(self, proxy, method, number):
        path = f"/slow/{proxy}/{number}"
        sent = time.monotonic()
        error = send(self._urls[proxy] + path, method, path.encode() if method == "POST" else None)
        return Outcome(proxy, method, path, sent, error)

    def finish(self):
        """Stops sending, and returns the outcomes of all requests."""
        self._stopping.set()
        self._schedule.result()
        return [request.result() for request in self._requests]


class Server:
    """One incarnation of web_server.py under `quorate run`."""

    def __init__(self, box, host, port, flags):
        self.host, self._port = host, port
        self._log = box.write(f"requests-{len(box.processes)}.txt", "")
        flags = [*flags, "--group", "web", "--member", f"{host}:{port}"]
        flags += ["--meta", '{"tags":["traefik.enable=true"]}']
        flags += ["--check", f"http://{host}:{port}/health"]
        command = [sys.executable, Path(__file__).with_name("web_server.py"), host, port, self._log]
        self.process = box.start("quorate", "run", *flags, "--", *command)

    def arrivals(self):
        """Returns the time and the path of each request that has arrived."""
        complete_lines = self._log.read_text().split("\n")[:-1]
        return [(float(at), path) for at, path in map(str.split, complete_lines)]

    def last_arrival(self, proxy):
        return max((at for at, path in self.arrivals() if f"/{proxy}/" in path), default=None)

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self._port)) == 0


class Deployment(ProgramTest):
    """Three Quorate servers, an agent, and four web servers that every proxy has reached."""

    mode = "cp"
    run_flags = ()

    def setUp(self):
        self.cluster = Cluster(self.box)
        self.agent = Agent(self.box, self.mode, self.cluster.urls)
        self.port = self.box.port()
        self.servers = []
        for host in HOSTS:
            self.start_server(host)
        self.urls = {
            "haproxy": proxies.haproxy(self.box, self.agent),
            "nginx": proxies.nginx(self.box, self.agent),
            "older-nginx": proxies.older_nginx(self.box, self.agent, self.port),
            "traefik": proxies.traefik(self.box, self.agent),
        }
        self.until_reached(self.servers)

    def listed(self):
        entries = http(f"{self.agent.url}/v1/health/service/web").json() or []
        return {entry["Service"]["Address"] for entry in entries}

    def start_server(self, host):
        flags = ["--mode", self.mode, "--endpoints", ",".join(self.cluster.urls), *self.run_flags]
        self.servers.append(Server(self.box, host, self.port, flags))
        until(f"{host} has joined", lambda: host in self.listed())

    def until_reached(self, servers):
        def reaches_all(proxy):
            send(f"{self.urls[proxy]}/probe/{proxy}/")
            return all(server.last_arrival(proxy) for server in servers)

        for proxy in self.urls:
            until(f"{proxy} reaches every server", lambda: reaches_all(proxy))

    def count_arrivals(self):
        return Counter(path for server in self.servers for _, path in server.arrivals())

    def start_load(self):
        load = Load(self.box, self.urls)
        until("requests are in flight", lambda: len(self.count_arrivals()) > 400)
        return load

    def finish(self, load):
        """Checks that no POST has arrived twice, and returns the failed requests."""
        outcomes = load.finish()
        arrivals = self.count_arrivals()
        posts = [each for each in outcomes if each.method == "POST"]
        self.assertEqual([each for each in posts if arrivals[each.path] > 1], [])

        failed = [each for each in outcomes if each.error]
        for proxy in self.urls:
            errors = Counter((each.method, each.error) for each in failed if each.proxy == proxy)
            report(f"{proxy}: {len(outcomes) // len(self.urls)} requests, failed: {dict(errors)}")
        return failed

    def restart_all(self):
        """Restarts each server as soon as the previous one has joined. Returns failed requests."""
        load = self.start_load()
        signalled = {}
        for server in list(self.servers):
            signalled[server] = time.monotonic()
            server.process.stop()
            until(f"{server.host} has left", lambda: server.host not in self.listed())
            self.start_server(server.host)
        self.until_reached(self.servers[len(HOSTS) :])

        for proxy in self.urls:
            delays = [round(server.last_arrival(proxy) - at, 1) for server, at in signalled.items()]
            report(f"{proxy}: seconds from SIGTERM to the last request: {delays}")
        return self.finish(load)


class InCp(Deployment):
    def test_a_rolling_restart_fails_no_request(self):
        self.assertEqual(self.restart_all(), [])

    def test_a_crash_fails_only_requests_in_flight(self):
        load = self.start_load()
        victim = self.servers[0]
        # The server dies with `quorate run`, and stays listed until its lease expires.
        victim.process.signal(signal.SIGKILL)
        until("the server is dead", lambda: not victim.is_listening(), period=0.01)
        died = time.monotonic()
        self.assertIn(victim.host, self.listed())
        until("the lease has expired", lambda: victim.host not in self.listed())

        failed = self.finish(load)
        # The kernel closes the connections of a dead process one by one.
        self.assertEqual([each for each in failed if each.sent > died + 0.1], [])
        failed_gets = {each.proxy for each in failed if each.method == "GET"}
        self.assertLessEqual(failed_gets, {"traefik"})

    def test_the_proxies_keep_routing_without_the_registry(self):
        load = self.start_load()
        self.cluster.kill()
        # Longer than the members' leases.
        time.sleep(15)
        self.assertEqual(self.finish(load), [])


class InAp(InCp):
    mode = "ap"


class WithoutDrain(Deployment):
    """The control: retries alone do not pass the test of the rolling restart."""

    run_flags = ("--drain", "0s")

    def test_a_rolling_restart_fails_requests_behind_every_proxy(self):
        self.assertEqual({each.proxy for each in self.restart_all()}, set(self.urls))


class WithoutAgent(Deployment):
    def test_the_proxies_keep_their_members(self):
        # As documented, the older nginx needs the agent for each request.
        del self.urls["older-nginx"]
        load = self.start_load()
        self.agent.process.kill()
        # By default, HAProxy drops all members after 30 s without a valid response.
        time.sleep(40)

        # An agent that has never reached a server responds with errors.
        self.cluster.kill()
        self.agent.start(wait=False)
        time.sleep(15)
        self.assertEqual(self.finish(load), [])


class EmptyService(Deployment):
    run_flags = ("--drain", "1h")

    def test_the_proxies_notice_the_last_leave_and_the_first_join(self):
        # With their defaults, HAProxy needs 30 s for the leave, and nginx 10 s for the join.
        for server in self.servers:
            server.process.signal(signal.SIGTERM)
        until("all have left", lambda: not self.listed())
        left = time.monotonic()
        for proxy, url in self.urls.items():
            until(f"{proxy} has no server", lambda: send(url) is not None)
        self.assertLess(time.monotonic() - left, 5)

        self.start_server("127.0.0.15")
        joined = time.monotonic()
        self.until_reached(self.servers[-1:])
        self.assertLess(time.monotonic() - joined, 5)
        for server in self.servers:
            server.process.kill()


class Retries(Deployment):
    def count_attempts(self, proxy, method, body=None):
        """Returns how often a request arrives if each server disconnects after reading it."""
        url = self.urls[proxy]
        # Create idle connections, because a proxy is most likely to retry when a reused one fails.
        for _ in HOSTS:
            until(f"{proxy} has a server", lambda: send(url) is None)
        path = f"/drop/{proxy}/{time.monotonic_ns()}"
        self.assertIsNotNone(send(url + path, method, body))
        return self.count_arrivals()[path]

    def test_a_request_that_has_arrived_is_resent_only_if_it_is_idempotent(self):
        for proxy in self.urls:
            for method, body in [("POST", b"order"), ("POST", b""), ("PATCH", b"order")]:
                with self.subTest(proxy=proxy, method=method, body=body):
                    self.assertEqual(self.count_attempts(proxy, method, body), 1)
            with self.subTest(proxy=proxy, method="GET"):
                self.assertGreater(self.count_attempts(proxy, "GET"), 1)
                self.assertIsNone(send(self.urls[proxy]), "a bad request has disabled all servers")

    def test_retries_do_not_limit_the_size_of_an_upload(self):
        # nginx has a limit of its own, with or without retries.
        for proxy in ["haproxy", "traefik"]:
            self.assertIsNone(send(self.urls[proxy], "POST", bytes(5_000_000)), proxy)
