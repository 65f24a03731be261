"""The workloads that read all names under a prefix. Each function measures one round of one client.

A call is repeated on a client that is already connected, and its figure is the mean milliseconds.
"""

import functools
import itertools
import json
import subprocess
import time
from typing import NamedTuple

from calls import in_turn
from harness import program
from systems import Systems, post

#: The minimum length of a round, and of its warm-up.
SECONDS = 0.3
#: Quorate postpones a snapshot by up to 10 s, and checks once a second.
SNAPSHOT_SECONDS = 11
OWNER = "10.0.0.5:8080"


class Listed(NamedTuple):
    """The names under one prefix."""

    length: int
    value_bytes: int = 0

    @property
    def prefix(self) -> str:
        return "large/" if self.value_bytes else f"{self.length}/"

    def __str__(self) -> str:
        values = f" with {self.value_bytes // 1000} KB each" if self.value_bytes else ""
        return f"{self.length:,} names{values}"


def write(systems: Systems, system: str, listed: Listed) -> None:
    """Writes the names to one system. A value of etcd has the owner and the metadata."""
    meta = {"meta": {"data": "x" * listed.value_bytes}} if listed.value_bytes else {}
    value = OWNER + "".join(map(json.dumps, meta.values()))
    with systems.etcd.client() as etcd:
        # A transaction of etcd has at most 128 operations.
        for first in range(0, listed.length, 125):
            numbers = range(first, min(first + 125, listed.length))
            names = [f"{listed.prefix}{number}" for number in numbers]
            if system == "etcd":
                etcd.transaction([], [etcd.transactions.put(name, value) for name in names], [])
            else:
                commands = [{"register": {"name": name, "owner": OWNER, **meta}} for name in names]
                post(f"{systems.quorate.url}/v1/cp/batch?timeout_ms=30000", {"commands": commands})


@functools.cache
def fill(systems: Systems, lists: tuple[Listed, ...]) -> None:
    for system, listed in itertools.product(("etcd", "quorate"), lists):
        write(systems, system, listed)

    # Large transactions grow a buffer that some versions of etcd then copy for every request.
    systems.etcd.restart()
    time.sleep(SNAPSHOT_SECONDS)


# Python


def list_quorate(systems: Systems, listed: Listed) -> float:
    with systems.quorate.client() as client:
        return in_turn(lambda: len(list(client.names(listed.prefix))) == listed.length, SECONDS)


def list_etcd(systems: Systems, listed: Listed) -> float:
    with systems.etcd.client() as client:
        return in_turn(
            lambda: len(list(client.get_prefix(listed.prefix))) == listed.length, SECONDS
        )


def use_quorate(systems: Systems, listed: Listed) -> float:
    """Also uses each entry, because the client parses most of its fields only on demand."""

    def read() -> bool:
        entries = client.names(listed.prefix)
        return len([(it.name, it.owner, it.token, it.meta) for it in entries]) == listed.length

    with systems.quorate.client() as client:
        return in_turn(read, SECONDS)


def use_etcd(systems: Systems, listed: Listed) -> float:
    def read() -> bool:
        entries = []
        for value, about in client.get_prefix(listed.prefix):
            text = value.decode()
            meta = json.loads(text[len(OWNER) :]) if listed.value_bytes else {}
            entries.append((about.key.decode(), text[: len(OWNER)], about.create_revision, meta))
        return len(entries) == listed.length

    with systems.etcd.client() as client:
        return in_turn(read, SECONDS)


def copy_quorate(systems: Systems, listed: Listed) -> float:
    def load() -> bool:
        with client.view(name_prefixes=[listed.prefix]) as view:
            return len(view.next()) == listed.length

    with systems.quorate.client() as client:
        return in_turn(load, SECONDS)


def copy_etcd(systems: Systems, listed: Listed) -> float:
    """etcd's clients have no local copy, so this reads a dictionary, and watches from there."""

    def load() -> bool:
        response = client.get_prefix_response(listed.prefix)
        entries = {each.key: each for each in response.kvs}
        start = response.header.revision + 1
        watch = client.add_watch_prefix_callback(listed.prefix, id, start_revision=start)
        client.cancel_watch(watch)
        return len(entries) == listed.length

    with systems.etcd.client() as client:
        return in_turn(load, SECONDS)


# Go


def in_go(workload: str, system: str, systems: Systems, listed: Listed) -> float:
    # etcd's client would take turns among several endpoints.
    urls = systems.quorate.urls if system == "quorate" else [systems.etcd.url]
    flags = [f"-system={system}", f"-endpoints={','.join(urls)}", f"-workload={workload}"]
    flags += [f"-listed={listed.prefix}", f"-count={listed.length}", f"-length={SECONDS}s"]
    return float(systems.box.run(systems.go_program, *flags).stdout)


# The command line


def print_list(listed: Listed, name: str, *arguments: str) -> float:
    command = [program(name), *arguments]
    output = subprocess.check_output(command)
    assert output.count(listed.prefix.encode()) == listed.length, "the output lacks names"
    assert len(output) > listed.length * listed.value_bytes, "the output lacks values"
    return in_turn(lambda: subprocess.call(command, stdout=subprocess.DEVNULL) == 0, SECONDS)


def print_quorate(systems: Systems, listed: Listed) -> float:
    flags = ["--mode=cp", f"--endpoints={systems.quorate.url}"]
    return print_list(listed, "quorate", "names", f"--prefix={listed.prefix}", *flags)


def print_etcd(systems: Systems, listed: Listed) -> float:
    flags = [f"--endpoints={systems.etcd.url}"]
    return print_list(listed, "etcdctl", "get", "--prefix", listed.prefix, *flags)


def delete(systems: Systems, system: str, listed: Listed) -> float:
    """Writes the names again, and times one command that deletes them."""
    write(systems, system, listed)
    if system == "etcd":
        command = ["etcdctl", "del", "--prefix", listed.prefix, f"--endpoints={systems.etcd.url}"]
    else:
        command = ["quorate", "unregister", f"--prefix={listed.prefix}", "--mode=cp"]
        command += [f"--endpoints={systems.quorate.url}"]

    began = time.perf_counter()
    output = systems.box.run(*command).stdout
    took = time.perf_counter() - began
    assert str(listed.length) in output.replace(",", "").split(), output
    return 1000 * took
