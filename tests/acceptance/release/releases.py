"""The releases that the upgrade tests combine, and a cluster whose nodes can run any of them."""

import os

from harness import Cluster, http
from support import PROGRAM, until

CURRENT = [PROGRAM, "serve"]
PREVIOUS = [os.environ["QUORATE_PREVIOUS"], "serve"]
# Release 0.6.0, whose clusters have version 3.
OLDER = [os.environ["QUORATE_VERSION_3"], "serve"]
# The highest cluster versions of the current and of the previous release.
VERSION = 5
PREVIOUS_VERSION = 4


class MixedCluster(Cluster):
    """Three nodes. A node runs the `program` that is set when it starts."""

    def __init__(self, box, program):
        self.program = program
        super().__init__(box, flags=["--memory", "256MiB"])

    def spawn(self, node):
        environment = {"RUST_LOG": "info,openraft=off"}
        return self._box.start(*self.program, *self.flags(node), env=environment)

    def outgrow_history(self, node, mode):
        """Rewrites 50 names through a node, more often than `cp`'s log or `ap`'s history retain."""
        url = f"{self.url(node)}/v1/{mode}/batch"
        for batch in range({"cp": 130, "ap": 15}[mode]):
            entry = {"owner": "o", "meta": {"fill": f"{batch:015000}"}}
            body = {"commands": [{"register": {"name": f"long/{at}", **entry}} for at in range(50)]}
            until("a batch is accepted", lambda: http(url, "POST", body).status == 200)


def check_logs(test):
    """Fails if any program has complained about what another release has sent or stored."""
    logs = "".join(process.output() for process in test.box.processes)
    test.assertNotRegex(logs, "not well formed|malformed|cannot be applied|cannot be read")
