"""Runs a real node behind an HTTP proxy that tells chosen lies about chosen keys.

    lying_node.py PROGRAM LIE=PATTERN,... serve --http ADDRESS ...

A pattern is a regular expression for whole names, groups or lease ids. Each time the proxy lies,
it prints `lied: LIE KEY`, so that a test knows which keys the referee has to name.
"""

import functools
import hashlib
import http.client
import http.server
import json
import operator
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.parse
from dataclasses import dataclass

# The interval, in seconds after its deletion, in which a name is shown again.
RETURNS_FROM, RETURNS_UNTIL = 0.5, 2.5


@dataclass
class Request:
    method: str
    target: str
    headers: dict
    body: bytes = b""

    def __post_init__(self):
        url = urllib.parse.urlsplit(self.target)
        self.path, self.query = url.path, dict(urllib.parse.parse_qsl(url.query))
        # The path is /v1/MODE/KIND/KEY/..., and the route has a star for each key or member.
        parts = url.path.split("/")[3:]
        self.key = parts[1] if len(parts) > 1 else None
        self.route = self.method + " " + "/".join("*" if at % 2 else part for at, part in enumerate(parts))


@dataclass
class Response:
    status: int
    headers: dict
    body: dict

    def but(self, status, body):
        return Response(status, self.headers, body)

    def problem(self, status, code, **more):
        return self.but(status, {"title": code, "status": status, "code": code, "retryable": False, **more})


class Lie:
    """One lie about the keys that match a pattern. Subclasses change responses or events."""

    # The routes that `call` handles if the request's key matches the pattern.
    routes = ()

    def __init__(self, pattern):
        self.pattern = re.compile(pattern)
        self.memory = {}

    def is_about(self, key):
        return key is not None and self.pattern.fullmatch(key) is not None

    def log(self, key):
        os.write(2, f"lied: {type(self).__name__} {key}\n".encode())

    def call(self, request):
        """Returns the response to a request for one of the lie's keys."""
        honest = ask(request)
        false = self.instead_of(honest, request)
        if false:
            self.log(request.key)
        return false or honest

    def instead_of(self, honest, request):
        """Returns a falsified response, or None if the lie does not apply to the honest response."""

    def edit(self, request, response):
        """Changes any response in place, such as a list that has one of the lie's keys."""

    def report(self, change):
        """Returns the changes that a watcher gets in place of one about the lie's keys."""
        return [change]


class EndNotCarriedOut(Lie):
    routes = ("DELETE names/*",)

    def call(self, request):
        shown = ask(Request("GET", request.path, {}))
        if shown.status != 200 or request.query.get("token", shown.body["token"]) != shown.body["token"]:
            return ask(request)
        self.log(request.key)
        return shown.but(200, {"ended": "now"})


class DeletedAfterGrant(Lie):
    routes = ("PUT names/*",)

    def instead_of(self, honest, request):
        if honest.status == 201:
            token = urllib.parse.quote(honest.body["token"])
            ask(Request("DELETE", f"{request.path}?token={token}", {}))
            return honest


class TakenNameGranted(Lie):
    routes = ("PUT names/*",)

    def instead_of(self, honest, request):
        if honest.status == 409:
            # Get a real, new fencing token by registering a spare name that clients never see.
            spare = f"{request.path}-spare-{time.monotonic_ns()}"
            granted = ask(Request("PUT", spare, request.headers, request.body))
            ask(Request("DELETE", spare, {}))
            if granted.status == 201:
                return granted.but(201, {**granted.body, "name": request.key})

    def is_about(self, key):
        return key is not None and super().is_about(key.partition("-spare-")[0])

    def edit(self, request, response):
        if request.route == "GET names" and response.status == 200:
            response.body["names"] = [entry for entry in response.body["names"] if "-spare-" not in entry["name"]]

    def report(self, change):
        return [] if "-spare-" in key_of(change) else [change]


class AppliedButRefused(Lie):
    routes = ("PUT names/*",)

    def instead_of(self, honest, request):
        if honest.status == 201:
            return honest.problem(503, "no_quorum", outcome="not_applied", retryable=True)


class HeldByAnother(Lie):
    routes = ("PUT names/*",)

    def instead_of(self, honest, request):
        if honest.status == 409:
            return honest.but(200, honest.body["current"])


class AnotherName(Lie):
    routes = ("GET names/*",)

    def instead_of(self, honest, request):
        if honest.status == 200:
            return honest.but(200, {**honest.body, "name": "another"})


class MadeUpOwner(Lie):
    routes = ("GET names/*",)

    def instead_of(self, honest, request):
        if honest.status == 200:
            return honest.but(200, {**honest.body, "owner": "mallory"})


class StaleRead(Lie):
    routes = ("GET names/*",)

    def instead_of(self, honest, request):
        if honest.status in (200, 404):
            first = self.memory.setdefault(request.key, honest)
            return first if first.body.get("token") != honest.body.get("token") else None


class EndedNameReturns(Lie):
    """Briefly resurrects the first grant that was deleted at this node."""

    routes = ("DELETE names/*",)

    def call(self, request):
        shown, ended = ask(Request("GET", request.path, {})), ask(request)
        if shown.status == 200 and ended.body == {"ended": "now"} and request.query.get("token") == shown.body["token"]:
            self.memory.setdefault(request.key, (time.monotonic(), shown.body))
        return ended

    def edit(self, request, response):
        for name, (ended, entry) in list(self.memory.items()):
            if not RETURNS_FROM < time.monotonic() - ended < RETURNS_UNTIL:
                continue
            if request.route == "GET names/*" and request.key == name and response.status in (200, 404):
                response.status, response.body = 200, entry
                self.log(name)
            if request.route == "GET names" and response.status == 200:
                others = [other for other in response.body["names"] if other["name"] != name]
                response.body["names"] = sorted(others + [entry], key=operator.itemgetter("name"))
                self.log(name)


class MemberLie(Lie):
    routes = ("GET groups/*/members",)

    def instead_of(self, honest, request):
        if honest.status == 200 and honest.body["members"]:
            return honest.but(200, {**honest.body, "members": self.members(honest.body["members"])})


class MadeUpMember(MemberLie):
    def members(self, members):
        return members + [{**members[0], "member": "mallory"}]


class MemberLeftOut(MemberLie):
    def members(self, members):
        return members[1:]


class MemberTwice(MemberLie):
    def members(self, members):
        return members[:1] + members


class KeepAliveLie(Lie):
    routes = ("POST leases/*/keepalive",)

    def instead_of(self, honest, request):
        return self.instead_of_alive(honest) if honest.status == 200 else None


class EndedEarly(KeepAliveLie):
    def instead_of_alive(self, honest):
        return honest.problem(410, "lease_expired")


class UnknownEarly(KeepAliveLie):
    def instead_of_alive(self, honest):
        return honest.problem(404, "lease_unknown")


class WrongDigest(KeepAliveLie):
    def instead_of_alive(self, honest):
        return honest.but(200, {**honest.body, "digest": f"{int(honest.body['digest'], 16) ^ 1:016x}"})


class AliveAfterEnd(KeepAliveLie):
    """Drops every keep-alive, but responds as if the lease were alive with its last known entries."""

    def call(self, request):
        lease = ask(Request("GET", request.path.removesuffix("/keepalive"), {}))
        if lease.status == 200:
            tokens = [entry["token"] for entry in lease.body["entries"]]
            hashes = [int.from_bytes(hashlib.sha256(token.encode()).digest()[:8], "big") for token in tokens]
            digest = functools.reduce(operator.xor, hashes, 0)
            self.memory[request.key] = {"expires_in_ms": lease.body["ttl_ms"], "digest": f"{digest:016x}"}
        if request.key not in self.memory:
            return ask(request)
        self.log(request.key)
        return lease.but(200, self.memory[request.key])


class EndedLeaseAlive(KeepAliveLie):
    def instead_of(self, honest, request):
        if honest.status in (404, 410):
            return honest.but(200, {"expires_in_ms": 1000, "digest": "0" * 16})


class ConflictHidden(Lie):
    def edit(self, request, response):
        if request.route == "GET conflicts" and response.status == 200:
            for record in [record for record in response.body["conflicts"] if self.is_about(record["name"])]:
                response.body["conflicts"].remove(record)
                self.log(record["name"])


class WatchSilent(Lie):
    def report(self, change):
        self.log(key_of(change))
        return []


class WatchWithoutEnds(WatchSilent):
    def report(self, change):
        return super().report(change) if change["kind"] in ("ended", "left") else [change]


class WatchWithFalseEnds(Lie):
    def report(self, change):
        if change["kind"] != "registered":
            return [change]
        self.log(key_of(change))
        return [change, {"kind": "ended", "reason": "unregistered", "entry": change["entry"]}]


class WatchWithFalseOwners(Lie):
    def report(self, change):
        if change["kind"] != "registered":
            return [change]
        self.log(key_of(change))
        return [{**change, "entry": {**change["entry"], "owner": "mallory"}}]


def key_of(change):
    about = change.get("entry") or change.get("record") or {}
    return about.get("name") or about.get("group")


def send(request):
    connection = http.client.HTTPConnection("127.0.0.1", NODE_PORT)
    connection.request(request.method, request.target, request.body, request.headers)
    return connection.getresponse()


def headers_of(upstream):
    own = ("content-length", "transfer-encoding", "connection")
    return {name: value for name, value in upstream.getheaders() if name.lower() not in own}


def ask(request):
    with send(request) as upstream:
        return Response(upstream.status, headers_of(upstream), json.loads(upstream.read()))


def reported(event):
    """Returns a server-sent event with the lies applied. An event without remaining changes is dropped."""
    head, marker, data = event.partition(b"data: ")
    if b"event: change\n" not in head:
        return event
    body = json.loads(data)
    for lie in LIES:
        lists = [lie.report(change) if lie.is_about(key_of(change)) else [change] for change in body["changes"]]
        body["changes"] = [change for changes in lists for change in changes]
    return head + marker + json.dumps(body).encode() + b"\n\n" if body["changes"] else b""


class Proxy(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def serve(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name: value for name, value in self.headers.items() if name.lower() != "host"}
        request = Request(self.command, self.path, headers, body)
        try:
            self.stream(request) if request.route == "GET watch" else self.respond(request)
        except (OSError, http.client.HTTPException):
            # The node is not ready yet, or the node or the client has disconnected.
            self.close_connection = True

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def respond(self, request):
        liars = [lie.call for lie in LIES if request.route in lie.routes and lie.is_about(request.key)]
        response = (liars + [ask])[0](request)
        for lie in LIES:
            lie.edit(request, response)
        body = json.dumps(response.body).encode()
        self.wfile.write(head_of(response.status, {**response.headers, "content-length": len(body)}) + body)

    def stream(self, request):
        self.close_connection = True
        with send(request) as upstream:
            self.wfile.write(head_of(upstream.status, {**headers_of(upstream), "connection": "close"}))
            event = b""
            for line in upstream:
                event += line
                if line == b"\n":
                    self.wfile.write(reported(event))
                    event = b""
            self.wfile.write(event)


def head_of(status, headers):
    lines = [f"HTTP/1.1 {status} -"] + [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join(lines + ["", ""]).encode()


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, request, address):
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, address)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


program, chosen, *arguments = sys.argv[1:]
LIES = [globals()[name](pattern) for name, pattern in (lie.split("=") for lie in chosen.split(",") if lie)]
NODE_PORT = free_port()
at = arguments.index("--http") + 1
host, port = arguments[at].split(":")
arguments[at] = f"127.0.0.1:{NODE_PORT}"
threading.Thread(target=Server((host, int(port)), Proxy).serve_forever, daemon=True).start()
# The node inherits standard input, and exits when the referee closes it.
node = subprocess.Popen([program, *arguments])
signal.signal(signal.SIGTERM, lambda *_: node.terminate())
sys.exit(node.wait())
