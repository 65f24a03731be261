#!/usr/bin/env python3
"""raft.py with one classic mistake. Every class in this file is WRONG.

    gallery.py BUG [DATA_DIRECTORY]

Without arguments, it lists the bugs. Section numbers are those of the Raft paper.
"""

import sys

from raft import Raft


class LocalReads(Raft):
    """The leader serves reads without confirming that it still leads (section 8)."""

    def on_read(self, message, **_):
        if self.leads() and self.log[self.committed]["term"] == self.term:
            self.reply(message, **self.apply(message["body"]))
        else:
            self.on_request(message)


class EarlyResponse(Raft):
    """The leader acknowledges a write before it is replicated (section 5.3)."""

    def on_write(self, message, **_):
        self.on_request(message)
        if self.leads():
            self.reply(message, "write_ok")


class SmallQuorum(Raft):
    """The size of a quorum leaves out the leader, but its own vote and log count (section 5.2)."""

    def is_majority(self, nodes):
        return 2 * nodes >= len(self.peers)


class FollowerAppends(Raft):
    """A follower also appends the requests that it forwards to its own log (section 5.3)."""

    def on_request(self, message, **_):
        if self.leader and not self.leads():
            self.replace_log_from(len(self.log), [{"term": self.term, "request": message}])
        super().on_request(message)

    on_read = on_write = on_cas = on_request


class NoLogCheck(Raft):
    """A voter does not compare the candidate's log with its own (section 5.4.1)."""

    def may_vote_for(self, candidate, log_end):
        return self.voted_for in (None, candidate)


class DoubleVote(Raft):
    """A node votes for several candidates in one term (section 5.2)."""

    def may_vote_for(self, candidate, log_end):
        return log_end >= self.log_end()


class MatchLogEnd(Raft):
    """The leader treats any acknowledgement as covering its whole log (figure 2, matchIndex)."""

    def on_appended(self, message, term, last):
        super().on_appended(message, term, len(self.log) - 1)


class BlindTruncate(Raft):
    """A follower truncates its log at every append, even at a delayed one (figure 2, rule 3)."""

    def merge(self, first, entries):
        self.replace_log_from(first, entries)


class StalePending(Raft):
    """A client gets the response for its log index, even if another leader replaced the entry."""

    def __init__(self, directory=None):
        super().__init__(directory)
        self.pending = {}

    def append(self, request):
        self.pending[len(self.log)] = request
        super().append(request)

    def respond(self, request, response):
        if waiting := self.pending.pop(self.committed, None):
            self.reply(waiting, **response)


class OldTermCommit(Raft):
    """The leader commits an entry of an earlier term by counting its replicas (figure 8)."""

    def begin_term(self):
        self.replicate()

    def commit_if_replicated(self, index):
        if self.is_replicated(index):
            self.commit(index)


class OldTermAck(Raft):
    """The leader counts an acknowledgement that was sent in an earlier term (section 5.1)."""

    def on_appended(self, message, term, last):
        super().on_appended(message, max(term, self.term), min(last, len(self.log) - 1))


class LateSave(Raft):
    """A node saves entries only when they are committed, after it has acknowledged them (figure 2)."""

    def replace_log_from(self, index, entries):
        self.log[index:] = entries

    def commit(self, index):
        if index > self.committed:
            self.storage.save_entries(self.committed + 1, self.log[self.committed + 1:index + 1])
        super().commit(index)


BUGS = {
    "local-reads": LocalReads,
    "early-response": EarlyResponse,
    "small-quorum": SmallQuorum,
    "follower-appends": FollowerAppends,
    "no-log-check": NoLogCheck,
    "double-vote": DoubleVote,
    "match-log-end": MatchLogEnd,
    "blind-truncate": BlindTruncate,
    "stale-pending": StalePending,
    "late-save": LateSave,
    "old-term-commit": OldTermCommit,
    "old-term-ack": OldTermAck,
}

if __name__ == "__main__":
    if len(sys.argv) == 1:
        for name, bug in BUGS.items():
            print(f"{name:17} {bug.__doc__}")
    elif sys.argv[1] in BUGS:
        BUGS[sys.argv[1]](*sys.argv[2:]).run()
    else:
        sys.exit(f"Unknown bug. Choose one of: {', '.join(BUGS)}")
