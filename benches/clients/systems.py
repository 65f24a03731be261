"""Starts three servers of each system when a row first needs them, and connects their clients."""

import asyncio
import contextlib
import functools
import json
import sys
import threading
import traceback
from collections.abc import Coroutine
from functools import cached_property
from typing import Any, NamedTuple, TypeVar

import aetcd.rpc

# The generated code of python-etcd3 is too old for protobuf's fast implementation.
sys.modules["etcd3.etcdrpc"] = aetcd.rpc

import etcd3  # noqa: E402
import quorate  # noqa: E402
import servers  # noqa: E402
from harness import ROOT, Agent, Sandbox, http, until  # noqa: E402
from kazoo.client import KazooClient  # noqa: E402
from measuring import build_go_program  # noqa: E402

T = TypeVar("T")
HOST: str = servers.HOST
#: Thousands of waiters must fit, whatever the machine's memory.
LARGE_BUDGET = "--memory=8GiB"
#: The round trip of a delayed connection, in seconds.
ROUND_TRIP = 0.1


def report_thread_error(error: threading.ExceptHookArgs) -> None:
    """Omits the error with which python-etcd3's thread for watches ends when its client closes."""
    is_watcher = error.thread and error.thread.name.startswith("etcd3_watch")
    if not (is_watcher and error.exc_type is ValueError):
        traceback.print_exception(error.exc_value)


class Connection(NamedTuple):
    """An HTTP connection for asyncio. A library would cost more than the servers do."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def open(cls, port: int) -> "Connection":
        return cls(*await asyncio.open_connection(HOST, port))

    async def send(self, method: str, path: str, body: object, headers: str = "") -> bytes:
        """Sends a request that has to succeed, and returns the response's body."""
        text = "" if body is None else json.dumps(body)
        head = f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {len(text)}\r\n"
        self.writer.write(f"{head}{headers}\r\n{text}".encode())

        head_of_response = (await self.reader.readuntil(b"\r\n\r\n")).lower()
        assert head_of_response.startswith(b"http/1.1 20"), head_of_response
        length = int(head_of_response.split(b"content-length:")[1].split()[0])
        return await self.reader.readexactly(length)


class Delays:
    """Proxies that add `ROUND_TRIP` to a connection. They share one thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._servers: list[asyncio.Server] = []
        self._tasks: set[object] = set()

    def to(self, port: int) -> int:
        """Returns the port of a new proxy."""
        start = asyncio.start_server(functools.partial(self._connect, port), HOST, 0)
        self._servers.append(asyncio.run_coroutine_threadsafe(start, self._loop).result())
        return int(self._servers[-1].sockets[0].getsockname()[1])

    async def _connect(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._tasks.add(asyncio.current_task())
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, port)
        except OSError:
            writer.close()
            return
        await asyncio.gather(self._relay(reader, far_writer), self._relay(far_reader, writer))

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def write(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                self._loop.call_later(ROUND_TRIP / 2, write, data)
        self._loop.call_later(ROUND_TRIP / 2, writer.close)


class Quorate(servers.Quorate):  # type: ignore[misc]
    def client(self) -> Any:
        return quorate.Client(self.urls, timeout=10)


class Etcd(servers.Etcd):  # type: ignore[misc]
    def client(self, port: int | None = None) -> Any:
        # Without the second option, all clients of a process would share one connection.
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        return etcd3.client(HOST, port or self.port, grpc_options=options)


class ZooKeeper(servers.ZooKeeper):  # type: ignore[misc]
    def client(self) -> Any:
        client = KazooClient(f"{HOST}:{self.port}", timeout=30)
        client.start()
        return client


class Systems:
    """All systems of a run. Clients talk to the leader."""

    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.delays = Delays()
        self._loop = asyncio.new_event_loop()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in the one event loop that gRPC supports."""
        return self._loop.run_until_complete(coroutine)

    @cached_property
    def quorate(self) -> Quorate:
        return Quorate(self.box, LARGE_BUDGET)

    @cached_property
    def etcd(self) -> Etcd:
        return Etcd(self.box)

    @cached_property
    def zookeeper(self) -> ZooKeeper:
        return ZooKeeper(self.box)

    @cached_property
    def distant_quorate(self) -> Quorate:
        return Quorate(self.box, LARGE_BUDGET, route=self.delays.to)

    @cached_property
    def distant_etcd(self) -> Etcd:
        return Etcd(self.box, route=self.delays.to)

    @cached_property
    def agent(self) -> str:
        return str(Agent(self.box, "cp", self.quorate.urls).url)

    @cached_property
    def consul_agent(self) -> str:
        url: str = servers.Consul(self.box).start_agents(1)[0]
        # A session needs the health check of the agent's node.
        until("Consul", lambda: http(f"{url}/v1/session/create", "PUT").status == 200)
        return url

    @cached_property
    def go_program(self) -> str:
        return str(build_go_program(self.box))

    @cached_property
    def elixir_library(self) -> str:
        """The directory of the compiled Elixir client."""
        build = self.box.dir / "elixir"
        env = {"MIX_BUILD_PATH": str(build), "MIX_HOME": str(build), "LC_ALL": "C.UTF-8"}
        self.box.run("mix", "compile", cwd=ROOT / "clients/elixir", env=env)
        return str(build / "lib/quorate/ebin")


def post(url: str, body: object, method: str = "POST") -> Any:
    """Sends a request that has to succeed, and returns the response's JSON."""
    response = http(url, method, body)
    assert response.status < 300, response
    return json.loads(response.body)
