"""A stream of changes that fails over between servers."""

from __future__ import annotations

import json
import logging
import math
import os
import threading
import time
from collections import Counter, deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from .. import aio
from ..entries import Change, Entry, Event
from ..errors import Error
from ..runtime.background import log
from ..runtime.scheduling import PerProcess
from ..transport.agreement import Agreement
from ..transport.connection import QUIET_MAX, Endpoint, EventStream, Health, Request, TransportError
from ..transport.response import LOCAL_REJECTIONS, UNREADABLE, failure, problem

if TYPE_CHECKING:
    from ..client import Client

KINDS = ("state", "synced", "change", "progress", "stalled", "resync", "sure", "unsure")
#: How often a reader that waits for another reader checks whether to give up, in seconds.
TURN_PERIOD = 0.25


class Watch:
    """The events of some names and groups, in order. Iterate with `for` or `async for`.

    The watch fails over when its server is down, too slow or partitioned. In `cp`, it resumes where
    it stopped, and delivers every change exactly once. If changes were missed, it delivers
    `resync`, which always happens after a failover in `ap`. Discard your accumulated state at that
    point. With `initial`, the current state follows.

    An `ap` watch starts with `sure` or `unsure`, and reports when that changes. It fails over from
    an unsure server if another server is sure.

    The watch does not connect until you read the first event. Each event is delivered once, so a
    second loop continues where the first one was left or cancelled.
    """

    def __init__(
        self,
        client: Client,
        wanted: list[tuple[str, str]],
        initial: bool,
        position: str | None,
        grace: float = 0.0,
    ) -> None:
        #: An opaque string from which another watch can resume.
        self.position = position
        #: The position including the events that no reader has taken yet.
        self._received = position
        #: Whether the server is sure, according to the events so far. None in `cp`.
        self._is_sure: bool | None = None
        self._client = client
        self._wanted = wanted
        self._initial = initial
        self._has_state = not initial

        self._endpoint: Endpoint
        self._tries: Counter[Endpoint] = Counter()
        self._agreement = Agreement(client.endpoints)
        #: True if the next attempt to open the stream follows a timeout (protocol H10).
        self._needs_probes = False
        #: How long all servers may reject a watch that has been open. A holder's watch keeps trying
        #: for as long as its lease could (protocol H9).
        self._grace = grace
        #: When a unanimous rejection becomes final. None until one follows an open stream.
        self._give_up_at: float | None = -math.inf
        self._open_at = 0.0
        #: How long readers have waited in vain since a server last sent something, in seconds.
        self._silence = 0.0
        self._is_stalled = False
        self._is_stream_unsure = False
        self._is_closed = False
        self._stream: EventStream | None = None
        #: The events that no reader has taken yet, each with the position after it.
        self._events: deque[tuple[Event, str | None]] = deque()
        #: The thread of a cancelled task may still be reading when the next reader arrives.
        self._reading = PerProcess(threading.Lock)
        self._process = os.getpid()
        client._resources.get().add_watch(self)

    def __repr__(self) -> str:
        return f"<Watch {urlencode(self._wanted) or 'everything'}, position {self.position}>"

    def __iter__(self) -> Watch:
        return self

    def __aiter__(self) -> AsyncIterator[Event]:
        return aio.Reader(self._next_async)

    def __next__(self) -> Event:
        event = self.next()
        if not event:
            raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> Event | None:
        """Waits for the next event. Returns None after `timeout` seconds, or if the watch is
        closed."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            self._wait_for_event(deadline, aio.Stop())
            event = self._take()
            if event or self._is_closed or time.monotonic() >= deadline:
                return event

    async def _next_async(self) -> Event:
        # The thread leaves the event in the queue, so that a cancellation cannot lose it.
        stop = aio.Stop(aio.running_loop())
        try:
            while not self._is_closed:
                if event := self._take():
                    return event
                await aio.in_thread("watch", lambda: self._wait_for_event(math.inf, stop))
        finally:
            stop.set()
        raise StopAsyncIteration

    def _queue(self, event: Event) -> None:
        self._events.append((event, self._received))

    def _take(self) -> Event | None:
        if self._is_closed:
            return None
        try:
            event, self.position = self._events.popleft()
        except IndexError:
            return None
        return event

    def _wait_for_event(self, deadline: float, stop: aio.Stop) -> None:
        reading = self._reading.get()
        while not reading.acquire(timeout=min(max(deadline - time.monotonic(), 0), TURN_PERIOD)):
            if stop.wait() or time.monotonic() >= deadline:
                return
        try:
            if self._process != os.getpid():
                # A forked process must not read from its parent's connection.
                self._abandon_stream()
                self._process = os.getpid()
                self._client._resources.get().add_watch(self)
            self._receive(deadline, stop)
        finally:
            reading.release()

    def _receive(self, deadline: float, stop: aio.Stop) -> None:
        """Reads until an event is queued. It notices `stop` at the next heartbeat."""
        while not self._is_closed and not self._client._is_closed:
            now = time.monotonic()
            if self._events or now >= deadline or stop.wait():
                return

            if now < self._open_at:
                time.sleep(min(deadline, self._open_at) - now)
            else:
                self._read_or_open(deadline)

        # Another thread may have closed the watch while this one opened a stream.
        self.close()

    def _read_or_open(self, deadline: float) -> None:
        """Handles the next event of the stream, or opens a stream if there is none."""
        began = time.monotonic()
        stream = self._stream
        try:
            if stream:
                self._handle_event(*stream.read(deadline))
                self._leave_if_unsure(deadline)
            else:
                self._open(min(deadline, began + self._client.timeout))
        except TransportError as broken:
            self._abandon_stream()
            if self._is_closed:
                return

            if time.monotonic() < deadline:
                self._endpoint.close_idle()
                self._needs_probes = broken.code == "timed_out"
                self._handle_error(failure(Request("GET", ""), broken, self._endpoint.name))
                return

            # The reader's timeout has ended the attempt. Such attempts have to add up, or a reader
            # with short timeouts would never fail over, and never learn of an outage.
            if not stream:
                self._tries[self._endpoint] += 1
            self._silence += time.monotonic() - began
            if self._silence >= QUIET_MAX:
                self._stall("no server has sent anything within the reader's timeouts")

    def close(self) -> None:
        """Closes the watch. A thread that is waiting for an event gets None."""
        self._is_closed = True
        self._close_stream()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    async def __aenter__(self) -> Watch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def _open(self, deadline: float) -> None:
        """Opens the stream at the preferred server, resuming from `position` if possible."""
        if self._needs_probes and not self._agreement.is_pending():
            limit = (deadline - time.monotonic()) / 2
            self._client.endpoints.skip_silent(self._tries, limit, lambda: self._is_closed)
        self._needs_probes = False

        endpoint = self._endpoint = self._client.endpoints.pick(self._tries, deadline)
        self._agreement.probe(endpoint, deadline)
        # Once all servers have failed, an attempt gets all the time, because they may just be slow.
        if not self._tries[endpoint]:
            deadline = self._client.endpoints.cancel_deadline(deadline)
        wanted = [*self._wanted] if self._has_state else [*self._wanted, ("initial", "true")]
        is_resumed = self._has_state and self._received
        headers = {"Last-Event-ID": self._received or ""} if is_resumed else {}
        request = Request("GET", f"watch?{urlencode(wanted)}", headers=headers)
        path = self._client.path(request.path, deadline - time.monotonic())
        response = endpoint.send(request, path, deadline, deadline, is_stream=True)
        self._stream, self._is_stream_unsure = response.events, False
        if not self._stream:
            return self._handle_error(problem(request, response, endpoint.name))
        self._agreement.accept()
        self._give_up_at = None

    def _handle_error(self, error: Error) -> None:
        """Fails over, or raises an error that no other server can fix."""
        if not error.retryable and error.code not in LOCAL_REJECTIONS:
            raise error
        self._agreement.record(self._endpoint, error)
        rejection = self._agreement.unanimous()
        if rejection:
            if self._give_up_at is None:
                self._give_up_at = time.monotonic() + self._grace
            if time.monotonic() >= self._give_up_at:
                self._agreement = Agreement(self._client.endpoints)
                raise rejection
        self._fail_over(str(error), is_rejected=error.code in LOCAL_REJECTIONS)

    def _handle_event(self, kind: str, position: str | None, data: str) -> None:
        """Updates the watch's state for one server-sent event, and queues it for the reader."""
        self._silence = 0.0
        if kind == "overflow":
            # The reader fell too far behind. Another server may still have the missed changes.
            self._abandon_stream()
            self._fail_over("this reader was too slow")
        if kind not in KINDS:
            return
        try:
            body = json.loads(data)
            entries = tuple(map(Entry.read, body.get("entries", ())))
            event = Event(kind, entries, tuple(map(Change.read, body.get("changes", ()))))
        except UNREADABLE as error:
            raise TransportError("unreadable", repr(error), True) from None
        self._received = position or self._received
        if kind in ("sure", "unsure"):
            is_sure = kind == "sure"
            # The event does not say whether an unsure server reaches a majority.
            unsure = min(self._endpoint.health, Health.UNSURE)
            self._endpoint.health = Health.SURE if is_sure else unsure
            self._is_stream_unsure = not is_sure
            self._client.endpoints.mark_responded(self._endpoint)
            if self._is_sure != is_sure:
                self._is_sure = is_sure
                self._queue(event)
        elif kind == "stalled":
            reason = "the server cannot reach a leader"
            self._stall(reason)
            if len(self._client.endpoints) > 1:
                # This server may be the only one that is partitioned from the leader.
                self._abandon_stream()
                self._fail_over(reason)
        elif kind == "resync":
            self._resync()
        else:
            self._queue(event)
            self._has_state = self._has_state or kind == "synced"
            if kind != "state" and body.get("quorum", True):
                self._tries, self._is_stalled = Counter(), False
                self._client.endpoints.mark_responded(self._endpoint)

    def _leave_if_unsure(self, deadline: float) -> None:
        """Fails over to a sure server, if any. Heartbeats trigger this on an idle stream."""
        endpoints = self._client.endpoints
        if not self._stream or not self._is_stream_unsure:
            return
        # If the stream's own server has become sure, keep the stream, which will report that.
        has_sure = endpoints.find_better(Health.UNSURE, deadline - time.monotonic())
        if has_sure and endpoints.current() is not self._endpoint:
            self._abandon_stream()
            self._tries = Counter()

    def _close_stream(self) -> None:
        stream, self._stream = self._stream, None
        # A forked process must not shut down its parent's connection.
        if stream and self._process == os.getpid():
            stream.close()

    def _abandon_stream(self) -> None:
        """Closes the stream, and reports missed changes if there is no position to resume from."""
        if self._stream and not (self._has_state and self._received):
            self._resync()
        self._close_stream()

    def _resync(self) -> None:
        """Queues a `resync` event. With `initial`, also reconnects to read the state again."""
        self._queue(Event("resync"))
        if self._initial:
            self._has_state = False
            self._close_stream()

    def _stall(self, reason: str) -> None:
        """Reports that changes may arrive late, once for each outage."""
        if not self._is_stalled:
            self._is_stalled = True
            log(logging.WARNING, f"{self!r}: changes may arrive late: {reason}")
            self._queue(Event("stalled"))

    def _fail_over(self, reason: str, is_rejected: bool = False) -> None:
        """Marks the server as failed, and backs off if all servers have been tried."""
        # A rejection is the fault of its server only if another server accepts the watch.
        if not is_rejected:
            self._client.endpoints.mark_failed(self._endpoint)
        self._tries[self._endpoint] += 1
        pause = self._client.endpoints.pause(self._tries)
        self._open_at = time.monotonic() + pause
        if pause:
            self._stall(reason)
