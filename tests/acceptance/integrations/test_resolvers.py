"""The agent's DNS as programs see it, through `getaddrinfo` of glibc and of musl.

Each test has its own network namespace, so it can use port 53. That needs root.
"""

import contextlib
import ctypes
import os
import select
import signal
import socket
import unittest
from pathlib import Path

from harness import Cluster, ProgramTest, Sandbox, dig, doc_block, http, program, throughout, until

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)
# The name server for all other domains. It forwards `silent.example` to a socket that never
# responds.
UPSTREAM = "127.0.0.53"
SILENT = "127.0.0.54"
HOSTS = {"wiki": "10.9.0.9", "web1": "10.9.0.1", "web2": "10.9.0.2", "db": "10.9.0.3"}
SEARCH = "node.quorate query.quorate service.dc2.quorate service.quorate corp.example"
LARGE = {f"127.1.0.{number}" for number in range(1, 61)}
# The binary built from resolve.c, for each C library.
RESOLVERS = {}


def setUpModule():
    if os.geteuid() != 0:
        raise unittest.SkipTest("network namespaces need root")
    box = Sandbox()
    unittest.addModuleCleanup(box.close)
    # musl is tested first, because glibc's retry over TCP would fill the cache of dnsmasq for musl.
    for library, compiler in [("musl", "musl-gcc"), ("glibc", "gcc")]:
        RESOLVERS[library] = box.dir / library
        box.run(compiler, "-o", RESOLVERS[library], Path(__file__).resolve().with_name("resolve.c"))


@contextlib.contextmanager
def network_namespace():
    """Moves this thread, and so all programs that it starts, into a new network namespace."""
    with open("/proc/thread-self/ns/net") as original:
        assert LIBC.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            yield
        finally:
            assert LIBC.setns(original.fileno(), CLONE_NEWNET) == 0


class Machine(ProgramTest):
    """A machine with one server, and with its own resolver files."""

    def setUp(self):
        self.box.enter_context(network_namespace())
        self.shell("ip link set lo up")
        self.box.write("hosts", "127.0.0.1 localhost\n10.9.0.7 printer # on the first floor\n")
        self.box.write("nsswitch.conf", "hosts: files dns\n")
        self.use_name_servers("127.0.0.1")
        self.cluster = Cluster(self.box, 1)

    def shell(self, script):
        self.box.run("sh", "-ec", script, env={"PATH": f"{os.environ['PATH']}:/usr/sbin"})

    def use_name_servers(self, *servers, search="."):
        lines = [f"nameserver {server}\n" for server in servers]
        self.box.write("resolv.conf", "".join(lines) + f"search {search}\n")

    def with_files(self, *command):
        """Returns a command that sees the machine's resolver files in /etc."""
        mounts = "for f in hosts nsswitch.conf resolv.conf; do mount --bind $f /etc/$f; done"
        return ["unshare", "--mount", "sh", "-ec", f'{mounts}; exec "$@"', "sh", *command]

    def start_agent(self, dns, *flags, probe="readyz"):
        command = [program("quorate"), "agent", "--endpoints", self.cluster.url(1), "--dns", dns]
        env = {"QUORATE_REGISTRATIONS": str(self.box.dir / "registrations.json")}
        self.agent = self.box.start(*self.with_files(*command, *flags), env=env)
        until(probe, lambda: self.query_agent(probe).status == 200)

    def query_agent(self, path):
        assert self.agent.is_running(), self.agent.output()
        return http(f"http://127.0.0.1:8500/{path}")

    def join(self, group, *hosts, method="PUT"):
        for host in hosts:
            url = f"{self.cluster.url(1)}/v1/cp/groups/{group}/members/{host}:8000"
            self.assertLess(http(url, method).status, 300)

        def is_listed():
            return f"{host}:8000".encode() in self.query_agent(f"v1/health/service/{group}").body

        until("the agent has the change", lambda: is_listed() == (method == "PUT"))

    def resolve(self, library, name):
        return self.box.run(*self.with_files(RESOLVERS[library], name)).stdout.split()

    def assert_resolves(self, name, *expected):
        found = {library: sorted(self.resolve(library, name)) for library in RESOLVERS}
        self.assertEqual(found, dict.fromkeys(RESOLVERS, sorted(expected)), name)

    def assert_each_comes_first(self, name, addresses):
        for library in RESOLVERS:
            left = set(addresses)
            until(
                f"{library} has put each address first",
                lambda: left.discard(self.resolve(library, name)[0]) or not left,
                period=0,
            )


class Resolving:
    """The tests for one path from a program to the agent, which listens at `agent_port`."""

    agent_port = None
    name_servers = ()

    def setUp(self):
        super().setUp()
        self.silent = self.box.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self.silent.bind((SILENT, 53))
        self.start_upstream(HOSTS)
        self.use_name_servers(*self.name_servers)
        self.start_agent(f"127.0.0.1:{self.agent_port}")

    def start_dnsmasq(self, config):
        path = self.box.write(f"dnsmasq-{len(self.box.processes)}.conf", config)
        # With --no-daemon, one TCP connection would block all other queries.
        flags = ["--keep-in-foreground", "--pid-file=", "--log-facility=-"]
        flags += ["--no-resolv", "--no-hosts", f"--conf-file={path}"]
        process = self.box.start("dnsmasq", *flags)
        until("dnsmasq listens", lambda: "started" in process.output())
        return process

    def start_upstream(self, hosts):
        lines = [f"listen-address={UPSTREAM}", "bind-interfaces", "local=/example/nowhere/"]
        lines += [f"server=/silent.example/{SILENT}"]
        lines += [f"host-record={name}.corp.example,{ip}" for name, ip in hosts.items()]
        self.upstream = self.start_dnsmasq("\n".join(lines))

    def restart_agent(self, *flags, **options):
        self.agent.stop()
        self.start_agent(f"127.0.0.1:{self.agent_port}", *flags, **options)

    def dig_agent(self, *question):
        return dig(self.box, self.agent_port, *question)

    def test_members_with_host_names_resolve_in_varying_order(self):
        self.join("named", "web1.corp.example", "web2.corp.example", "gone.corp.example")
        self.join("mixed", "10.0.0.1", "web1.corp.example", "printer")
        self.assert_resolves("named.service.quorate", "10.9.0.1", "10.9.0.2")
        self.assert_resolves("mixed.service.quorate", "10.0.0.1", "10.9.0.1", "10.9.0.7")
        self.assert_each_comes_first("named.service.quorate", ["10.9.0.1", "10.9.0.2"])
        for name in ["web1.corp.example", "wiki.corp.example"]:
            self.assertEqual(self.dig_agent(name, "A"), ("REFUSED", []))

    def test_a_host_named_like_its_service_follows_dns_and_survives_a_dns_outage(self):
        self.use_name_servers(*self.name_servers, search="service.quorate corp.example")
        self.join("db", "10.0.0.1", "db", "printer")
        self.assert_resolves("db", "10.0.0.1", "10.9.0.3", "10.9.0.7")

        self.upstream.stop()
        self.start_upstream({"db": "10.9.0.4"})
        moved = ["10.0.0.1", "10.9.0.4", "10.9.0.7"]
        until("the new address", lambda: sorted(self.resolve("musl", "db")) == moved)

        self.upstream.stop()
        until(
            "a refresh has failed",
            lambda: self.assert_resolves("db", *moved) or "cannot resolve" in self.agent.output(),
        )
        throughout(2, lambda: self.assert_resolves("db", *moved))

    def test_hosts_whose_lookups_hang_delay_no_other_service(self):
        self.join("stuck", *[f"host{number}.silent.example" for number in range(50)])
        self.join("partly", "10.0.0.1", "other.silent.example")
        self.join("web", "web1.corp.example")
        others = [f"stuck{number}" for number in range(6)]
        for service in others:
            self.join(service, "10.0.0.2", *[f"{service}-{number}.silent.example" for number in range(16)])
        for service in others:
            self.assert_resolves(f"{service}.service.quorate", "10.0.0.2")
        query = self.box.start("dig", "@127.0.0.1", f"-p{self.agent_port}", "stuck.service.quorate")
        until("a lookup hangs", lambda: select.select([self.silent], [], [], 0)[0])
        self.assert_resolves("web.service.quorate", "10.9.0.1")
        self.assertTrue(query.is_running())
        self.assert_resolves("partly.service.quorate", "10.0.0.1")
        until("the query fails", lambda: "SERVFAIL" in query.output())
        self.agent.signal(signal.SIGTERM)
        self.assertEqual(self.agent.popen.wait(3), 0)

    def test_a_large_group_resolves_regardless_of_earlier_queries(self):
        self.join("web", *LARGE)
        for library in [*RESOLVERS] * 3:
            found = set(self.resolve(library, "web.service.quorate"))
            self.assertTrue(len(found) >= 29 and found <= LARGE, (library, found))
            for options in [["+ignore"], ["+noedns", "+tcp"]]:
                _, records = dig(self.box, 53, "web.service.quorate", "A", *options)
                self.assertEqual(set(records), LARGE)

    def test_clients_spread_over_a_large_group(self):
        hosts = [f"10.0.1.{number}" for number in range(1, 31)]
        self.join("web", *hosts)
        self.assert_each_comes_first("web.service.quorate", hosts)

    def test_a_search_list_passes_through_our_domain(self):
        self.use_name_servers(*self.name_servers, search=SEARCH)
        self.join("web", "10.0.0.1")
        self.assert_resolves("web", "10.0.0.1")
        self.assert_resolves("wiki", "10.9.0.9")
        self.assert_resolves("nowhere", "EAI_NONAME")
        self.restart_agent("--prefix", "web")
        self.assert_resolves("wiki", "10.9.0.9")

    def test_an_outage_of_the_registry_breaks_neither_services_nor_other_domains(self):
        self.use_name_servers(*self.name_servers, search="service.quorate corp.example")
        self.join("web", "10.0.0.1")
        self.cluster.kill()
        until("the outage", lambda: b"copy_current 0" in self.query_agent("metrics").body)
        self.assert_resolves("web", "10.0.0.1")
        self.assert_resolves("wiki", "10.9.0.9")

        # An agent without a copy of the catalog cannot tell that a service does not exist, so musl
        # needs the documented search order. Other settings keep the agent from using its saved copy.
        self.restart_agent("--prefix", "web", probe="livez")
        self.assertEqual(self.dig_agent("web.service.quorate", "A"), ("SERVFAIL", []))
        self.assert_resolves("wiki.corp.example", "10.9.0.9")
        self.use_name_servers(*self.name_servers, search="corp.example service.quorate")
        self.assert_resolves("wiki", "10.9.0.9")

    def test_case_does_not_matter(self):
        self.join("OrderService", "10.0.0.1")
        for name in ["OrderService.service.quorate", "orderservice.SERVICE.Quorate"]:
            self.assert_resolves(name, "10.0.0.1")


class Directly(Resolving, Machine):
    agent_port = 53
    name_servers = ("127.0.0.1", UPSTREAM)

    def test_haproxy_and_nginx_reach_all_of_a_large_group_with_a_host_name(self):
        self.join("web", "localhost", *LARGE)
        changes = {8600: 53, "web 20": "web 70"}
        haproxy = self.box.write("haproxy.cfg", doc_block("haproxy", "server-template", changes))
        nginx = """daemon off; master_process off; pid nginx.pid; events {}
            http {
              access_log off;
              resolver 127.0.0.1;
              server { listen 8000; return 200 $server_addr; }
              server {
                listen 8081;
                location / { set $web web.service.quorate; proxy_pass http://$web:8000; }
              }
            }"""
        self.box.write("nginx.conf", nginx)
        self.box.start("nginx", "-e", "stderr", "-p", self.box.dir, "-c", "nginx.conf")
        self.box.start("haproxy", "-db", "-f", haproxy)
        for port in [8080, 8081]:
            left = LARGE | {"127.0.0.1"}
            until(
                f"port {port} has led to every member",
                lambda: left.discard(http(f"http://127.0.0.1:{port}").body.decode()) or not left,
                period=0.005,
            )


class BehindDnsmasq(Resolving, Machine):
    agent_port = 8600
    name_servers = ("127.0.0.1",)

    def setUp(self):
        super().setUp()
        self.start_dnsmasq(doc_block("ini", "server=/quorate/") + f"server={UPSTREAM}\n")

    def test_an_alias_of_the_service_itself_keeps_no_member_that_has_left(self):
        with open(self.box.dir / "hosts", "a") as hosts:
            # This is what getaddrinfo returns for a CNAME that a recursive resolver has followed.
            hosts.write("10.0.0.1 web.service.quorate www.corp.example\n")
        self.join("web", "10.0.0.1", "10.0.0.2", "www.corp.example")
        self.join("www", "www.corp.example")
        self.assert_resolves("www.service.quorate", "10.0.0.1", "10.0.0.2")
        self.join("web", "10.0.0.1", method="DELETE")
        self.assertEqual(self.dig_agent("web.service.quorate", "A"), ("NOERROR", ["10.0.0.2"]))


class Listening(Machine):
    """The machine has a bridge, as Docker creates it, and more addresses on another interface."""

    IPV4 = ["172.17.0.1", "169.254.1.1"]
    IPV6 = ["fd17::1", "fd53::1"]

    def setUp(self):
        super().setUp()
        self.shell("""
            echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
            ip link add name docker0 up type bridge
            ip address add 172.17.0.1/16 dev docker0
            ip address add fd17::1/64 dev docker0 nodad
            ip address add 169.254.1.1/32 dev lo
            ip address add fd53::1/128 dev lo nodad
        """)

    @contextlib.contextmanager
    def container(self):
        with network_namespace():
            self.shell(f"""
                ip link add name eth0 type veth peer name veth0 netns {self.agent.pid}
                nsenter --net --target {self.agent.pid} ip link set veth0 up master docker0
                ip link set eth0 up
                ip address add 172.17.0.2/16 dev eth0
                ip address add fd17::2/64 dev eth0 nodad
                ip route add default via 172.17.0.1
                ip route add default via fd17::1
            """)
            yield

    def assert_serves(self, dns, locally, in_container):
        def check(servers):
            for server in servers:
                with self.subTest(server):
                    self.use_name_servers(server)
                    self.assert_resolves("web.service.quorate", "10.0.0.1")
                    tcp = self.box.run("dig", f"@{server}", "+tcp", "+short", "web.service.quorate")
                    self.assertEqual(tcp.stdout, "10.0.0.1\n")

        self.start_agent(dns)
        self.join("web", "10.0.0.1")
        check(locally + in_container)
        with self.container():
            check(in_container)

    def test_all_ipv4_addresses(self):
        self.assert_serves("0.0.0.0:53", ["127.0.0.2"], self.IPV4)

    def test_all_addresses(self):
        self.assert_serves("[::]:53", ["127.0.0.2", "::1"], self.IPV4 + self.IPV6)

    def test_both_wildcards(self):
        self.assert_serves("[::]:53,0.0.0.0:53", ["127.0.0.2", "::1"], self.IPV4 + self.IPV6)

    def test_a_list_of_addresses(self):
        addresses = "127.0.0.1:53,172.17.0.1:53,169.254.1.1:53,[::1]:53"
        self.assert_serves(addresses, ["127.0.0.1", "::1"], self.IPV4)

    def test_a_redirect_from_port_53(self):
        self.shell(doc_block("sh", "iptables"))
        self.assert_serves("127.0.0.1:8600", ["127.0.0.1"], [])
