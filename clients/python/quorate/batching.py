"""Sends several calls in one request: a lookup of several names, and concurrent calls of asyncio.

An awaited call is sent *alone*, as a request of its own, unless two requests of its kind are in
flight. Otherwise it joins the next batch, which is sent when one of those ends (protocol H13). So
no timer collects calls, and a lookup never joins a request that was sent before it began.

- Only calls with the same timeout share a request, which ends by the earliest of their deadlines.
- A write with guards is always sent alone, because they would apply to the whole batch.
- A shared request fails over like any other, so its calls have the outcome that they would have
  had alone. But if a server rejects it as a whole, which one call may have caused, each call is
  sent alone with the time that it has left.
- A call that is cancelled while it waits is never sent. A request is abandoned only when all of its
  calls are cancelled.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import time
from collections.abc import Mapping, Sequence
from typing import Any, Callable, NamedTuple, TypeVar, cast

from .encoding import encode
from .entries import Entry, name_path
from .errors import Error, Refused
from .runtime.steps import Steps
from .session import Session
from .transactions import read_success
from .transport.request import Request
from .transport.response import REJECTIONS_OF_ONE

T = TypeVar("T")
#: Maximum number of names that a server looks up in one request.
NAMES_MAX = 1000
#: Maximum number of calls in a batch, and of their bytes. A server treats more as bulk work, and
#: adds the path and an overhead to the bytes before it compares them with 2 KiB (protocol M7).
CALLS_MAX = 32
BYTES_MAX = 1920
#: The number of requests in flight at which further calls wait for a batch.
REQUESTS_MAX = 2
#: The longest wait for a batch, in seconds, so that a slow request holds up no other call.
WAIT_MAX = 0.005
#: A call with a shorter timeout, in seconds, cannot afford that wait.
TIMEOUT_MIN = 0.1
#: A batch of this many calls is worth a search for the leader.
BUSY_MIN = 8
#: The result of a call that has to be sent alone.
ALONE = object()


def _read_lookup(result: Mapping[str, Any], _revision: str) -> object:
    if result["status"] == 200:
        return Entry.read(result["entry"])
    # Another server may allow what this one forbids, and a single lookup asks all of them.
    return None if result["code"] == "not_found" else ALONE


def _read_write(result: Mapping[str, Any], revision: str) -> object:
    if result["status"] < 300:
        return read_success(result)

    detail = result.get("detail", "")
    rejection = Refused(result["code"], result["title"], detail, retryable=result["retryable"])
    rejection.current = Entry.read(result["current"]) if result.get("current") else None
    rejection.position = revision
    return rejection


class Kind:
    """Calls that can share a request."""

    def __init__(
        self, path: str, key: str, read_result: Callable[[Mapping[str, Any], str], object]
    ) -> None:
        self._path = path
        self._key = key
        self._read_result = read_result

    def send(self, client: Session, items: Sequence[object], timeout: float) -> Steps[list[Any]]:
        """Returns a value, a rejection or `ALONE` for each item."""

        def read(body: Mapping[str, Any]) -> list[object]:
            if len(body["results"]) != len(items):
                raise ValueError(f"{len(body['results'])} results for {len(items)} calls")
            return [self._read_result(result, body["revision"]) for result in body["results"]]

        request = Request("POST", self._path, {self._key: items})
        try:
            return (yield from client.call_steps(request, read, timeout)).get()
        except Error as error:
            codes = {cause.code for cause in (error, *error.others)}
            is_outage = error.retryable and codes.isdisjoint(REJECTIONS_OF_ONE)
            if is_outage or error.outcome == "unknown":
                raise
            return [ALONE] * len(items)


LOOKUPS = Kind("lookup", "names", _read_lookup)
# A deletion with a fencing token fails over, and must not lose that to a registration.
REGISTRATIONS = Kind("batch", "commands", _read_write)
DELETIONS = Kind("batch", "commands", _read_write)


def look_up_each(client: Session, names: list[str], timeout: float) -> Steps[list[Entry | None]]:
    """The steps of `Client.whereis_each`."""
    deadline = time.monotonic() + timeout
    paths = [name_path(name) for name in names]

    results: list[Any] = []
    for first in range(0, len(names), NAMES_MAX):
        part = names[first : first + NAMES_MAX]
        results += yield from LOOKUPS.send(client, part, deadline - time.monotonic())

    for index, path in enumerate(paths):
        if results[index] is ALONE:
            results[index] = yield from client.get_steps(path, deadline - time.monotonic())
    return results


class _Call(NamedTuple):
    item: object
    deadline: float
    #: Gets a value, an error or `ALONE`. It is cancelled together with the caller's task.
    result: asyncio.Future[Any]


class Batcher:
    """Combines the awaited calls of one client. Each loop touches only its own lanes."""

    def __init__(self) -> None:
        #: The lanes that have a request in flight, by their loop, kind and timeout.
        self._lanes: dict[tuple[asyncio.AbstractEventLoop, Kind, float], _Lane] = {}

    async def call(
        self,
        client: Session,
        kind: Kind,
        item: object,
        alone: Callable[[float], Steps[T]],
        timeout: float | None,
        writes: str | None = None,
    ) -> T:
        """Returns the result of a call. `item` is its form in a batch, and `alone` returns the
        steps of its own request for a timeout. `writes` identifies the entry that it changes."""
        timeout = client._limit(timeout)
        # In `ap`, a batch of writes would reserve no name (protocol A16).
        if (client.mode == "ap" and kind is not LOOKUPS) or timeout < TIMEOUT_MIN:
            return await client._run_async(alone(timeout))

        key = (asyncio.get_running_loop(), kind, timeout)
        lane = self._lanes.get(key)
        if not lane:
            lane = self._lanes[key] = _Lane(client, kind, functools.partial(self._lanes.pop, key))

        if lane.requests < REQUESTS_MAX:
            lane.requests += 1
            try:
                return await client._run_async(alone(timeout))
            finally:
                lane.finish_request()

        deadline = time.monotonic() + timeout
        size = len(encode(item)) + 1
        result = await lane.add(item, size, writes, deadline) if size <= BYTES_MAX / 2 else ALONE
        if result is ALONE:
            return await client._run_async(alone(deadline - time.monotonic()))
        if isinstance(result, Exception):
            # Each caller needs a traceback of its own.
            raise copy.copy(result)
        return cast(T, result)


class _Lane:
    """The next batch of one kind. Calls wait only while a request is in flight, and the lane ends
    as soon as none is."""

    def __init__(self, client: Session, kind: Kind, on_idle: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._client = client
        self._kind = kind
        self._on_idle = on_idle

        self.requests = 0
        #: An event loop keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[Any]] = set()

        #: The next batch, with its bytes and the entries that it writes.
        self._waiting: list[_Call] = []
        self._size = 0
        self._written: set[str] = set()
        #: Ends the wait of its oldest call.
        self._timer: asyncio.TimerHandle | None = None

    def add(
        self, item: object, size: int, writes: str | None, deadline: float
    ) -> asyncio.Future[Any]:
        # A rejection has the batch's revision, which must hide no later change of its entry.
        is_full = len(self._waiting) >= CALLS_MAX or self._size + size > BYTES_MAX
        if is_full or writes in self._written:
            self._send_waiting()

        if not self._waiting:
            self._timer = self._loop.call_later(WAIT_MAX, self._send_waiting)
        result = self._loop.create_future()
        self._waiting.append(_Call(item, deadline, result))
        self._size += size
        if writes:
            self._written.add(writes)
        return result

    def finish_request(self) -> None:
        self.requests -= 1
        # The garbage collector ends a lone call whose loop was closed.
        if self._waiting and not self._loop.is_closed():
            self._send_waiting()
        if not self.requests:
            self._on_idle()

    def _send_waiting(self) -> None:
        if self._timer:
            self._timer.cancel()
        calls = [call for call in self._waiting if not call.result.cancelled()]
        self._waiting = []
        self._size = 0
        self._written.clear()

        if len(calls) == 1:
            calls[0].result.set_result(ALONE)
        elif calls:
            self._start(calls)
        if len(calls) >= BUSY_MIN and self._client.mode == "cp":
            self._client.endpoints.look_for_leader()

    def _start(self, calls: list[_Call]) -> None:
        task = self._loop.create_task(self._send(calls))
        self.requests += 1
        self._tasks.add(task)
        task.add_done_callback(functools.partial(self._finish_task, calls))

        wanted = len(calls)

        def abandon_if_unwanted(result: asyncio.Future[Any]) -> None:
            nonlocal wanted
            wanted -= result.cancelled()
            if not wanted:
                task.cancel()

        for call in calls:
            call.result.add_done_callback(abandon_if_unwanted)

    async def _send(self, calls: list[_Call]) -> None:
        items = [call.item for call in calls]
        steps = self._kind.send(self._client, items, calls[0].deadline - time.monotonic())
        results = await self._client._run_async(steps)
        for call, result in zip(calls, results):
            if not call.result.cancelled():
                call.result.set_result(result)

    def _finish_task(self, calls: list[_Call], task: asyncio.Task[None]) -> None:
        """Runs after the callers have resumed, so that their next calls share the next request."""
        self._tasks.remove(task)
        error = None if task.cancelled() else task.exception()
        for call in calls:
            if call.result.done():
                continue
            if error:
                call.result.set_result(error)
            else:
                call.result.cancel()
        self.finish_request()
