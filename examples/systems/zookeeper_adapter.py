"""ZooKeeper, through kazoo. A key is a znode, and its fencing token is the transaction that created it.

    zookeeper_adapter.py ADDRESS:PORT

A znode that is created again begins at version 0 again, so its version cannot protect a successor
from a late `remove`. Each key therefore has a counter, which every `create` raises.
"""

import re
import sys

from adapter import NotApplied, before_the_change, serve
from kazoo.client import KazooClient
from kazoo.exceptions import BadVersionError, NodeExistsError, NoNodeError, RolledBackError


def counter_of(key):
    return "/c/" + key.replace("/", ":")


def unless_absent(call, otherwise=None):
    try:
        return call.get()
    except NoNodeError:
        return otherwise


def entry(get):
    found = unless_absent(get)
    return found and {"owner": found[0].decode(), "token": found[1].czxid}


def commit(transaction):
    results = transaction.commit()
    for result in results:
        if isinstance(result, Exception) and not isinstance(result, RolledBackError):
            raise result
    return results


class ZooKeeper:
    def __init__(self, server):
        # kazoo keeps reconnecting, but never sends a request twice.
        self.kazoo = KazooClient(server, connection_retry={"max_tries": -1, "delay": 0.1, "backoff": 1})
        self.kazoo.start_async()

    @property
    def _client(self):
        # kazoo would queue the request until it has reconnected.
        if not self.kazoo.connected:
            raise NotApplied("there is no session with the server")
        return self.kazoo

    def ready(self, restarted):
        for path in "/n", "/g", "/c":
            self._client.ensure_path(path)

    def create(self, key, owner):
        # A rejected transaction changes nothing, so it is safe to retry.
        while True:
            transaction = self._client.transaction()
            transaction.set_data(counter_of(key), b"")
            transaction.create("/" + key, owner.encode())
            try:
                return {"created": True, "token": commit(transaction)[0].mzxid}
            except NoNodeError:
                with before_the_change():
                    self._client.ensure_path(counter_of(key))
                    self._client.ensure_path("/" + key.rpartition("/")[0])
            except NodeExistsError:
                with before_the_change():
                    if found := entry(self._client.get_async("/" + key)):
                        return {"created": False, **found}

    def remove(self, key, token=None):
        if token is None:
            return {"removed": unless_absent(self._client.delete_async("/" + key), False)}
        while True:
            with before_the_change():
                counter = self._client.exists(counter_of(key))
                found = self._client.exists("/" + key)
            matches = found is not None and found.czxid == token
            # These reads may be stale. The transaction verifies that nothing was created since.
            transaction = self._client.transaction()
            transaction.check(counter_of(key), counter.version if counter else 0)
            if matches:
                transaction.delete("/" + key)
            try:
                commit(transaction)
                return {"removed": matches}
            except NoNodeError:
                return {"removed": False}
            except BadVersionError:
                continue

    def read(self, key):
        self._client.sync("/")
        return entry(self._client.get_async("/" + key)) or {"owner": None}

    def _keys(self, prefix):
        return [prefix + child for child in unless_absent(self._client.get_children_async("/" + prefix[:-1]), [])]

    def list(self, prefix):
        self._client.sync("/")
        return {"keys": self._keys(prefix)}

    def view(self):
        gets = {key: self._client.get_async("/" + key) for key in self._keys("n/")}
        names = [{"key": key, **found} for key, get in gets.items() if (found := entry(get))]
        return {"entries": names + [{"key": key} for group in self._keys("g/") for key in self._keys(group + "/")]}

    def leader(self):
        return {"leads": "Mode: leader" in self._client.command(b"srvr")}

    def facts(self):
        version = re.search(r"version: ([\d.]+)", self._client.command(b"srvr"))[1]
        program = f"ZooKeeper {version}, tickTime 500 ms (default: 2000 ms), syncLimit 4 (5), forceSync on"
        return {"facts": {"program": program, "reads": "sync, then get", "client": "kazoo"}}


serve(ZooKeeper(*sys.argv[1:]))
