"""Tests Consul's CLI and py-consul against the agent, and compares the agent with a real Consul."""

import contextlib
import json
import os
import re
import signal
import sys
import time

import consul

import calls
from harness import (
    ROOT,
    Agent,
    Cluster,
    Consul,
    Network,
    ProgramTest,
    Service,
    doc_block,
    http,
    program,
    run_console_block,
    throughout,
    until,
)


class Clients(ProgramTest):
    def setUp(self):
        self.cluster = Cluster(self.box)
        self.agent = Agent(self.box, "cp", self.cluster.urls)
        self.env = {"CONSUL_HTTP_ADDR": self.agent.address}

    def consul(self, *arguments, **options):
        return self.box.run("consul", *arguments, env=self.env, **options)

    def watch(self, *flags):
        """Starts `consul watch`. Returns a function for the last value that its handler got."""
        path = self.box.dir / f"watch-{len(self.box.processes)}"
        handler = f"cat >{path}.new && mv {path}.new {path}"
        self.box.start("consul", "watch", *flags, handler, env=self.env)
        return lambda: json.loads(path.read_text())

    def test_the_commands_work_as_documented(self):
        block = doc_block("console", "$ consul kv")
        self.assertEqual(run_console_block(self.box, block, self.env), block)

    def test_consul_kv_compares_exports_and_imports(self):
        self.consul("kv", "put", "-flags=42", "app/a", "one")
        self.consul("kv", "put", "-base64", "app/deep/b", "AP/+gA==")
        self.assertEqual(self.consul("kv", "get", "-keys", "app/").stdout, "app/a\napp/deep/\n")
        details = self.consul("kv", "get", "-detailed", "app/a").stdout
        index = re.search(r"ModifyIndex +(\d+)", details)[1]
        compare = ["-cas", f"-modify-index={index}", "app/a"]
        self.consul("kv", "put", "-flags=42", *compare, "two")
        self.assertIn("CAS failed", self.consul("kv", "put", *compare, "three", check=False).stderr)
        self.assertIn("CAS failed", self.consul("kv", "delete", *compare, check=False).stderr)

        exported = self.consul("kv", "export", "app/").stdout
        entries = [(each["key"], each["flags"], each["value"]) for each in json.loads(exported)]
        self.assertEqual(entries, [("app/a", 42, "dHdv"), ("app/deep/b", 0, "AP/+gA==")])
        self.consul("kv", "delete", "-recurse", "app/")
        self.assertIn("No key exists", self.consul("kv", "get", "app/a", check=False).stderr)
        self.consul("kv", "import", "-", input=exported)
        self.assertEqual(self.consul("kv", "export", "app/").stdout, exported)

    def test_keys_move_over_from_consul_as_documented_and_a_lock_is_not_exported(self):
        old = Consul(self.box)
        http(f"{old.url}/v1/kv/app/a?flags=7", "PUT", b"\xff")
        http(f"{self.cluster.url(1)}/v1/cp/names/nightly", "PUT", {"owner": "host-1"})
        addresses = {"10.0.0.9:8500": old.address, "127.0.0.1:8500": self.agent.address}
        script = doc_block("sh", "kv export", addresses, "docs/guides/coming-from-consul.md")
        self.box.run("sh", "-ec", script.replace("consul kv", f"{program('consul')} kv"))
        exported = json.loads(self.consul("kv", "export").stdout)
        self.assertEqual(exported, [{"key": "app/a", "flags": 7, "value": "/w=="}])

    def test_consul_watch_follows_keys_also_after_the_leader_is_killed(self):
        key = self.watch("-type=key", "-key=app/a")
        prefix = self.watch("-type=keyprefix", "-prefix=app/")
        until("no key", lambda: key() is None and not prefix())
        self.consul("kv", "put", "app/a", "one")
        until("the key", lambda: key() and key()["Value"] == "b25l")
        self.cluster.kill(self.cluster.leader())
        until("a write", lambda: self.consul("kv", "put", "app/b", check=False).returncode == 0)
        until("both keys", lambda: [each["Key"] for each in prefix()] == ["app/a", "app/b"])
        self.consul("kv", "delete", "app/a")
        until("the key is gone", lambda: key() is None and len(prefix()) == 1)

    def test_consul_watch_follows_the_catalog(self):
        lists = [self.watch(f"-type={kind}") for kind in ["services", "nodes", "checks"]]
        lists.append(self.watch("-type=service", "-service=web", "-tag=blue"))
        # The agent always lists its own node, and the check of that node.
        until("no service", lambda: [len(last()) for last in lists] == [0, 1, 1, 0])
        service = Service(self.box, "cp", self.cluster.urls, "web", {"tags": ["blue"]})
        until("one more in each", lambda: [len(last()) for last in lists] == [1, 2, 2, 1])
        self.assertEqual(lists[-1]()[0]["Service"]["Port"], service.port)
        service.leave()
        until("no service again", lambda: [len(last()) for last in lists] == [0, 1, 1, 0])

    def test_py_consul_works_as_documented(self):
        source = doc_block("python", "import consul", {8500: self.agent.port})
        output = self.box.run(sys.executable, "-c", source).stdout
        self.assertEqual(output.splitlines(), re.findall("# prints: (.*)", source))

    def test_the_documented_transaction_writes_only_while_its_session_holds_the_lock(self):
        client = consul.Consul(port=self.agent.port)
        session = client.session.create(ttl=600)
        page = "docs/guides/coming-from-consul.md"
        body = doc_block("json", "check-session", {"SESSION": session}, page).encode()
        self.assertTrue(client.kv.put("import/lock", "", acquire=session))
        self.assertEqual(http(f"{self.agent.url}/v1/txn", "PUT", body).status, 200)
        self.assertEqual(client.kv.get("import/progress")[1]["Value"], b"42")

        client.session.destroy(session)
        client.kv.put("import/progress", "43")
        self.assertEqual(http(f"{self.agent.url}/v1/txn", "PUT", body).status, 409)
        self.assertEqual(client.kv.get("import/progress")[1]["Value"], b"43")

    def test_py_consul_waits_for_a_service_and_for_a_session_to_expire(self):
        client = consul.Consul(port=self.agent.port)
        index, _ = client.health.service("web", passing=True)
        service = Service(self.box, "cp", self.cluster.urls, "web")
        _, found = client.health.service("web", passing=True, index=index, wait="50s")
        self.assertEqual([each["Service"]["Port"] for each in found], [service.port])

        created = time.monotonic()
        first = client.session.create(ttl=10, lock_delay=3, behavior="delete")
        second = client.session.create(ttl=600)
        self.assertTrue(client.kv.put("leader", "first", acquire=first))
        until("the lock is free", lambda: client.kv.put("leader", "second", acquire=second))
        self.assertGreater(time.monotonic() - created, 2 * 10 + 3)
        self.assertRaises(consul.NotFound, client.session.renew, first)


# The command that runs under the lock. It uses flock to detect whether another instance is still
# running. It ignores SIGTERM, so it runs for as long as `consul lock` allows.
COMMAND = """
trap '' TERM
exec 9>>running
if flock --nonblock 9; then echo "$1 alone $$"; else echo "$1 overlap $$"; fi >>starts
exec tail --pid="$2" -f /dev/null
"""
# Seconds for which a session of `consul lock` keeps its lock without a renewal, plus a margin.
SESSION_EXPIRY = 2 * 15 + 15 + 5


class Locks(ProgramTest):
    """Machines `a` and `b` each run an agent and `consul lock` in a loop. `a` gets the lock."""

    def setUp(self):
        self.cluster = Cluster(self.box)
        self.leader = self.cluster.leader()
        self.others = [self.cluster.url(node) for node in self.cluster.ids if node != self.leader]
        self.box.write("command", COMMAND)
        self._starts = self.box.write("starts", "")
        # The sandbox cannot kill the commands, because each has its own process group. Instead,
        # they exit when this process does.
        self._lifetime = self.box.start("cat")

    def compete(self, urls_of_a, urls_of_b, flags=""):
        """Starts both machines. Returns the agent of `a`."""
        agents = [Agent(self.box, "cp", urls) for urls in [urls_of_a, urls_of_b]]
        for machine, agent in zip("ab", agents):
            lock = f"{program('consul')} lock -verbose {flags} -shell=false job"
            loop = f"while :; do {lock} sh command {machine} {self._lifetime.pid}; sleep 1; done"
            env = {"CONSUL_HTTP_ADDR": agent.address}
            process = self.box.start("sh", "-c", loop, env=env)
            until(f"{machine} asks for the lock", lambda: "Attempting" in process.output())
            until("a command runs", self.starts)
        return agents[0]

    def starts(self):
        """Returns the machine, `alone` or `overlap`, and the process id of each command so far."""
        return [line.split() for line in self._starts.read_text().splitlines()]

    def assert_no_overlap(self):
        self.assertNotIn("overlap", [verdict for _, verdict, _ in self.starts()], self.starts())

    def assert_b_takes_over(self):
        until("b runs", lambda: self.starts()[-1][0] == "b", timeout=2 * SESSION_EXPIRY)
        self.assert_no_overlap()

    def assert_the_lock_survives_or_passes_on(self):
        """Checks for overlaps until a lost session would have expired, then kills the command."""
        throughout(SESSION_EXPIRY, self.assert_no_overlap)
        count = len(self.starts())
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(self.starts()[-1][2]), signal.SIGKILL)
        until("the next command", lambda: len(self.starts()) > count, timeout=2 * SESSION_EXPIRY)
        self.assert_no_overlap()

    def test_a_holder_whose_only_server_is_isolated_stops_before_the_next_starts(self):
        self.compete([self.cluster.url(self.leader)], self.others)
        self.cluster.partition(self.leader)
        self.assert_b_takes_over()
        self.cluster.heal()
        throughout(5, self.assert_no_overlap)

    def test_a_partition_between_servers_causes_no_overlap_if_agents_know_all_servers(self):
        self.compete(self.cluster.urls, self.cluster.urls)
        self.cluster.partition(self.leader)
        self.assert_the_lock_survives_or_passes_on()

    def test_a_holder_partitioned_from_all_servers_stops_before_the_next_starts(self):
        network = Network(self.box, self.cluster.urls)
        self.compete(network.urls, self.cluster.urls)
        network.partition()
        self.assert_b_takes_over()
        network.heal()
        throughout(5, self.assert_no_overlap)

    def outage(self, fault, seconds, flags=""):
        network = Network(self.box, self.cluster.urls)
        self.compete(network.urls, self.cluster.urls, flags)
        fault(network)
        throughout(seconds, self.assert_no_overlap)
        network.heal()

    def test_an_outage_of_16_seconds(self):
        self.outage(Network.partition, 16)
        self.assert_the_lock_survives_or_passes_on()

    def test_a_holder_that_has_given_up_renewing_stops_before_the_next_starts(self):
        # After 15 s without a renewal, `consul lock` silently stops renewing. If its blocking query
        # has retries left, only the response to that query can stop the command. With the default
        # of three retries, this happens only in an outage of exactly the right length.
        self.outage(Network.refuse, 22, "-monitor-retry=30")
        until("the next command", lambda: len(self.starts()) > 1)
        self.assert_no_overlap()

    def test_a_killed_leader(self):
        self.compete(self.cluster.urls, self.cluster.urls)
        self.cluster.kill(self.leader)
        self.assert_the_lock_survives_or_passes_on()

    def test_a_frozen_agent_lets_two_commands_overlap_as_the_docs_say(self):
        # This test is also the control, which shows that the check can detect an overlap.
        self.compete(self.cluster.urls, self.cluster.urls).process.signal(signal.SIGSTOP)
        with self.assertRaisesRegex(AssertionError, "overlap"):
            self.assert_b_takes_over()

    def test_a_semaphore_of_two_admits_two(self):
        self.compete(self.cluster.urls, self.cluster.urls, "-n=2")
        until("both run", lambda: [machine for machine, *_ in self.starts()] == ["a", "b"])


# Values that may differ in many responses. Each rule has the name of the difference, a pattern for
# the requests, and a pattern for the fields. A missing field or a different type is never allowed.
# Differences in individual requests are marked in calls.txt.
FIELDS = [
    ("Facts about the agent", "agent/self", r"^\.(?!(Config\.(Datacenter|NodeName)|Member\.Addr)$)"),
    ("Facts about the agent", "status/leader", r"^$"),
    ("Facts about the agent", "status/peers", r"^\.\d$"),
    ("LockIndex", "kv/", r"\.LockIndex$"),
    ("Type of a raw value", r"kv/[^&]*\?raw", r"^Content-Type$"),
    ("Fields of a session", "session/", r"\.(Name|TTL|\w+Checks(\.0)?|\w+Index)$"),
    ("Fields of the catalog", "catalog/|health/", r"\.(CreateIndex|ModifyIndex)$"),
    ("Fields of the catalog", "catalog/|health/", r"^(\.\d|(\.\d)?\.Node)\.ID$"),
    ("Fields of the catalog", "catalog/|health/", r"Meta(\.consul-network-segment)?$"),
    ("Fields of local services", "agent/service/", r"^\.ContentHash$"),
    ("Fields of local services", "agent/health/", r"\.Checks\.\d\.(Type|ServiceTags)$"),
    ("Output of a check", "health/", r"\.Output$"),
    ("Output of a check", "agent/checks", r"^\.service:site\.Output$"),
]
FIELDS_IN_AP = [("Counters of a key", "kv/", r"\.CreateIndex$")]


class ComparedWithConsul(ProgramTest):
    def test_the_docs_name_exactly_the_differences_that_the_script_allows(self):
        page = (ROOT / "docs/guides/coming-from-consul.md").read_text()

        def rows(heading):
            section = page.split(heading)[1].split("\n## ")[0]
            return set(re.findall(r"^\| \*\*(.+?)\*\*", section, re.M))

        in_cp, in_ap = ({step.difference for step in calls.script(mode)} for mode in ["cp", "ap"])
        allowed = in_cp | {name for name, *_ in FIELDS}
        self.assertEqual(rows("## Differences in responses"), allowed - {None})
        self.assertEqual(rows("### In `ap`"), (in_ap - in_cp) | {name for name, *_ in FIELDS_IN_AP})

    def test_a_missing_field_or_another_type_is_detected(self):
        node = {"TaggedAddresses": {"wan": "a"}, "Meta": {"free": ""}, "Tags": None, "Port": 1}
        other = {"TaggedAddresses": {}, "Meta": {}, "Port": True}
        missing = [".0.TaggedAddresses.wan", ".0.Tags", ".0.Port"]
        self.assertEqual(calls.missing_fields([node], [other]), missing)
        self.assertEqual(calls.missing_fields(node, node | {"Meta": None}), [".Meta"])

    def test_cp_responds_like_consul(self):
        self.compare("cp")

    def test_ap_responds_like_consul(self):
        self.compare("ap")

    def compare(self, mode):
        cluster = Cluster(self.box)
        # In `ap`, compare-and-set is local to one server, so the agent and the test use the same
        # one.
        flags = ["--domain", "consul", "--node-name", calls.NODE, "--advertise", "127.0.0.1"]
        agent = Agent(self.box, mode, cluster.urls[:1], flags)
        ours = calls.AgentPlayer(self.box, agent, f"{cluster.urls[0]}/v1/{mode}")
        theirs = calls.ConsulPlayer(self.box, Consul(self.box, ["-node", calls.NODE]))
        rules = FIELDS + FIELDS_IN_AP if mode == "ap" else FIELDS
        wrong, unused = [], set(rules)
        for step in calls.script(mode):
            expected, got = theirs.play(step), ours.play(step)
            fields = {*expected, *got}
            different = {key for key in fields if expected.get(key, ...) != got.get(key, ...)}
            for rule in rules:
                if re.match(rule[1], theirs.last_path):
                    allowed = {key for key in different if re.search(rule[2], key)}
                    different -= allowed
                    unused -= {rule} if allowed else set()
            where = f"calls.txt:{step.number} {step.verb} {step.rest}"
            # A body of `null` means "not found", which calls.txt has to mark as a difference.
            is_absent = step.difference and ours.last_json is None
            if expected.get("status") == got.get("status") and not is_absent:
                if missing := calls.missing_fields(theirs.last_json, ours.last_json):
                    wrong.append(f"{where}: missing, or of another type: {missing}")
            if step.difference is None and different:
                shown = ["status"] if "status" in different else sorted(different)[:8]
                pairs = {key: (expected.get(key, ...), got.get(key, ...)) for key in shown}
                wrong.append(f"{where}: {pairs}"[:900])
            elif step.difference and (not different or str(got["status"]) != step.status):
                wrong.append(f"{where}: {got['status']}, which is not {step.difference!r}")
        wrong += [f"this difference never occurs: {rule}" for rule in unused]
        if wrong:
            self.fail("\n".join(["Consul and the agent differ:", *wrong]))
