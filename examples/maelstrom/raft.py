#!/usr/bin/env python3
"""A node for lin-kv: Raft (Ongaro and Ousterhout 2014, figure 2), in memory.

Every request goes through the log, a read too.
"""

import random
import sys
import time

from node import Node


class Raft(Node):
    def __init__(self):
        self.term, self.voted_for, self.votes, self.leader = 0, None, set(), None
        # Entry 0 is in every log, so that each real entry has one before it.
        self.log = [{"term": 0, "request": None}]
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
            self.stand()

    # Elections

    def postpone_election(self):
        self.election_at = time.monotonic() + random.uniform(0.5, 1)

    def is_current(self, term):
        """Follows a later term. Returns false for an earlier one."""
        if term > self.term:
            if self.leads():
                self.postpone_election()
            self.term, self.voted_for, self.votes, self.leader = term, None, set(), None
        return term == self.term

    def log_end(self):
        return [self.log[-1]["term"], len(self.log)]

    def stand(self):
        self.term, self.voted_for, self.votes, self.leader = self.term + 1, self.name, set(), None
        self.postpone_election()
        for peer in self.peers:
            self.send(peer, "request_vote", term=self.term, log_end=self.log_end())
        self.on_vote({"src": self.name}, self.term)

    def on_request_vote(self, message, term, log_end):
        candidate = message["src"]
        if self.is_current(term) and self.voted_for in (None, candidate) and log_end >= self.log_end():
            self.voted_for = candidate
            self.postpone_election()
            self.send(candidate, "vote", term=term)

    def on_vote(self, message, term):
        if self.is_current(term) and not self.leader:
            self.votes.add(message["src"])
            if self.is_majority(len(self.votes)):
                print(f"leads in term {term}", file=sys.stderr)
                self.leader = self.name
                self.next = {peer: len(self.log) for peer in self.peers}
                self.matched = {peer: 0 for peer in self.peers}
                # Entries of earlier terms are committed only by one of this term.
                self.append(None)

    # The log

    def append(self, request):
        self.log.append({"term": self.term, "request": request})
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
            return self.send(message["src"], "refused", term=self.term, committed=self.committed)
        for index, entry in enumerate(entries, first):
            if index == len(self.log) or self.log[index]["term"] != entry["term"]:
                self.log[index:] = [entry]
        last = first + len(entries) - 1
        self.commit(min(committed, last))
        self.send(self.leader, "appended", term=term, last=last)

    def on_refused(self, message, term, committed):
        if self.is_current(term) and self.leads():
            self.next[message["src"]] = min(committed + 1, len(self.log))

    def on_appended(self, message, term, last):
        if self.is_current(term) and self.leads():
            self.matched[message["src"]] = max(last, self.matched[message["src"]])
            self.commit_if_replicated(last)

    def commit_if_replicated(self, index):
        copies = 1 + sum(matched >= index for matched in self.matched.values())
        if self.is_majority(copies) and self.log[index]["term"] == self.term:
            self.commit(index)

    def commit(self, index):
        while self.committed < index:
            self.committed += 1
            if request := self.log[self.committed]["request"]:
                answer = self.apply(request["body"])
                if self.leads():
                    self.reply(request, **answer)

    # Clients

    def on_request(self, message, **_):
        if self.leads():
            self.append(message)
        elif self.leader:
            self.forward(message, self.leader)
        else:
            self.reply(message, "error", code=11, text="there is no leader")

    on_read = on_write = on_cas = on_request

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
    Raft().run()
