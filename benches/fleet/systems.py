"""Three servers and their agents, in Quorate and in Consul. Both classes have the same methods.

An instance is a pair of a service's name and an address, and has one passing health check.
"""

import servers
from harness import Cluster, http, until
from measuring import put, restart, start_lock


def batches(items, length):
    return (items[first : first + length] for first in range(0, len(items), length))


def publish(cluster, mode, instances, options=""):
    """Adds instances to Quorate as an agent would publish them."""
    commands = []
    for name, address in instances:
        check = {"id": f"service:{name}", "name": f"Service '{name}' check", "kind": "http"}
        details = {"id": name, "node": f"machine-{address}", "node_address": address}
        details |= {"has_address": True, "weights": {"passing": 1, "warning": 1}}
        details["checks"] = [{**check, "status": "passing"}]
        meta = {"tags": [], "consul-registration": details}
        commands.append({"join": {"group": name, "member": f"{address}:80", "meta": meta}})

    url = f"{cluster.url(1)}/v1/{mode}/batch?timeout_ms=30000{options}"
    for batch in batches(commands, 1000):
        body = until("a batch is applied", lambda: http(url, "POST", {"commands": batch}).json())
        assert all(result["status"] < 300 for result in body["results"]), body


class Quorate:
    """Services are in `ap`, and all agents run in the one process of `program`."""

    QUERY = "/v1/catalog/service/{}"

    def __init__(self, box, program, catalog):
        self._box = box
        self._program = program
        self._catalog = catalog
        self._cluster = Cluster(box)
        self._cluster.until_sure()
        self.servers = self._cluster.processes
        self.agents = []

        ports = [url.rpartition(":")[2] for url in self._cluster.urls]
        self.packet_filters = [f"tcp {end} {{ {','.join(ports)} }}" for end in ("sport", "dport")]
        self.socket_filter = " or ".join(f"dport = {port}" for port in ports)

    def add(self, instances):
        publish(self._cluster, "ap", instances, "&w=3")

    def start_lock(self, name):
        return start_lock(self._box, self._cluster, name)

    def start_agents(self, count):
        """Returns the URLs of the agents."""
        fleet = self._box.start(str(self._program), count, self._catalog, *self._cluster.urls)
        self.agents.append(fleet)
        until("the agents listen", lambda: fleet.output().count("\n") == count)
        return [f"http://{address}" for address in fleet.output().split()]

    def restart(self, node):
        restart(self._box, self._cluster, node)


class Consul(servers.Consul):
    # A transaction has at most 64 operations, and an instance needs three.
    BATCH_LEN = 63
    # The agent keeps such a result up to date in the background.
    QUERY = "/v1/health/service/{}?cached"

    # These count all packets of the agents, including gossip, except for their own HTTP clients.
    packet_filters = [f"ip {end} 127.0.2.0/24 th sport != 8500 th dport != 8500" for end in ("saddr", "daddr")]
    socket_filter = "src 127.0.2.0/24 and dport = 8300"

    def add(self, instances):
        operations = []
        for name, address in instances:
            node = f"machine-{address}"
            service = {"ID": name, "Service": name, "Address": address, "Port": 80}
            check = {"CheckID": f"service:{name}", "Name": f"Service '{name}' check", "Status": "passing"}
            operations += [
                {"Node": {"Verb": "set", "Node": {"Node": node, "Address": address}}},
                {"Service": {"Verb": "set", "Node": node, "Service": service}},
                {"Check": {"Verb": "set", "Check": {**check, "Node": node, "ServiceID": name}}},
            ]
        for batch in batches(operations, self.BATCH_LEN):
            put(f"{self.url}/v1/txn", batch)

    def start_lock(self, _name):
        """Returns None. `consul lock` needs an agent, whose traffic it would distort."""
