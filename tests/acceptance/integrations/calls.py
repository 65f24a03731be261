"""Sends the requests in calls.txt to a real Consul or to the agent, and normalises the responses.

The lines of calls.txt:

    METHOD PATH [BODY]       A request below /v1/. BODY uses Python's escapes; `x*9` is x nine times.
    START PATH               Starts a blocking GET, and FINISH waits for its response.
    AWAIT PATH PATTERN       Repeats a GET until its body matches the regular expression.
    REGISTER BODY            Short for `PUT agent/service/register BODY`.
    JOIN GROUP MEMBER META   Adds an instance, in each system's own way. LEAVE removes one.
    SLEEP SECONDS            Lets a lock delay pass.
    DIG NAME TYPE [OPTION]   A DNS query.

A line may end with one of these:

    > name                   Sets `$name` to the new session's id, or else to the response's index.
    ! STATUS Difference      A known difference from Consul. The agent responds with STATUS.
    !ap STATUS Difference    The same, but only in `ap`. In `cp`, the agent responds as Consul does.

A line that begins with `cp:` is sent only if the agent is in `cp`.
"""

import contextlib
import json
import re
import threading
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from string import Template
from urllib.parse import urlsplit

from harness import Response, dig, http, until

Step = namedtuple("Step", "number verb rest variable status difference")

# The node name of both the real Consul and the agent.
NODE = "reference"
# Seconds allowed for a blocking query to reach the agent. A query that arrives later gets the same
# response, but does not test blocking.
ARRIVAL = 0.3
# A body above this length may be rejected before it has been sent completely.
LARGE_BODY_LEN = 16_000
HEADERS = ["Content-Type", "X-Consul-KnownLeader"]
# Maps whose keys are data or describe Consul's internals. No client can rely on a particular key.
FREE_FORM = re.compile(r"\.(DebugConfig|Stats|(Node|Service)?Meta|Member\.Tags)$")
LINE = re.compile(r"(cp: )?(\w+) *(.*?) *(?:> (\w+)|!(ap)? (\w+) (.+))?")


def script(mode):
    """Returns the steps for an agent in this mode."""
    steps = []
    lines = Path(__file__).with_name("calls.txt").read_text().splitlines()
    for number, line in enumerate(lines, 1):
        if line[:1] in "#":
            continue
        only_cp, verb, rest, variable, only_ap, status, difference = LINE.fullmatch(line).groups()
        if only_ap and mode != "ap":
            status = difference = None
        if mode == "cp" or not only_cp:
            steps.append(Step(number, verb, rest, variable, status, difference))
    return steps


def missing_fields(expected, got, path=""):
    """Returns the paths in Consul's JSON value that `got` lacks, or has with another type.

    Consul's `null` stands for an empty list, map or string of bytes, and does not tell which.
    """
    if expected is None:
        return []
    if type(expected) is not type(got) and {type(expected), type(got)} != {int, float}:
        return [path]
    missing = []
    if isinstance(expected, list):
        # A difference in length is detected later, when the values are compared.
        for index, pair in enumerate(zip(expected, got)):
            missing += missing_fields(*pair, f"{path}.{index}")
    elif isinstance(expected, dict) and not FREE_FORM.search(path):
        for key, value in expected.items():
            child = f"{path}.{key}"
            missing += missing_fields(value, got[key], child) if key in got else [child]
    return missing


class _StatusHandler(BaseHTTPRequestHandler):
    """The target of HTTP checks. It responds to `/429` with status 429, and so on."""

    def do_GET(self):
        self.send_response(int(self.path[1:]))
        self.send_header("Location", "/200")
        self.end_headers()

    def log_message(self, *_):
        pass


class Player:
    """Sends the requests to one system. Subclasses implement `join` and `leave`."""

    def __init__(self, box, system):
        self._box, self.system = box, system
        self._variables = {"nobody": "adf4238a-882b-9ddc-4a9d-5b6758e4159e", "long": "k" * 600}
        web = box.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _StatusHandler))
        threading.Thread(target=web.serve_forever, daemon=True).start()
        box.callback(web.shutdown)
        self._variables["web"] = f"127.0.0.1:{web.server_port}"
        self._variables["closed"] = f"127.0.0.1:{box.port()}"
        # The Base64 of a large value, and the most operations that a transaction may have.
        self._variables["large"] = "eHh4" * 100_000
        self._variables["most"] = ",".join(['{"KV":{"Verb":"set","Key":"txn/most"}}'] * 64)
        self._sessions = {}
        self._indexes = {}
        self._background = box.enter_context(ThreadPoolExecutor(1))
        self._started = None
        self.last_path = ""
        self.last_json = None

    def play(self, step):
        """Returns the fields of the response, keyed by their paths."""
        rest = Template(step.rest).substitute(self._variables)
        self.last_json = None
        match step.verb:
            case "REGISTER":
                return self._fields(step, *self._http("PUT", "agent/service/register", rest))
            case "AWAIT":
                return self._fields(step, *self._await(step, *rest.split(" ", 1)))
            case "START":
                self._started = self._background.submit(self._http, "GET", rest)
                time.sleep(ARRIVAL)
                return {}
            case "SLEEP":
                time.sleep(float(rest))
                return {}
            case "FINISH":
                return self._fields(step, *self._started.result())
            case "JOIN" | "LEAVE":
                self._change_catalog(*rest.split(" ", 2))
                return {}
            case "DIG":
                status, records = dig(self._box, self.system.dns_port, *rest.split())
                return {"status": status, **flatten("records", sorted(records))}
            case _:
                return self._fields(step, *self._http(step.verb, *rest.split(" ", 1)))

    def _http(self, method, path, body=""):
        text, times = re.fullmatch(r"(.*?)(?:\*(\d+))?", body).groups()
        body = text.encode().decode("unicode_escape").encode("latin-1") * int(times or 1)
        began = time.monotonic()
        send = _send_large if len(body) > LARGE_BODY_LEN else http
        response = send(f"{self.system.url}/v1/{path}", method, body or None)
        return path, response, time.monotonic() - began

    def _await(self, step, path, pattern):
        def matching():
            _, response, _ = result = self._http("GET", path)
            return re.search(pattern, response.body.decode()) and result

        return until(f"line {step.number} at {type(self.system).__name__}", matching)

    def _change_catalog(self, group, member, meta=None):
        def listed():
            return http(f"{self.system.url}/v1/health/service/{group}").body

        before = listed()
        if meta is None:
            self.leave(group, member)
        else:
            self.join(group, member, json.loads(meta))
        until(f"{group} changes", lambda: listed() != before, period=0.02)

    def _fields(self, step, path, response, seconds):
        self.last_path = path
        index = response.headers["X-Consul-Index"]
        if step.variable and path.startswith("session/create"):
            assert response.status == 200, f"line {step.number}: {response}"
            self._variables[step.variable] = response.json()["ID"]
            self._sessions[response.json()["ID"]] = step.variable
        elif step.variable:
            self._variables[step.variable] = index
        fields = {"status": response.status}
        if wait := re.search(r"wait=([\d.]+)(m?s)", path):
            fields["has waited"] = seconds >= float(wait[1]) / (1000 if wait[2] == "ms" else 1)
        if response.status in (200, 404):
            fields["has an index"] = int(index or 0) > 0
        if response.status == 301:
            return {**fields, "Location": response.headers["Location"]}
        if path.startswith("txn") and response.status == 409:
            body = json.loads(response.body)
            failed = [error["OpIndex"] for error in body["Errors"]]
            return {**fields, "failed operations": failed, "results": body["Results"]}
        # The status of these responses is the health of a service.
        if response.status != 200 and not path.startswith("agent/health/"):
            # Patroni depends on this error text. Other error texts are not compared.
            return {**fields, "invalid session": response.body.startswith(b"invalid session")}
        fields |= {header: response.headers[header] for header in HEADERS}
        fields["has a last contact"] = "X-Consul-LastContact" in response.headers
        if "json" not in response.headers.get("Content-Type", ""):
            return {**fields, "body": response.body}
        body = json.loads(response.body)
        if path.startswith("kv/") and "keys" not in path and isinstance(body, list):
            if "recurse" not in path:
                fields["index is ModifyIndex"] = index == str(body[0]["ModifyIndex"])
            body = [self._count_indexes(entry) for entry in body]
        elif path.startswith("txn"):
            for result in body["Results"] or []:
                if "KV" in result:
                    self._count_indexes(result["KV"])
        elif re.match(r"catalog/(services|nodes)|health/state", path):
            body = _without_servers(body)
        elif path.startswith("catalog/node/") and body:
            body["Services"].pop("consul", None)
        self.last_json = body
        named = {key: self._sessions.get(value, value) for key, value in flatten("", body).items()}
        return fields | named

    def _count_indexes(self, entry):
        """Replaces a key's indexes with ordinals, because the raw values differ between systems."""
        for field in ["CreateIndex", "ModifyIndex"]:
            seen = self._indexes.setdefault((entry["Key"], field), {})
            entry[field] = seen.setdefault(entry[field], len(seen))
        return entry


class ConsulPlayer(Player):
    """Registers a member as the agent presents it: as a service with one check, on its host."""

    def join(self, group, member, meta):
        host, port = _host_and_port(member)
        service = {"ID": member, "Service": group, "Address": host, "Port": port}
        service |= {"Tags": meta.pop("tags", []), "Meta": meta}
        check = {"CheckID": f"service:{group}:{member}", "Name": "Member of its group"}
        check |= {"Status": "passing", "ServiceID": member}
        # A Consul agent adds these addresses by itself, but `catalog/register` does not.
        tags = ["lan_ipv6", "wan_ipv6"] if ":" in host else ["lan_ipv4", "wan_ipv4"]
        service["TaggedAddresses"] = dict.fromkeys(tags, {"Address": host, "Port": port})
        node = {"Node": host, "Address": host}
        node["TaggedAddresses"] = dict.fromkeys(["lan", "wan", *tags], host)
        self._put("register", {**node, "Service": service, "Check": check})

    def leave(self, group, member):
        self._put("deregister", {"Node": _host_and_port(member)[0], "ServiceID": member})

    def _put(self, path, body):
        response = http(f"{self.system.url}/v1/catalog/{path}", "PUT", body)
        assert response.status == 200, response


class AgentPlayer(Player):
    def __init__(self, box, agent, registry):
        super().__init__(box, agent)
        self._registry = registry

    def join(self, group, member, meta):
        self._member("PUT", group, member, {"meta": meta})

    def leave(self, group, member):
        self._member("DELETE", group, member, None)

    def _member(self, method, group, member, body):
        member = member.replace("[", "%5B").replace("]", "%5D")
        response = http(f"{self._registry}/groups/{group}/members/{member}", method, body)
        assert response.status < 300, response


def _send_large(url, method, body):
    """Returns the response even if the server has hung up without reading the body."""
    parts = urlsplit(url)
    with contextlib.closing(HTTPConnection(parts.netloc, timeout=30)) as connection:
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            connection.request(method, url.split(parts.netloc, 1)[1], body)
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())


def _host_and_port(member):
    host, port = member.rsplit(":", 1)
    return host.strip("[]"), int(port)


def _without_servers(body):
    """Removes Consul's own service and node. Sorts tags and checks, whose order is arbitrary."""
    if isinstance(body, dict):
        return {service: sorted(tags) for service, tags in body.items() if service != "consul"}
    others = [each for each in body if each["Node"] != NODE or each.get("ServiceID")]
    return sorted(others, key=lambda each: each.get("CheckID", ""))


def flatten(path, value):
    """Returns the leaves of a JSON value by their paths, such as `.0.Service.Port`."""
    if not value or not isinstance(value, (dict, list)):
        return {path: json.dumps(value) if isinstance(value, (dict, list, bool)) else value}
    children = value.items() if isinstance(value, dict) else enumerate(value)
    flattened = (flatten(f"{path}.{key}", child) for key, child in children)
    return {key: leaf for leaves in flattened for key, leaf in leaves.items()}
