"""Tests unmodified programs that register their own services through the agent.

A program talks to the agent of its machine. The tests look at the agent of another machine, the
observer, which knows only what the servers tell it.
"""

import secrets
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import yaml

from harness import (
    ROOT,
    Agent,
    Cluster,
    ProgramTest,
    dig,
    doc_block,
    http,
    run_console_block,
    throughout,
    until,
)
from registrants import PAGE, SLOW, Broker, Nomad, Vault

sys.path.insert(0, str(ROOT / "examples/patroni"))
from sites import Database

# Seconds after which a lease that an agent no longer renews has expired.
BEYOND_LEASE = 13
# Seconds from the start of the servers until they have to list every service again.
LISTED_AGAIN = 15
ROUTE_OF_FAILED_API = r"upstream api {\s+server 127.0.0.1:1 down;\s+}"


class Registration:
    """The tests for one `service_mode`. Keys and sessions are always in `cp`."""

    service_mode = None

    def setUp(self):
        self.cluster = Cluster(self.box)
        self.observer = self.start_agent("observer")
        self.agents = [self.start_agent("a"), self.start_agent("b")]

    def start_agent(self, name):
        flags = ["--service-mode", self.service_mode, "--domain", "consul", "--node-name", name]
        return Agent(self.box, "cp", self.cluster.urls, flags)

    def resolve(self, service):
        """Returns the `HOST:PORT` of each instance, according to the observer's DNS."""

        def records(name, kind):
            return dig(self.box, self.observer.dns_port, name, kind)[1]

        targets = map(str.split, records(f"{service}.service.consul", "SRV"))
        return {f"{host}:{port}" for *_, port, name in targets for host in records(name, "A")}

    def until_resolves(self, service, *addresses):
        what = f"{service} resolves to {addresses}"
        until(what, lambda: self.resolve(service) == set(addresses), SLOW, period=0.5)

    def members(self, group):
        """Returns the members of a group on each server."""
        path = f"v1/{self.service_mode}/groups/{group}/members"
        bodies = [http(f"{url}/{path}").json() or {"members": []} for url in self.cluster.urls]
        return [{member["member"] for member in body["members"]} for body in bodies]

    def assert_no_gap(self, group, fault):
        """Checks that no member leaves the group during `fault`, or until a lease could expire.

        The events of a watch show even a gap that is too short for polling.
        """
        before = self.members(group)
        flags = ["--mode", self.service_mode, "--endpoints", ",".join(self.cluster.urls)]
        flags += ["--initial", "--json"]
        watch = self.box.start("quorate", "watch", "--group", group, *flags)
        until("the watch has begun", lambda: all(each in watch.output() for each in before[0]))
        fault()
        throughout(BEYOND_LEASE, lambda: self.assertNotIn('"left"', watch.output(), "a gap"))
        self.assertTrue(watch.is_running())
        self.assertEqual(self.members(group), before)
        watch.kill()

    def restart_agents(self):
        """Restarts each agent twice: after a clean stop, and after a crash."""
        for agent in self.agents:
            self.assertEqual(agent.process.stop(), 0)
            agent.start()
            agent.process.kill()
            agent.start()

    def assert_survives_restarts(self, group, *addresses):
        # The observer would hide a loss, because it keeps its copy while the servers are unsure.
        def is_listed():
            return all(members == set(addresses) for members in self.members(group))

        until(f"all servers list {group}", is_listed)
        self.assert_no_gap(group, self.restart_agents)

        self.cluster.kill()
        started = time.monotonic()
        with ThreadPoolExecutor(1) as background:
            starting = background.submit(self.cluster.start)
            until(f"all servers list {group} again", is_listed)
            seconds = time.monotonic() - started
            starting.result()
        print(f"(listed again after {seconds:.1f} s) ", end="", file=sys.stderr)
        self.assertLess(seconds, LISTED_AGAIN)
        # In `cp` the members come back from disk, even if the agent no longer renews their lease.
        self.assert_no_gap(group, lambda: None)
        self.assertEqual(self.resolve(group), set(addresses))

    def render_until_api_fails(self, template):
        """Renders a template, and fails the service `api`. Returns the function of the result."""
        local = f"{self.agents[0].url}/v1/agent"
        for name, port in [("web", 8000), ("api", 8001)]:
            service = {"Name": name, "Port": port, "Check": {"TTL": "1h", "Status": "passing"}}
            http(f"{local}/service/register", "PUT", service)
        rendered = Nomad(self.box, self.observer).render(template)
        until("api is rendered", lambda: ":8001;" in rendered())

        http(f"{local}/check/fail/service:api", "PUT")
        until("api has failed", lambda: ":8001;" not in rendered())
        return rendered

    def test_a_template_that_names_a_failed_service_keeps_its_route(self):
        changes = {"range services": 'range "web,api" | split ","', ".Name": "."}
        rendered = self.render_until_api_fails(doc_block("gotemplate", "upstream", changes, PAGE))
        throughout(5, lambda: self.assertRegex(rendered(), ROUTE_OF_FAILED_API))

    def test_nomad_deploys_a_job_with_a_service_and_a_check(self):
        nomad = Nomad(self.box, self.agents[0])
        nomad.deploy()
        address = f"127.0.0.1:{nomad.job_port}"
        self.until_resolves("web", address)
        self.until_resolves("http.nomad", nomad.url.removeprefix("http://"))
        self.until_resolves("rpc.nomad", nomad.rpc_address)
        self.assert_survives_restarts("web", address)
        nomad.command("job", "stop", "-detach", "web")
        self.until_resolves("web")

    def test_two_rabbitmq_brokers_form_one_cluster(self):
        first = Broker(self.box, self.agents[0], "127.0.0.2")
        listing = f"{self.agents[1].url}/v1/health/service/rabbitmq"
        until("the second machine lists the first broker", lambda: http(listing).json())
        second = Broker(self.box, self.agents[1], "127.0.0.3", [first])
        self.assertEqual(second.cluster(), {first.name, second.name})
        # The plugin registers this port, whichever port the broker listens on.
        self.assert_survives_restarts("rabbitmq", "127.0.0.2:5672", "127.0.0.3:5672")
        second.process.stop()
        self.until_resolves("rabbitmq", "127.0.0.2:5672")

    def test_vault_is_listed_while_it_is_unsealed(self):
        vault = Vault(self.box, self.agents[0])
        until("Vault has a check", lambda: http(f"{self.agents[0].url}/v1/agent/checks").json())
        self.until_resolves("vault")
        vault.unseal()
        self.until_resolves("active.vault", vault.address)
        self.assert_survives_restarts("vault", vault.address)
        vault.seal()
        self.until_resolves("vault")

    def test_vault_stores_its_secrets_in_keys_up_to_their_length(self):
        vault = Vault(self.box, self.agents[0], stores_in_agent=True)
        vault.unseal()
        self.until_resolves("active.vault", vault.address)
        self.assertEqual(vault.call("POST", "sys/mounts/kv", {"type": "kv"}).status, 204)
        self.assertEqual(vault.call("PUT", "kv/a/b", {"password": "1"}).status, 204)
        self.assertEqual(vault.call("PUT", f"kv/{'a' * 500}", {"password": "1"}).status, 500)
        vault.seal()
        vault.unseal()
        until("the secret", lambda: vault.call("GET", "kv/a/b").status == 200, SLOW)

    def test_the_name_of_the_primary_follows_a_patroni_failover(self):
        consul = yaml.safe_load(doc_block("yaml", "register_service"))["consul"]
        password = secrets.token_hex(16)
        a = Database(self.box, "a", self.agents[0], password, {}, consul)
        b = Database(self.box, "b", self.agents[1], password, {}, consul)
        a.start()
        self.until_resolves("primary.shop", a.address)
        b.start()
        self.until_resolves("replica.shop", b.address)
        self.assert_survives_restarts("shop", a.address, b.address)
        self.assertEqual(self.resolve("primary.shop"), {a.address})

        a.kill()
        self.until_resolves("primary.shop", b.address)
        until("b is primary", b.is_leader)
        self.until_resolves("replica.shop")
        a.start()
        self.until_resolves("replica.shop", a.address)
        self.assertEqual(self.resolve("primary.shop"), {b.address})

    def consul(self, *arguments):
        env = {"CONSUL_HTTP_ADDR": self.agents[0].address}
        return self.box.run("consul", *arguments, env=env).stdout

    def test_consul_services_and_maint_work_as_documented(self):
        lines = doc_block("console", "$ consul services", page=PAGE).splitlines(keepends=True)
        steps = [command + output for command, output in zip(lines[::2], lines[1::2])]
        env = {"CONSUL_HTTP_ADDR": self.agents[0].address}
        for step, listed in zip(steps, [["10.0.0.5:25"], []] * 2, strict=True):
            self.assertEqual(run_console_block(self.box, step, env), step)
            self.until_resolves("mail", *listed)

    def test_the_maintenance_of_a_machine_survives_a_restart_of_its_agent(self):
        definition = '{"service": {"name": "mail", "address": "10.0.0.5", "port": 25}}'
        self.consul("services", "register", self.box.write("mail.json", definition))
        self.until_resolves("mail", "10.0.0.5:25")
        self.consul("maint", "-enable", "-reason=new kernel")
        self.until_resolves("mail")
        self.restart_agents()
        self.assertIn("new kernel", self.consul("maint"))
        throughout(2, lambda: self.assertEqual(self.resolve("mail"), set()))
        self.consul("maint", "-disable")
        self.until_resolves("mail", "10.0.0.5:25")

    def test_the_services_of_an_agent_that_stays_down_expire(self):
        # This test is also the control, which shows that the check can detect a gap, and waits long
        # enough for a lease to expire.
        self.cluster.until_sure()
        self.consul("services", "register", "-name=mail", "-address=10.0.0.5", "-port=25")
        until("all servers list mail", lambda: all(self.members("mail")))
        with self.assertRaisesRegex(AssertionError, "a gap"):
            self.assert_no_gap("mail", self.agents[0].process.kill)


class InAp(Registration, ProgramTest):
    service_mode = "ap"

    def test_a_template_of_all_services_loses_the_route_of_a_failed_service(self):
        rendered = self.render_until_api_fails(doc_block("gotemplate", "upstream", page=PAGE))
        until("api has no route", lambda: "upstream api" not in rendered())


class InCp(Registration, ProgramTest):
    service_mode = "cp"

    def test_a_template_of_all_services_keeps_the_route_of_a_failed_service(self):
        rendered = self.render_until_api_fails(doc_block("gotemplate", "upstream", page=PAGE))
        throughout(BEYOND_LEASE, lambda: self.assertRegex(rendered(), ROUTE_OF_FAILED_API))
