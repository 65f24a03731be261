"""Two sites with a PostgreSQL server each, and a network between them that can be partitioned.

    site a:  writer -> PostgreSQL <- Patroni -> agent     Quorate server 1
    site b:  writer -> PostgreSQL <- Patroni -> agent     Quorate servers 2 and 3

Each agent knows all three servers. Everything runs on 127.0.0.1, and all traffic from one site to
the other goes through a proxy. tests/acceptance/integrations/test_patroni.py uses this file too.
"""

import contextlib
import glob
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import namedtuple
from itertools import count, groupby
from pathlib import Path

import psycopg2
import yaml
from harness import Agent, Cluster, Network, http, program, until

CONFIG = Path(__file__).with_name("patroni.yml")
WRITE_PERIOD = 0.1
# Seconds for `initdb`, a base backup or a rewind on a busy machine.
SLOW = 180

# One INSERT. The times are those of `time.monotonic`.
Write = namedtuple("Write", "number sent completed is_committed")
Span = namedtuple("Span", "start end")


def postgres_programs():
    """Returns the directory of PostgreSQL's programs. Debian keeps them off the PATH."""
    found = shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"), default="")
    if not found:
        sys.exit("PostgreSQL is missing. Install it (apt-get install postgresql), or put initdb on the PATH.")
    return Path(found).resolve().parent


def without_root():
    """Returns the prefix for a command that starts PostgreSQL, which does not run as root.

    It uses a user namespace, because a different user could not read a Python installed below /root.
    """
    if os.geteuid() != 0:
        return []
    words = ["unshare", "--user", "--map-user=nobody"]
    if subprocess.run([*words, "true"]).returncode:
        sys.exit("PostgreSQL cannot run as root, and this machine has no user namespaces. Run this as another user.")
    return words


class Database:
    """One PostgreSQL server under Patroni. The other site reaches it through `network`.

    `settings` adds to Patroni's `bootstrap.dcs`, and `consul` to its section of that name.
    """

    def __init__(self, box, name, agent, password, settings, consul=None):
        self._box, self._password, self.name = box, password, name
        self._port, self._url = box.port(), f"http://127.0.0.1:{box.port()}"
        self.network = Network(box, [f"http://127.0.0.1:{self._port}", self._url])
        sql_proxy, api_proxy = (url.removeprefix("http://") for url in self.network.urls)
        self.address = sql_proxy
        self._home = box.dir / name
        self._home.mkdir(mode=0o700)

        config = yaml.safe_load(CONFIG.read_text())
        config["name"] = name
        config["consul"] |= consul or {}
        config["consul"]["host"] = agent.address
        config["bootstrap"]["dcs"] |= settings
        config["restapi"] = {"listen": self._url.removeprefix("http://"), "connect_address": api_proxy}
        config["postgresql"] |= {
            "listen": f"127.0.0.1:{self._port}",
            "connect_address": sql_proxy,
            "bin_dir": str(postgres_programs()),
            "data_dir": str(self._home / "data"),
            "pgpass": str(self._home / "pgpass"),
            "authentication": {
                "superuser": {"username": "postgres", "password": password},
                "replication": {"username": "replicator", "password": password},
            },
        }
        self.config = self._home / "patroni.yml"
        self.config.write_text(json.dumps(config))
        self._patroni = None

    def start(self):
        command = [*without_root(), program("patroni"), self.config]
        self._patroni = self._box.start(*command, env={"LC_ALL": "C"})
        self._box.callback(self.kill)

    def kill(self):
        """Kills Patroni and PostgreSQL without a checkpoint or a clean shutdown, as in a crash."""
        self._patroni.kill()
        # Patroni starts PostgreSQL in a process group of its own.
        pid_file = self._home / "data/postmaster.pid"
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.kill(abs(int(pid_file.read_text().split()[0])), signal.SIGQUIT)
            until(f"PostgreSQL {self.name} ends", lambda: not pid_file.exists())

    def is_leader(self):
        """Returns true if it is primary, and Patroni believes that it has the leader key."""
        assert self._patroni.is_running(), f"Patroni {self.name} has ended"
        return http(f"{self._url}/primary").status == 200

    def is_streaming(self):
        """Returns true if it is a replica that receives the log of a primary."""
        assert self._patroni.is_running(), f"Patroni {self.name} has ended"
        status = http(f"{self._url}/patroni").json() or {}
        return status.get("replication_state") == "streaming"

    def connect(self):
        connection = psycopg2.connect(
            host="127.0.0.1", port=self._port, user="postgres", password=self._password, connect_timeout=5
        )
        connection.autocommit = True
        return connection

    def query(self, sql):
        with contextlib.closing(self.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchall() if cursor.description else None


class Writer:
    """Tries to insert ten rows a second into one database, regardless of its role.

    So a database counts as primary while it commits rows, not while Patroni says that it is.
    """

    def __init__(self, database):
        self.database = database
        self.writes = []
        self._stops = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def _write(self):
        connection = None
        for number in count():
            if self._stops.wait(WRITE_PERIOD):
                break
            sent = time.monotonic()
            try:
                if connection is None or connection.closed:
                    connection = self.database.connect()
                connection.cursor().execute("INSERT INTO orders VALUES (%s, %s)", (self.database.name, number))
                is_committed = True
            except psycopg2.Error:
                is_committed = False
            self.writes.append(Write(number, sent, time.monotonic(), is_committed))
        if connection is not None:
            connection.close()

    def stop(self):
        self._stops.set()
        self._thread.join(SLOW)

    def is_committing(self):
        """Returns true if the last write was committed, and the next does not hang."""
        last = self.writes[-1] if self.writes else None
        return bool(last and last.is_committed and time.monotonic() - last.completed < 2)

    def committed(self):
        return [write for write in self.writes if write.is_committed]


def spans(writes, counts=lambda write: write.is_committed):
    """Returns the time from the first to the last response in each unbroken series of matching writes."""
    runs = (list(run) for is_counted, run in groupby(writes, counts) if is_counted)
    return [Span(run[0].completed, run[-1].completed) for run in runs]


def overlaps(these, those):
    """Returns the times that lie in both lists of spans."""
    shared = (Span(max(a.start, b.start), min(a.end, b.end)) for a in these for b in those)
    return [span for span in shared if span.start <= span.end]


class Sites:
    """Both sites. At first `a` is primary and `b` follows it.

    `settings` changes Patroni's `bootstrap.dcs`. `say` gets a line before each step of the start.
    """

    def __init__(self, box, mode, settings=None, say=lambda line: None):
        say("starting three Quorate servers and two agents")
        self.cluster = Cluster(box)
        if mode == "ap":
            self.cluster.until_sure()
        first, *others = self.cluster.urls
        self._a_to_first, self._a_to_others = Network(box, [first]), Network(box, others)
        self._b_to_first = Network(box, [first])
        agent_a = Agent(box, mode, self._a_to_first.urls + self._a_to_others.urls)
        agent_b = Agent(box, mode, self._b_to_first.urls + others)

        password = secrets.token_hex(16)
        self.a = Database(box, "a", agent_a, password, settings or {})
        self.b = Database(box, "b", agent_b, password, settings or {})
        self._networks = [self._a_to_others, self._b_to_first, self.a.network, self.b.network]
        say("Patroni creates database a")
        self.a.start()
        until("a is primary", self.a.is_leader, SLOW, period=0.5)
        self.a.query("CREATE TABLE orders (site text, number integer)")
        say("Patroni copies it to b")
        self.b.start()
        self.until_follows(self.b, self.a)

        self.writers = {database: Writer(database) for database in (self.a, self.b)}
        for writer in self.writers.values():
            box.callback(writer.stop)
        self.until_commits(self.a)

    def partition(self):
        """Drops everything between the two sites."""
        self.cluster.partition(1)
        for network in self._networks:
            network.partition()

    def partition_agent(self):
        """Drops everything between the agent of `a` and all servers, and nothing else."""
        self._a_to_first.partition()
        self._a_to_others.partition()

    def heal(self):
        self.cluster.heal()
        for network in self._a_to_first, *self._networks:
            network.heal()

    def until_commits(self, database):
        until(f"{database.name} commits rows", self.writers[database].is_committing, SLOW)

    def until_follows(self, replica, primary):
        what = f"{replica.name} follows {primary.name}"
        until(what, lambda: primary.is_leader() and replica.is_streaming(), SLOW, period=0.5)

    def until_one_primary(self):
        """Waits until one database follows the other, and returns the primary."""

        def primary():
            pairs = (self.a, self.b), (self.b, self.a)
            return next((one for one, other in pairs if one.is_leader() and other.is_streaming()), None)

        return until("one database follows the other", primary, SLOW, period=0.5)

    def two_primaries(self):
        """Returns the times in which both databases committed rows."""
        return overlaps(*(spans(writer.writes) for writer in self.writers.values()))

    def lost(self, primary):
        """Stops the writers. Returns each database's committed writes that `primary` lacks."""
        for writer in self.writers.values():
            writer.stop()
        kept = set(primary.query("SELECT site, number FROM orders"))
        return {
            database: {write for write in writer.committed() if (database.name, write.number) not in kept}
            for database, writer in self.writers.items()
        }
