"""Nomad, RabbitMQ and Vault, with the configurations of docs/guides/coming-from-consul.md.

The tests add only what a temporary installation needs: directories, ports and loopback addresses.
"""

import json
import secrets
import socket

from harness import Network, doc_block, http, program, until

PAGE = "docs/guides/coming-from-consul.md"
# Seconds for one of these programs to start on a busy machine.
SLOW = 180
# Debian's wrappers in /usr/sbin switch to the system's user and directories.
RABBITMQ = "/usr/lib/rabbitmq/bin"


class Nomad:
    """One Nomad agent that is both server and client."""

    def __init__(self, box, agent):
        self._box = box
        ports = {name: box.port() for name in ["http", "rpc", "serf"]}
        self.url = f"http://127.0.0.1:{ports['http']}"
        self.rpc_address = f"127.0.0.1:{ports['rpc']}"
        self.job_port = box.port()
        clouds = "env_aws,env_gce,env_azure,env_digitalocean"
        options = {"fingerprint.denylist": clouds, "driver.allowlist": "raw_exec"}
        client = {"options": options, "cpu_total_compute": 2000}
        local = {"ports": ports, "client": client, "disable_update_check": True}
        documented = doc_block("hcl", "consul {", {8500: agent.port}, PAGE)
        flags = ["-dev", "-log-level=info", "-data-dir", box.dir / "nomad"]
        flags += ["-config", box.write("nomad.json", json.dumps(local))]
        flags += ["-config", box.write("nomad.hcl", documented)]
        # Tasks outlive Nomad, but not its PID namespace. As root, Nomad would also create cgroups.
        namespaces = ["--user", "--map-user=nobody", "--pid", "--fork", "--mount-proc"]
        self.process = box.start("unshare", *namespaces, program("nomad"), "agent", *flags)
        until("Nomad has a client", lambda: http(f"{self.url}/v1/nodes").json(), SLOW)

    def command(self, *arguments):
        return self._box.run("nomad", *arguments, env={"NOMAD_ADDR": self.url}).stdout

    def deploy(self):
        """Runs the documented job, and waits until Nomad has seen its check pass."""
        changes = {'"http" {}': f'"http" {{ static = {self.job_port} }}'}
        job = self._box.write("web.hcl", doc_block("hcl", 'job "web"', changes, PAGE))
        self.command("job", "run", "-detach", job)

        def has_succeeded():
            deployment = http(f"{self.url}/v1/job/web/deployment").json()
            return deployment and deployment["Status"] == "successful"

        until("the deployment succeeds", has_succeeded, SLOW, period=0.5)

    def render(self, template):
        """Keeps rendering a template. Returns a function that reads the present result."""
        task = {
            "Name": "idle",
            "Driver": "raw_exec",
            "Config": {"command": "sleep", "args": ["infinity"]},
            "Templates": [{"EmbeddedTmpl": template, "DestPath": "local/result", "ChangeMode": "noop"}],
        }
        job = {"Job": {"ID": "template", "TaskGroups": [{"Name": "template", "Tasks": [task]}]}}
        self.command("job", "run", "-detach", "-json", self._box.write("template.json", json.dumps(job)))
        results = "nomad/alloc/*/idle/local/result"
        return until("a first result", lambda: list(self._box.dir.glob(results)), SLOW)[0].read_text


class Broker:
    """The RabbitMQ broker `rabbit@HOST`.

    Peer discovery calls every broker `rabbit`, so each needs its own Erlang port mapper (epmd).
    Those need different ports, because an epmd always listens on 127.0.0.1 too. Erlang expects the
    same port on all hosts, so proxies connect this broker with the port mappers of `neighbors`.
    """

    _COOKIE = secrets.token_hex(16)

    def __init__(self, box, agent, host, neighbors=()):
        self._box, self.host, self.name = box, host, f"rabbit@{host}"
        self.epmd_port = box.port()
        box.start("epmd", "-address", host, "-port", self.epmd_port)
        until("epmd listens", lambda: socket.create_connection((host, self.epmd_port))).close()
        network = Network(box, [])
        for other in neighbors:
            network.forward((other.host, self.epmd_port), (other.host, other.epmd_port))
            network.forward((host, other.epmd_port), (host, self.epmd_port))

        home = box.dir / host
        home.mkdir()
        box.write(home / ".erlang.cookie", self._COOKIE).chmod(0o400)
        config = doc_block("ini", "cluster_formation", {8500: agent.port, "10.0.0.5": host}, PAGE)
        config += f"listeners.tcp.default = {host}:{box.port()}\n"
        plugins = "[rabbitmq_peer_discovery_consul]."
        self._env = {
            "HOME": home,
            "LC_ALL": "C.UTF-8",
            "ERL_EPMD_PORT": str(self.epmd_port),
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_USE_LONGNAME": "true",
            "RABBITMQ_DIST_PORT": str(box.port()),
            "RABBITMQ_CONFIG_FILE": box.write(home / "rabbitmq.conf", config),
            "RABBITMQ_ENABLED_PLUGINS_FILE": box.write(home / "plugins", plugins),
            "RABBITMQ_MNESIA_BASE": home,
            "RABBITMQ_LOG_BASE": home,
            "RABBITMQ_LOGS": "-",
        }
        interface = "-kernel inet_dist_use_interface {" + host.replace(".", ",") + "}"
        self._env["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] = interface
        self.process = box.start(f"{RABBITMQ}/rabbitmq-server", env=self._env)
        until(f"{self.name} has started", self._has_started, SLOW, period=0.5)

    def _has_started(self):
        assert self.process.is_running(), f"{self.name} has ended"
        return "Server startup complete" in self.process.output()

    def cluster(self):
        """Returns the names of the running brokers in this broker's cluster."""
        command = [f"{RABBITMQ}/rabbitmqctl", "cluster_status", "--formatter", "json"]
        return set(json.loads(self._box.run(*command, env=self._env).stdout)["running_nodes"])


class Vault:
    """One Vault server, by default with integrated storage. It starts initialized and sealed."""

    def __init__(self, box, agent, stores_in_agent=False):
        self.address, peer = (f"127.0.0.1:{box.port()}" for _ in range(2))
        self.url = f"http://{self.address}"
        data = box.dir / "vault"
        data.mkdir()
        listener = {"address": self.address, "cluster_address": peer, "tls_disable": True}
        local = {
            "storage": {"raft": {"path": str(data), "performance_multiplier": "1"}},
            "listener": {"tcp": listener},
            "api_addr": self.url,
            "cluster_addr": f"https://{peer}",
            "disable_mlock": True,
        }
        documented = doc_block("hcl", "service_registration", {8500: agent.port}, PAGE)
        if stores_in_agent:
            del local["storage"]
            documented = doc_block("hcl", 'storage "consul"', {8500: agent.port}, PAGE)
        flags = ["-config", box.write("vault.hcl", documented)]
        flags += ["-config", box.write("vault.json", json.dumps(local))]
        self.process = box.start("vault", "server", *flags)
        until("Vault listens", lambda: http(f"{self.url}/v1/sys/init").json(), SLOW)
        self._secrets = self._put("init", {"secret_shares": 1, "secret_threshold": 1}).json()

    def unseal(self):
        self._put("unseal", {"key": self._secrets["keys"][0]})

    def seal(self):
        self._put("seal", None, {"X-Vault-Token": self._secrets["root_token"]})

    def call(self, method, path, body=None):
        headers = {"X-Vault-Token": self._secrets["root_token"]}
        return http(f"{self.url}/v1/{path}", method, body, headers, SLOW)

    def _put(self, path, body, headers=None):
        response = http(f"{self.url}/v1/sys/{path}", "PUT", body, headers, SLOW)
        assert response.status < 300, response
        return response
