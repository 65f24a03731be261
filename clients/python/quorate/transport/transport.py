"""Sends a request to the cluster: to one server after another, until one has a definite result.

A *definite result* is a value, or a rejection by the registry such as `name_taken`. Any other
failure says nothing about the registry, so the next server is tried if that is safe. `Attempts`
makes these decisions, and this module carries them out.

Timeouts are in seconds, and deadlines are times of `time.monotonic`.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from typing import Any, Callable, TypeVar

from ..entries import Entry, Token
from ..errors import Error, NoAnswer, NotApplied, Refused
from ..runtime.clock import now
from ..runtime.steps import NoTurn, Race, Steps, Turn, run, sleep
from .connection import TransportError
from .endpoint import Endpoint
from .endpoints import Endpoints
from .failover import Attempts
from .hedge import Finished, Hedge
from .request import Request
from .response import (
    LEASE_GONE,
    TITLES,
    UNREADABLE,
    EpochStale,
    Health,
    Reply,
    error_from_response,
    error_without_response,
    read_deletion,
)

T = TypeVar("T")
#: Maximum request timeout that a server accepts, in seconds.
SERVER_TIMEOUT_MAX = 30.0
#: The most time that is set aside for a response to travel back to the client, in seconds.
RETURN_TRIP_MAX = 0.1
#: The seconds that a keep-alive may take even if the client's timeout is shorter (protocol H10).
KEEP_ALIVE_TIMEOUT = 5.0
#: The longest wait for a keep-alive's response before the next server is asked too, in seconds.
HEDGE_DELAY_MAX = 1.0


class Transport:
    """The part of a client that sends requests. It is thread-safe."""

    def __init__(self, endpoints: Endpoints, mode: str, timeout: float) -> None:
        self.endpoints = endpoints
        self.mode = mode
        self.timeout = timeout

    def call(self, request: Request, read: Callable[[Any], T], timeout: float | None = None) -> T:
        """Sends a request to each server in turn until one returns a definite result. `read` parses
        the JSON body, or gets the `Endpoint` and the `Download` of a list. `timeout` can shorten
        the client's timeout, but not extend it.
        """
        return self.call_timed(request, read, timeout).get()

    def _limit(self, timeout: float | None) -> float:
        """Returns the seconds that a call gets if its caller has passed this timeout."""
        return self.timeout if timeout is None else min(self.timeout, timeout)

    def call_timed(
        self, request: Request, read: Callable[[Any], T], timeout: float | None = None
    ) -> Reply[T]:
        """Like `call`, but includes the send time, and returns a rejection without raising."""
        return run(self.call_steps(request, read, timeout))

    def call_steps(
        self, request: Request, read: Callable[[Any], T], timeout: float | None = None
    ) -> Steps[Reply[T]]:
        """The steps of `call_timed`, for either driver."""
        timeout = self._limit(timeout)
        deadline = time.monotonic() + timeout
        try:
            # A write that begins just before its deadline would get an unknown outcome.
            yield Turn(deadline - timeout / 10)
        except NoTurn:
            kind = NoAnswer if request.is_read else NotApplied
            detail = "The request waited behind this client's other calls: make fewer at a time."
            raise kind("timed_out", TITLES["timed_out"], detail, retryable=True) from None

        reply = yield from self._send_with_failover(request, read, deadline)
        if reply.health is Health.SURE:
            return reply

        # A write is already applied, so only later requests benefit from a better server.
        if not request.is_read:
            yield from self.endpoints.find_better(Health.UNSURE, timeout=0)
            return reply

        # An unsure server may be missing entries, so a read is repeated at a sure server.
        search_time = (deadline - time.monotonic()) / 2
        if (yield from self.endpoints.find_better(Health.UNSURE, search_time)):
            with contextlib.suppress(NoAnswer):
                return (yield from self._send_with_failover(request, read, deadline))
        return reply

    def call_keep_alive(
        self, request: Request, read: Callable[[Any], T], timeout: float
    ) -> Reply[T]:
        """Sends a keep-alive, which may take longer than the client's timeout."""
        deadline = time.monotonic() + self._keep_alive_timeout(timeout)
        reply = run(self._send_with_failover(request, read, deadline))
        if reply.health < Health.SURE:
            run(self.endpoints.find_better(Health.UNSURE, timeout=0))
        return reply

    def _keep_alive_timeout(self, remaining: float) -> float:
        """Returns the timeout of a keep-alive whose lease has `remaining` seconds left."""
        return min(max(self.timeout, KEEP_ALIVE_TIMEOUT), remaining)

    def get(self, path: str, timeout: float | None = None) -> Entry | None:
        """Returns the entry at a path, if there is one."""
        return run(self.get_steps(path, timeout))

    def get_steps(self, path: str, timeout: float | None = None) -> Steps[Entry | None]:
        try:
            return (yield from self.call_steps(Request("GET", path), Entry.read, timeout)).get()
        except Refused as error:
            if error.code == "not_found":
                return None
            raise

    def end(self, path: str, token: Token, timeout: float | None = None) -> bool:
        """Deletes the entry at a path. Returns false if it was already gone."""
        return run(self.end_steps(path, token, timeout))

    def end_steps(self, path: str, token: Token, timeout: float | None = None) -> Steps[bool]:
        request = Request("DELETE", f"{path}?token={token}")
        return (yield from self.call_steps(request, read_deletion, timeout)).get()

    def is_transient(self, error: Error) -> bool:
        """Returns true if a later attempt may succeed, if necessary with a new lease."""
        # Waiting does not help if every endpoint belongs to another cluster.
        codes = [cause.code for cause in (error, *error.others)]
        if codes.count("wrong_cluster") >= len(self.endpoints):
            return False
        if error.retryable or error.outcome == "unknown":
            return True
        return error.code in (*LEASE_GONE, "lease_yielded", "name_lost", "member_lost")

    def _send_with_failover(
        self, request: Request, read: Callable[[Any], T], deadline: float
    ) -> Steps[Reply[T]]:
        """Tries each server in turn until the registry accepts or rejects the request."""
        attempts = Attempts(self.endpoints, request, deadline)
        # The attempts of a hedged request, which continue during every other wait.
        race: Race[Finished] = Race()
        hedge = self._new_hedge(request, race)
        longest_attempt = 0.0

        with race:
            while True:
                server = yield from race.during(attempts.next_server(lambda: bool(race.finished)))
                began = time.monotonic()
                try:
                    if attempts.agreement.is_pending():
                        yield from race.during(_probe_after_rejection(attempts, server, deadline))
                    if hedge:
                        attempt = self._exchange(server, request, read, deadline, deadline)
                        hedging = hedge.ask(server, attempt, attempts.hedge_time())
                        responder, reply = yield from attempts.watch_over(hedging, server)
                    else:
                        responder = server
                        attempt = self._ask(server, request, read, deadline)
                        reply = yield from attempts.watch_over(attempt, server)
                    return self._accept(attempts, responder, request, reply)
                except TransportError as broken:
                    failure = error_without_response(request, broken, server.name)
                except Error as error:
                    failure = error
                except GeneratorExit:
                    self.endpoints.mark_abandoned(server, began, self.timeout / 2)
                    raise

                longest_attempt = max(longest_attempt, time.monotonic() - began)
                pause = attempts.retry_after(server, failure)
                if pause is None:
                    break
                yield from race.during(sleep(pause))

            # A slow attempt may still succeed, or reveal that the outcome is unknown.
            while hedge and (late := (yield from hedge.late_result(deadline))):
                if not isinstance(late.result, Error):
                    return self._accept(attempts, late.server, request, late.result)
                attempts.record(late.server, late.result)

        if not hedge and not request.wait:
            # The servers may just be far away, so the attempts of the next write get more time.
            self.endpoints.write_time = longest_attempt
        raise attempts.give_up()

    def _new_hedge(self, request: Request, race: Race[Finished]) -> Hedge | None:
        if request.is_keep_alive:
            return Hedge(race, delay_max=min(HEDGE_DELAY_MAX, self.timeout / 2))
        if request.is_hedged:
            return Hedge(race, delay_max=math.inf)
        return None

    def _accept(
        self, attempts: Attempts, server: Endpoint, request: Request, reply: Reply[T]
    ) -> Reply[T]:
        """Records for later requests that a server has returned a definite result."""
        attempts.agreement.accept()
        attempts.note_duration()
        self.endpoints.mark_responded(server)
        if not request.is_read and not request.wait:
            self.endpoints.write_time = now() - reply.sent
        return reply

    def ask(
        self, endpoint: Endpoint, request: Request, read: Callable[[Any], T], deadline: float
    ) -> Reply[T]:
        """Sends a request to one server, without changing the client's current server."""
        return run(self._ask(endpoint, request, read, deadline))

    def _ask(
        self, endpoint: Endpoint, request: Request, read: Callable[[Any], T], deadline: float
    ) -> Steps[Reply[T]]:
        epoch = request.epoch
        while True:
            # Whoever replaces a write raises the epoch afterwards. So in this order, an attempt
            # that is no longer wanted is either not sent, or has the lower epoch.
            number = epoch.number if epoch else 0
            if request.is_wanted and not request.is_wanted():
                raise NotApplied("superseded", "A later write has replaced this one.")

            attempt = request.with_epoch(number)
            cancel_at = self.endpoints.cancel_deadline(deadline)
            # A request that is sent once gets all the remaining time.
            respond_by = cancel_at if attempt.may_be_resent else deadline

            try:
                return (yield from self._exchange(endpoint, attempt, read, cancel_at, respond_by))
            except EpochStale as stale:
                if epoch:
                    epoch.raise_to(stale.epoch)
            except BaseException as error:
                # A cancellation or an exception from a signal handler abandons the attempt too.
                if epoch and not isinstance(error, NotApplied):
                    epoch.abandon(number, request.resource)
                raise

            if time.monotonic() >= deadline:
                raise NotApplied("timed_out", TITLES["timed_out"], "", endpoint.name, True)

    def _exchange(
        self,
        server: Endpoint,
        request: Request,
        read: Callable[[Any], T],
        connect_by: float,
        deadline: float,
    ) -> Steps[Reply[T]]:
        """Makes one attempt. Returns a definite result, and raises every other failure."""
        sent = now()
        try:
            path = self.path(request.path, deadline - time.monotonic())
            response = yield from server.send(request, path, connect_by, deadline + request.wait)
        except TransportError as broken:
            raise error_without_response(request, broken, server.name) from None

        if response.status >= 300:
            error = error_from_response(request, response, server.name)
            if not isinstance(error, Refused):
                raise error
            server.health = response.health
            return Reply(error, sent, response.health)

        server.health = response.health
        try:
            download = response.download
            value = read((server, download) if download else json.loads(response.body))
            return Reply(value, sent, response.health, response.incarnation)
        except UNREADABLE as cause:
            detail = f"status {response.status}: {cause!r}"
            unreadable = TransportError("unreadable", detail, is_sent=True)
            raise error_without_response(request, unreadable, server.name) from None

    def path(self, path: str, timeout: float) -> str:
        """Adds the API prefix and the timeout to a path. The server gets a slightly shorter timeout
        than the client, so that its response arrives before the client's deadline.
        """
        return_trip = min(timeout / 10, RETURN_TRIP_MAX)
        timeout_ms = int(1000 * min(timeout - return_trip, SERVER_TIMEOUT_MAX))
        separator = "&" if "?" in path else "?"
        return f"/v1/{self.mode}/{path}{separator}timeout_ms={max(timeout_ms, 1)}"


def _probe_after_rejection(attempts: Attempts, server: Endpoint, deadline: float) -> Steps[None]:
    """Raises `TransportError` if another server has rejected the client, and this one is silent."""
    try:
        yield from attempts.agreement.probe(server, deadline)
    except TransportError as broken:
        # Only the probe was sent, and not the request.
        broken.is_sent = False
        raise
