"""An adapter for Consul's KV store, using python-consul. It also works with Quorate's agent.

    consul_adapter.py ADDRESS HTTP_PORT RAFT_PORT

Consul responds to a DELETE with true even if the key did not exist. So a key is removed by
emptying it, and every change is a PUT with `cas`. A PUT does not return its index, so there are
no fencing tokens.
"""

import os
import sys

import consul
from adapter import before_the_change, plain_http, serve


class Consul:
    def __init__(self, address, port, raft_port):
        # The library gives these variables precedence, and could connect to a real cluster.
        for name in [name for name in os.environ if name.startswith("CONSUL_")]:
            del os.environ[name]
        self.consul = consul.Consul(host=address, port=port)
        self.raft_address = f"{address}:{raft_port}"
        plain_http(self.consul.http.session)

    def _get(self, key):
        """Returns the owner of a key, and the index for `cas`."""
        with before_the_change():
            found = self.consul.kv.get(key, consistency="consistent")[1] or {"Value": None, "ModifyIndex": 0}
        return found["Value"].decode() if found["Value"] else None, found["ModifyIndex"]

    def _entries(self, prefix, consistency):
        found = self.consul.kv.get(prefix, recurse=True, consistency=consistency)[1] or []
        return [{"key": pair["Key"], "owner": pair["Value"].decode()} for pair in found if pair["Value"]]

    def ready(self, restarted):
        self._get("ready")

    def create(self, key, owner):
        # A rejected PUT changes nothing, so it is safe to retry.
        while True:
            current, index = self._get(key)
            if current:
                return {"created": False, "owner": current}
            if self.consul.kv.put(key, owner, cas=index):
                return {"created": True}

    def remove(self, key, owner=None):
        while True:
            current, index = self._get(key)
            if not current or owner not in (None, current):
                return {"removed": False}
            if self.consul.kv.put(key, "", cas=index):
                return {"removed": True}

    def read(self, key):
        return {"owner": self._get(key)[0]}

    def list(self, prefix):
        return {"keys": [entry["key"] for entry in self._entries(prefix, "consistent")]}

    def view(self):
        return {"entries": self._entries("", "stale")}

    def leader(self):
        return {"leads": self.consul.status.leader() == self.raft_address}

    def facts(self):
        version = self.consul.agent.self()["Config"]["Version"]
        client = "python-consul; each change is a read and a PUT with cas"
        return {"facts": {"version that its agent reports": version, "reads": "consistent", "client": client}}


serve(Consul(*sys.argv[1:]))
