"""A server to try the referee on: SQLite behind XML-RPC, one statement at a time."""

import sqlite3
import sys
from xmlrpc.server import SimpleXMLRPCServer

address, port, path = sys.argv[1:]
database = sqlite3.connect(path, isolation_level=None)
database.execute("PRAGMA journal_mode = WAL")
database.execute("CREATE TABLE IF NOT EXISTS entries (key PRIMARY KEY, owner, creates DEFAULT 1)")
SimpleXMLRPCServer.request_queue_size = 256
server = SimpleXMLRPCServer((address, int(port)), allow_none=True, logRequests=False)
server.register_function(lambda statement, *values: database.execute(statement, values).fetchall(), "sql")
server.serve_forever()
