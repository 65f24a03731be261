"""A control for the referee: the example Raft, whose followers show every tenth write 5 ms late.

Nothing else is wrong with it, so no fault exposes it. All reads still go through the log, and the
leader returns what the follower would have had when the read arrived there. The nodes run on one
machine, so they share a clock.
"""

import time

from raft import Raft

LAG = 0.005


class LaggingReplicas(Raft):
    def __init__(self):
        super().__init__()
        self.writes = 0
        # For each key: the time until which the followers lag, and their response until then.
        self.lagging = {}

    def on_read(self, message, **_):
        if not self.leads():
            message["body"].setdefault("at_follower", time.monotonic())
        self.on_request(message)

    def apply(self, body):
        key = body["key"]
        until, stale = self.lagging.get(key, (0, None))
        if until - LAG < body.get("at_follower", 0) < until:
            return stale

        before = super().apply({"type": "read", "key": key})
        response = super().apply(body)
        if response["kind"] in ("write_ok", "cas_ok"):
            self.writes += 1
            if self.writes % 10 == 0:
                self.lagging[key] = (time.monotonic() + LAG, before)
        return response


LaggingReplicas().run()
