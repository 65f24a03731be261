"""OTP's `global` or `pg`, through the HTTP API of registry_node.erl.

    erlang_adapter.py global|pg ADDRESS:PORT SHARED_DIRECTORY

Owners and members are Erlang processes. The adapters record in a shared file which owner each process
represents, because asking the process would reconnect nodes that OTP leaves disconnected.
"""

import json
import sys
import threading
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

from adapter import TIMEOUT, NotApplied, before_the_change, serve


class Erlang:
    def __init__(self, server, shared):
        self.server = server
        self.notes = Path(shared, "processes.txt")
        self.notes.touch()
        self.unread, self.reading, self.owners = self.notes.open(), threading.Lock(), {}

    def _call(self, path, **query):
        with closing(HTTPConnection(self.server, timeout=TIMEOUT)) as connection:
            connection.request("POST", f"{path}?{urlencode(query)}")
            response = connection.getresponse()
            result = json.load(response)
        if response.status != 200:
            raise RuntimeError(result)
        return result

    def _start_process(self, owner):
        with before_the_change(), self.notes.open("a") as notes:
            process = self._call("/start")["process"]
            notes.write(f"{process} {owner}\n")
        return process

    def _owner(self, process):
        # A process is written to the file before it is registered, so its line must exist.
        with self.reading:
            while process and process not in self.owners:
                noted, owner = self.unread.readline().split()
                self.owners[noted] = owner
        return self.owners.get(process)

    def init(self, node_id, node_ids):
        self.peers = len(node_ids) - 1

    def ready(self, restarted):
        # A restarted node may be partitioned from its peers.
        if (found := self._call("/state")["nodes"]) < self.peers and not restarted:
            raise NotApplied(f"it has found {found} of {self.peers} nodes")

    def facts(self):
        state = self._call("/state")
        times = f"net_ticktime {state['ticktime']} s (default: 60 s), net_setuptime 1 s (7 s)"
        return {"facts": {
            "program": f"Erlang/OTP {state['version']}, {times}",
            "prevent_overlapping_partitions": state["prevents_overlap"],
            "reconnection of lost servers": "only by OTP itself",
        }}


class Global(Erlang):
    def create(self, key, owner):
        process = self._start_process(owner)
        # If no process is returned, the name was taken but is free again, so it is safe to retry.
        while not (result := self._call("/register", name=key, process=process))["process"]:
            pass
        return {"created": result["is_new"], "owner": self._owner(result["process"])}

    def remove(self, key, owner=None):
        only = {}
        if owner:
            with before_the_change():
                only = self._call("/whereis", name=key)
            if self._owner(only["process"]) != owner:
                return {"removed": False}
        return {"removed": self._call("/unregister", name=key, **only)["process"] is not None}

    def read(self, key):
        return {"owner": self._owner(self._call("/whereis", name=key)["process"])}

    def view(self):
        names = self._call("/view")["names"].items()
        return {"entries": [{"key": key, "owner": self._owner(process)} for key, process in names if process]}

    def facts(self):
        killed = len(self._call("/state")["killed"])
        return {"facts": {**super().facts()["facts"], "processes killed by a conflict": killed}}


class Pg(Erlang):
    def _keys(self, group, processes):
        # A member that has joined at two nodes has two processes.
        return sorted({group + self._owner(process) for process in processes})

    def create(self, key, owner):
        result = self._call("/join", group=key.removesuffix(owner), member=owner, process=self._start_process(owner))
        return {"created": result["is_new"], "owner": owner}

    def remove(self, key):
        group = key[: key.rindex("/") + 1]
        with before_the_change():
            members = self._call("/members", group=group)["members"]
        processes = ",".join(process for process in members if group + self._owner(process) == key)
        return {"removed": self._call("/leave", group=group, processes=processes)["left"] > 0}

    def list(self, prefix):
        return {"keys": self._keys(prefix, self._call("/members", group=prefix)["members"])}

    def view(self):
        groups = self._call("/view")["groups"].items()
        return {"entries": [{"key": key} for group, members in groups for key in self._keys(group, members)]}


serve({"global": Global, "pg": Pg}[sys.argv[1]](*sys.argv[2:]))
