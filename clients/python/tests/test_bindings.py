"""A holder detects every kind of removal of its entry, and a removed member rejoins."""

import asyncio
import json
import threading
import unittest
from unittest import mock

import quorate
from quorate.leases import renewal, repair, writes
from quorate.leases.bindings import digest
from quorate.transport.request import Request
from quorate.entries import entry_path

from .servers import SOON, TTL, ClusterTest, Server, WaitingTest, responds

MODES = ["cp", "ap"]


class DigestTest(unittest.TestCase):
    def test_the_digest_matches_the_http_api(self):
        self.assertEqual(digest(7), 0x7902699BE42C8A8E)


class BindingsTest(ClusterTest):
    def clients(self):
        """Returns two clients of each mode, which share nothing but their server."""
        return [
            (self.client(mode, self.urls[:1]), self.client(mode, self.urls[:1])) for mode in MODES
        ]

    def lease(self, client, ttl=TTL):
        lease = client.lease(ttl)
        self.addCleanup(lease.close)
        return lease

    def test_a_holder_detects_every_kind_of_removal_of_its_name(self):
        ways = {
            "unregister": lambda _, other, entry: other.unregister(entry.name, entry.token),
            "takeover": lambda _, other, entry: other.register(entry.name, "b", takeover=True),
            "same owner": lambda _, other, entry: other.register(entry.name, "a", takeover=True),
            "own client": lambda own, _, entry: own.unregister(entry.name, entry.token),
        }
        leaders = {}
        for own, other in self.clients():
            for way, end in ways.items():
                # The name is removed before the first keep-alive.
                leader = own.election(f"{self.name}/{way}", "a", ttl=TTL).try_now()
                end(own, other, leader.entry)
                leaders[own.mode, way] = leader
        for case, leader in leaders.items():
            with self.subTest(case):
                self.assertEqual(getattr(leader.wait_lost(SOON), "code", None), "name_lost")

    def test_registering_again_does_not_hide_a_loss(self):
        for own, other in self.clients():
            lease = self.lease(own)
            first = lease.register(self.name, "a")
            other.unregister(self.name, first.token)
            second = lease.register(self.name, "a")
            self.assertEqual(lease.wait_lost(0, entry=first).code, "name_lost")
            self.assertEqual((lease.holds(first), lease.holds(second)), (False, True))

    def test_losing_one_name_keeps_the_lease_and_its_other_entries(self):
        for own, other in self.clients():
            with self.subTest(own.mode), own.lease(TTL) as lease:
                lost = lease.register(f"{self.name}/lost", "a")
                kept = [lease.register(self.name, "a"), lease.join(self.name, "a")]
                taken = other.register(lost.name, "b", takeover=True)
                self.until("the loss is noticed", lambda: lease.check() or lease.entries == kept)
                self.assertEqual([*map(lease.holds, [lost, *kept])], [False, True, True])
                self.assertRaisesRegex(quorate.LeaseLost, "taken over", lease.check, lost)
                self.assertFalse(lease.release(lost))
                self.assertEqual([*other.names(self.name)], [kept[0], taken])
            self.assertFalse(lease.holds(kept[0]))

    def test_threads_that_register_one_name_with_one_lease_are_warned(self):
        lease = self.lease(self.client())
        lease.register(self.name, "a")
        with self.assertLogs("quorate") as logs:
            asyncio.run(asyncio.to_thread(lease.register, self.name, "a"))
            self.until("a warning", lambda: "Two threads" in str(logs.output))

    def test_a_loss_is_detected_among_more_entries_than_one_keep_alive_can_check(self):
        own, other = self.clients()[1]
        lease = self.lease(own, ttl=10)
        entries = [lease.register(f"{self.name}/{at}", "a") for at in range(1001)]
        other.unregister(entries[-1].name, entries[-1].token)
        self.assertIn("/1000'", str(lease.wait_lost(SOON, entry=entries[-1])))

    def test_released_entries_are_not_restored_and_the_lease_stays_valid(self):
        for own, other in self.clients():
            with self.subTest(own.mode), own.lease(TTL) as lease:
                names = [lease.register(f"{self.name}/{at}", "a") for at in range(3)]
                members = [lease.join(self.name, str(at)) for at in range(3)]
                self.assertTrue(lease.release(names[0]) and lease.release(members[0]))
                self.assertFalse(lease.release(names[0]) or lease.release(members[0]))
                self.assertTrue(own.unregister(names[1].name, names[1].token))
                self.assertTrue(own.leave(self.name, "1", members[1].token))
                taken = other.register(names[1].name, "b")
                self.keep_alives(lease, 2)
                self.assertEqual([*other.names(self.name)], [taken, names[2]])
                self.assertEqual(other.group(self.name).members(), members[2:])

    def test_a_lease_with_unknown_entries_still_notices_a_loss(self):
        own, other = self.clients()[0]
        lease = self.lease(own)
        entry = lease.register(self.name, "a")
        body = {"owner": "a", "lease": lease.id}
        other.call(Request("PUT", f"names/{lease.id}", body), bool)
        self.keep_alives(lease, 2)
        other.unregister(self.name, entry.token)
        self.assertEqual(lease.wait_lost(SOON, entry=entry).code, "name_lost")

    def test_a_member_that_was_removed_rejoins_with_its_latest_metadata(self):
        for own, other in self.clients():
            room = other.group(self.name)
            with self.subTest(own.mode), own.group(self.name).join("a", ttl=TTL) as member:
                member.set_meta({"x": 1})
                self.assertRaises(quorate.Error, member.set_meta, {"too large": "x" * 20000})
                [entry] = room.members()
                self.assertEqual(entry.meta, {"x": 1})
                self.assertTrue(other.leave(self.name, "a", entry.token))
                self.until("the member is back", room.members)
                [back] = room.members()
                self.assertEqual((back.lease, back.meta), (entry.lease, {"x": 1}))

    def test_a_shared_member_id_does_not_flap_and_the_remaining_process_rejoins(self):
        for own, other in self.clients():
            room = own.group(self.name)
            with self.subTest(own.mode), room.join("a", meta={"tab": 1}, ttl=TTL) as first:
                with other.group(self.name).join("a", meta={"tab": 2}, ttl=TTL):
                    second = room.members()
                    first.set_meta({"tab": 3})
                    self.keep_alives(first._lease, 2)
                    self.assertEqual(room.members(), second)
                    # The earlier twin must not take the membership back when it gets a new lease.
                    former = first._lease.id
                    other.call(Request("DELETE", f"leases/{former}"), bool)
                    self.until("a new lease", lambda former=former: first._lease.id != former)
                    self.keep_alives(first._lease, 1)
                    self.assertEqual(room.members(), second)
                self.until("the first is back", room.members)
                self.assertEqual(room.members()[0].meta, {"tab": 3})

    def test_a_twin_that_leaves_deletes_only_its_own_membership(self):
        for own, other in self.clients():
            first = self.lease(own)
            entry = first.join(self.name, "a")
            second = self.lease(other).join(self.name, "a")
            self.assertFalse(first.release(entry))
            first.close()
            self.assertEqual(own.group(self.name).members(), [second])


class ReplacedLeaseTest(ClusterTest):
    """In `ap`, an expired or revoked lease is replaced, and its entries are restored."""

    def setUp(self):
        super().setUp()
        self.other = self.client("ap", self.urls[:1])
        self.proxy = self.proxies()[0]
        self.own = self.client("ap", [self.proxy.url])

    def held(self):
        return [*self.other.names(self.name), *self.other.group(self.name).members()]

    def revoke(self, lease):
        self.other.call(Request("DELETE", f"leases/{lease.id}"), bool)

    def test_a_holder_survives_a_revocation_and_restores_only_unreleased_entries(self):
        with self.own.lease(3 * TTL) as lease:
            before = [lease.register(self.name, "a"), lease.join(self.name, "a", meta={"x": 1})]
            lease.release(lease.register(f"{self.name}/released", "a"))
            self.revoke(lease)
            self.until("both are back", lambda: len(self.held()) == 2)
            self.until("the lease knows their tokens", lambda: lease.entries == self.held())
            for old, new in zip(before, self.held()):
                self.assertEqual((new.lease, new.meta), (lease.id, old.meta))
                self.assertNotEqual(new.token, old.token)
            # Entries from before the replacement can still be used to release.
            self.assertTrue(lease.release(before[0]))
            self.assertTrue(self.own.leave(self.name, "a", before[1].token))
            self.assertEqual(self.held(), [])

    def test_names_are_restored_concurrently_and_without_a_reservation(self):
        lease = self.closing(self.own.lease(600))
        for at in range(2):
            lease.register(f"{self.name}/{at}", "a")
        together, queries, call = threading.Barrier(2), set(), self.own.call

        def send_together(request, *arguments):
            if request.method == "PUT":
                queries.add(request.path.partition("?")[2])
                together.wait(SOON)
            return call(request, *arguments)

        with mock.patch.object(self.own, "call", send_together):
            self.revoke(lease)
            lease._state.keep_alive_in(0)
            self.until("both are back", lambda: len(self.held()) == 2)
        self.assertEqual(queries, {"reserve=false"})

    def test_outdated_metadata_is_written_again_without_reviving_a_deleted_name(self):
        lease = self.closing(self.own.lease(600))
        name = lease.register(self.name, "a", meta={"x": 1})
        member = lease.join(self.name, "a", meta={"x": 1})
        for entry, body in [(name, {"owner": "a"}), (member, {})]:
            self.other.call(Request("PUT", entry_path(entry), {**body, "lease": lease.id}), bool)
        lease._state.keep_alive_in(0)
        self.until("both are repaired", lambda: all(entry.meta for entry in self.held()))
        self.assertEqual([entry.token for entry in self.held()], [name.token, member.token])

        binding = lease._state.bindings.by_path[entry_path(name)]
        binding.is_outdated = True
        self.other.unregister(self.name, name.token)
        repair.restore(lease._state, binding, lease.id)
        self.assertIsNone(self.other.whereis(self.name))

    def test_a_request_that_finds_its_lease_gone_uses_the_replacement(self):
        with self.own.lease(600) as lease:
            self.revoke(lease)
            self.assertEqual([lease.register(self.name, "a")], self.held())
        self.assertEqual(self.held(), [])

    def test_a_name_is_handed_over_from_a_former_lease_that_still_lives(self):
        with self.own.lease(600) as lease:
            lease.register(self.name, "a")
            lease.join(self.name, "a")
            former = lease.id
            lease._state.invalidate(former)
            self.until("both moved", lambda: former not in [entry.lease for entry in self.held()])
            self.assertEqual([entry.lease for entry in self.held()], [lease.id] * 2)
            self.other.call(Request("GET", f"leases/{former}"), bool)

    def test_a_disconnected_holder_is_not_valid_until_it_has_its_name_again(self):
        lost = []
        with self.own.election(self.name, "a", ttl=TTL, on_lost=lost.append) as leader:
            first = leader.token
            self.proxy.freeze()
            self.until("the name is free", lambda: not self.held())
            self.assertEqual((leader.valid, leader.remaining, leader.lost), (False, 0, None))
            self.assertRaises(quorate.LeaseLost, leader.check)
            self.proxy.thaw()
            self.until("it is valid again", lambda: leader.valid)
            self.assertEqual(self.held(), [leader.entry])
            self.assertNotEqual(leader.token, first)
        self.assertEqual((lost, self.held()), ([], []))

    def test_only_holds_shows_before_the_deadline_that_a_name_is_being_restored(self):
        leader = self.closing(self.own.election(self.name, "a", ttl=600).try_now())
        former = leader.id
        with mock.patch.object(repair, "restore_all"):
            self.revoke(leader)
            leader._state.keep_alive_in(0)
            self.until("the lease is replaced", lambda: leader.id != former)
            self.assertEqual(self.held(), [])
            self.assertEqual((leader.valid, leader.holds(leader.entry)), (True, False))

    def test_a_loop_over_valid_does_not_end_silently(self):
        with self.assertRaises(quorate.LeaseLost):
            with self.own.election(self.name, "a", ttl=TTL) as leader:
                self.proxy.freeze()
                self.until("it is not valid", lambda: not leader.valid)
                self.proxy.thaw()
                self.until("it is back", lambda: leader.remaining)

    def test_a_name_that_another_owner_has_taken_is_lost_permanently(self):
        async def main():
            async with self.own.election(self.name, "a", ttl=TTL):
                self.proxy.freeze()
                self.addCleanup(self.other.election(self.name, "b").campaign(SOON).close)
                self.proxy.thaw()
                await asyncio.sleep(SOON)

        with self.assertRaisesRegex(quorate.LeaseLost, "taken by 'b'"):
            asyncio.run(main())
        self.assertEqual([entry.owner for entry in self.held()], ["b"])

    def lose_name_without_withdrawal(self):
        """Returns a lease that believes a name lost, although the server still has its grant, as
        after a network partition. Every withdrawal fails until the returned patch is stopped."""
        lease = self.closing(self.own.lease(TTL))
        entry = lease.register(self.name, "a")
        self.closing(self.other.lease()).register(f"other/{self.name}", "b")

        def conflict(state, *arguments, **options):
            # The leases of earlier tests may still be repairing their entries.
            if state is not lease._state:
                return writes.put(state, *arguments, **options)
            return self.other.register(f"other/{self.name}", "a")

        unreachable = quorate.Client("127.0.0.1:1", mode="ap", timeout=0.01)
        outage = mock.patch.object(self.own, "end", unreachable.end)
        outage.start()
        with mock.patch.object(repair, "put", conflict):
            [binding] = lease._state.bindings.by_path.values()
            renewal.handle_missing(lease._state, binding, entry.token, has_ended=False)
            self.assertIn("taken by 'b'", str(lease.wait_lost(SOON, entry=entry)))
        self.keep_alives(lease, 1)
        return lease, outage

    def test_a_failed_withdrawal_is_retried(self):
        lease, outage = self.lose_name_without_withdrawal()
        self.assertEqual([entry.lease for entry in self.held()], [lease.id])
        outage.stop()
        self.until("the grant has ended", lambda: not self.held())

    def test_a_retried_withdrawal_spares_a_name_that_was_registered_again(self):
        lease, outage = self.lose_name_without_withdrawal()
        self.assertRaises(quorate.NotApplied, lease.register, self.name, "a")
        outage.stop()
        entry = lease.register(self.name, "a")
        self.until("the retries have ended", lambda: not lease._state.bindings.orphans)
        self.assertEqual(self.held(), [entry])


class UnconfirmedTest(WaitingTest):
    """In `ap`, a registration can be lost when its server crashes. The fake server here has never
    seen the fencing token "first".
    """

    def holder(self, register_again):
        self.holds = "first"

        def handler(connection):
            request = self.server.requests[-1]
            if request.startswith("GET"):
                return responds(200, json.dumps(self.entry("a", self.holds or "first")))(connection)
            if request.startswith("PUT") and self.holds == "first":
                self.holds = None
                return self.grants("first")(connection)
            if request.startswith("PUT"):
                return register_again(connection)
            body = {"lease": "l", "expires_in_ms": 1000 * TTL, "ended": []}
            body["digest"] = f"{digest(self.holds):016x}"
            body["unconfirmed"] = ["first"] if '"first"' in request else []
            return responds(200, json.dumps(body))(connection)

        self.server = Server(handler)
        self.addCleanup(self.server.close)
        leader = quorate.Client(self.server.url, mode="ap").election("x", "a", ttl=TTL).try_now()
        self.addCleanup(leader.close)
        return leader

    def entry(self, owner, token):
        entry = {"name": "x", "owner": owner, "meta": {}, "lease": "l", "registered_at": "now"}
        return {**entry, "token": token}

    def grants(self, token):
        return responds(201, json.dumps(self.entry("a", token)))

    def test_the_name_is_registered_again(self):
        def grants(connection):
            self.holds = "second"
            return self.grants("second")(connection)

        leader = self.holder(grants)
        self.assertIsNone(leader.wait_lost(TTL))
        self.assertEqual((leader.valid, leader.token), (True, "second"))

    def test_the_name_is_lost_if_another_owner_has_it(self):
        taken = {"title": "", "code": "name_taken", "retryable": False}
        body = json.dumps({**taken, "current": self.entry("b", "other")})
        leader = self.holder(responds(409, body, "quorate-revision: 9\r\n"))
        self.assertIn("taken by 'b'", str(leader.wait_lost(SOON)))

    def test_keep_alives_extend_nothing_while_the_name_is_in_doubt(self):
        leader = self.holder(responds(503, ""))
        self.until("it is not valid", lambda: not leader.valid)
        self.assertIsNone(leader.lost)

    def test_a_name_that_is_released_while_being_restored_is_deleted_again(self):
        def releases(connection):
            leader.release(leader.entry)
            return self.grants("second")(connection)

        leader = self.holder(releases)
        delete = "DELETE /v1/ap/names/x?token=second"
        self.until(delete, lambda: any(delete in request for request in self.server.requests))
