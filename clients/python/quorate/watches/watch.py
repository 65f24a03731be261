"""`Watch`, from which threads and tasks read the events of a `Stream`.

Receiving an event and taking it are separate steps. A task lets a thread receive, and then takes
the event itself, so that a cancellation cannot lose an event.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections.abc import AsyncIterator
from typing import Any

from .. import aio
from ..entries import Event
from ..runtime.scheduling import PerProcess
from ..session import Session
from .stream import Filters, Stream

#: The seconds after which a reader that waits for another reader checks whether to give up.
TURN_PERIOD = 0.25


class Watch:
    """The events of some names and groups, in order. Iterate with `for` or `async for`.

    The watch fails over when its server is down, too slow or partitioned. In `cp`, it resumes where
    it stopped, and delivers every change exactly once. If changes were missed, it delivers
    `resync`, which always happens after a failover in `ap`. Discard your accumulated state at that
    point. With `initial`, the current state follows.

    An `ap` watch starts with `sure` or `unsure`, and reports when that changes. It fails over from
    an unsure server if another server is sure.

    A transaction is one `change` event. Metadata above 16 KiB is omitted; see `Entry.meta_omitted`.

    The watch does not connect until you read the first event. Each event is delivered once, so a
    second loop continues where the first one was left or cancelled.
    """

    def __init__(
        self,
        client: Session,
        wanted: Filters,
        initial: bool,
        position: str | None,
        grace: float = 0.0,
    ) -> None:
        """Once it has been open, the watch outlasts `grace` seconds of rejections."""
        self._client = client
        self._stream = Stream(client, wanted, initial, position, grace)
        #: The thread of a cancelled task may still be reading when the next reader arrives.
        self._reading = PerProcess(threading.Lock)
        client._shared(OpenWatches).add(self)

    def __repr__(self) -> str:
        return repr(self._stream)

    @property
    def position(self) -> str | None:
        """An opaque string from which another watch can resume."""
        return self._stream.taken_position

    def next(self, timeout: float | None = None) -> Event | None:
        """Waits for the next event. Returns None after `timeout` seconds, or if the watch is
        closed."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            self._wait_for_event(deadline, aio.Stop())
            event = self._stream.take()
            if event or self._stream.is_closed or time.monotonic() >= deadline:
                return event

    def _current_until(self) -> float:
        return self._stream.current_until()

    def _resync(self) -> None:
        """Delivers `resync` after the events that have already arrived. With `initial`, the current
        state follows. Only the thread that reads the watch may call this."""
        self._stream.resync()

    def close(self) -> None:
        """Closes the watch. A thread that is waiting for an event gets None."""
        self._stream.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        event = self.next()
        if not event:
            raise StopIteration
        return event

    def __aiter__(self) -> AsyncIterator[Event]:
        return aio.Reader(self._next_async)

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    async def __aenter__(self) -> Watch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _next_async(self) -> Event:
        stop = aio.Stop(aio.running_loop())
        try:
            while not self._stream.is_closed:
                if event := self._stream.take():
                    return event
                await aio.in_thread("watch", lambda: self._wait_for_event(math.inf, stop))
        finally:
            stop.set()
        raise StopAsyncIteration

    def _wait_for_event(self, deadline: float, stop: aio.Stop) -> None:
        """Waits for this thread's turn, and then receives until the stream has queued an event."""
        reading = self._reading.get()
        while not reading.acquire(timeout=min(max(deadline - time.monotonic(), 0), TURN_PERIOD)):
            if stop.wait() or time.monotonic() >= deadline:
                return

        try:
            if self._stream.adopt_if_forked():
                self._client._shared(OpenWatches).add(self)
            self._stream.receive(deadline, stop)
        finally:
            reading.release()


class OpenWatches:
    """The watches and views that `Client.close` has to close. It does not keep them alive."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._watches: weakref.WeakSet[aio.Closable] = weakref.WeakSet()

    def add(self, watch: aio.Closable) -> None:
        with self._lock:
            self._watches.add(watch)

    def close_all(self) -> None:
        with self._lock:
            watches = list(self._watches)
        for watch in watches:
            watch.close()
