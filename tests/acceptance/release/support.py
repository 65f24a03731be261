"""Helpers for the release tests: artifacts, commands, and a workload with leases in both modes."""

import contextlib
import itertools
import os
import platform
import re
import subprocess
import threading
import time
from pathlib import Path

import quorate
from harness import ROOT


def release_file(pattern):
    (found,) = Path(os.environ["QUORATE_RELEASE"]).glob(pattern)
    return found


SYSTEM = {"Linux": "linux", "Darwin": "macos"}[platform.system()]
ARCHITECTURE = platform.machine().replace("arm64", "aarch64")
RELEASE = Path(os.environ["QUORATE_RELEASE"])
PROGRAM = RELEASE if RELEASE.is_file() else release_file(f"quorate-*-{SYSTEM}-{ARCHITECTURE}")


def run(*command, check=True, **options):
    """Runs a command to completion, and returns its combined stdout and stderr."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run([str(part) for part in command], **output, **options)
    assert not check or done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout}"
    return done.stdout


def documented_commands(page, heading):
    """Returns the shell blocks in the section of a page whose heading begins with this text."""
    section = (ROOT / "docs/operations" / page).read_text().split(f"\n## {heading}")[1].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def upgrade_commands(containing):
    """Returns the first shell block of the page on upgrades that contains this text."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/operations/upgrades.md").read_text(), re.DOTALL)
    return next(block for block in blocks if containing in block)


def until(what, condition, seconds=90):
    """Returns the first true result of the condition. An error counts as "not yet"."""
    deadline, last = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except (AssertionError, OSError, quorate.Error) as error:
            last = error
        time.sleep(0.3)
    raise AssertionError(f"timed out waiting until {what}: {last}")


class Load:
    """Holds a leased name in each mode, and keeps registering other names without a lease.

    `endpoints` maps each mode to its servers, and each mode has `writers` threads. `access` is passed to the clients.
    """

    def __init__(self, endpoints, ttl, writers=1, **access):
        self.clients = {
            mode: quorate.Client(urls, mode=mode, **access) for mode, urls in endpoints.items()
        }
        self.leases = {mode: client.lease(ttl) for mode, client in self.clients.items()}
        self.held = {mode: lease.register("held", "me") for mode, lease in self.leases.items()}
        self.acknowledged = {mode: set() for mode in self.clients}
        self.failures = []
        self._stop = threading.Event()
        self._numbers = itertools.count()
        modes = list(self.clients) * writers
        self._writers = [threading.Thread(target=self._write, args=[mode], daemon=True) for mode in modes]
        for writer in self._writers:
            writer.start()

    def _write(self, mode):
        for number in self._numbers:
            if self._stop.wait(0.05):
                return
            try:
                self.clients[mode].register(f"written/{number}", "me")
                self.acknowledged[mode].add(f"written/{number}")
            except quorate.Error as error:
                self.failures.append(error)

    def wait_for_writes(self):
        for mode, names in self.acknowledged.items():
            wanted = len(names) + 10
            until(f"{mode} accepts writes", lambda: len(names) >= wanted)

    @contextlib.contextmanager
    def excusing_latest_ap_writes(self):
        """Wraps a crash, which may lose the `ap` writes that no peer has received yet (protocol A8).

        A write that is a second older than the crash must survive it.
        """
        names = self.acknowledged["ap"]
        replicated = set(names)
        time.sleep(1)
        yield
        # The writers may not have read the dead server's last responses yet.
        wanted = len(names) + 10
        until("ap accepts writes", lambda: len(names) >= wanted)
        names.intersection_update(replicated)

    def check_written(self, mode):
        """Fails unless the registry has every name that it has acknowledged so far."""
        wanted = set(self.acknowledged[mode])
        client = self.clients[mode]

        def lacking():
            return wanted - {entry.name for entry in client.names()}

        if mode == "cp":
            assert until("cp responds", lambda: [lacking()]) == [set()]
        else:
            until("ap has all names", lambda: not lacking(), seconds=10)

    def check_held(self, mode):
        """Fails unless the holder still owns its name, with the same fencing token."""
        assert self.leases[mode].lost is None, self.leases[mode].lost
        entry = until(f"{mode} shows the holder", lambda: self.clients[mode].whereis("held"))
        assert entry.token == self.held[mode].token, (entry, self.held[mode])

    def check(self):
        self.wait_for_writes()
        for mode in self.clients:
            self.check_written(mode)
            self.check_held(mode)

    def stop(self):
        self._stop.set()
        for writer in self._writers:
            writer.join()
        counts = {mode: len(names) for mode, names in self.acknowledged.items()}
        print(f"acknowledged: {counts}; failed requests: {len(self.failures)}", *self.failures[:3], sep="\n", flush=True)
