"""One PostgreSQL database, through psycopg2. A key is a row, and fencing tokens come from a sequence.

    postgresql_adapter.py ADDRESS PORT
"""

import sys

import psycopg2
from adapter import TIMEOUT, before_the_change, serve
from psycopg2.extras import RealDictCursor


class PostgreSql:
    def __init__(self, address, port):
        self.settings = (
            f"host={address} port={port} user=quorate dbname=postgres sslmode=disable gssencmode=disable "
            f"connect_timeout={TIMEOUT} tcp_user_timeout={TIMEOUT * 1000}"
        )
        self.idle = []

    def _run(self, statement, *values):
        """Runs a statement in a transaction of its own. A connection that has failed is dropped."""
        try:
            connection = self.idle.pop()
        except IndexError:
            with before_the_change():
                connection = psycopg2.connect(self.settings, cursor_factory=RealDictCursor)
            connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute(statement, values)
            rows = cursor.fetchall() if cursor.description else []
        self.idle.append(connection)
        return rows

    def ready(self, restarted):
        self._run("CREATE TABLE IF NOT EXISTS entries (key text PRIMARY KEY, owner text NOT NULL, token bigserial)")

    def create(self, key, owner):
        # The lock ensures that the fencing tokens of a key increase in insertion order.
        insert = """SELECT pg_advisory_xact_lock(hashtext(%s));
                    INSERT INTO entries VALUES (%s, %s) ON CONFLICT DO NOTHING RETURNING token"""
        # A conflicting insert changes nothing, so it is safe to retry.
        while True:
            for row in self._run(insert, key, key, owner):
                return {"created": True, **row}
            with before_the_change():
                if (found := self.read(key))["owner"]:
                    return {"created": False, **found}

    def remove(self, key, token=None):
        delete = "DELETE FROM entries WHERE key = %s AND token = coalesce(%s, token) RETURNING key"
        return {"removed": bool(self._run(delete, key, token))}

    def read(self, key):
        return next(iter(self._run("SELECT owner, token FROM entries WHERE key = %s", key)), {"owner": None})

    def list(self, prefix):
        return {"keys": [row["key"] for row in self._run("SELECT key FROM entries WHERE starts_with(key, %s)", prefix)]}

    def view(self):
        return {"entries": self._run("SELECT * FROM entries")}

    def facts(self):
        program = f"PostgreSQL {self._run('SHOW server_version')[0]['server_version']}, fsync on"
        databases = "one, at server 1; the other servers are only its clients"
        return {"facts": {"program": program, "databases": databases, "client": "psycopg2"}}


serve(PostgreSql(*sys.argv[1:]))
