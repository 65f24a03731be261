"""Runs the statements of "Fencing in SQL" in docs/guides/application.md on a real PostgreSQL.

Two owners each add a deposit to one total. The old owner has lost its shard, but does not know.
"""

import contextlib
import itertools
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import psycopg2
from harness import ROOT, TIMEOUT, ProgramTest, doc_block, until

sys.path.insert(0, str(ROOT / "examples/patroni"))
from sites import postgres_programs, without_root

PAGE = "docs/guides/application.md"
# Fencing tokens can exceed 32 bits after a restore. As text, the new one would be the smaller.
FIRST_TOKEN, OLD_TOKEN, NEW_TOKEN = 1, 9_999_999_999, 10_000_000_000
FIRST_DEPOSIT, OLD_DEPOSIT, NEW_DEPOSIT = 1, 10, 100


def statement(containing):
    """Returns a documented statement, with psycopg's placeholders."""
    return re.sub(r":(\w+)", r"%(\1)s", doc_block("sql", containing, page=PAGE))


FENCE = statement("INSERT INTO rooms")
READ = statement("SELECT words")
WRITE = statement("UPDATE rooms")
IDLE_TIMEOUT = "ALTER ROLE CURRENT_USER SET idle_in_transaction_session_timeout = '10s'"
# A fence that learns the new fencing token only at the first write.
CHECKED_UPSERT = """
INSERT INTO rooms (room, words, token) VALUES (%(room)s, %(words)s, %(token)s)
ON CONFLICT (room) DO UPDATE SET words = %(words)s, token = %(token)s WHERE rooms.token <= %(token)s
"""

COMMIT = "COMMIT"
DOCUMENTED = [FENCE, COMMIT, READ, WRITE, COMMIT]
WITHOUT_FENCE = [READ, CHECKED_UPSERT, COMMIT]


class Fenced(Exception):
    """A statement has changed no row."""


class Owner:
    """One attempt to add a deposit. It takes a step only when it is told to, in its own thread."""

    def __init__(self, connection, steps, room, token, deposit):
        self.pid = connection.get_backend_pid()
        self.error = None
        self._connection = connection
        self._steps = list(steps)
        self._deposit = deposit
        self._values = {"room": room, "token": token, "seen": 0}
        self._thread = ThreadPoolExecutor(1)
        self._last_step = None

    def begin_step(self):
        """Starts the next step, as soon as the earlier ones have ended."""
        self._last_step = self._thread.submit(self._try, self._steps.pop(0))

    def is_idle(self):
        return self._last_step.done()

    def finish(self):
        """Takes the remaining steps. Returns the deposit if it was acknowledged, and otherwise 0."""
        while self._steps:
            self.begin_step()
        self._last_step.result(TIMEOUT)
        self._thread.shutdown()
        return 0 if self.error else self._deposit

    def _try(self, step):
        if self.error:
            return
        try:
            self._execute(step)
        except (Fenced, psycopg2.DatabaseError) as error:
            self.error = error
            if not self._connection.closed:
                self._connection.rollback()

    def _execute(self, step):
        if step == COMMIT:
            self._connection.commit()
            return

        cursor = self._connection.cursor()
        cursor.execute(step, self._values)
        if step == READ:
            words, _ = cursor.fetchone() or (0, 0)
            self._values["words"] = words + self._deposit
        elif cursor.rowcount == 0:
            raise Fenced()


def interleavings(steps):
    """Yields every order in which two owners, 0 and 1, can take this number of steps each."""
    for turns_of_0 in itertools.combinations(range(2 * steps), steps):
        yield [0 if turn in turns_of_0 else 1 for turn in range(2 * steps)]


class Fencing(ProgramTest):
    def setUp(self):
        programs = postgres_programs()
        data = self.box.dir / "data"
        self.port = self.box.port()
        self.box.run(*without_root(), programs / "initdb", "-U", "chat", "-A", "trust", "-N", data)

        flags = ["-D", data, "-h", "127.0.0.1", "-p", self.port, "-k", "", "-F"]
        server = self.box.start(*without_root(), programs / "postgres", *flags)
        # PostgreSQL's children leave its process group, so only PostgreSQL can end them.
        self.box.callback(server.popen.wait, TIMEOUT)
        self.box.callback(server.signal, signal.SIGQUIT)
        until("PostgreSQL starts", lambda: "ready to accept connections" in server.output())

        connection = self.connect()
        connection.autocommit = True
        self.admin = connection.cursor()
        self.admin.execute(statement("CREATE TABLE"))
        self.rooms = (f"room-{number}" for number in itertools.count())

    def connect(self, isolation="READ COMMITTED"):
        connection = psycopg2.connect(host="127.0.0.1", port=self.port, user="chat", dbname="postgres")
        connection.set_session(isolation_level=isolation)
        return self.box.enter_context(contextlib.closing(connection))

    def total(self, room):
        self.admin.execute(READ, {"room": room})
        return self.admin.fetchone()[0]

    def is_blocked(self, owner):
        self.admin.execute("SELECT pg_blocking_pids(%s)", [owner.pid])
        return self.admin.fetchone()[0] != []

    def step(self, owner):
        """Lets an owner take a step. Returns when the step has ended, or waits for a lock."""
        owner.begin_step()
        until("the step ends or blocks", lambda: owner.is_idle() or self.is_blocked(owner), period=0)

    def races(self, steps, isolation, has_row):
        """Yields each order of the steps, the acknowledged sum, the stored total and the new owner."""
        connections = [self.connect(isolation), self.connect(isolation)]
        for order in interleavings(len(steps)):
            room = next(self.rooms)
            acknowledged = 0
            if has_row:
                acknowledged += Owner(connections[0], steps, room, FIRST_TOKEN, FIRST_DEPOSIT).finish()

            old = Owner(connections[0], steps, room, OLD_TOKEN, OLD_DEPOSIT)
            new = Owner(connections[1], steps, room, NEW_TOKEN, NEW_DEPOSIT)
            for turn in order:
                self.step([old, new][turn])

            acknowledged += old.finish() + new.finish()
            yield order, acknowledged, self.total(room), new

    def test_no_acknowledged_write_is_lost_wherever_either_owner_is_paused(self):
        for isolation in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]:
            for has_row in [False, True]:
                with self.subTest(isolation=isolation, has_row=has_row):
                    for order, acknowledged, total, new in self.races(DOCUMENTED, isolation, has_row):
                        self.assertEqual(total, acknowledged, order)

                        # The stricter levels can ask any transaction to try again.
                        if not isinstance(new.error, psycopg2.errors.SerializationFailure):
                            self.assertIsNone(new.error, order)

    def test_checking_only_the_writes_loses_an_acknowledged_write(self):
        for has_row in [False, True]:
            races = self.races(WITHOUT_FENCE, "READ COMMITTED", has_row)
            losses = {acknowledged - total for _, acknowledged, total, _ in races}
            self.assertEqual(losses, {0, OLD_DEPOSIT})

    def test_an_owner_that_never_resumes_does_not_block_its_successor(self):
        self.admin.execute(doc_block("sql", IDLE_TIMEOUT, {"10s": "2s"}, PAGE))
        for has_row, steps_taken in itertools.product([False, True], range(len(DOCUMENTED))):
            with self.subTest(has_row=has_row, steps_taken=steps_taken):
                room = next(self.rooms)
                acknowledged = 0
                if has_row:
                    acknowledged += Owner(self.connect(), DOCUMENTED, room, FIRST_TOKEN, FIRST_DEPOSIT).finish()

                old = Owner(self.connect(), DOCUMENTED, room, OLD_TOKEN, OLD_DEPOSIT)
                for _ in range(steps_taken):
                    self.step(old)

                new = Owner(self.connect(), DOCUMENTED, room, NEW_TOKEN, NEW_DEPOSIT)
                self.assertEqual(new.finish(), NEW_DEPOSIT, new.error)
                self.assertEqual(old.finish(), 0)
                self.assertEqual(self.total(room), acknowledged + NEW_DEPOSIT)
