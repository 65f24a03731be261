#!/usr/bin/env python3
"""Starts the servers that the benchmarks compare, with the same settings in all of them.

The benchmarks in Python use the classes. The load generator of `side_by_side` kills and restarts
its servers itself, so it runs this script to get their arguments.
"""

import argparse
import json
import os
import socket
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

sys.dont_write_bytecode = True
sys.path.insert(1, str(Path(__file__).resolve().parents[1] / "tests/helpers/python"))

from harness import Sandbox, http, until  # noqa: E402

HOST = "127.0.0.1"
SERVERS = (1, 2, 3)
#: The timeout in seconds of a step whose work grows with the catalog or the fleet.
LOAD_TIMEOUT = 600
CERTIFICATES = f"""
key="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.pem
openssl req -x509 $key -subj /CN=server -CA ca.pem -CAkey ca.key -keyout key.pem -out cert.pem \
    -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:{HOST}
"""


def make_certificates(box: Sandbox) -> None:
    """Writes ca.pem, cert.pem and key.pem. This process and its children trust only that CA."""
    if not (box.dir / "ca.pem").exists():
        box.run("sh", "-ec", CERTIFICATES)
    os.environ["SSL_CERT_FILE"] = str(box.dir / "ca.pem")


class Ports(NamedTuple):
    """The ports of one server."""

    client: int
    peer: int
    #: The port that the other servers connect to: `peer`, or that of a proxy before it.
    advertised: int
    #: Only ZooKeeper needs a separate port for elections.
    election: int


class Servers(ABC):
    """Three running servers of one system. `port` and `url` are those of the leader."""

    PROGRAM: str
    VERSION_ARGUMENTS = ["--version"]
    SCHEME = "http"
    #: The access token or the password that clients need, if any.
    secret = ""

    def __init__(self, box: Sandbox, *flags: str, route: Callable[[int], int] = int) -> None:
        """`route` returns the port through which the other servers reach a server's port."""
        peers = {node: box.port() for node in SERVERS}
        nodes = {node: Ports(box.port(), it, route(it), box.port()) for node, it in peers.items()}
        commands = self.configure(nodes, box.dir / f"servers-{peers[1]}")

        self._box = box
        self._commands = [[self.PROGRAM, *arguments, *flags] for arguments in commands]
        self._ports = [each.client for each in nodes.values()]
        self._start()

    def restart(self) -> None:
        """Kills and restarts all servers, after which another one may lead."""
        for process in self._processes:
            process.kill()
        self._start()

    def _start(self) -> None:
        self._processes = [self._box.start(*command) for command in self._commands]
        ports = self._ports
        until(f"all servers of {self.PROGRAM} serve", lambda: all(map(self.serves, ports)))
        self.port: int = until("a leader", lambda: next(filter(self.leads, ports), None))
        self.url = self.url_of(self.port)
        #: The URLs of all servers, beginning with the leader's.
        self.urls = [self.url, *(self.url_of(port) for port in ports if port != self.port)]

    def url_of(self, port: int) -> str:
        return f"{self.SCHEME}://{HOST}:{port}"

    @classmethod
    def configure(cls, nodes: dict[int, Ports], directory: Path) -> list[list[str]]:
        """Creates the data directory of each server, and returns each server's arguments."""
        for node in nodes:
            (directory / str(node)).mkdir(parents=True)
        return [cls.arguments(node, nodes, directory / str(node)) for node in nodes]

    @staticmethod
    @abstractmethod
    def arguments(node: int, nodes: dict[int, Ports], data: Path) -> list[str]: ...

    @abstractmethod
    def serves(self, port: int) -> bool: ...

    @abstractmethod
    def leads(self, port: int) -> bool: ...


class Quorate(Servers):
    PROGRAM = "quorate"

    @staticmethod
    def arguments(node: int, nodes: dict[int, Ports], data: Path) -> list[str]:
        own = nodes[node]
        return [
            "serve",
            f"--name=node-{node}",
            "--seeds=" + ",".join(f"{HOST}:{each.advertised}" for each in nodes.values()),
            f"--http={HOST}:{own.client}",
            f"--peer={HOST}:{own.peer}",
            f"--advertise-peer={HOST}:{own.advertised}",
            f"--data={data}",
        ]

    def serves(self, port: int) -> bool:
        return bool(http(f"{self.url_of(port)}/readyz").status == 200)

    def leads(self, port: int) -> bool:
        headers = {"Authorization": f"Bearer {self.secret}"} if self.secret else {}
        status = http(f"{self.url_of(port)}/v1/cluster", headers=headers).json()
        return bool(status and status["quorum"] and status["leader"] == status["node"])

    def log_index(self) -> int:
        return int(http(f"{self.url}/v1/cluster").json()["applied"])


class Etcd(Servers):
    PROGRAM = "etcd"

    @staticmethod
    def arguments(node: int, nodes: dict[int, Ports], data: Path) -> list[str]:
        own = nodes[node]
        members = (f"n{id}=http://{HOST}:{each.advertised}" for id, each in nodes.items())
        return [
            f"--name=n{node}",
            "--initial-cluster=" + ",".join(members),
            f"--listen-client-urls=http://{HOST}:{own.client}",
            f"--advertise-client-urls=http://{HOST}:{own.client}",
            f"--listen-peer-urls=http://{HOST}:{own.peer}",
            f"--initial-advertise-peer-urls=http://{HOST}:{own.advertised}",
            f"--data-dir={data}",
        ]

    def serves(self, port: int) -> bool:
        return bool(http(f"{self.url_of(port)}/health").status == 200)

    def leads(self, port: int) -> bool:
        return b"\netcd_server_is_leader 1" in http(f"{self.url_of(port)}/metrics").body

    def log_index(self) -> int:
        return int(http(f"{self.url}/v3/maintenance/status", "POST", {}).json()["raftIndex"])


class SecureQuorate(Quorate):
    """Servers whose clients need TLS and an access token."""

    SCHEME = "https"

    def __init__(self, box: Sandbox, *flags: str) -> None:
        make_certificates(box)
        line = box.run("quorate", "credential", "new", "app", "--write=", "--output=token").stdout
        self.secret = (box.dir / "token").read_text().strip()
        credentials = f"--initial-credentials={box.write('credentials', line)}"
        super().__init__(box, *flags, "--tls-cert=cert.pem", "--tls-key=key.pem", credentials)


class SecureEtcd(Etcd):
    """Servers whose clients need TLS, and the password of the user root."""

    SCHEME = "https"
    secret = "password"

    def __init__(self, box: Sandbox) -> None:
        make_certificates(box)
        super().__init__(box, "--cert-file=cert.pem", "--key-file=key.pem")
        for command in f"user add root:{self.secret}", "user grant-role root root", "auth enable":
            box.run("etcdctl", f"--endpoints={self.url}", *command.split())

    @staticmethod
    def arguments(node: int, nodes: dict[int, Ports], data: Path) -> list[str]:
        plain = Etcd.arguments(node, nodes, data)
        return [each.replace("client-urls=http:", "client-urls=https:") for each in plain]


class ZooKeeper(Servers):
    PROGRAM = "java"
    #: The server and its logging library, as installed by Debian's packages.
    JARS = ["-cp", "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar"]
    VERSION_ARGUMENTS = [*JARS, "org.apache.zookeeper.version.VersionInfoMain"]

    @staticmethod
    def arguments(node: int, nodes: dict[int, Ports], data: Path) -> list[str]:
        settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", "maxClientCnxns=0"]
        settings += ["admin.enableServer=false", "4lw.commands.whitelist=srvr", f"dataDir={data}"]
        settings += [f"clientPortAddress={HOST}", f"clientPort={nodes[node].client}"]
        settings += [f"server.{id}={HOST}:{it.peer}:{it.election}" for id, it in nodes.items()]
        (data / "zoo.cfg").write_text("\n".join(settings))
        (data / "myid").write_text(str(node))

        # The heap has the size that ZooKeeper's start script uses.
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["-Xmx1000m", *ZooKeeper.JARS, main, str(data / "zoo.cfg")]

    def serves(self, port: int) -> bool:
        return b"Mode: " in self._status(port)

    def leads(self, port: int) -> bool:
        return b"Mode: leader" in self._status(port)

    def _status(self, port: int) -> bytes:
        with socket.create_connection((HOST, port)) as connection:
            connection.sendall(b"srvr")
            return connection.makefile("rb").read()


def start_consul(box: Sandbox, name: str, address: str, **settings: object) -> Any:
    """Returns the process of a server or an agent of Consul."""
    settings |= {"node_name": name, "data_dir": str(box.dir / name), "disable_update_check": True}
    settings |= {"bind_addr": address, "client_addr": address}
    file = box.write(f"{name}.json", json.dumps(settings))
    return box.start("consul", "agent", "-config-file", file)


class Consul:
    """Three servers and their agents. Each has the default ports, and its own loopback address."""

    ADDRESSES = {node: f"127.0.1.{node}" for node in SERVERS}

    def __init__(self, box: Sandbox) -> None:
        self._box = box
        self.url = f"http://{self.ADDRESSES[1]}:8500"
        self.servers = {node: self._start_server(node) for node in SERVERS}
        self.agents: list[Any] = []
        self._wait_until_healthy()

    def start_agents(self, count: int, **settings: object) -> list[str]:
        """Returns the URLs of the agents."""
        addresses = [f"127.0.2.{number + 1}" for number in range(count)]
        self.agents += [self._start(address, **settings) for address in addresses]
        urls = [f"http://{address}:8500" for address in addresses]
        for url in urls:
            until("an agent has joined", lambda: http(f"{url}/v1/status/leader").json())
        return urls

    def restart(self, node: int) -> None:
        self.servers[node].stop()
        self.servers[node] = self._start_server(node)
        self._wait_until_healthy()

    def _start(self, address: str, **settings: object) -> Any:
        settings["retry_join"] = list(self.ADDRESSES.values())
        return start_consul(self._box, address.replace(".", "-"), address, **settings)

    def _start_server(self, node: int) -> Any:
        return self._start(self.ADDRESSES[node], server=True, bootstrap_expect=len(SERVERS))

    def _wait_until_healthy(self) -> None:
        def is_healthy(node: int) -> bool:
            url = f"http://{self.ADDRESSES[node]}:8500/v1/operator/autopilot/health"
            return bool((http(url).json() or {}).get("FailureTolerance") == 1)

        until("Consul is healthy", lambda: all(map(is_healthy, SERVERS)), LOAD_TIMEOUT, period=1)


def main() -> None:
    """Prints lists of arguments as JSON: one for each server, or one that prints the version."""
    systems: dict[str, type[Servers]] = {"quorate": Quorate, "etcd": Etcd, "zookeeper": ZooKeeper}
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("system", choices=systems)
    parser.add_argument("directory", nargs="?", type=Path, help="the parent of the servers' data")
    parser.add_argument("ports", nargs="*", help=f"for each server: {','.join(Ports._fields)}")
    flags = parser.parse_args()

    system = systems[flags.system]
    nodes = {id: Ports(*map(int, each.split(","))) for id, each in enumerate(flags.ports, 1)}
    commands = system.configure(nodes, flags.directory) if nodes else [system.VERSION_ARGUMENTS]
    print(json.dumps(commands))


if __name__ == "__main__":
    main()
