"""Writes with guards, transactions, and the history of a name."""

import asyncio

import quorate
from quorate import Guard, Join, Leave, Register, Unregister

from .servers import SOON, ClusterTest
from .test_late_writes import LONG, Relay, fails


class GuardsTest(ClusterTest):
    def setUp(self):
        super().setUp()
        self.cp = self.closing(self.client())
        self.leader = self.closing(self.cp.election(self.name, "first", ttl=LONG).try_now())
        self.guards = [self.leader.guard]
        self.data = f"{self.name}/progress"

    def depose(self):
        """Replaces the leader, which does not notice that before its next keep-alive."""
        return self.client().register(self.name, "second", takeover=True)

    def writes(self, client, guards):
        """Returns each kind of guarded write, with its HTTP method."""
        register = (self.data, "a")
        writes = [
            ("PUT", lambda: client.register(*register, guards=guards)),
            ("PUT", lambda: asyncio.run(client.register_async(*register, guards=guards))),
        ]
        for command in [
            Register(*register),
            Unregister(self.data, 1),
            Join(self.data, "a"),
            Leave(self.data, "a", 1),
        ]:
            writes += [
                ("POST", lambda it=command: client.transact([it], guards=guards)),
                (
                    "POST",
                    lambda it=command: asyncio.run(client.transact_async([it], guards=guards)),
                ),
            ]
        return writes

    def test_a_deposed_leaders_writes_are_rejected(self):
        checkpoint = self.cp.register(self.data, "a", meta={"step": 1}, guards=self.guards)
        successor = self.depose()

        for _, write in self.writes(self.cp, self.guards):
            with self.assertRaises(quorate.GuardFailed) as raised:
                write()
            error = raised.exception
            self.assertEqual((error.guard, error.current), (self.name, successor))
            self.assertEqual((error.code, error.outcome), ("guard_failed", "not_applied"))
        self.assertEqual(self.cp.whereis(self.data), checkpoint)
        self.assertEqual(self.cp.group(self.data).members(), [])

    def test_a_guard_may_ask_for_a_revision_or_a_free_name(self):
        absent = Guard(self.data, absent=True)
        first = self.cp.register(self.data, "a", guards=[absent])
        unchanged = Guard(self.data, revision=first.revision)
        self.cp.register(self.data, "a", meta={"step": 1}, guards=[*self.guards, unchanged])

        for guard in [absent, unchanged]:
            with self.assertRaises(quorate.GuardFailed) as raised:
                self.cp.register(self.data, "a", guards=[*self.guards, guard])
            self.assertEqual(raised.exception.guard, self.data)
        with self.assertRaisesRegex(quorate.NotApplied, "exactly one of"):
            self.cp.register(self.data, "a", guards=[Guard(self.data)])

    def test_a_transaction_is_all_or_nothing_even_without_guards(self):
        writes = [Register(self.data, "a", {"step": 1}), Join(self.data, "a")]
        with self.assertRaises(quorate.Refused) as raised:
            self.cp.transact([*writes, Register(self.name, "second")])
        self.assertEqual((raised.exception.code, raised.exception.command), ("name_taken", 2))
        self.assertIsNone(self.cp.whereis(self.data))

        entry, member = self.cp.transact(writes)
        self.assertEqual(self.cp.whereis(self.data), entry)
        self.assertEqual(self.cp.group(self.data).members(), [member])
        leave = Leave(self.data, "a", member.token)
        results = self.cp.transact([Unregister(self.data), leave, leave])
        self.assertEqual(results, [True, True, False])

    def test_the_entries_of_a_transaction_can_end_with_a_lease(self):
        lease = self.leader.id
        writes = [Register(self.data, "a", lease=lease), Join(self.data, "a", lease=lease)]
        entries = self.cp.transact(writes, guards=self.guards)
        self.assertEqual([entry.lease for entry in entries], [lease, lease])

    def test_a_guarded_write_is_sent_once_and_its_late_attempt_is_rejected(self):
        relay = self.closing(Relay(self.urls[0]))
        client = self.closing(self.client(urls=[relay.url]))
        self.depose()

        for method, write in self.writes(client, self.guards):
            relay.requests.clear()
            relay.hold_next(method)
            with self.assertRaises(quorate.OutcomeUnknown) as raised:
                write()
            self.assertFalse(raised.exception.retryable)
            self.assertEqual(relay.requests, [relay.held])
            self.assertEqual(relay.deliver(), "guard_failed")

    def test_a_holders_late_write_does_not_replace_its_later_one(self):
        relay = self.closing(Relay(self.urls[0]))
        client = self.closing(self.client(urls=[relay.url]))
        lock = self.closing(client.lease(LONG)).register(f"{self.name}/lock", "a")

        for guard in [Guard(lock.name, str(lock.token)), Guard(lock.name, revision=lock.revision)]:
            guards = [Guard(f"{self.name}/free", absent=True), guard]
            # A deletion with a fencing token that is gone succeeds at any time.
            for method, write in self.writes(client, guards)[:4]:
                relay.hold_next(method)
                self.assertRaises(quorate.OutcomeUnknown, write)
                later = client.register(self.data, "a", meta={"step": 2}, guards=guards)
                self.assertEqual(relay.deliver(), "epoch_stale")
                self.assertEqual(client.whereis(self.data), later)

    def test_a_guarded_write_adopts_a_higher_epoch_and_keeps_that_of_another_lease(self):
        epoch = self.leader._state.epochs[self.leader.id]
        epoch.number = 5
        self.cp.register(self.data, "a", guards=self.guards)
        epoch.number = 0
        self.cp.register(self.data, "a", guards=self.guards)
        self.assertEqual(epoch.number, 5)

        for client in [self.cp, self.closing(self.client())]:
            lease = self.closing(client.lease(LONG)).id
            [entry] = self.cp.transact([Join(self.data, lease, lease=lease)], guards=self.guards)
            self.assertEqual(entry.lease, lease)

    def test_a_lock_and_a_shard_have_guards(self):
        with self.cp.semaphore(f"{self.name}/lock", 1).permit() as permit:
            guards = [permit.guard]
            self.cp.register(self.data, "a", guards=guards)

        def work(shard):
            try:
                self.cp.register(self.data, "a", guards=[shard.guard])
                guards.append(shard.guard)
            finally:
                pool.stop()

        pool = self.cp.shards(f"{self.name}/pool", 1, ready_after=0)
        pool.run(work)
        self.assertEqual(len(guards), 2)
        for guard in guards:
            self.assertRaises(quorate.GuardFailed, self.cp.register, self.data, "a", guards=[guard])

    def test_a_transaction_that_was_not_applied_fails_over(self):
        for status, code, retryable in [(503, "no_leader", True), (403, "forbidden", False)]:
            relay = self.closing(Relay(self.urls[0]))
            relay.hold_next("POST", fails(status, code, "not_applied", retryable))
            client = self.closing(self.client(urls=[relay.url, self.urls[1]]))
            [entry] = client.transact([Register(self.data, "a")], guards=self.guards)
            self.assertEqual(entry.owner, "a")
            self.assertIsNotNone(relay.held)

    def test_concurrent_guarded_writes_share_no_batch(self):
        stale = [Guard(self.name, absent=True)]

        async def write_all():
            calls = [
                self.cp.register_async(f"{self.data}/{index}", "a", guards=guards)
                for index, guards in enumerate([None, self.guards, stale] * 10)
            ]
            return await asyncio.gather(*calls, return_exceptions=True)

        kinds = [type(result) for result in asyncio.run(write_all())]
        self.assertEqual(kinds, [quorate.Entry, quorate.Entry, quorate.GuardFailed] * 10)
        self.assertEqual(len(list(self.cp.names(self.data))), 20)

    def test_ap_rejects_guards_and_says_why(self):
        client = self.closing(self.client("ap"))
        for _, write in self.writes(client, self.guards):
            with self.assertRaisesRegex(quorate.NotApplied, "only valid in cp"):
                write()
        self.assertIsNone(client.whereis(self.data))

    def test_the_history_and_a_watch_tell_why_a_name_has_ended(self):
        watch = self.closing(self.cp.watch(names=[self.name], position=self.leader.entry.revision))
        self.leader.close()
        second = self.closing(self.cp.election(self.name, "second", ttl=LONG).try_now())
        self.assertEqual(self.cp.history(self.name).current, second.entry)
        self.client().unregister(self.name, second.token)

        history = self.cp.history(self.name)
        self.assertEqual(asyncio.run(self.cp.history_async(self.name)), history)
        self.assertIsNone(history.current)
        self.assertEqual(
            [(grant.owner, grant.token, grant.cause, grant.reason) for grant in history.past],
            [
                ("first", self.leader.token, "release", "lease_revoked"),
                ("second", second.token, "intervention", "unregistered"),
            ],
        )
        self.assertEqual(history.past[1].since, second.entry.since)

        changes = []
        while len(changes) < 3:
            changes += watch.next(SOON).changes
        self.assertEqual([change.cause for change in changes], ["release", None, "intervention"])
