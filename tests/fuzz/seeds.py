"""Writes the first inputs of each target: `seeds.py DIR`. Most come from the other tests' data."""

import json
import re
import struct
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHECK = {"Name": "c", "HTTP": "http://[::1]:1/", "Interval": "1m1.5s", "Header": {"a": ["b"]}, "ServiceID": "web"}
SERVICE = {"Name": "web", "Address": "::1", "Port": 1, "Meta": {"a": "b"}, "Tags": ["t"], "Check": {"TTL": "9h"}}
SESSION = {"TTL": "10s", "LockDelay": 15, "Behavior": "delete", "Checks": ["serfHealth"]}


def files(*patterns):
    return [path.read_bytes() for pattern in patterns for path in sorted(ROOT.glob(pattern))]


def golden(pattern):
    """Yields the cases of golden files, in which `07*32` stands for a repeated byte."""
    for line in b"".join(files(f"tests/data/golden/{pattern}.txt")).decode().splitlines():
        yield bytes.fromhex(re.sub(r"(..)\*(\d+)", lambda run: run[1] * int(run[2]), line.rpartition(":")[2]))


def dns_queries():
    names = ["web.service", "_web._t.service.dc1", "a.name", "localhost.node", "0a000001.addr.dc1"]
    for name in [*(f"{name}.quorate" for name in names), "1.0.0.10.in-addr.arpa"]:
        labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
        edns = struct.pack(">xHHIH", 41, 1232, 0, 0)
        # The types are A, PTR and SRV.
        for kind in (1, 12, 33):
            yield struct.pack(">6H", 1, 0, 1, 0, 0, 1) + labels + struct.pack(">xHH", kind, 1) + edns


def consul_requests():
    for route in re.findall(r'"(/v1/[^"]*)"', (ROOT / "src/agent/consul/routes.rs").read_text()):
        subject = "01234567-89ab-cdef-0123-7fffffffffff" if "session" in route else "web"
        path = route + subject if route.endswith("/") else route
        for query in ("", "?index=1&wait=1ms", "?tag=t&passing", "?keys&separator=/", "?cas=0", "?enable=1"):
            for method in ("GET", "PUT", "DELETE"):
                body = SESSION if "session" in route else CHECK if "check" in route else SERVICE
                yield f"{method} {path}{query}|X-Consul-Token: t|{json.dumps(body)}".encode()


SEEDS = {
    "peer": [*golden("net/*"), *golden("cp/protocol-*"), *golden("cp/step-*")],
    "gossip": [*golden("ap/*"), b"NEXT".join(golden("ap/protocol-3"))],
    "backup": [*golden("cp/snapshot-*"), *files("tests/data/golden/cp/*.backup")],
    "dns": dns_queries(),
    "consul": consul_requests(),
    "definitions": [json.dumps({"service": SERVICE, "checks": [CHECK], "node_name": "n"}).encode()],
    "history": files("tests/data/corpus/*/*"),
    "scenario": files("examples/scenarios/*.toml"),
}
for target, inputs in SEEDS.items():
    directory = Path(sys.argv[1], target)
    directory.mkdir(parents=True, exist_ok=True)
    for number, content in enumerate(inputs):
        (directory / f"seed-{number}").write_bytes(content)
