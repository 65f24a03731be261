"""Runs Patroni with two PostgreSQL servers through a network partition: once on cp, and once on ap."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import picture
from harness import ROOT, Sandbox
from sites import Sites, Span, postgres_programs, spans

SECONDS_BEFORE_CUT = 5
PARTITION_SECONDS = 45
SILENT_SECONDS_MAX = 10


@dataclass
class Outcome:
    """The result of one run. Times are seconds since the partition began, and dictionaries are keyed by database."""

    mode: str
    healed: float
    ended: float
    primary: dict[str, list[Span]]
    two_primaries: list[Span]
    lost: dict[str, list[Span]]
    lost_rows: int
    committed_rows: int

    def verdict(self):
        seconds = sum(span.end - span.start for span in self.two_primaries)
        primaries = f"two primaries for {seconds:.0f} s" if self.two_primaries else "never two primaries"
        return f"{primaries}, {self.lost_rows} of {self.committed_rows} committed rows lost"


class Progress:
    """Prints each step, and which database commits rows: on each change, or else every ten seconds."""

    def __init__(self, box):
        self.sites = self.partitioned_at = None
        self._said_at = time.monotonic()
        self._stops = threading.Event()
        self._thread = threading.Thread(target=self._report, daemon=True)
        self._thread.start()
        box.callback(self.stop)

    def say(self, line):
        self._said_at = time.monotonic()
        when = f"{self._said_at - self.partitioned_at:3.0f} s" if self.partitioned_at else ""
        print(f"  {when:5}  {line}\n", end="", flush=True)

    def stop(self):
        self._stops.set()
        self._thread.join()

    def _state(self):
        if self.sites is None:
            return "starting"
        names = [database.name for database, writer in self.sites.writers.items() if writer.is_committing()]
        if len(names) == 2:
            return "BOTH a and b commit rows"
        return f"{names[0]} commits rows" if names else "no database commits rows"

    def _report(self):
        before = self._state()
        while not self._stops.wait(0.1):
            state = self._state()
            if state != before:
                self.say(state)
            elif time.monotonic() - self._said_at > SILENT_SECONDS_MAX:
                self.say(f"still: {state}")
            before = state


def run(box, mode, settings):
    progress = Progress(box)
    sites = progress.sites = Sites(box, mode, settings, progress.say)
    time.sleep(SECONDS_BEFORE_CUT)

    partitioned_at = progress.partitioned_at = time.monotonic()
    sites.partition()
    progress.say("PARTITIONED: a and server 1 are on one side, b and servers 2 and 3 on the other")
    time.sleep(PARTITION_SECONDS)
    sites.heal()
    healed = time.monotonic() - partitioned_at
    progress.say("HEALED: waiting until one database follows the other")
    primary = sites.until_one_primary()
    sites.until_commits(primary)
    progress.stop()
    progress.say(f"{primary.name} is primary, and the other follows it")
    lost = sites.lost(primary)

    def since_partition(times):
        return [Span(start - partitioned_at, end - partitioned_at) for start, end in times]

    writers = sites.writers.items()
    return Outcome(
        mode=mode,
        healed=healed,
        ended=time.monotonic() - partitioned_at,
        primary={each.name: since_partition(spans(writer.writes)) for each, writer in writers},
        two_primaries=since_partition(sites.two_primaries()),
        lost={each.name: since_partition(spans(writer.writes, lost[each].__contains__)) for each, writer in writers},
        lost_rows=sum(map(len, lost.values())),
        committed_rows=sum(len(writer.committed()) for _, writer in writers),
    )


def summary(outcome):
    lines = [f"{outcome.mode}: {outcome.verdict()}"]
    for name, times in outcome.primary.items():
        when = " and ".join(f"from {start:.0f} s to {end:.0f} s" for start, end in times)
        lines.append(f"    {name} was primary {when}" if times else f"    {name} was never primary")
    return "\n".join(lines)


def quorate_program():
    """Returns the path of the program `quorate`, and builds it if need be."""
    if "QUORATE_PROGRAM" in os.environ:
        return Path(os.environ["QUORATE_PROGRAM"]).resolve()
    print("Building Quorate, unless it is built already. The first build takes minutes.", flush=True)
    if not shutil.which("cargo") or subprocess.run(["cargo", "build"], cwd=ROOT).returncode:
        sys.exit("Cannot build Quorate. Install Rust, or set QUORATE_PROGRAM to the program `quorate`.")
    return ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/quorate"


def main():
    parser = argparse.ArgumentParser(prog="examples/patroni/run", description=__doc__)
    parser.add_argument("--mode", choices=["cp", "ap"], help="run only this mode")
    parser.add_argument("--synchronous", action="store_true", help="turn Patroni's synchronous_mode on")
    parser.add_argument("--picture", type=Path, metavar="FILE.svg", help="also draw the result")
    flags = parser.parse_args()
    postgres_programs()
    os.environ["QUORATE_PROGRAM"] = str(quorate_program())
    # The servers have their own process groups, so only the sandbox can stop them.
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda number, _: sys.exit(128 + number))

    outcomes = []
    for mode in [flags.mode] if flags.mode else ["cp", "ap"]:
        print(f"\nPatroni on {mode}. This takes about a minute and a half.", flush=True)
        with Sandbox() as box:
            try:
                outcomes.append(run(box, mode, {"synchronous_mode": flags.synchronous}))
            except AssertionError as error:
                sys.exit(f"{box.logs()}\n\nThe run failed: {error}. The end of each log is above.")

    print(f"\nThe partition began at 0 s and lasted {PARTITION_SECONDS} s.", *map(summary, outcomes), sep="\n")
    if not flags.synchronous:
        print("Replication was asynchronous, so even cp loses the rows that database a commits after the")
        print("partition begins and before it steps down. To keep those rows, run with --synchronous.")
    if flags.picture:
        flags.picture.write_text(picture.draw(outcomes, -SECONDS_BEFORE_CUT))
        print(f"The picture is {flags.picture}")


if __name__ == "__main__":
    main()
