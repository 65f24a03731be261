"""An attempt that the client has abandoned must not undo a later write, whenever it arrives."""

import asyncio
import http.client
import json
import re
import socket
import threading
from unittest import mock

import quorate
from quorate.entries import member_path, name_path
from quorate.leases import repair
from quorate.transport.request import Request

from .servers import SOON, ClusterTest, Server, address, in_thread, responds

#: Longer than any test waits, so that lease expiry cannot make a test pass.
LONG = 600


def send(url, request):
    """Sends the text of a request, and returns the response with its body."""
    with socket.create_connection(address(url), SOON) as connection:
        connection.sendall(request.encode())
        response = http.client.HTTPResponse(connection)
        response.begin()
        return response, response.read().decode()


class Relay(Server):
    """Forwards requests to a server, but can hold one back as a paused server would."""

    def __init__(self, target):
        super().__init__(self._relay)
        self.target = target
        #: False imitates a cluster that ignores epochs.
        self.shows_incarnation = True
        #: False keeps every waiter from getting a place.
        self.has_queues = True
        #: The text of the request that was held back.
        self.held = None
        self._method = None

    def hold_next(self, method, respond=lambda connection: False):
        """Holds back the next request with this method. By default, its connection breaks."""
        self._method, self._respond = method, respond

    def deliver(self, url=None):
        """Lets the held request arrive. Returns its error code, or None after a success."""
        _, body = send(url or self.target, self.held)
        return json.loads(body).get("code")

    def epochs(self, method):
        """Returns the epoch of each request with this method, or None if it had none."""
        texts = [text for text in self.requests if text.startswith(method)]
        matches = [re.search(r"Quorate-Epoch: \S+ \d+ (\d+)", text) for text in texts]
        return [match and int(match[1]) for match in matches]

    def _relay(self, connection):
        request = self.current.request
        if self._method and request.startswith(self._method):
            self.held, self._method = request, None
            return self._respond(connection)

        if request.startswith("GET /v1/cp/watch"):
            return self._relay_stream(connection, request)

        if not self.has_queues:
            request = re.sub(r"Quorate-Wait: \d+\r\n", "", request)
        response, body = send(self.target, request)
        headers = {name: value for name, value in response.getheaders() if "quorate" in name}
        if not self.shows_incarnation:
            headers.pop("quorate-incarnation", None)
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return responds(response.status, body, lines)(connection)

    def _relay_stream(self, connection, request):
        with socket.create_connection(address(self.target), SOON) as server:
            server.sendall(request.encode())
            while data := server.recv(65536):
                connection.sendall(data)


def fails(status, code, outcome, retryable):
    problem = {"title": "Failed.", "code": code, "outcome": outcome, "retryable": retryable}
    return responds(status, json.dumps(problem))


class LateWritesTest(ClusterTest):
    mode = "cp"

    def setUp(self):
        super().setUp()
        self.relay = self.closing(Relay(self.urls[1]))
        self.own = self.closing(self.client(self.mode, [self.relay.url]))
        self.other = self.closing(self.client(self.mode, [self.relay.target]))

    def states(self):
        return [member.meta["state"] for member in self.other.group(self.name).members()]

    def join(self, lease, state):
        return lease.join(self.name, "a", meta={"state": state})

    def keep_alive(self, lease):
        """Waits for a keep-alive that is sent from now on, and for the repair that it starts."""
        state = lease._state
        for _ in range(2):
            sent = state.validity.sent
            state.keep_alive_in(0)
            self.until("a keep-alive", lambda sent=sent: state.validity.sent > sent)
            self.until("the repair", lambda: not state.restoring and not state.bindings.orphans)


class CpTest(LateWritesTest):
    def test_a_late_join_does_not_restore_old_metadata(self):
        unknown = fails(504, "timeout", "unknown", retryable=False)
        for respond in [lambda _: False, unknown, responds(200, "<html>")]:
            lease = self.own.lease(LONG)
            self.relay.hold_next("PUT", respond)
            self.join(lease, "up")
            self.join(lease, "draining")
            self.assertEqual((self.relay.deliver(), self.states()), ("epoch_stale", ["draining"]))

    def test_a_late_registration_does_not_take_a_released_name(self):
        lease = self.own.lease(LONG)
        self.relay.hold_next("PUT")
        lease.release(lease.register(self.name, "a"))
        self.assertEqual(self.relay.deliver(), "epoch_stale")
        self.assertIsNone(self.other.whereis(self.name))

        lease.close()
        self.assertEqual((self.relay.epochs("PUT"), self.relay.epochs("DELETE")), ([0, 1], [1, 1]))

    def test_a_rejected_registration_is_not_granted_later(self):
        taken = self.other.register(self.name, "b")
        self.relay.hold_next("PUT")
        self.assertRaises(quorate.Refused, self.own.lease(LONG).register, self.name, "a")
        self.other.unregister(self.name, taken.token)
        self.assertEqual(self.relay.deliver(), "epoch_stale")

    def test_a_late_set_meta_does_not_restore_old_metadata_in_asyncio(self):
        async def main():
            async with self.own.group(self.name).join("a", ttl=LONG) as member:
                self.relay.hold_next("PUT")
                for state in ["up", "draining"]:
                    await asyncio.to_thread(member.set_meta, {"state": state})
                return self.relay.deliver(), self.states()

        self.assertEqual(asyncio.run(main()), ("epoch_stale", ["draining"]))

    def test_an_attempt_is_fenced_although_its_call_has_failed(self):
        lease = self.own.lease(LONG)

        def break_and_reject_the_retry(_):
            self.relay.hold_next("PUT", fails(400, "malformed", "not_applied", retryable=False))

        self.relay.hold_next("PUT", break_and_reject_the_retry)
        self.assertRaises(quorate.OutcomeUnknown, self.join, lease, "up")
        with mock.patch.object(self.own, "_exchange", side_effect=KeyboardInterrupt):
            self.assertRaises(KeyboardInterrupt, self.join, lease, "up")
        self.join(lease, "draining")
        self.assertEqual(self.relay.epochs("PUT"), [0, 1, 2])

    def test_a_higher_epoch_is_adopted_also_by_a_write_that_is_sent_once(self):
        lease = self.own.lease(LONG)
        entry = lease.register(self.name, "a")
        own = lease._state.epochs[lease.id]
        body = {"owner": "a", "lease": lease.id}

        for epoch, query in [(7, ""), (9, f"?token={entry.token}")]:
            headers = {"Quorate-Epoch": f"{lease.id} {own.incarnation} {epoch}"}
            self.other.call(Request("PUT", name_path(self.name), body, headers), dict)
            self.own.call(Request("PUT", name_path(self.name) + query, body, epoch=own), dict)
        self.assertEqual(self.relay.epochs("PUT"), [0, 0, 7, 7, 9])

    def test_a_repair_in_flight_does_not_undo_a_write_of_the_application(self):
        member = self.own.group(self.name).join("a", meta={"state": "up"}, ttl=LONG)
        state = member._lease._state
        [binding] = state.bindings.all()
        is_held, may_break = threading.Event(), threading.Event()
        self.addCleanup(may_break.set)

        self.relay.hold_next("PUT", lambda _: is_held.set() or not may_break.wait(SOON))
        binding.is_outdated = True
        repairing = in_thread(repair.restore, state, binding, state.id)
        self.assertTrue(is_held.wait(SOON))
        member.set_meta({"state": "draining"})
        self.assertEqual(self.relay.deliver(), "epoch_stale")

        may_break.set()
        repairing.result(SOON)
        self.assertEqual((self.relay.epochs("PUT"), self.states()), ([0, 0, 1], ["draining"]))

    def test_only_writes_that_are_harmless_at_any_later_time_are_resent(self):
        lease = self.own.lease(LONG)
        entry = lease.register(self.name, "a")
        epoch = lease._state.epochs[lease.id]
        name, member = name_path(self.name), member_path(self.name, "a")
        body = {"owner": "a", "lease": lease.id}
        sent_once = [
            Request("PUT", member),
            Request("PUT", name, body),
            Request("PUT", f"{name}?token={entry.token}", body, epoch=epoch),
            Request("PUT", name, body, {"If-None-Match": "*"}, epoch),
            Request("DELETE", name),
            Request("POST", "leases", {"lease": "chosen", "ttl_ms": 1000}),
            Request("DELETE", f"leases/{lease.id}"),
        ]
        resent = [
            Request("PUT", name, body, epoch=epoch),
            Request("DELETE", f"{name}?token={entry.token}"),
            Request("POST", "leases", {"ttl_ms": 1000}),
            Request("DELETE", f"leases/{lease.id}", epoch=epoch),
        ]

        for request in sent_once:
            # The client decides this itself, whatever a server calls retryable.
            unknown = fails(504, "timeout", "unknown", retryable=True)
            self.relay.hold_next(f"{request.method} /v1/cp/{request.resource}?", unknown)
            with self.subTest(request), self.assertRaises(quorate.OutcomeUnknown):
                self.own.call(request, dict)
        for request in resent:
            self.relay.hold_next(f"{request.method} /v1/cp/{request.resource}?")
            self.own.call(request, dict)

    def test_a_lease_needs_a_cluster_that_enforces_epochs(self):
        self.relay.shows_incarnation = False
        election = self.own.election(self.name, "a", ttl=LONG)
        semaphore = self.own.semaphore(self.name, 1, ttl=LONG)

        for acquire in [self.own.lease, election.campaign, semaphore.acquire]:
            with self.assertRaisesRegex(quorate.NotApplied, "`quorate cluster upgrade`"):
                acquire(SOON)
        self.assertEqual(self.relay.epochs("PUT"), [])


class ApTest(LateWritesTest):
    mode = "ap"

    def test_a_name_that_a_late_registration_has_taken_is_released_again(self):
        lease = self.own.lease(LONG)
        kept = lease.register(f"{self.name}/kept", "a")
        self.relay.hold_next("PUT", fails(504, "timeout", "unknown", retryable=False))
        lease.release(lease.register(self.name, "a"))

        self.assertIsNone(self.relay.deliver())
        self.keep_alive(lease)
        self.assertEqual([*self.other.names(self.name)], [kept])
        self.assertEqual(set(self.relay.epochs("PUT")), {None})

    def test_a_release_that_is_lost_with_its_server_is_repeated(self):
        lease = self.own.lease(LONG)
        member = self.join(lease, "up")
        self.relay.hold_next("DELETE", responds(200, '{"ended":"now"}', "quorate-revision: 1\r\n"))
        self.assertTrue(lease.release(member))
        self.assertEqual(self.states(), ["up"])

        self.keep_alive(lease)
        self.assertEqual(self.states(), [])

    def test_only_the_lease_s_own_grants_of_abandoned_attempts_are_deleted(self):
        lease = self.own.lease(LONG)
        self.relay.hold_next("PUT")
        lease.release(self.join(lease, "up"))

        twin = self.join(self.other.lease(LONG), "twin")
        request = Request("PUT", member_path(self.name, "b"), {"lease": lease.id})
        added = self.other.call(request, quorate.Entry.read)
        self.keep_alive(lease)
        self.assertEqual(self.other.group(self.name).members(), [twin, added])

    def test_metadata_that_a_late_join_has_restored_is_repaired(self):
        lease = self.own.lease(LONG)
        self.relay.hold_next("PUT")
        self.join(lease, "up")
        self.join(lease, "draining")

        self.assertIsNone(self.relay.deliver())
        self.keep_alive(lease)
        self.assertEqual(self.states(), ["draining"])

    def test_metadata_is_repaired_if_the_late_join_has_made_a_second_grant(self):
        lease = self.own.lease(LONG)
        status = Request("GET", f"leases/{lease.id}")
        first = self.client("ap", self.urls[:1])
        self.until("the lease has spread", lambda: isinstance(self.read(first, status), dict))

        heal = self.isolate_first_server()
        self.relay.hold_next("PUT")
        self.join(lease, "up")
        entry = self.join(lease, "draining")
        self.assertIsNone(self.relay.deliver(self.urls[0]))
        heal()

        self.until("two grants", lambda: len(self.read(self.other, status)["entries"]) == 2)
        self.keep_alive(lease)
        self.assertEqual((self.states(), lease.holds(entry)), (["draining"], True))

    def read(self, client, request):
        return client.call_timed(request, dict).result
