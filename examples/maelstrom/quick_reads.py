#!/usr/bin/env python3
"""raft.py with an optimisation that is WRONG. Without a fault, no client can tell."""

from raft import Raft


class QuickReads(Raft):
    def on_read(self, message, **_):
        # The leader has every committed write, and a read changes nothing. So why ask the others?
        if self.leads() and self.log[self.committed]["term"] == self.term:
            self.reply(message, **self.apply(message["body"]))
        else:
            self.on_request(message)


QuickReads().run()
