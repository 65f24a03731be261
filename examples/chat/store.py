"""The database that the web service and the workers share."""

import contextlib
import os
import sqlite3
import zlib

MESSAGES = """
CREATE TABLE IF NOT EXISTS messages (id INTEGER PRIMARY KEY, room TEXT, hash INTEGER, text TEXT)
"""

ROOMS = """
CREATE TABLE IF NOT EXISTS rooms (
    room TEXT PRIMARY KEY,
    words BIGINT NOT NULL DEFAULT 0,
    seen BIGINT NOT NULL DEFAULT 0,
    token BIGINT NOT NULL
)
"""

FENCE = """
INSERT INTO rooms (room, token) VALUES (:room, :token)
ON CONFLICT (room) DO UPDATE SET token = :token WHERE rooms.token <= :token
"""

READ = "SELECT words, seen FROM rooms WHERE room = :room"

WRITE = "UPDATE rooms SET words = :words, seen = :seen WHERE room = :room AND token = :token"


class Fenced(Exception):
    """The room has an owner with a greater fencing token."""


@contextlib.contextmanager
def transaction():
    database = sqlite3.connect(os.environ.get("CHAT_DATABASE", "chat.db"))
    with contextlib.closing(database), database:
        database.execute(MESSAGES)
        database.execute(ROOMS)
        yield database


def add_message(room, text):
    with transaction() as database:
        row = (room, zlib.crc32(room.encode()), text)
        database.execute("INSERT INTO messages (room, hash, text) VALUES (?, ?, ?)", row)


def messages_after(room, seen):
    """Returns the id and the text of a room's next messages."""
    query = "SELECT id, text FROM messages WHERE room = ? AND id > ? ORDER BY id LIMIT 100"
    with transaction() as database:
        return database.execute(query, (room, seen)).fetchall()


def room_with_new_messages(shard, shards):
    """Returns the room of a shard's oldest uncounted message, or None.

    This read needs no fence, because it only chooses where to work next.
    """
    query = """SELECT room FROM messages LEFT JOIN rooms USING (room)
               WHERE hash % ? = ? AND id > coalesce(seen, 0) ORDER BY id LIMIT 1"""
    with transaction() as database:
        row = database.execute(query, (shards, shard)).fetchone()
    return row[0] if row else None


def fence(room, token):
    """Locks the earlier owners out of a room. An owner has to call this before it reads."""
    with transaction() as database:
        if database.execute(FENCE, {"room": room, "token": token}).rowcount == 0:
            raise Fenced(room)


def read_total(room):
    """Returns the number of words in a room, and the id of the last message that was counted."""
    with transaction() as database:
        return database.execute(READ, {"room": room}).fetchone() or (0, 0)


def save_total(room, words, seen, token):
    """Stores a room's total up to the message `seen`, unless a later owner has fenced the room."""
    row = {"room": room, "words": words, "seen": seen, "token": token}
    with transaction() as database:
        if database.execute(WRITE, row).rowcount == 0:
            raise Fenced(room)
