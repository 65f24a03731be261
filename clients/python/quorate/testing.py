"""Helps to test an application: doubles for a unit test, and a server for an integration test.

A double is a real `Leader`, `Permit` or `Shard` whose lease never expires. It stays valid until the
test passes it to `lose` or `ask_to_yield`. Its requests raise `RuntimeError`.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn, TypeVar

from .client import Client
from .entries import Entry, Meta, copy_meta, entry_path
from .errors import Error
from .leases import losses, writes
from .leases.bindings import Binding
from .leases.lease import Lease
from .leases.renewer import Renewer
from .leases.requests import Created
from .leases.state import LeaseState
from .leases.validity import Validity
from .recipes.election import Leader
from .recipes.semaphore import Permit
from .recipes.shards.handlers import Shard
from .session import Session
from .transport.endpoints import Endpoints

__all__ = ["ask_to_yield", "leader", "lose", "permit", "server", "shard"]

AnyLease = TypeVar("AnyLease", bound=Lease)
#: The seconds in which a server has to start.
START_TIMEOUT = 60.0


def leader(
    name: str = "name", owner: str = "owner", *, token: int = 1, meta: Meta | None = None
) -> Leader:
    """Returns a double of what `Client.election` acquires."""
    held = _without_server(Leader)
    held._binding = _bind(held, name, owner, token, meta)
    return held


def permit(name: str = "name", *, limit: int = 1, token: int = 1) -> Permit:
    """Returns a double of what `Client.semaphore` acquires. Only a limit of 1 gives it a guard."""
    held = _without_server(Permit)
    held.token = token
    if limit == 1:
        _bind(held, name, "owner", token, {"limit": 1})
    return held


def shard(index: int = 0, *, pool: str = "pool", token: int = 1) -> Shard:
    """Returns a double of what a handler of `Client.shards` gets."""
    lease = leader(f"{pool}/shards/{index}", token=token)
    held = Shard(index, token, _name=lease.entry.name, _lease=lease)
    lease._state.listen(lambda _: held.stop(), is_early=True)
    return held


def lose(double: Lease | Shard) -> None:
    """Lets the lease of a double expire, so that it is neither `valid` nor `owned`."""
    _state_of(double).abandon(losses.expired())


def ask_to_yield(double: Lease | Shard) -> None:
    """Begins an orderly stop: the double is no longer `valid`, but `owned` until `lose`."""
    _state_of(double).begin_yield()


@contextlib.contextmanager
def server(program: str = "quorate") -> Iterator[str]:
    """Runs a new cluster of one server on free local ports, and yields its URL once it serves."""
    if not shutil.which(program):
        raise FileNotFoundError(f"{program!r} is not installed: pass the path of `quorate`")
    # The settings of a real cluster must not reach this one.
    variables = {key: value for key, value in os.environ.items() if not key.startswith("QUORATE_")}

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-")))
        http = stack.enter_context(_free_address())
        peer = stack.enter_context(_free_address())
        command = [program, "serve", "--name=test", f"--data={directory / 'data'}"]
        command += [f"--http={http}", f"--peer={peer}", f"--seeds={peer}"]
        command += ["--bootstrap-expect=1", "--found-after-ms=0", "--exit-with-stdin"]

        log = directory / "log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=variables
            )
        stack.enter_context(process)
        stack.callback(process.kill)

        deadline = time.monotonic() + START_TIMEOUT
        while not _serves(f"http://{http}"):
            if process.poll() is not None or time.monotonic() >= deadline:
                raise RuntimeError(f"the server has not started: {log.read_text(errors='replace')}")
            time.sleep(0.02)
        yield f"http://{http}"


@contextlib.contextmanager
def _free_address() -> Iterator[str]:
    """Yields a local address that is not in use."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        # Only on Linux can a server listen on a port that stays reserved against other tests.
        if sys.platform != "linux":
            holder.close()
        yield address


def _serves(url: str) -> bool:
    with Client(url) as client, contextlib.suppress(Error):
        client.whereis("ready")
        return True
    return False


class _Offline(Session):
    """The client of a double."""

    def call_steps(self, *_: object, **__: object) -> NoReturn:
        raise RuntimeError("a test double has no server: use quorate.testing.server()")


class _State(LeaseState):
    """The state of a double, which the renewer does not know."""

    def __init__(self) -> None:
        super().__init__(_Offline(Endpoints([]), "cp", timeout=2.0), Renewer(), ttl=10.0)
        self.id = "double"
        self.validity = Validity(sent=0, expires_in=math.inf)
        self.add_epoch(Created(self.id, sent=0, expires_in=math.inf, incarnation=0))
        self.is_revoked = True
        self.logs_loss = False


def _without_server(kind: type[AnyLease]) -> AnyLease:
    held = object.__new__(kind)
    held._adopt(_State())
    return held


def _bind(held: Lease, name: str, owner: str, token: int, meta: Meta | None) -> Binding:
    since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    entry = Entry(name, owner, "", "", copy_meta(meta), held.id, token, since, str(token))
    binding = Binding(entry_path(entry), {}, entry, is_required=True)
    writes.record(held._state, held.id, binding)
    return binding


def _state_of(double: Lease | Shard) -> LeaseState:
    lease = double._lease if isinstance(double, Shard) else double
    if not lease or not isinstance(lease._state, _State):
        raise TypeError(f"{double!r} is not a double from quorate.testing")
    return lease._state
