"""The database that the web service and the workers share."""

import contextlib
import os
import sqlite3
import zlib

SCHEMA = """
CREATE TABLE IF NOT EXISTS messages (id INTEGER PRIMARY KEY, room TEXT, hash INTEGER, text TEXT);
CREATE TABLE IF NOT EXISTS rooms (room TEXT PRIMARY KEY, words INTEGER, seen INTEGER, token INTEGER)
"""

FENCED_WRITE = """
INSERT INTO rooms (room, words, seen, token) VALUES (:room, :words, :seen, :token)
ON CONFLICT (room) DO UPDATE SET words = :words, seen = :seen, token = :token
WHERE rooms.token <= :token
"""


class Fenced(Exception):
    """A later owner has written to the room."""


@contextlib.contextmanager
def transaction():
    database = sqlite3.connect(os.environ.get("CHAT_DATABASE", "chat.db"))
    with contextlib.closing(database), database:
        database.executescript(SCHEMA)
        yield database


def add_message(room, text):
    with transaction() as database:
        row = (room, zlib.crc32(room.encode()), text)
        database.execute("INSERT INTO messages (room, hash, text) VALUES (?, ?, ?)", row)


def next_message(shard, shards):
    """Returns a shard's oldest uncounted message, with its room's total so far, or None."""
    query = """SELECT id, room, text, coalesce(words, 0) FROM messages LEFT JOIN rooms USING (room)
               WHERE hash % ? = ? AND id > coalesce(seen, 0) ORDER BY id LIMIT 1"""
    with transaction() as database:
        return database.execute(query, (shards, shard)).fetchone()


def save_total(room, words, seen, token):
    """Stores a room's total up to the message `seen`, unless the fencing token is outdated."""
    row = {"room": room, "words": words, "seen": seen, "token": token}
    with transaction() as database:
        if database.execute(FENCED_WRITE, row).rowcount == 0:
            raise Fenced(f"{room} has an owner with a greater fencing token than {token}")


def total(room):
    with transaction() as database:
        row = database.execute("SELECT words FROM rooms WHERE room = ?", (room,)).fetchone()
    return row[0] if row else 0
