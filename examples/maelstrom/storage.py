"""The persistent state of raft.py: a write-ahead log with one JSON record on each line.

It survives a kill of the process. To survive a power failure, `save` would also have to call fsync.
"""

import json
import os


class Storage:
    def __init__(self, directory):
        """Opens the file in that directory. Without a directory, nothing is saved."""
        self.file = open(os.path.join(directory, "raft.wal") if directory else os.devnull, "a+b")

    def load(self):
        """Returns the term, the vote in that term, and the log."""
        term, voted_for = 0, None
        # Entry 0 is in every log, so that each real entry has one before it.
        log = [{"term": 0, "request": None}]
        self.file.seek(0)
        *lines, torn = self.file.read().split(b"\n")
        if torn:
            # A kill interrupted this write, so the node has told nobody about it.
            self.file.truncate(self.file.tell() - len(torn))
        for record in map(json.loads, lines):
            if "entries" in record:
                log[record["index"]:] = record["entries"]
            else:
                term, voted_for = record["term"], record["voted_for"]
        return term, voted_for, log

    def save_vote(self, term, voted_for):
        self.save({"term": term, "voted_for": voted_for})

    def save_entries(self, index, entries):
        self.save({"index": index, "entries": entries})

    def save(self, record):
        self.file.write(json.dumps(record).encode() + b"\n")
        self.file.flush()
