"""Applies seeded random operations to a real Consul and to our agents, and compares the results.

Each system has two agents, and each request goes to one of them. QUORATE_SEEDS=FIRST..END chooses
other seeds.
"""

import base64
import json
import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor

from calls import flatten, missing_fields
from harness import Agent, Cluster, Consul, ProgramTest, http, until
from test_consul import FIELDS

SEEDS = range(*map(int, os.environ.get("QUORATE_SEEDS", "0..6").split("..")))
STEPS = 300
NODES = ["n0", "n1"]
KEYS = ["a", "a/b", "a/c", "a/c/d", "ab", "b"]
PREFIXES = ["a", "a/", "a/c", "b", "c"]
SESSIONS = range(3)
WRITERS = 16
VERBS = """set set cas lock lock unlock delete delete-cas delete-tree get get-tree
    check-index check-session check-not-exists""".split()


def start_systems(box):
    """Returns the URLs of Consul's two agents, and those of ours."""
    server = Consul(box, ["-node", NODES[0]])
    ports = {"http": box.port(), "serf_lan": box.port(), "dns": -1}
    serf_port = http(f"{server.url}/v1/agent/self").json()["Member"]["Port"]
    config = {"ports": ports, "retry_join": [f"127.0.0.1:{serf_port}"], "node_name": NODES[1]}
    config |= {"bind_addr": "127.0.0.1", "data_dir": str(box.dir / "client")}
    config |= {"disable_update_check": True}
    box.start("consul", "agent", "-config-file", box.write("client.json", json.dumps(config)))
    until("the client has joined", lambda: http(f"{server.url}/v1/health/node/n1").json())

    urls = Cluster(box).urls
    flags = ["--advertise", "127.0.0.1", "--node-name"]
    ours = [Agent(box, "cp", urls[at:], [*flags, node]).url for at, node in enumerate(NODES)]
    return [server.url, f"http://127.0.0.1:{ports['http']}"], ours


class Keys:
    """The keys and sessions of one system.

    Its results have a session's number instead of its id. An index becomes the step after which it
    was first seen, so the results of two systems are equal only if their indexes have one order.
    """

    def __init__(self, urls):
        self.urls = urls
        self.step = 0
        self.sessions = {}
        self.steps_by_index = {0: 0}
        self.entries = {}
        self.past_index = {}
        self.last_list = {}
        http(f"{urls[0]}/v1/kv/?recurse", "DELETE")

    def apply(self, seed):
        """Makes the random request of this seed. Returns it, its result, and all keys after it."""
        self.step += 1
        self.dice = random.Random(seed)
        self.url = self.dice.choice(self.urls)
        kinds = [self.put, self.delete, self.lock, self.transaction, self.read, self.session]
        method, path, body = self.dice.choices(kinds, [5, 2, 5, 6, 3, 1])[0]()
        response = http(f"{self.url}/v1/{path}", method, body)
        result = self.normalise(response)
        if path.startswith("session/destroy"):
            time.sleep(0.01)  # The lock delay.
        return f"{method} {path} {body}", {"result": result, "keys": self.list_all()}

    def put(self):
        key = self.dice.choice(KEYS)
        cas = self.dice.choice(["", f"&cas={self.some_index(key)}"])
        return "PUT", f"kv/{key}?flags={self.flags()}{cas}", self.value()

    def delete(self):
        key = self.dice.choice(KEYS)
        paths = [key, f"{key}?cas={self.some_index(key)}", f"{self.dice.choice(PREFIXES)}?recurse"]
        return "DELETE", f"kv/{self.dice.choice(paths)}", None

    def lock(self):
        verb = self.dice.choice(["acquire", "release"])
        path = f"kv/{self.dice.choice(KEYS)}?flags={self.flags()}&{verb}={self.some_session()}"
        return "PUT", path, self.value()

    def read(self):
        prefix = self.dice.choice(PREFIXES)
        shapes = ["recurse", "keys", "keys&separator=/"]
        paths = [self.dice.choice(KEYS), *(f"{prefix}?{shape}" for shape in shapes)]
        return "GET", f"kv/{self.dice.choice(paths)}", None

    def session(self):
        verb = self.dice.choice(["destroy", "renew"])
        return "PUT", f"session/{verb}/{self.some_session()}", None

    def transaction(self):
        return "PUT", "txn", [{"KV": self.operation()} for _ in range(self.dice.randint(1, 3))]

    def operation(self):
        verb = self.dice.choice(VERBS)
        key = self.dice.choice(PREFIXES if verb.endswith("tree") else KEYS)
        operation = {"Verb": verb, "Key": key, "Index": self.some_index(key)}
        if verb in ("set", "cas", "lock", "unlock"):
            operation |= {"Value": base64.b64encode(self.value()).decode(), "Flags": self.flags()}
        if verb in ("lock", "unlock", "check-session"):
            operation["Session"] = self.some_session()
        return operation

    def value(self):
        length = self.dice.choice([4, 4, 4, 20_000])
        return self.dice.choice([str(self.dice.random()).encode(), self.dice.randbytes(length)])

    def flags(self):
        return self.dice.choice([0, 0, 7, 2**64 - 1])

    def some_index(self, key):
        current = self.entries.get(key, {}).get("ModifyIndex", 0)
        return self.dice.choice([current, current, 0, self.past_index.get(key, 0)])

    def some_session(self):
        """Returns the latest session of a client, which may have been destroyed, or a new one."""
        client = self.dice.choice(SESSIONS)
        own = [session for session, (owner, _) in self.sessions.items() if owner == client]
        if self.dice.random() < 0.03 or not own:
            behavior = self.dice.choice(["release", "delete"])
            body = {"TTL": "1h", "LockDelay": "1ms", "Behavior": behavior}
            own.append(http(f"{self.url}/v1/session/create", "PUT", body).json()["ID"])
            self.sessions[own[-1]] = client, self.step
        return own[-1]

    def list_all(self):
        response = http(f"{self.url}/v1/kv/?recurse")
        index = int(response.headers["X-Consul-Index"])
        last_index, last_body = self.last_list.get(self.url, (0, None))
        assert index > last_index or (index, response.body) == (last_index, last_body), index
        self.last_list[self.url] = index, response.body

        entries = {entry["Key"]: entry for entry in response.json() or []}
        for key, entry in self.entries.items():
            if entries.get(key) != entry:
                self.past_index[key] = entry["ModifyIndex"]
        self.entries = entries
        return self.normalise(response)

    def normalise(self, response):
        text = response.body.decode()
        for session, label in self.sessions.items():
            text = text.replace(session, str(label))
        if response.status not in (200, 409):
            return {"status": response.status, "invalid": "invalid session" in text}

        def step_of(match):
            index = int(match[2])
            if index not in self.steps_by_index:
                earlier = [it for it, step in self.steps_by_index.items() if step < self.step]
                assert index > max(earlier), f"the new index {index} is not the highest"
            return f"{match[1]}{self.steps_by_index.setdefault(index, self.step)}"

        if '"Behavior"' in text:
            fields = ["ID", "Behavior", "LockDelay"]
            return [[session[field] for field in fields] for session in json.loads(text)]
        # The text of a failed check has the indexes, and the agent's errors go on with advice.
        text = re.sub(r"current modify index \d+ != \d+", "INDEXES", text)
        body = json.loads(re.sub(r'("(?:Create|Modify)Index": ?)(\d+)', step_of, text))
        if isinstance(body, dict):
            for error in body["Errors"] or []:
                error["What"] = re.sub(r'^(invalid session ".*?").*', r"\1", error["What"])
            return {field: body[field] for field in ["Results", "Errors"]}
        return body


def is_known_difference(path, expected, got):
    """Consul resets LockIndex at each plain write, so that its count is never the higher one."""
    return path.endswith(".LockIndex") and expected < got


class Differential(ProgramTest):
    def setUp(self):
        self.systems = start_systems(self.box)

    def test_random_operations_on_keys_and_sessions(self):
        for seed in SEEDS:
            sides = [Keys(urls) for urls in self.systems]
            for step in range(STEPS):
                (request, expected), (_, got) = (side.apply(f"{seed} {step}") for side in sides)
                expected, got = flatten("", expected), flatten("", got)
                different = {
                    path: pair
                    for path in {*expected, *got}
                    if len(set(pair := (expected.get(path, ...), got.get(path, ...)))) > 1
                    and (... in pair or not is_known_difference(path, *pair))
                }
                self.assertFalse(different, f"seed {seed}, step {step}: {request[:600]}")

    def test_random_operations_on_services(self):
        for seed in SEEDS:
            dice = random.Random(seed)
            for _ in range(STEPS // 15):
                node, number = dice.randrange(2), dice.randrange(3)
                path, body = service_request(dice, f"web-{number}", 8000 + 10 * node + number)
                responses = [
                    http(f"{it[node]}/v1/agent/{path}", "PUT", body) for it in self.systems
                ]
                theirs, ours = (response.status == 200 for response in responses)
                self.assertEqual(theirs, ours, f"seed {seed}: {path} {responses}")

                query = dice.choice(["health/service/web?passing", "catalog/service/web?tag=a"])
                reader = dice.randrange(2)
                deadline = time.monotonic() + 10
                while different := self.compare_catalogs(reader, query):
                    self.assertLess(time.monotonic(), deadline, f"{seed} {query}: {different}")
                    time.sleep(0.1)

    def compare_catalogs(self, reader, query):
        def instance(entry):
            return entry.get("ServicePort") or entry["Service"]["Port"]

        lists = [http(f"{urls[reader]}/v1/{query}").json() for urls in self.systems]
        lists = [sorted(entries, key=instance) for entries in lists]
        for entry in [*lists[0], *lists[1]]:
            entry.get("Checks", []).sort(key=lambda check: check["CheckID"])
        expected, got = (flatten("", entries) for entries in lists)
        allowed = [fields for _, requests, fields in FIELDS if re.match(requests, query)]
        different = {
            path: (expected.get(path), got.get(path))
            for path in {*expected, *got}
            if expected.get(path, ...) != got.get(path, ...)
            and not any(re.search(fields, path) for fields in allowed)
        }
        return different or missing_fields(*lists)

    def test_concurrent_writers_of_one_key(self):
        def write(url, writer):
            def put(path, value):
                return http(f"{url}/v1/kv/{path}", "PUT", str(value).encode()).json()

            def get(key):
                return http(f"{url}/v1/kv/{key}?consistent").json()[0]

            def number(entry):
                return int(base64.b64decode(entry["Value"]))

            session = http(f"{url}/v1/session/create", "PUT", {"TTL": "1h"}).json()["ID"]
            fences = []
            for _ in range(5):
                self.assertIs(put("plain", writer), True)
                while not put(
                    f"swapped?cas={(it := get('swapped'))['ModifyIndex']}", number(it) + 1
                ):
                    pass
                while not put(f"lock?acquire={session}", writer):
                    pass
                fences.append(get("lock")["LockIndex"])
                put("guarded", number(get("guarded")) + 1)
                self.assertIs(put(f"lock?release={session}", writer), True)
            return fences

        for urls in self.systems:
            for key in ["swapped", "guarded"]:
                http(f"{urls[0]}/v1/kv/{key}", "PUT", b"0")
            with ThreadPoolExecutor(WRITERS) as pool:
                fences = sum(pool.map(write, urls * WRITERS, range(WRITERS)), [])
            self.assertEqual(sorted(fences), list(range(1, 5 * WRITERS + 1)))
            for key in ["swapped", "guarded"]:
                self.assertEqual(int(http(f"{urls[1]}/v1/kv/{key}?raw").body), 5 * WRITERS)


def service_request(dice, service_id, port):
    """Returns the path below `agent/` and the body of a random change of one service."""
    service = {"ID": service_id, "Name": "web", "Address": "10.0.0.5", "Port": port}
    service |= {"Tags": dice.sample("abc", dice.randrange(3)), "Meta": {"v": str(dice.random())}}
    service["Check"] = {"TTL": "1h", "Status": dice.choice(["passing", "warning", "critical"])}
    changes = [f"check/{report}/service:{service_id}" for report in ["pass", "warn", "fail"]]
    changes += [f"service/maintenance/{service_id}?enable={it}" for it in ["true", "false"]]
    if dice.random() < 0.3:
        return "service/register", service
    return dice.choice([*changes, f"service/deregister/{service_id}"]), None
