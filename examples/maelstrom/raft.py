#!/usr/bin/env python3
"""A node for lin-kv: Raft (Ongaro and Ousterhout 2014, figure 2).

    raft.py [DATA_DIRECTORY]

Every request goes through the log, including reads. With a data directory, the node survives a kill.
"""

import random
import sys
import time

from node import Node
from storage import Storage


class Raft(Node):
    def __init__(self, directory=None):
        self.storage = Storage(directory)
        self.term, self.voted_for, self.log = self.storage.load()
        self.votes = set()
        self.leader = None
        self.committed = 0
        self.table = {}
        self.postpone_election()

    def leads(self):
        return self.leader == self.name

    def is_majority(self, nodes):
        return 2 * nodes > len(self.peers) + 1

    def tick(self):
        if self.leads():
            self.replicate()
        elif time.monotonic() > self.election_at:
            self.campaign()

    # Persistent state. Each change is saved before any message that depends on it is sent.

    def set_vote(self, term, voted_for):
        self.term, self.voted_for = term, voted_for
        self.storage.save_vote(term, voted_for)

    def replace_log_from(self, index, entries):
        self.log[index:] = entries
        self.storage.save_entries(index, entries)

    # Elections

    def postpone_election(self):
        self.election_at = time.monotonic() + random.uniform(0.5, 1)

    def is_current(self, term):
        """Adopts a later term and steps down. Returns false for an earlier term."""
        if term > self.term:
            if self.leads():
                self.postpone_election()
            self.set_vote(term, None)
            self.votes, self.leader = set(), None
        return term == self.term

    def log_end(self):
        return [self.log[-1]["term"], len(self.log)]

    def campaign(self):
        self.set_vote(self.term + 1, self.name)
        self.votes, self.leader = set(), None
        self.postpone_election()
        for peer in self.peers:
            self.send(peer, "request_vote", term=self.term, log_end=self.log_end())
        self.on_vote({"src": self.name}, self.term)

    def may_vote_for(self, candidate, log_end):
        return self.voted_for in (None, candidate) and log_end >= self.log_end()

    def on_request_vote(self, message, term, log_end):
        candidate = message["src"]
        if self.is_current(term) and self.may_vote_for(candidate, log_end):
            self.set_vote(term, candidate)
            self.postpone_election()
            self.send(candidate, "vote", term=term)

    def on_vote(self, message, term):
        # A candidate that was restarted has lost its count, and does not continue its campaign.
        if self.is_current(term) and not self.leader and (self.votes or message["src"] == self.name):
            self.votes.add(message["src"])
            if self.is_majority(len(self.votes)):
                print(f"leads in term {term}", file=sys.stderr)
                self.leader = self.name
                self.next = {peer: len(self.log) for peer in self.peers}
                self.matched = {peer: 0 for peer in self.peers}
                self.begin_term()

    def begin_term(self):
        # Entries of earlier terms are committed only together with an entry of this term.
        self.append(None)

    # Log replication

    def append(self, request):
        self.replace_log_from(len(self.log), [{"term": self.term, "request": request}])
        self.replicate()
        self.commit_if_replicated(len(self.log) - 1)

    def replicate(self):
        for peer, first in self.next.items():
            self.send(peer, "entries", term=self.term, first=first, term_before=self.log[first - 1]["term"],
                      entries=self.log[first:], committed=self.committed)
            self.next[peer] = len(self.log)

    def on_entries(self, message, term, first, term_before, entries, committed):
        if self.is_current(term):
            self.leader = message["src"]
            self.postpone_election()
        if term < self.term or first > len(self.log) or self.log[first - 1]["term"] != term_before:
            return self.send(message["src"], "rejected", term=self.term, retry_from=self.retry_from(first))
        self.merge(first, entries)
        last = first + len(entries) - 1
        self.commit(min(committed, last))
        self.send(self.leader, "appended", term=term, last=last)

    def retry_from(self, first):
        """Returns the index that the leader should try next. It skips a whole term that conflicts."""
        if first > len(self.log):
            return len(self.log)
        index = first - 1
        while index > self.committed + 1 and self.log[index - 1]["term"] == self.log[index]["term"]:
            index -= 1
        return index

    def merge(self, first, entries):
        # Only a conflict removes entries, because this message may be older than the log.
        for index, entry in enumerate(entries, first):
            if index == len(self.log) or self.log[index]["term"] != entry["term"]:
                return self.replace_log_from(index, entries[index - first:])

    def on_rejected(self, message, term, retry_from):
        if self.is_current(term) and self.leads():
            self.next[message["src"]] = max(1, min(retry_from, self.next[message["src"]]))

    def on_appended(self, message, term, last):
        if self.is_current(term) and self.leads():
            self.matched[message["src"]] = max(last, self.matched[message["src"]])
            self.commit_if_replicated(last)

    def is_replicated(self, index):
        return self.is_majority(1 + sum(matched >= index for matched in self.matched.values()))

    def commit_if_replicated(self, index):
        if self.is_replicated(index) and self.log[index]["term"] == self.term:
            self.commit(index)

    def commit(self, index):
        while self.committed < index:
            self.committed += 1
            if request := self.log[self.committed]["request"]:
                self.respond(request, self.apply(request["body"]))

    # Clients

    def on_request(self, message, **_):
        if self.leads():
            self.append(message)
        elif self.leader:
            self.forward(message, self.leader)
        else:
            self.reply(message, "error", code=11, text="there is no leader")

    on_read = on_write = on_cas = on_request

    def respond(self, request, response):
        if self.leads():
            self.reply(request, **response)

    def apply(self, body):
        key = body["key"]
        if body["type"] == "write":
            self.table[key] = body["value"]
            return {"kind": "write_ok"}
        if key not in self.table:
            return {"kind": "error", "code": 20, "text": "no such key"}
        if body["type"] == "read":
            return {"kind": "read_ok", "value": self.table[key]}
        if self.table[key] != body["from"]:
            return {"kind": "error", "code": 22, "text": "the key has another value"}
        self.table[key] = body["to"]
        return {"kind": "cas_ok"}


if __name__ == "__main__":
    Raft(*sys.argv[1:]).run()
