"""Shards: each shard is a name, and the workers that share them are a group (protocol H6)."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import logging
import math
import queue
import random
import secrets
import time
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Callable

from ... import aio
from ...entries import Entry, Meta, Token, check_recipe_name
from ...errors import Error, HandlerStuck
from ...runtime import background
from ...runtime.background import log
from ...runtime.scheduling import spawn
from ...watches.view import View
from ..election import Leader
from ..group import Group, Membership
from .handlers import (
    RETURNED_EARLY,
    STUCK_MIN,
    Handler,
    Shard,
    TaskHandler,
    ThreadHandler,
    is_in_handler,
)
from .shares import Decision, Failures, decide, member_meta

if TYPE_CHECKING:
    from ...client import Client

#: The shortest and the longest time between two steps of a worker, in seconds.
STEP_PAUSE = 0.01
POLL_PERIOD = 0.1
#: The pause after a failed request or handler, in seconds.
RETRY_PAUSE = 1.0
#: Maximum number of concurrent claims of one worker.
CLAIMS_MAX = 8


class _Claim:
    """One attempt to own a shard: the request for its name, its handler, and the release."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.leader: Leader | None = None
        self.handler: Handler | None = None
        self.is_wanted = True
        self.is_stuck = False
        self.is_releasing = False
        self.is_over = False

    def stop(self) -> None:
        self.is_wanted = False
        if self.handler:
            self.handler.stop()


class Shards:
    """One worker of a pool. It can be run once.

    - Each claim has its own lease, which is never renewed after a failed claim or a release. So an
      unknown outcome blocks a shard only until that lease expires.
    - A claim stays in `_claims` until its handler has ended, so a shard never has two handlers. If
      a handler is stuck, the coordinator thread therefore outlives `run`.
    - Only the coordinator changes `_claims`. It is not the main thread, where a signal handler can
      raise an exception between any two steps.
    - The coordinator sends no requests, so that an outage cannot delay stopping a handler.
    """

    def __init__(
        self,
        client: Client,
        pool: str,
        count: int,
        worker: str,
        ttl: float,
        ready_after: float,
        grace: float,
    ) -> None:
        if client.mode != "cp":
            raise ValueError("shards are not safe in 'ap': use a client with mode='cp'")
        if type(count) is not int or count < 1:
            raise ValueError(f"count must be an integer of at least 1, not {count!r}")
        if not (ready_after >= 0 and grace >= 0):
            raise ValueError("ready_after and grace must be at least 0 seconds")
        check_recipe_name(pool)
        self.pool = pool
        self.count = count
        self.worker = worker
        self._client = client
        self._ttl = ttl
        self._ready_after = ready_after
        self._grace = grace
        self._names = [f"{pool}/shards/{index}" for index in range(count)]
        self._member: _Member
        self._start_handler: Callable[[Shard], Handler]
        self._loop: asyncio.AbstractEventLoop | None = None
        self._claims: dict[int, _Claim] = {}
        #: The earliest time at which each shard may be claimed again.
        self._retry_at = [0.0] * count
        self._decision = Decision()
        #: The fencing token of each name in the view.
        self._tokens: dict[str, Token] = {}
        self._last_share = 0
        #: None until the view has shown this worker's member.
        self._is_standby: bool | None = None
        self._failures = Failures()
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_started = False
        self._is_stopped = False
        self._finished = aio.Signal()
        self._error: Exception | None = None
        self._logged = ""

    def __repr__(self) -> str:
        return f"<Shards {self.pool!r}, worker {self.worker!r}>"

    def run(self, handler: Callable[[Shard], object]) -> None:
        """Calls `handler` in a thread for each shard that this worker gets, until `stop` or Ctrl-C.
        Then waits for the handlers. Raises `HandlerStuck` if one outlives its grace period."""
        if inspect.iscoroutinefunction(handler):
            raise TypeError("the handler is a coroutine function: use `await run_async(handler)`")
        self._start(lambda shard: ThreadHandler(shard, self._grace, self._wake).start(handler))
        try:
            self._wait(math.inf)
        finally:
            self.stop()
            self._wait(math.inf)
            if self._error:
                raise self._error

    async def run_async(self, handler: Callable[[Shard], Awaitable[object]]) -> None:
        """Like `run`, but runs each handler in a task, which is cancelled after its grace period.
        Cancelling this method stops the worker in the same way as `stop`."""
        is_named_function = inspect.isfunction(handler) and handler.__name__ != "<lambda>"
        if is_named_function and not inspect.iscoroutinefunction(inspect.unwrap(handler)):
            advice = "If it blocks, it freezes the event loop: use `run(handler)` instead."
            log(logging.WARNING, f"The handler of {self!r} is not an `async def`. {advice}")

        loop = asyncio.get_running_loop()
        context = contextvars.copy_context()

        def start_handler(shard: Shard) -> Handler:
            return TaskHandler(shard, self._grace, self._wake, loop).start(handler, context)

        self._start(start_handler, loop)
        try:
            await self._finished.wait_async()
        except asyncio.CancelledError:
            self.stop()
            # anyio repeats its cancellation at every `await`. The grace period bounds this wait.
            while not self._finished.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await self._finished.wait_async()
            if not self._error:
                raise
        if self._error:
            raise self._error

    def stop(self) -> None:
        """Asks the worker to stop, without waiting. It takes no lock, so it is safe in signals."""
        self._is_stopped = True
        self._wake()

    def _wake(self) -> None:
        self._wakeups.put(None)

    def _wait(self, timeout: float) -> None:
        # Polling notices a signal that was delivered to another thread, and holds no lock that a
        # signal handler could need.
        deadline = time.monotonic() + timeout
        while not self._finished.is_set() and time.monotonic() < deadline:
            time.sleep(POLL_PERIOD / 2)

    def _wait_until_stopped(self) -> None:
        """Waits for a stopping worker, unless its handlers cannot end while the caller waits."""
        loop = self._loop
        is_loop_paused = loop and (loop is aio.running_loop() or not loop.is_running())
        if not is_loop_paused and not is_in_handler.get():
            self._wait(2 * (self._grace + STUCK_MIN + self._client.timeout))

    def _is_running(self) -> bool:
        is_closed = self._client._is_closed or (self._loop and self._loop.is_closed())
        return not (self._is_stopped or self._error or is_closed)

    def _start(
        self,
        start_handler: Callable[[Shard], Handler],
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        if self._is_started:
            raise RuntimeError(f"{self!r} was run before: call client.shards() for each run")
        self._is_started = True
        self._start_handler = start_handler
        self._loop = loop

        group = self._client.group(f"{self.pool}/workers")
        member = f"{self.worker}/{secrets.token_hex(8)}"
        self._member = _Member(group, member, self._ttl, self._report, self._wake)
        wanted = [("name_prefix", f"{self.pool}/shards/"), ("group", group.name)]
        view = View(self._client, wanted, grace=self._ttl)
        view._replica().listeners.add(self._wake)
        background.start("shards", lambda: self._coordinate(view))

    def _coordinate(self, view: View) -> None:
        workers = self._client._resources.get().workers
        workers.add(self)
        while self._is_running() or self._claims or self._member.is_writing:
            try:
                self._step(view)
            except Exception as error:
                self._report(error)
            self._wait_for_wakeup()

        try:
            view.close()
            self._member.leave()
        finally:
            workers.discard(self)
            self._finished.set()

    def _wait_for_wakeup(self) -> None:
        time.sleep(STEP_PAUSE)
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=POLL_PERIOD)
            while True:
                self._wakeups.get_nowait()

    def _step(self, view: View) -> None:
        self._read(view)
        for claim in list(self._claims.values()):
            self._supervise(claim)

        own = self._decision.own
        if own and own.meta.get("state") == "failing" and self._decision.share:
            self._failures.recover(time.monotonic(), self._oldest_start())

        if self._is_running():
            self._rebalance()
            self._start_handlers()
            self._member.update(member_meta(self.count, self._state()), own)
        elif self._claims:
            # The others can take over each shard as soon as it is free.
            self._member.update(member_meta(self.count, "stopping"), own)
            is_stuck = all(claim.is_stuck for claim in self._claims.values())
            if is_stuck and not self._member.is_writing:
                self._finished.set()

    def _state(self) -> str:
        at = time.monotonic()
        if self._failures.is_failing(at):
            return "failing"
        if self._is_standby is None or at < self._member.joined_at + self._ready_after:
            return "starting"
        return "standby" if self._is_standby else "ready"

    def _oldest_start(self) -> float:
        """Returns when the oldest running handler started, or infinity."""
        handlers = [claim.handler for claim in self._claims.values() if claim.handler]
        starts = [handler.started_at for handler in handlers if not handler.has_ended]
        return min(starts, default=math.inf)

    def _read(self, view: View) -> None:
        try:
            entries = view.next(0)
        except Exception as error:
            # A view retries transient errors itself.
            self._error = self._error or error
            return
        if entries is None:
            return

        decision = decide(entries, self._member.id, self.count)
        self._log_obstacle(decision)
        self._decision = decision
        self._tokens = {entry.name: entry.token for entry in entries}
        if decision.own:
            self._is_standby = decision.standby_for is not None
        if decision.share is not None:
            self._last_share = decision.share

    def _log_obstacle(self, decision: Decision) -> None:
        was_waiting = self._decision.conflict and self._decision.share
        if decision.standby_for and not self._is_standby:
            other, action = decision.standby_for, "stands by"
        elif decision.conflict and decision.share and not was_waiting:
            other, action = decision.conflict, "is waiting"
        else:
            return
        subject = f"{other.name!r} of {other.owner!r}" if other.name else repr(other.member)
        reason = f"{subject} uses {other.meta.get('shards')} shards, not {self.count}"
        advice = "Stop the workers with that number, or use the same number."
        log(logging.WARNING, f"{self!r} {action}, because {reason}. {advice}")

    def _supervise(self, claim: _Claim) -> None:
        if claim.is_over:
            del self._claims[claim.index]
            return
        if not self._is_running():
            claim.stop()
        if not claim.leader or claim.is_releasing:
            return

        handler = claim.handler
        if not handler:
            if not claim.is_wanted:
                self._release(claim, claim.leader)
        elif handler.has_ended:
            self._record_ending(handler)
            self._release(claim, claim.leader)
        elif not claim.is_wanted or handler.has_failed:
            claim.stop()
            if handler.enforce() and not claim.is_stuck:
                self._give_up(claim)

    def _release(self, claim: _Claim, leader: Leader) -> None:
        claim.is_wanted = False
        claim.is_releasing = True
        leader._close_later(lambda: self._forget(claim))

    def _forget(self, claim: _Claim) -> None:
        claim.is_over = True
        self._wake()

    def _give_up(self, claim: _Claim) -> None:
        claim.is_stuck = True
        title = f"{self!r} stops, because the handler of shard {claim.index} did not end in time."
        advice = (
            "The shard is not released until the handler or this process ends, so let the process "
            "exit, with os._exit if a thread pool hangs. A handler has to return within "
            f"grace={self._grace:g} seconds once shard.valid is false."
        )
        log(logging.ERROR, f"{title} {advice}")
        if not isinstance(self._error, HandlerStuck):
            stuck = HandlerStuck("handler_stuck", title, advice)
            stuck.__cause__ = self._error
            self._error = stuck

    def _record_ending(self, handler: Handler) -> None:
        index = handler.shard.index
        has_failed = handler.has_failed and self._is_running()
        if has_failed or handler.ending != RETURNED_EARLY:
            reason = f"its handler {handler.ending}"
            log(logging.ERROR, f"{self!r} releases shard {index}, because {reason}")
        if not has_failed:
            return

        at = time.monotonic()
        self._retry_at[index] = at + RETRY_PAUSE
        if self._failures.record(index, at, self._last_share, self._oldest_start()):
            action = f"leaves its shards to ready workers for {self._failures.pause:g} s"
            log(logging.ERROR, f"{self!r} {action}, because all its handlers are failing.")
            self._member.move_to_back()

    def _rebalance(self) -> None:
        share = self._decision.share
        if share is None:
            return
        active = [claim for claim in self._claims.values() if claim.is_wanted]
        if len(active) > share:
            active.sort(key=lambda claim: (not claim.handler, not claim.leader))
            for claim in active[share:]:
                claim.stop()

        in_flight = sum(not claim.leader for claim in self._claims.values())
        wanted = min(share - len(active), CLAIMS_MAX - in_flight)
        if wanted <= 0 or self._decision.conflict:
            return
        at = time.monotonic()
        unowned = [index for index, name in enumerate(self._names) if name not in self._tokens]
        free = [one for one in unowned if one not in self._claims and at >= self._retry_at[one]]
        for index in random.sample(free, min(wanted, len(free))):
            claim = self._claims[index] = _Claim(index)
            spawn("claim", functools.partial(self._acquire, claim))

    def _start_handlers(self) -> None:
        if self._decision.conflict:
            return
        for claim in self._claims.values():
            if claim.handler or not claim.leader or not claim.is_wanted:
                continue
            # Only a view that contains this claim is sure to contain all earlier claims.
            if self._tokens.get(self._names[claim.index]) == claim.leader.token:
                shard = Shard(claim.index, int(claim.leader.token))
                shard._lease = claim.leader
                claim.handler = self._start_handler(shard)

    def _acquire(self, claim: _Claim) -> None:
        def stop(_: object = None) -> None:
            claim.stop()
            self._wake()

        name = self._names[claim.index]
        meta = {"shards": self.count}
        election = self._client.election(name, self._member.id, ttl=self._ttl, meta=meta)
        try:
            leader = election.try_now()
            leader._begin_work(stop)
        except Exception as error:
            is_taken = isinstance(error, Error) and error.code == "name_taken"
            pause = RETRY_PAUSE / 4 if is_taken else RETRY_PAUSE
            self._retry_at[claim.index] = time.monotonic() + pause
            if not is_taken:
                self._report(error)
            return self._forget(claim)

        leader._listen(stop)
        claim.leader = leader
        self._logged = ""
        self._wake()

    def _report(self, error: Exception) -> None:
        """Logs a transient error. Any other error stops the worker, and is raised by `run`."""
        if not self._is_running():
            return
        if not isinstance(error, Error) or not self._client.is_transient(error):
            self._error = error
        elif str(error) != self._logged:
            self._logged = str(error)
            log(logging.WARNING, f"{self!r} keeps trying: {error}")


class _Member:
    """The membership of a worker. It is written in the background, one write at a time."""

    def __init__(
        self,
        group: Group,
        member: str,
        ttl: float,
        report: Callable[[Exception], None],
        wake: Callable[[], None],
    ) -> None:
        self.id = member
        self.joined_at = math.inf
        self.is_writing = False
        self._group = group
        self._ttl = ttl
        self._report = report
        self._wake = wake
        self._membership: Membership | None = None
        self._sent: Meta | None = None
        self._repeat_at = 0.0
        #: The worker has to join again unless its fencing token is greater than this one.
        self._abandoned_token = -1

    def move_to_back(self) -> None:
        self._abandoned_token = max(self._abandoned_token, self._token())

    def update(self, meta: Meta, shown: Entry | None) -> None:
        """Starts a write if needed. It compares `meta` with the view, because a delayed duplicate
        of an earlier write can restore old metadata."""
        if self.is_writing:
            return
        # If leaving has failed, the join has kept the old fencing token, and is repeated.
        must_join = self._token() <= self._abandoned_token
        is_wrong = must_join or (shown is not None and shown.meta != meta)
        if meta != self._sent or (is_wrong and time.monotonic() >= self._repeat_at):
            self._sent = meta
            self.is_writing = True
            spawn("worker", lambda: self._write(meta, must_join))

    def leave(self) -> None:
        if self._membership:
            self._membership.close()
            self._membership = None

    def _token(self) -> int:
        membership = self._membership
        lease = membership._lease if membership else None
        bindings = list(lease._bound.by_path.values()) if lease else []
        return int(bindings[0].entry.token) if bindings else -1

    def _write(self, meta: Meta, must_join: bool) -> None:
        try:
            if self._membership and not must_join:
                self._membership.set_meta(meta)
            else:
                self.leave()
                self._membership = self._group.join(self.id, meta=meta, ttl=self._ttl)
                self.joined_at = min(self.joined_at, time.monotonic())
        except Exception as error:
            self._report(error)
        # The view needs some time to show this write.
        self._repeat_at = time.monotonic() + RETRY_PAUSE * random.uniform(0.5, 1)
        self.is_writing = False
        self._wake()
