"""The coordinator: the thread of a worker that starts and stops claims to match its share.

It follows a view of the pool's names and members, and works in *steps*. Each step reads the view,
moves each claim on to its next stage, starts or stops claims, and announces the worker's state.
"""

from __future__ import annotations

import functools
import logging
import math
import random
import time
from typing import Callable

from ...entries import Token
from ...errors import HandlerStuck
from ...runtime.background import log
from ...runtime.scheduling import spawn
from ...watches.view import View
from .claim import Claim
from .handlers import RETURNED_EARLY, Handler, Shard
from .member import Member
from .readiness import Failures
from .shares import Decision, decide, member_meta
from .worker import RETRY_PAUSE, Worker

#: The shortest and the longest wait between two steps, in seconds.
STEP_PAUSE = 0.01
POLL_PERIOD = 0.1
#: Maximum number of concurrent requests for shards of one worker.
CLAIMS_MAX = 8


class Coordinator:
    """The decisions of one worker.

    - A claim stays in `_claims` until its handler has ended, so a shard never has two handlers. If
      a handler is stuck, the coordinator therefore outlives `Shards.run`.
    - Only the coordinator changes `_claims`. It is not the main thread, where a signal handler can
      raise an exception between any two statements.
    - A step sends no requests, so that an outage cannot delay stopping a handler.
    """

    def __init__(self, worker: Worker, start_handler: Callable[[Shard], Handler]) -> None:
        settings = worker.settings
        self._worker = worker
        self._count = settings.count
        self._start_handler = start_handler
        self._member = Member(worker)
        self._failures = Failures()

        self._names = [f"{settings.shard_prefix()}{index}" for index in range(settings.count)]
        self._claims: dict[int, Claim] = {}
        #: The earliest time at which each shard may be claimed again.
        self._retry_at = [0.0] * settings.count

        filters = [("name_prefix", settings.shard_prefix()), ("group", settings.group())]
        self._view = View(worker.client, filters, grace=settings.ttl)
        self._view._local_copy().listeners.add(worker.wake)

        #: The decision for the latest view.
        self._decision = Decision()
        #: The fencing token of each name in that view.
        self._tokens: dict[str, Token] = {}
        #: The share of the latest decision that had one.
        self._last_share = 0
        #: True if the pool uses another number of shards. None until the view shows this worker.
        self._is_standby: bool | None = None

    def run(self) -> None:
        """Takes steps until the worker has stopped, and has released all its shards."""
        while self._worker.is_running() or self._claims or self._member.is_writing:
            try:
                self._step()
            except Exception as error:
                self._worker.report(error)

            time.sleep(STEP_PAUSE)
            self._worker.wait_for_wakeup(POLL_PERIOD)

        self._view.close()
        self._member.leave()

    def _step(self) -> None:
        self._read_view()
        for claim in list(self._claims.values()):
            self._supervise(claim)

        # A failing worker has a share only if no worker is ready.
        own = self._decision.own
        if own and own.meta.get("state") == "failing" and self._decision.share:
            self._failures.recover(time.monotonic(), self._oldest_start())

        if self._worker.is_running():
            self._rebalance()
            self._start_handlers()
            self._member.update(member_meta(self._count, self._state()), own)
        elif self._claims:
            # The others can take over each shard as soon as it is free.
            self._member.update(member_meta(self._count, "stopping"), own)

            # `Shards.run` must not wait forever for stuck handlers.
            is_stuck = all(claim.is_stuck for claim in self._claims.values())
            if is_stuck and not self._member.is_writing:
                self._worker.finished.set()

    def _state(self) -> str:
        """Returns the state that this worker announces while it is running."""
        at = time.monotonic()
        if self._failures.is_failing(at):
            return "failing"

        ready_at = self._member.joined_at + self._worker.settings.ready_after
        if self._is_standby is None or at < ready_at:
            return "starting"
        return "standby" if self._is_standby else "ready"

    def _oldest_start(self) -> float:
        """Returns when the oldest running handler started, or infinity."""
        handlers = [claim.handler for claim in self._claims.values() if claim.handler]
        starts = [handler.started_at for handler in handlers if not handler.has_ended]
        return min(starts, default=math.inf)

    # Reading the view

    def _read_view(self) -> None:
        """Makes a new decision if the view has changed."""
        try:
            entries = self._view.next(timeout=0)
        except Exception as error:
            # A view retries transient errors itself.
            self._worker.error = self._worker.error or error
            return
        # A view omits a value only if a later list is on its way.
        if entries is None or any(entry.meta_omitted for entry in entries):
            return

        decision = decide(entries, self._member.id, self._count)
        self._log_obstacle(decision)
        self._decision = decision
        self._tokens = {entry.name: entry.token for entry in entries}
        if decision.own:
            self._is_standby = decision.standby_for is not None
        if decision.share is not None:
            self._last_share = decision.share

    def _log_obstacle(self, decision: Decision) -> None:
        """Logs once that another number of shards keeps this worker from working."""
        was_waiting = self._decision.conflict and self._decision.share
        if decision.standby_for and not self._is_standby:
            other, action = decision.standby_for, "stands by"
        elif decision.conflict and decision.share and not was_waiting:
            other, action = decision.conflict, "is waiting"
        else:
            return

        subject = f"{other.name!r} of {other.owner!r}" if other.name else repr(other.member)
        reason = f"{subject} uses {other.meta.get('shards')} shards, not {self._count}"
        advice = "Stop the workers with that number, or use the same number."
        log(logging.WARNING, f"{self._worker!r} {action}, because {reason}. {advice}")

    # Ending claims

    def _supervise(self, claim: Claim) -> None:
        """Moves a claim towards its release if it is no longer wanted, or its handler has ended."""
        if claim.is_over:
            self._retry_at[claim.index] = claim.retry_at
            del self._claims[claim.index]
            return

        if not self._worker.is_running():
            claim.stop()
        # A request is in flight, and wakes the coordinator when it has ended.
        if not claim.leader or claim.is_releasing:
            return

        handler = claim.handler
        if not handler:
            if not claim.is_wanted:
                claim.release()
        elif handler.has_ended:
            self._record_ending(claim, handler)
            claim.release()
        elif not claim.is_wanted or handler.has_failed:
            claim.stop()
            if handler.enforce() and not claim.is_stuck:
                self._give_up(claim)

    def _record_ending(self, claim: Claim, handler: Handler) -> None:
        """Logs a handler that has ended badly, and notices if all handlers are failing."""
        has_failed = handler.has_failed and self._worker.is_running()
        if has_failed or handler.ending != RETURNED_EARLY:
            reason = f"its handler {handler.ending}"
            log(logging.ERROR, f"{self._worker!r} releases shard {claim.index}, because {reason}")
        if not has_failed:
            return

        at = time.monotonic()
        claim.retry_at = at + RETRY_PAUSE
        if self._failures.record(claim.index, at, self._last_share, self._oldest_start()):
            action = f"leaves its shards to ready workers for {self._failures.pause:g} s"
            log(logging.ERROR, f"{self._worker!r} {action}, because all its handlers are failing.")
            self._member.move_to_back()

    def _give_up(self, claim: Claim) -> None:
        """Stops the whole worker with `HandlerStuck`, but keeps the shard of that handler."""
        worker = self._worker
        claim.is_stuck = True

        title = f"{worker!r} stops, because the handler of shard {claim.index} did not end in time."
        advice = (
            "The shard is not released until the handler or this process ends, so let the process "
            "exit, with os._exit if a thread pool hangs. A handler has to return within "
            f"grace={worker.settings.grace:g} seconds once shard.valid is false, and before its "
            "lease ends."
        )
        log(logging.ERROR, f"{title} {advice}")

        if not isinstance(worker.error, HandlerStuck):
            stuck = HandlerStuck("handler_stuck", title, advice)
            stuck.__cause__ = worker.error
            worker.error = stuck

    # Matching the share

    def _rebalance(self) -> None:
        share = self._decision.share
        if share is None:
            return

        # Keep the claims that cost the most to move: those with a handler, then those with a name.
        wanted = [claim for claim in self._claims.values() if claim.is_wanted]
        if len(wanted) > share:
            wanted.sort(key=lambda claim: (not claim.handler, not claim.leader))
            for claim in wanted[share:]:
                claim.stop()

        in_flight = sum(not claim.leader for claim in self._claims.values())
        missing = min(share - len(wanted), CLAIMS_MAX - in_flight)
        if missing <= 0 or self._decision.conflict:
            return

        # A random choice keeps the workers from competing for the same shards.
        free = self._free_shards()
        for index in random.sample(free, min(missing, len(free))):
            claim = self._claims[index] = Claim(self._worker, index, self._names[index])
            spawn("claim", functools.partial(claim.acquire, self._member.id))

    def _free_shards(self) -> list[int]:
        at = time.monotonic()
        free = []
        for index, name in enumerate(self._names):
            is_claimed = name in self._tokens or index in self._claims
            if not is_claimed and at >= self._retry_at[index]:
                free.append(index)
        return free

    def _start_handlers(self) -> None:
        # A shard of another numbering may still be serving the same keys.
        if self._decision.conflict:
            return

        for claim in self._claims.values():
            if claim.handler or not claim.leader or not claim.is_wanted:
                continue
            # Only a view that contains this claim is sure to contain all earlier claims.
            if self._tokens.get(claim.name) == claim.leader.token:
                token = int(claim.leader.token)
                shard = Shard(claim.index, token, _name=claim.name, _lease=claim.leader)
                claim.handler = self._start_handler(shard)
