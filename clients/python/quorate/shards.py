"""Shards: each shard is a name, and the workers that share them are a group."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import random
import secrets
import threading
import time
import traceback
from collections.abc import Awaitable
from concurrent import futures
from typing import TYPE_CHECKING, Callable

from .background import log
from .election import Leader
from .entry import Entry, check_recipe_name
from .errors import Error, Incompatible, LeaseLost
from .group import Membership
from .view import View

if TYPE_CHECKING:
    from .client import Client

#: How often a worker checks its handlers, in seconds.
POLL_PERIOD = 0.05
#: The pause after a failed request or handler, in seconds.
RETRY_PAUSE = 1.0
#: A handler is logged if it takes more than this many seconds to stop.
SLOW_STOP = 5.0
#: Maximum number of concurrent claims of one worker.
CLAIMS_MAX = 8


class Shard:
    """A shard that this worker owns. Its handler has to return once `valid` is false."""

    def __init__(self, index: int, leader: Leader, stopping: threading.Event) -> None:
        self.index = index
        #: The fencing token, which is greater than that of every earlier owner of this shard.
        self.token = int(leader.token)
        self._leader = leader
        self._stopping = stopping

    def __repr__(self) -> str:
        return f"<Shard {self.index}, token {self.token}>"

    @property
    def valid(self) -> bool:
        """False once the shard is lost, has to move to another worker, or the worker stops."""
        return not self._stopping.is_set() and self.owned

    @property
    def owned(self) -> bool:
        """Stays true during an orderly handover, so that the handler can still save its state."""
        return self._leader.valid

    def sleep(self, seconds: float | None = None) -> bool:
        """Sleeps for this long, but only until the handler has to stop. Returns `valid`."""
        self._stopping.wait(seconds)
        return self.valid


class _Claim:
    """The thread that claims one shard, runs its handler, and then releases the shard."""

    def __init__(self, run: Callable[[_Claim], None], index: int) -> None:
        self.index = index
        self.is_granted = False
        self.stopping = threading.Event()
        #: When to log that the handler has not stopped yet.
        self.warn_at: float | None = None
        self.thread = threading.Thread(target=run, args=[self], daemon=True)
        self.thread.start()

    def stop(self, _: LeaseLost | None = None) -> None:
        if not self.stopping.is_set():
            self.warn_at = time.monotonic() + SLOW_STOP
            self.stopping.set()


class Shards:
    """One worker of a pool. It can be run once.

    - Each claim has its own lease, which is never renewed after a failed claim or a release. So an
      unknown outcome blocks a shard only until that lease expires.
    - A claim stays in `_claims` until its thread has ended, so a shard never has two handlers.
    - Only the coordinator thread changes `_claims`. It is not the main thread, where a signal
      handler can raise an exception between any two steps.
    """

    def __init__(self, client: Client, pool: str, count: int, worker: str, ttl: float) -> None:
        if client.mode != "cp":
            raise ValueError("shards are not safe in 'ap': use a client with mode='cp'")
        if not isinstance(count, int) or count < 1:
            raise ValueError(f"count must be an integer of at least 1, not {count!r}")
        check_recipe_name(pool)
        self.pool = pool
        self.count = count
        self.worker = worker
        self._client = client
        self._ttl = ttl
        self._prefix = f"{pool}/shards/"
        self._member = ""
        self._handler: Callable[[Shard], object]
        self._loop: asyncio.AbstractEventLoop | None = None
        self._claims: dict[int, _Claim] = {}
        #: The earliest time at which each shard may be claimed again.
        self._retry_at = [0.0] * count
        self._is_stopped = False
        self._error: Exception | None = None
        self._logged = ""

    def __repr__(self) -> str:
        return f"<Shards {self.pool!r}, worker {self.worker!r}>"

    def run(self, handler: Callable[[Shard], object]) -> None:
        """Calls `handler` in a thread for each shard that this worker gets, until `stop` or Ctrl-C.
        Returns or raises only after all handlers have returned."""
        if inspect.iscoroutinefunction(handler):
            raise TypeError("the handler is a coroutine function: use `await run_async(handler)`")
        finished = self._start(handler)
        try:
            # A wait without a timeout misses a signal that was delivered to another thread.
            while not finished.done():
                futures.wait([finished], POLL_PERIOD)
            finished.result()
        finally:
            self.stop()
            futures.wait([finished])

    async def run_async(self, handler: Callable[[Shard], Awaitable[object]]) -> None:
        """Like `run`, but runs each handler in a task, and stops a handler by cancelling it."""
        loop = self._loop = asyncio.get_running_loop()

        def run_in_loop(shard: Shard) -> None:
            task = asyncio.run_coroutine_threadsafe(_run_until_invalid(handler, shard), loop)
            while not task.done() and not loop.is_closed():
                futures.wait([task], RETRY_PAUSE)
            if task.done() and not task.cancelled():
                task.result()

        finished = asyncio.wrap_future(self._start(run_in_loop))
        try:
            await asyncio.shield(finished)
        except asyncio.CancelledError:
            self.stop()
            await asyncio.wait([finished])
            raise

    def stop(self) -> None:
        """Asks the worker to stop, without waiting. It takes no lock, so it is safe in signals."""
        self._is_stopped = True

    def _is_running(self) -> bool:
        return not (self._is_stopped or self._error or (self._loop and self._loop.is_closed()))

    def _start(self, handler: Callable[[Shard], object]) -> futures.Future[None]:
        if self._member:
            raise RuntimeError(f"{self!r} was run before: call client.shards() for each run")
        self._member = f"{self.worker}/{secrets.token_hex(8)}"
        self._handler = handler
        finished: futures.Future[None] = futures.Future()

        def coordinate() -> None:
            while self._is_running():
                try:
                    self._work()
                except Exception as error:
                    self._report(error)
                    self._pause()
            if self._error:
                finished.set_exception(self._error)
            else:
                finished.set_result(None)

        threading.Thread(target=coordinate, name="quorate shards", daemon=True).start()
        return finished

    def _pause(self) -> None:
        end = time.monotonic() + RETRY_PAUSE * random.uniform(0.5, 1)
        while self._is_running() and time.monotonic() < end:
            time.sleep(POLL_PERIOD)

    def _work(self) -> None:
        group = self._client.group(f"{self.pool}/workers")
        wanted = [("name_prefix", self._prefix), ("group", group.name)]
        view = View(self._client, wanted, grace=self._ttl)
        meta = {"shards": self.count}
        with group.join(self._member, meta=meta, ttl=self._ttl) as membership, view:
            try:
                entries: list[Entry] = []
                while self._is_running():
                    self._reap()
                    self._rebalance(entries)
                    newest = view.next(POLL_PERIOD)
                    entries = entries if newest is None else newest
            finally:
                self._drain(membership)

    def _drain(self, membership: Membership) -> None:
        """Stops all handlers. The worker gives its share up immediately, but it stays a member, so
        that no pool with another count can start while a handler still runs."""
        for claim in self._claims.values():
            claim.stop()
        if self._claims:
            try:
                membership.set_meta({"shards": self.count, "leaving": True})
            except Error as error:
                self._log(f"keeps its share until its handlers have stopped: {error}")
        while self._claims:
            next(iter(self._claims.values())).thread.join(POLL_PERIOD)
            self._reap()

    def _reap(self) -> None:
        for index, claim in list(self._claims.items()):
            if not claim.thread.is_alive():
                del self._claims[index]
            elif claim.warn_at and time.monotonic() >= claim.warn_at:
                claim.warn_at = None
                advice = "it has to return once shard.valid is false"
                log(
                    logging.WARNING,
                    f"{self!r} is waiting on the handler of shard {index}: {advice}",
                )

    def _share(self, entries: list[Entry]) -> int | None:
        """Returns this worker's fair share, or None if the worker must keep what it has."""
        members = [entry for entry in entries if entry.group]
        members.sort(key=lambda entry: int(entry.token))
        agreeing = [entry for entry in members if entry.meta.get("shards") == self.count]
        peers = [entry.member for entry in agreeing if entry.meta.get("leaving") is not True]
        if self._member not in peers:
            return None
        oldest, theirs = members[0].member, members[0].meta.get("shards")
        if theirs != self.count:
            title = f"{oldest!r} uses {self.pool!r} with {theirs} shards, not {self.count}."
            raise Incompatible("count_differs", title, "Use the same count in every worker.")
        position = [entry.member for entry in members].index(self._member)
        if any(entry.meta.get("shards") != self.count for entry in members[:position]):
            self._log("is waiting for an earlier worker with a different count to leave")
            return None
        rank = peers.index(self._member)
        share, remainder = divmod(self.count, len(peers))
        return share + 1 if rank < remainder else share

    def _rebalance(self, entries: list[Entry]) -> None:
        share = self._share(entries)
        if share is None:
            return
        active = [claim for claim in self._claims.values() if not claim.stopping.is_set()]
        active.sort(key=lambda claim: not claim.is_granted)
        for claim in active[share:]:
            claim.stop()

        in_flight = sum(not claim.is_granted for claim in active)
        wanted = min(share - len(active), CLAIMS_MAX - in_flight)
        if wanted <= 0:
            return
        taken = {entry.name for entry in entries}
        free = [
            index
            for index in range(self.count)
            if f"{self._prefix}{index}" not in taken
            and index not in self._claims
            and time.monotonic() >= self._retry_at[index]
        ]
        for index in random.sample(free, min(wanted, len(free))):
            self._claims[index] = _Claim(self._own, index)

    def _own(self, claim: _Claim) -> None:
        name = f"{self._prefix}{claim.index}"
        election = self._client.election(name, self._member, ttl=self._ttl, on_lost=claim.stop)
        try:
            leader = election.try_now()
        except Exception as error:
            is_taken = isinstance(error, Error) and error.code == "name_taken"
            pause = RETRY_PAUSE / 4 if is_taken else RETRY_PAUSE
            self._retry_at[claim.index] = time.monotonic() + pause
            if not is_taken:
                self._report(error)
            return
        claim.is_granted = True
        self._logged = ""
        with contextlib.closing(leader):
            self._handle(Shard(claim.index, leader, claim.stopping))
            claim.stop()

    def _handle(self, shard: Shard) -> None:
        try:
            if shard.valid:
                self._handler(shard)
            if not shard.valid or not self._is_running():
                return
            problem = "returned early: it should run while shard.valid is true"
        except BaseException:
            problem = f"failed:\n{traceback.format_exc()}"
        log(logging.ERROR, f"{self!r} releases shard {shard.index}, because its handler {problem}")
        self._retry_at[shard.index] = time.monotonic() + RETRY_PAUSE

    def _report(self, error: Exception) -> None:
        """Logs a transient error. Any other error stops the worker, and is raised by `run`."""
        if isinstance(error, Error) and self._client.is_transient(error):
            self._log(f"keeps trying: {error}")
        else:
            self._error = error

    def _log(self, text: str) -> None:
        if text != self._logged:
            self._logged = text
            log(logging.WARNING, f"{self!r} {text}")


async def _run_until_invalid(handler: Callable[[Shard], Awaitable[object]], shard: Shard) -> None:
    """Cancels the handler once for a handover, so that it can clean up, and every second after
    the shard is lost."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()

    def check(was_cancelled: bool) -> None:
        if not task or task.done():
            return
        may_continue = shard.owned if was_cancelled else shard.valid
        if may_continue:
            loop.call_later(POLL_PERIOD, check, was_cancelled)
        else:
            task.cancel()
            loop.call_later(POLL_PERIOD if shard.owned else RETRY_PAUSE, check, True)

    # The shard may have been lost while the event loop was blocked.
    if shard.valid:
        loop.call_soon(check, False)
        await handler(shard)
