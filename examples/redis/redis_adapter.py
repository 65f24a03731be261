"""An adapter for one Redis server, version 7 or later. Each request is one atomic command."""

import sys

import redis
from adapter import TIMEOUT, before_the_change, serve

REMOVE_IF_OWNER = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])"


class Redis:
    def __init__(self, host, port):
        self.host = host
        self.port = int(port)

    def _execute(self, *command):
        # Unlike the library's client, a plain connection never sends a command twice.
        connection = redis.Connection(host=self.host, port=self.port, socket_timeout=TIMEOUT, decode_responses=True)
        with before_the_change():
            connection.connect()
        try:
            connection.send_command(*command)
            return connection.read_response()
        finally:
            connection.disconnect()

    def ready(self, restarted):
        self._execute("DBSIZE")

    def create(self, key, owner):
        holder = self._execute("SET", key, owner, "NX", "GET")
        return {"created": holder is None, "owner": holder or owner}

    def remove(self, key, owner=None):
        command = ["DEL", key] if owner is None else ["EVAL", REMOVE_IF_OWNER, 1, key, owner]
        return {"removed": bool(self._execute(*command))}

    def read(self, key):
        return {"owner": self._execute("GET", key)}

    def list(self, prefix):
        return {"keys": self._execute("KEYS", prefix + "*")}


serve(Redis(*sys.argv[1:]))
