"""Programs that find services through the agent, with the documented configurations."""

import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import proxies
from harness import (
    ROOT,
    Agent,
    Cluster,
    ProgramTest,
    Service,
    dig,
    doc_block,
    http,
    run_console_block,
    throughout,
    until,
)

META = {"tags": ["blue", "traefik.enable=true"], "rack": "b2"}


class Balancer:
    """HAProxy or Traefik, in front of the group `web`."""

    def __init__(self, name, url):
        self.name, self._url = name, url

    def reached(self):
        """Returns the addresses of the services that respond, and the statuses of failed requests."""
        # Both use round robin, and may restart the rotation once when their list changes.
        responses = [http(self._url, headers={"Host": "web.example.com"}) for _ in range(10)]
        return {Service.address_in(response) for response in responses}


class Discovery:
    """The tests for one `mode`. Three services have joined `web`; two of them share a host."""

    mode = None

    def setUp(self):
        self.cluster = Cluster(self.box)
        self.agent = Agent(self.box, self.mode, self.cluster.urls)
        self.services = []
        for host in ["127.0.0.1", "127.0.0.1", "127.0.0.2"]:
            self.add_service(host)
        until("three services", lambda: len(self.dig("web.service.quorate", "SRV")[1]) == 3)

    def add_service(self, host):
        self.services.append(Service(self.box, self.mode, self.cluster.urls, "web", META, host))

    def addresses(self):
        return {service.address for service in self.services}

    def dig(self, *question):
        return dig(self.box, self.agent.dns_port, *question)

    def assert_follow_the_group(self, *lists):
        """Checks that each of these functions returns the members, as one joins and one leaves."""

        def until_all_agree(what):
            for members in lists:
                until(f"{what}: {members}", lambda: members() == self.addresses(), period=0.5)

        until_all_agree("the first members")
        self.add_service("127.0.0.3")
        until_all_agree("a member has joined")
        self.services.pop(0).leave()
        until_all_agree("a member has left")

    def test_haproxy_and_traefik_follow_the_group_and_survive_an_outage_of_all_servers(self):
        balancers = [
            Balancer("HAProxy", proxies.haproxy(self.box, self.agent)),
            Balancer("Traefik", proxies.traefik(self.box, self.agent)),
            Balancer("Traefik without watch", proxies.traefik(self.box, self.agent, watch=False)),
        ]
        self.assert_follow_the_group(*[balancer.reached for balancer in balancers])

        def route_to_all():
            for balancer in balancers:
                self.assertEqual(balancer.reached(), self.addresses(), balancer.name)

        self.cluster.kill()
        throughout(60, route_to_all)
        self.assertEqual(self.dig("none.service.quorate", "SRV"), ("SERVFAIL", []))
        starting = self.box.enter_context(ThreadPoolExecutor(1)).submit(self.cluster.start)
        until("the servers are back", lambda: route_to_all() or starting.done())
        starting.result()
        # After 30 s, the servers are no longer unsure, old leases have expired, and Traefik has
        # polled again.
        throughout(30, route_to_all)
        self.assert_follow_the_group(*[balancer.reached for balancer in balancers])

    def start_prometheus(self):
        """Returns the address of a Prometheus with the documented configuration."""
        address = f"127.0.0.1:{self.box.port()}"
        config = doc_block("yaml", "consul_sd_configs", {8500: self.agent.port})
        config += doc_block("yaml", "rule_files") + "global: {evaluation_interval: 1s}\n"
        self.box.write("target-alerts.yaml", (ROOT / "deploy/target-alerts.yaml").read_text())
        path = self.box.write("prometheus.yaml", config)
        self.box.start("prometheus", "--config.file", path, "--web.listen-address", address)
        return address

    def test_prometheus_scrapes_the_members_with_their_metadata_and_alerts_when_one_vanishes(self):
        address = self.start_prometheus()

        def scraped():
            response = http(f"http://{address}/api/v1/targets").json()
            targets = response["data"]["activeTargets"] if response else []
            labels = [target["labels"] for target in targets if target["health"] == "up"]
            return {each["instance"] for each in labels if each.get("rack") == "b2"}

        def query(expression):
            return http(f"http://{address}/api/v1/query?query={quote(expression)}").json()["data"]["result"]

        def alerting():
            return {each["metric"]["instance"] for each in query('ALERTS{alertstate="firing"}')}

        removed = self.services[0]
        self.assert_follow_the_group(scraped)
        too_few = doc_block("promql", "sum(up")
        until("three instances are enough", lambda: not query(too_few))

        # The rule cannot tell this crash from the planned removal above.
        crashed = self.services.pop()
        crashed.process.kill()
        vanished = {removed.address, crashed.address}
        until("both alerts fire", lambda: alerting() == vanished, timeout=180, period=1)
        self.assertEqual(query("up == 0"), [])
        self.assertTrue(query(too_few))

    def test_dnsmasq_forwards_to_the_agent(self):
        port = self.box.port()
        config = doc_block("ini", "server=/quorate/", {53: port, 8600: self.agent.dns_port})
        path = self.box.write("dnsmasq.conf", config)
        dnsmasq = self.box.start("dnsmasq", "--no-daemon", f"--conf-file={path}")
        until("dnsmasq listens", lambda: "started" in dnsmasq.output())

        def resolved():
            records = map(str.split, dig(self.box, port, "web.service.quorate", "SRV")[1])
            return {f"{dig(self.box, port, name, 'A')[1][0]}:{at}" for *_, at, name in records}

        self.assert_follow_the_group(resolved)
        self.assertEqual(dig(self.box, port, "none.service.quorate", "A"), ("NXDOMAIN", []))

    def test_dig_finds_a_program_under_quorate_run_as_documented(self):
        while self.services:
            self.services.pop().leave()
        changes = {8000: self.box.port(), "quorate run": f"quorate run --mode {self.mode}"}
        command = doc_block("sh", "quorate run", changes).replace("\\\n", "")
        self.box.start(*shlex.split(command), env={"QUORATE_ENDPOINTS": self.cluster.urls[0]})
        alone = ("NOERROR", ["10.0.0.5"])
        until("the program has joined", lambda: self.dig("blue.web.service.quorate", "A") == alone)
        block = doc_block("console", "$ dig", {8600: self.agent.dns_port, 8000: changes[8000]})
        self.assertEqual(run_console_block(self.box, block), block)

    def test_dig_gets_a_large_group_by_tcp_and_the_owner_of_a_name(self):
        registry = f"{self.cluster.urls[0]}/v1/{self.mode}"
        hosts = {f"10.0.1.{number}" for number in range(200)}
        for host in hosts:
            http(f"{registry}/groups/large/members/{host}:80", "PUT")
        http(f"{registry}/names/mailer", "PUT", {"owner": "10.0.0.7:25"})
        until("all members", lambda: set(self.dig("large.service.quorate", "A")[1]) == hosts)
        self.assertEqual(len(self.dig("_large._tcp.service.quorate", "SRV")[1]), 200)
        truncated = self.dig("large.service.quorate", "A", "+noedns", "+ignore")[1]
        self.assertTrue(set() < set(truncated) < hosts, truncated)
        until("the owner", lambda: self.dig("mailer.name.quorate", "A")[1] == ["10.0.0.7"])


class InCp(Discovery, ProgramTest):
    mode = "cp"

    def test_up_is_0_for_a_failed_service_and_a_dead_machine_which_get_no_traffic(self):
        prometheus = self.start_prometheus()
        machines, servers, addresses = {}, {}, {}
        for name, host in [("failed", "127.0.0.4"), ("dead", "127.0.0.5")]:
            machines[name] = Agent(self.box, "cp", self.cluster.urls, ["--node-name", name])
            port = self.box.port()
            addresses[name] = f"{host}:{port}"
            # The empty file is a valid list of metrics.
            self.box.write("metrics", "")
            servers[name] = self.box.start(sys.executable, "-m", "http.server", "-b", host, port)
            check = {"TCP": addresses[name], "Interval": "1s"}
            service = {"Name": "web", "Address": host, "Port": port, "Check": check}
            http(f"{machines[name].url}/v1/agent/service/register", "PUT", service)

        def instances(expression):
            response = http(f"http://{prometheus}/api/v1/query?query={quote(expression)}").json()
            results = response["data"]["result"] if response else []
            return {each["metric"]["instance"] for each in results}

        def critical():
            checks = http(f"{self.agent.url}/v1/health/state/critical").json()
            return {(check["Node"], check["CheckID"]) for check in checks}

        def assert_no_traffic():
            passing = http(f"{self.agent.url}/v1/health/service/web?passing").json()
            listed = {"{Address}:{Port}".format(**each["Service"]) for each in passing}
            self.assertEqual(listed, self.addresses())
            hosts = set(self.dig("web.service.quorate", "A")[1])
            self.assertEqual(hosts, {"127.0.0.1", "127.0.0.2"})
            self.assertEqual(len(self.dig("web.service.quorate", "SRV")[1]), 3)

        down = set(addresses.values())
        until("all are up", lambda: instances("up == 1") == self.addresses() | down)
        until("all get traffic", lambda: len(self.dig("web.service.quorate", "SRV")[1]) == 5)
        for process in [servers["failed"], servers["dead"], machines["dead"].process]:
            process.kill()
        expected = {("failed", "service:web"), ("dead", "serfHealth")}
        until("both are critical", lambda: critical() == expected)
        assert_no_traffic()
        until("both are down", lambda: instances("up == 0") == down)

        # A target that has vanished would leave `up` after Prometheus's next refresh.
        def assert_still_down():
            assert_no_traffic()
            self.assertEqual(instances("up == 0"), down)

        throughout(25, assert_still_down, period=1)
        self.assertEqual(critical(), expected)


class InAp(Discovery, ProgramTest):
    mode = "ap"
