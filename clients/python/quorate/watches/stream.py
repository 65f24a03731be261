"""Turns the event streams of one server after another into a single sequence of events.

An event of a server may carry a *position*. If a connection breaks, the next one resumes from the
last position, so that the reader notices nothing. If there is no position to resume from, or the
server cannot resume from it, the reader gets `resync`, which means that changes were missed.

A stream has no thread. It connects and reads only within `receive`, in the thread of a reader.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections import deque
from typing import NamedTuple
from urllib.parse import urlencode

from ..aio import Stop
from ..entries import Change, Entry, Event
from ..errors import Error
from ..runtime.background import log
from ..runtime.clock import now as clock_now
from ..runtime.steps import run
from ..session import Session
from ..transport.connection import TransportError
from ..transport.http import QUIET_MAX, EventStream, ServerEvent
from ..transport.request import PLAIN_GET, Request
from ..transport.response import (
    LOCAL_REJECTIONS,
    UNREADABLE,
    Health,
    error_from_response,
    error_without_response,
)
from .lag import LagMeter
from .reconnect import Reconnector

#: The kinds of events that `Event` describes. The reader gets no other kind.
KINDS = ("state", "synced", "change", "progress", "stalled", "resync", "sure", "unsure")
#: The query parameters that select the entries of a watch, such as `("group", "web")`.
Filters = list[tuple[str, str]]


class _Queued(NamedTuple):
    event: Event
    position_after: str | None


class Stream:
    """The events of one watch. Only one thread at a time may call `receive`, but any thread may
    call `take` or `close`."""

    def __init__(
        self, client: Session, filters: Filters, initial: bool, position: str | None, grace: float
    ) -> None:
        self._client = client
        self._filters = filters
        #: True if the reader wants the current state, at the start and after each `resync`.
        self._initial = initial
        self.is_closed = False

        self._reconnector = Reconnector(client.endpoints, grace)
        self._connection: EventStream | None = None
        #: The process that `_connection` belongs to.
        self._process = os.getpid()
        #: True if the server of this connection has last reported that it is unsure.
        self._is_server_unsure = False
        #: The seconds that readers have waited in vain since a server last sent something.
        self._silence = 0.0
        self._lag = LagMeter()
        #: False if the server has last reported that it reaches no quorum.
        self._has_quorum = True

        #: The events that no reader has taken yet.
        self._events: deque[_Queued] = deque()
        #: The position after the last event that was taken, and after the last one received.
        self.taken_position = position
        self._received_position = position

        # What the queued events have said so far.
        self._needs_state = initial
        self._is_stalled = False
        self._is_sure: bool | None = None

    def __repr__(self) -> str:
        filters = urlencode(self._filters) or "everything"
        return f"<Watch {filters}, position {self.taken_position}>"

    def current_until(self) -> float:
        """Returns the time of `clock.now` until which the received events count as up to date."""
        is_flowing = self._connection and self._has_quorum and not self._is_stalled
        return self._lag.current_until if is_flowing and not self._needs_state else -math.inf

    def take(self) -> Event | None:
        """Returns the next queued event, if there is one."""
        if self.is_closed:
            return None
        try:
            event, self.taken_position = self._events.popleft()
        except IndexError:
            return None
        return event

    def receive(self, deadline: float, stop: Stop) -> None:
        """Reads until an event is queued. It notices `stop` at the next heartbeat."""
        while not self.is_closed and not self._client._is_closed:
            now = time.monotonic()
            if self._events or now >= deadline or stop.wait():
                return

            if now < self._reconnector.open_at:
                time.sleep(min(deadline, self._reconnector.open_at) - now)
            else:
                self._read_or_open(deadline)

        # Another thread may have closed the watch while this one opened a connection.
        self.close()

    def close(self) -> None:
        """Ends the stream permanently, and interrupts a thread that is reading."""
        self.is_closed = True
        self._close_connection()

    def resync(self) -> None:
        """Queues a `resync` event. With `initial`, also reconnects to read the state again."""
        self._queue(Event("resync"))
        if self._initial:
            self._needs_state = True
            self._close_connection()

    def adopt_if_forked(self) -> bool:
        """Drops the connection of a parent process. Returns true on the first call after a fork."""
        if self._process == os.getpid():
            return False
        self._abandon_connection()
        self._process = os.getpid()
        return True

    # Connecting

    def _read_or_open(self, deadline: float) -> None:
        """Handles the next event of the connection, or opens a connection if there is none."""
        began = time.monotonic()
        connection = self._connection
        try:
            if connection:
                self._handle_event(connection.read(deadline))
                self._leave_if_unsure(deadline)
            else:
                self._open(min(deadline, began + self._client.timeout))
        except TransportError as broken:
            self._abandon_connection()
            if self.is_closed:
                return

            server = self._reconnector.server
            if time.monotonic() < deadline:
                server.close_idle()
                self._reconnector.needs_probes = broken.code == "timed_out"
                self._handle_error(error_without_response(PLAIN_GET, broken, server.name))
                return

            # The reader's timeout has ended the attempt. Such attempts have to add up, or a reader
            # with short timeouts would never fail over, and never learn of an outage.
            if not connection:
                self._reconnector.tries[server] += 1
            self._silence += time.monotonic() - began
            if self._silence >= QUIET_MAX:
                self._stall("no server has sent anything within the reader's timeouts")

    def _open(self, deadline: float) -> None:
        """Opens a connection at the preferred server."""
        deadline = self._reconnector.choose_server(deadline, lambda: self.is_closed)
        server = self._reconnector.server

        request = self._request()
        path = self._client.path(request.path, deadline - time.monotonic())
        response = run(server.send(request, path, deadline, deadline, is_stream=True))

        self._lag = LagMeter()
        self._connection = response.events
        self._is_server_unsure = False
        if self._connection:
            self._reconnector.record_opened()
        else:
            self._handle_error(error_from_response(request, response, server.name))

    def _request(self) -> Request:
        """Returns the request that reads the state, or resumes from the last position."""
        query = list(self._filters)
        headers = {"Quorate-Rows": "true", "Quorate-Heartbeats": "true"}
        if self._needs_state:
            query.append(("initial", "true"))
        elif self._received_position:
            headers["Last-Event-ID"] = self._received_position
        return Request("GET", f"watch?{urlencode(query)}", headers=headers)

    def _handle_error(self, error: Error) -> None:
        """Fails over, or raises an error that no other server can fix."""
        self._reconnector.raise_if_final(error)
        self._fail_over(str(error), is_rejected=error.code in LOCAL_REJECTIONS)

    def _fail_over(self, reason: str, *, is_rejected: bool = False) -> None:
        pause = self._reconnector.leave_server(is_rejected=is_rejected)
        # A pause means that all servers have failed.
        if pause:
            self._stall(reason)

    def _leave_if_unsure(self, deadline: float) -> None:
        """Fails over to a sure server, if any. Heartbeats trigger this on an idle connection."""
        if not self._connection or not self._is_server_unsure:
            return

        # If this server has become sure, keep the connection, which will report that.
        endpoints = self._client.endpoints
        has_sure = run(endpoints.find_better(Health.UNSURE, deadline - time.monotonic()))
        if has_sure and endpoints.current() is not self._reconnector.server:
            self._abandon_connection()
            self._reconnector.tries.clear()

    def _abandon_connection(self) -> None:
        """Closes the connection, and reports missed changes if the next one cannot resume."""
        if self._connection and (self._needs_state or not self._received_position):
            self.resync()
        self._close_connection()

    def _close_connection(self) -> None:
        connection, self._connection = self._connection, None
        # A forked process must not shut down its parent's connection.
        if connection and self._process == os.getpid():
            connection.close()

    # Handling events

    def _handle_event(self, received: ServerEvent) -> None:
        """Updates the state for one server-sent event, and queues it for the reader."""
        self._silence = 0.0
        if received.kind == "overflow":
            # The reader fell too far behind. Another server may still have the missed changes.
            self._abandon_connection()
            self._fail_over("this reader was too slow")
        if received.kind not in (*KINDS, "rows", "heartbeat"):
            return

        try:
            if received.kind == "rows":
                self._queue(Event("state", tuple(Entry.read_rows(received.data.split("\n")))))
                return
            body = json.loads(received.data)
            if received.kind == "heartbeat":
                self._lag.record(body["elapsed_ms"] / 1000, body["lag_ms"] / 1000, clock_now())
                return
            entries = tuple(map(Entry.read, body.get("entries", ())))
            changes = tuple(map(Change.read, body.get("changes", ())))
        except UNREADABLE as error:
            raise TransportError("unreadable", repr(error), is_sent=True) from None
        event = Event(received.kind, entries, changes)
        self._received_position = received.id or self._received_position

        if event.kind in ("sure", "unsure"):
            self._handle_sureness(event)
        elif event.kind == "stalled":
            self._handle_stalled()
        elif event.kind == "resync":
            self.resync()
        else:
            self._handle_data(event, has_quorum=body.get("quorum", True))

    def _handle_sureness(self, event: Event) -> None:
        is_sure = event.kind == "sure"
        self._is_server_unsure = not is_sure

        # The event does not say whether an unsure server reaches a majority.
        server = self._reconnector.server
        server.health = Health.SURE if is_sure else min(server.health, Health.UNSURE)
        self._client.endpoints.mark_responded(server)

        # Each new connection repeats this event, but the reader gets only the changes.
        if self._is_sure != is_sure:
            self._is_sure = is_sure
            self._queue(event)

    def _handle_stalled(self) -> None:
        reason = "the server cannot reach a leader"
        self._stall(reason)

        # This server may be the only one that is partitioned from the leader.
        if len(self._client.endpoints) > 1:
            self._abandon_connection()
            self._fail_over(reason)

    def _handle_data(self, event: Event, has_quorum: bool) -> None:
        """Handles `state`, `synced`, `change` and `progress`."""
        self._queue(event)
        self._has_quorum = has_quorum
        if event.kind == "synced":
            self._needs_state = False

        # An outage is over only once a server has brought the watch up to date.
        if event.kind != "state" and has_quorum:
            self._reconnector.tries.clear()
            self._is_stalled = False
            self._client.endpoints.mark_responded(self._reconnector.server)

    def _stall(self, reason: str) -> None:
        """Reports that changes may arrive late, once for each outage."""
        if not self._is_stalled:
            self._is_stalled = True
            log(logging.WARNING, f"{self!r}: changes may arrive late: {reason}")
            self._queue(Event("stalled"))

    def _queue(self, event: Event) -> None:
        self._events.append(_Queued(event, self._received_position))
