"""Runs a process under callgrind, and reads how many instructions and allocations it has used."""

import ctypes
import errno
import os
import re
import signal
import struct
import subprocess
import time
from dataclasses import dataclass

from harness import Process

# The functions of mimalloc that Rust calls. Growing a block counts as an allocation.
ALLOCATOR = re.compile(r"mi_(malloc|zalloc|realloc)(_aligned)?")
DUMP_SECONDS_MAX = 60
# Valgrind counts `rep stosb` and `rep movsb` once for each byte, so that one large memset would
# outweigh a whole request. With these thresholds, glibc uses vector instructions instead.
GLIBC_TUNABLES = f"glibc.cpu.x86_rep_stosb_threshold={2**30}:glibc.cpu.x86_rep_movsb_threshold={2**30}"

# Constants of Linux on x86-64.
SYS_PRCTL = 157
PR_SET_PDEATHSIG = 1
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
PR_GET_AUXV = 0x41555856
SECCOMP_MODE_FILTER = 2
SECCOMP_RET_ERRNO = 0x00050000
SECCOMP_RET_ALLOW = 0x7FFF0000
BPF_LOAD = 0x20
BPF_JUMP_IF_EQUAL = 0x15
BPF_RETURN = 0x06


@dataclass(frozen=True)
class Cost:
    instructions: float = 0
    allocations: float = 0

    def __add__(self, other):
        return Cost(self.instructions + other.instructions, self.allocations + other.allocations)

    def __sub__(self, other):
        return self + other * -1

    def __mul__(self, factor):
        return Cost(self.instructions * factor, self.allocations * factor)

    def __truediv__(self, divisor):
        return self * (1 / divisor)


def prctl(option, first, second=None):
    if ctypes.CDLL(None, use_errno=True).prctl(option, ctypes.c_ulong(first), second, None, None):
        raise OSError(ctypes.get_errno(), "prctl failed")


def reject_get_auxv():
    """Makes PR_GET_AUXV fail, as it does before Linux 6.4.

    Valgrind unmaps the vDSO, but this system call still returns its address, and rustix crashes
    there. If the call fails, rustix reads /proc/self/auxv, which valgrind emulates.
    """
    rules = [
        (BPF_LOAD, 0, 0, 0),  # the number of the system call
        (BPF_JUMP_IF_EQUAL, 0, 3, SYS_PRCTL),
        (BPF_LOAD, 0, 0, 16),  # its first argument
        (BPF_JUMP_IF_EQUAL, 0, 1, PR_GET_AUXV),
        (BPF_RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EINVAL),
        (BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HP", len(rules), ctypes.addressof(code)))


def prepare_child():
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    reject_get_auxv()


def read_cost(profile):
    """Returns the totals of a profile in callgrind's format."""
    text = profile.read_text()
    allocations = 0
    for function in text.split("\nfn=")[1:]:
        if function.startswith(("mi_", "_mi_")):
            continue
        calls = re.findall(r"\ncfn=(mi_\w+).*\ncalls=(\d+)", function)
        allocations += sum(int(count) for callee, count in calls if ALLOCATOR.fullmatch(callee))
    return Cost(int(text.rsplit("\ntotals:", 1)[1]), allocations)


def copy_profile(profile, destination):
    # A call that began before the last dump has the count 0, and callgrind_annotate would attribute
    # its cost to the calling function.
    destination.write_text(profile.read_text().replace("\ncalls=0 ", "\ncalls=1 "))


class ProfiledProcess(Process):
    """A process under callgrind, with a directory for its log and its profiles."""

    def __init__(self, box, name, command):
        directory = box.dir / name
        directory.mkdir()
        self.directory = directory
        self.vgdb_prefix = f"--vgdb-prefix={directory}/vgdb"
        self.dumps = 0
        self.dumped_at = time.monotonic()

        valgrind = ["valgrind", "--tool=callgrind", "--callgrind-out-file=profile", "--compress-strings=no"]
        # With several workers, the cost of stealing tasks would depend on the machine and its load.
        environment = {"PATH": os.environ["PATH"], "TOKIO_WORKER_THREADS": "1", "GLIBC_TUNABLES": GLIBC_TUNABLES}
        command = [*valgrind, "--fair-sched=yes", self.vgdb_prefix, *command]
        super().__init__(command, directory / "log", cwd=directory, env=environment, preexec_fn=prepare_child)
        box.callback(self.kill)

    def dump(self):
        """Writes a profile of the work since the last dump. Returns its path and its duration."""
        command = ["vgdb", self.vgdb_prefix, "--max-invoke-ms=10", f"--pid={self.pid}", "dump"]
        subprocess.run(command, check=True, capture_output=True, timeout=DUMP_SECONDS_MAX)
        self.dumps += 1

        began = self.dumped_at
        self.dumped_at = time.monotonic()
        return self.directory / f"profile.{self.dumps}", self.dumped_at - began
