"""etcd, through etcd3gw. A key's fencing token is the revision that created it.

    etcd_adapter.py ADDRESS PORT linearizable|serializable
"""

import sys
from base64 import b64decode, b64encode

from adapter import plain_http, serve
from etcd3gw.client import Etcd3Client


def encode(text):
    return b64encode(text.encode()).decode()


def entry(pair):
    key, owner = (b64decode(pair[field]).decode() for field in ("key", "value"))
    return {"key": key, "owner": owner, "token": int(pair["create_revision"])}


class Etcd:
    def __init__(self, address, port, reads):
        self.etcd = Etcd3Client(address, port, api_path="/v3/")
        self.reads = reads
        plain_http(self.etcd.session)

    def _range(self, reads, first, end=""):
        request = {"key": encode(first), "range_end": encode(end), "serializable": reads == "serializable"}
        return [entry(pair) for pair in self.etcd.post(self.etcd.get_url("/kv/range"), json=request).get("kvs", [])]

    def ready(self, restarted):
        # This succeeds only if the member knows the leader and has caught up.
        self._range("linearizable", "ready")

    def create(self, key, owner):
        key = encode(key)
        response = self.etcd.transaction({
            "compare": [{"key": key, "target": "CREATE", "create_revision": 0}],
            "success": [{"request_put": {"key": key, "value": encode(owner)}}],
            "failure": [{"request_range": {"key": key}}],
        })
        if response.get("succeeded"):
            return {"created": True, "token": int(response["header"]["revision"])}
        return {"created": False, **entry(response["responses"][0]["response_range"]["kvs"][0])}

    def remove(self, key, token=None):
        if token is None:
            return {"removed": self.etcd.delete(key)}
        response = self.etcd.transaction({
            "compare": [{"key": encode(key), "target": "CREATE", "create_revision": str(token)}],
            "success": [{"request_delete_range": {"key": encode(key)}}],
        })
        return {"removed": response.get("succeeded", False)}

    def read(self, key):
        return next(iter(self._range(self.reads, key)), {"owner": None})

    def list(self, prefix):
        return {"keys": [found["key"] for found in self._range(self.reads, prefix, prefix + "\x7f")]}

    def view(self):
        return {"entries": self._range("serializable", "\0", "\0")}

    def leader(self):
        status = self.etcd.status()
        return {"leads": status.get("leader") == status["header"]["member_id"]}

    def facts(self):
        program = f"etcd {self.etcd.status()['version']}, default settings, fsync on"
        return {"facts": {"program": program, "reads": self.reads, "client": "etcd3gw"}}


serve(Etcd(*sys.argv[1:]))
