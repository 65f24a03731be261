"""Produces events for the streams that the fuzzer reads: all kinds of changes, and messages to `reader`.

Runs until it is killed. It ignores the responses, because checking them is the fuzzer's job.
"""

import http.client
import itertools
import json
import sys
import time
from urllib.parse import urlsplit

ROUND_SECONDS = 0.1


def requests(mode, number):
    """Yields one round of requests, for permanent entries and for entries that change and are deleted."""
    lease = f"fuzzed-{number}"
    name, member = f"/v1/{mode}/names/fuzzed", f"/v1/{mode}/groups/fuzzed/members/m"
    yield "PUT", f"/v1/{mode}/names/read", {"owner": "reader"}
    yield "PUT", f"/v1/{mode}/groups/read/members/reader", {}
    yield "POST", f"/v1/{mode}/leases", {"ttl_ms": 10_000, "lease": lease}
    yield "PUT", name, {"owner": "a", "lease": lease}
    yield "PUT", name, {"owner": "a", "lease": lease, "meta": {"number": number}}
    yield "PUT", f"{name}?takeover=true", {"owner": "b"}
    yield "PUT", member, {"lease": lease}
    yield "DELETE", f"/v1/{mode}/leases/{lease}", None
    yield "PUT", member, {}
    yield "DELETE", member, None
    yield "DELETE", name, None
    yield "POST", f"/v1/{mode}/names/read/messages", {"message": {"number": number, "text": "\u2028\n"}}
    yield "POST", f"/v1/{mode}/groups/read/messages", {"message": None}


def main(url):
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)
    for number in itertools.count():
        for mode in ["cp", "ap"]:
            for method, path, body in requests(mode, number):
                try:
                    connection.request(method, path, None if body is None else json.dumps(body))
                    connection.getresponse().read()
                except (OSError, http.client.HTTPException):
                    connection.close()
        time.sleep(ROUND_SECONDS)


main(sys.argv[1])
