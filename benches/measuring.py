"""The helpers that the benchmarks in Python share. They need tests/helpers/python in `sys.path`."""

import os
import resource
import subprocess
import sys
import time
from pathlib import Path

from harness import ROOT, Sandbox, http, until


def log(line):
    print(line, file=sys.stderr, flush=True)


def cpu_seconds(processes):
    """Returns the CPU time so far. The clock's id is that of clock_getcpuclockid(3)."""
    return sum(time.clock_gettime(~process.pid << 3 | 2) for process in processes)


def resident_bytes(processes):
    pages = (int(Path(f"/proc/{process.pid}/statm").read_text().split()[1]) for process in processes)
    return sum(pages) * resource.getpagesize()


def put(url, body=None):
    response = http(url, "PUT", body)
    assert response.status < 300, response


def format_figure(figure):
    if figure is None:
        return "not measured"
    return f"{figure:,.0f}" if isinstance(figure, int) or abs(figure) >= 100 else f"{figure:.1f}"


def print_table(title, columns):
    """Prints columns, each a dictionary from the names of the rows to figures."""
    rows = [[title, *columns], ["---", *["--:"] * len(columns)]]
    for row in next(iter(columns.values())):
        figures = (column[row] for column in columns.values())
        rows.append([row, *map(format_figure, figures)])
    print("", *(f"| {' | '.join(row)} |" for row in rows), "", sep="\n", flush=True)


def start_lock(box, cluster, name):
    """Returns a `quorate lock` that holds its name. It exits if it loses the name."""
    endpoints = ",".join(cluster.urls)
    lock = box.start("quorate", "lock", "--endpoints", endpoints, name, "--", "sleep", "infinity")
    until(f"{name} is held", lambda: http(f"{cluster.url(1)}/v1/cp/names/{name}").status == 200)
    return lock


def restart(box, cluster, node):
    """Restarts a server as the documentation describes."""
    question = ["cluster", "can-stop", node, "--endpoints", ",".join(cluster.urls)]
    until("can-stop", lambda: box.run("quorate", *question, check=False).returncode == 0, period=1)
    cluster.processes.pop(node).stop()
    cluster.start(node)


def output_of(script: Path) -> str:
    return subprocess.run([script], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def build_go_program(box: Sandbox) -> str:
    """Returns the path of go/main.go's program. Debian ships Go libraries for a GOPATH."""
    source = ROOT / "benches/go"
    (box.dir / "src").mkdir()
    (box.dir / "src/quorate").symlink_to(ROOT / "clients/go")
    gopath = f"{box.dir}:{output_of(source / 'fetch-etcd-client')}"
    env = {**os.environ, "GO111MODULE": "off", "GOPATH": gopath}
    program = str(box.dir / "measure")
    for command in (["build", "-o", program], ["vet"]):
        subprocess.run(["go", *command, source / "main.go"], env=env, check=True)
    return program
