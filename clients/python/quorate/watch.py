"""A watch that continues at another server when one is gone."""

from __future__ import annotations

import json
import logging
import math
import time
from collections import Counter, deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from . import aio
from .answers import UNREADABLE, failure, problem
from .background import log
from .connection import Broken, Endpoint, EventStream, Request, Standing
from .entry import Change, Entry, Event

if TYPE_CHECKING:
    from .client import Client

KINDS = ("state", "synced", "change", "progress", "stalled", "resync", "sure", "unsure")


class Watch:
    """The events of some names and groups, in order. Iterate with `for` or `async for`.

    When a server is gone, too slow or cut off, the watch continues at the next one. In `cp` it
    continues where it was, and every change comes once. If changes were missed, `resync` comes
    instead, as it always does at another `ap` server: throw away what you have gathered. With
    `initial` the present state follows.

    An `ap` watch begins with `sure` or `unsure`, and says when that changes. It leaves an unsure
    server if another one is sure.

    Nothing is sent before the first event is asked for.
    """

    def __init__(
        self, client: Client, wanted: list[tuple[str, str]], initial: bool, position: str | None
    ) -> None:
        #: An opaque text. Another watch can continue here.
        self.position = position
        #: What the events so far have said of the server. None in `cp`.
        self._is_sure: bool | None = None
        self._client = client
        self._wanted = wanted
        self._initial = initial
        self._has_state = not initial
        self._at: Endpoint
        self._tries: Counter[Endpoint] = Counter()
        self._open_at = 0.0
        self._is_stalled = False
        self._is_stream_unsure = False
        self._is_closed = False
        self._stream: EventStream | None = None
        self._events: deque[Event] = deque()

    def __repr__(self) -> str:
        return f"<Watch {urlencode(self._wanted) or 'everything'}, position {self.position}>"

    def __iter__(self) -> Watch:
        return self

    def __aiter__(self) -> AsyncIterator[Event]:
        return aio.iterate(self.next, self.close)

    def __next__(self) -> Event:
        event = self.next()
        if not event:
            raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> Event | None:
        """Waits for the next event. Returns None after `timeout` seconds, or if the watch is
        closed."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self._is_closed:
            if self._events:
                return self._events.popleft()
            now = time.monotonic()
            if now >= deadline:
                return None
            if now < self._open_at:
                time.sleep(min(deadline, self._open_at) - now)
                continue
            stream = self._stream
            try:
                if stream:
                    self._take_in(*stream.read(deadline))
                    self._leave_if_unsure(deadline)
                else:
                    self._open(min(deadline, now + self._client.timeout))
            except Broken as broken:
                self._break_off()
                if self._is_closed:
                    break
                if time.monotonic() < deadline:
                    self._turn_to_next(str(failure(Request("GET", ""), broken, self._at.name)))
                elif not stream:
                    # A reader whose timeouts are all short must get past a silent server, too.
                    self._tries[self._at] += 1
        # Another thread may have closed the watch while this one opened a stream.
        self._hang_up()
        return None

    def close(self) -> None:
        """Ends the watch. Another thread that waits for an event gets None."""
        self._is_closed = True
        self._hang_up()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _open(self, deadline: float) -> None:
        """Asks a server for the stream."""
        endpoint = self._at = self._client.endpoints.pick(self._tries, deadline)
        deadline = self._client.endpoints.share(deadline)
        wanted = [*self._wanted] if self._has_state else [*self._wanted, ("initial", "true")]
        is_resumed = self._has_state and self.position
        headers = {"Last-Event-ID": self.position or ""} if is_resumed else {}
        request = Request("GET", f"watch?{urlencode(wanted)}", headers=headers)
        path = self._client.path(request.path, deadline - time.monotonic())
        answer = endpoint.send(request, path, deadline, deadline, is_stream=True)
        self._stream, self._is_stream_unsure = answer.events, False
        if not self._stream:
            error = problem(request, answer, endpoint.name)
            if not error.retryable:
                raise error
            self._turn_to_next(str(error))

    def _take_in(self, kind: str, position: str | None, data: str) -> None:
        """Takes in an event of the stream."""
        if kind == "overflow":
            # This reader was too slow here. Another server may still have what it has missed.
            self._break_off()
            self._turn_to_next("this reader was too slow")
        if kind not in KINDS:
            return
        try:
            body = json.loads(data)
            entries = tuple(map(Entry.read, body.get("entries", ())))
            event = Event(kind, entries, tuple(map(Change.read, body.get("changes", ()))))
        except UNREADABLE as error:
            raise Broken("unreadable", repr(error), True) from None
        self.position = position or self.position
        if kind in ("sure", "unsure"):
            is_sure = kind == "sure"
            # The event does not say whether an unsure server reaches a majority.
            unsure = min(self._at.standing, Standing.UNSURE)
            self._at.standing = Standing.SURE if is_sure else unsure
            self._is_stream_unsure = not is_sure
            self._client.endpoints.mark_answered(self._at)
            if self._is_sure != is_sure:
                self._is_sure = is_sure
                self._events.append(event)
        elif kind == "stalled":
            reason = "the server has no contact to a leader"
            self._stall(reason)
            if len(self._client.endpoints) > 1:
                # Perhaps it is this server alone that is cut off.
                self._break_off()
                self._turn_to_next(reason)
        elif kind == "resync":
            self._miss()
        else:
            self._events.append(event)
            self._has_state = self._has_state or kind == "synced"
            if kind != "state" and body.get("quorum", True):
                self._tries, self._is_stalled = Counter(), False
                self._client.endpoints.mark_answered(self._at)

    def _leave_if_unsure(self, deadline: float) -> None:
        """Moves to a sure server, if there is one. A quiet stream gets here by its comments."""
        endpoints = self._client.endpoints
        if not self._stream or not self._is_stream_unsure:
            return
        # If this very server has become sure, its stream says so next.
        has_sure = endpoints.find_better(Standing.UNSURE, deadline - time.monotonic())
        if has_sure and endpoints.current() is not self._at:
            self._break_off()
            self._tries = Counter()

    def _hang_up(self) -> None:
        stream, self._stream = self._stream, None
        if stream:
            stream.close()

    def _break_off(self) -> None:
        """Gives the stream up. Without a position to continue from, changes are missed."""
        if self._stream and not (self._has_state and self.position):
            self._miss()
        self._hang_up()

    def _miss(self) -> None:
        """Says that changes were missed. If the state was asked for, it is read again."""
        self._events.append(Event("resync"))
        if self._initial:
            self._has_state = False
            self._hang_up()

    def _stall(self, reason: str) -> None:
        """Says once that changes may arrive late."""
        if not self._is_stalled:
            self._is_stalled = True
            log(logging.WARNING, f"{self!r}: changes may arrive late: {reason}")
            self._events.append(Event("stalled"))

    def _turn_to_next(self, reason: str) -> None:
        """Turns to the next server, after a pause if all were asked."""
        self._client.endpoints.mark_failed(self._at)
        self._tries[self._at] += 1
        pause = self._client.endpoints.pause(self._tries)
        self._open_at = time.monotonic() + pause
        if pause:
            self._stall(reason)
