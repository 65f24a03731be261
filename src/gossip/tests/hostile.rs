//! A member that sends well-formed messages with false contents (protocol T2). It can falsify
//! entries, but must do no other damage.

use std::sync::Arc;

use quorate_api::{ApToken, Holder, LeaseId, Meta, NodeId, Outcome, UnixMillis};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::cluster::{SimConfig, TestCluster, granted};
use super::views::Watchers;
use crate::contacts::Liveness;
use crate::crdt::lease_timers::LeaseTimer;
use crate::crdt::losses::{EarlyAck, LossRecord};
use crate::crdt::operation::{
    Defeat, Grant, GrantKey, Lineage, MetaChange, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use crate::crdt::state::{MapDelta, StateKey};
use crate::crdt::version_vector::{Incarnation, OpId, Stamp, VersionVector};
use crate::effects::Effect;
use crate::message::{
    Claim, Envelope, Heartbeat, Message, OperationsPage, Ping, PullPart, Relay, SideId, StatePage,
};
use crate::validate::is_valid;

/// The node from which all false messages claim to come.
const LIAR: NodeId = 3;

/// A generator of false messages for one receiver.
///
/// Purely random values would fail the receiver's first check. Most values are therefore close to
/// the truth, and the others are extreme.
struct Liar<'a> {
    rng: &'a mut StdRng,
    /// The operations that the receiver has applied. It accepts a lie that is consistent with them.
    version: VersionVector,
    /// The receiver's incarnation.
    me: Incarnation,
    /// The time on the receiver's monotonic clock.
    now_ms: u64,
    /// The id of the receiver's last pull from the liar, which a response must repeat.
    pull: u64,
}

impl Liar<'_> {
    /// Returns a number at one of the edges where arithmetic or validation may go wrong.
    fn any(&mut self) -> u64 {
        let odd = [0, 1, 2, 5_000, 1 << 40, 1 << 62, (1 << 62) + 1, u64::MAX - 1, u64::MAX];
        odd[self.rng.random_range(0..odd.len())]
    }

    /// Returns the receiver's incarnation, one that it knows, or an invented one.
    fn incarnation(&mut self) -> Incarnation {
        let known = self.version.iter().map(|(incarnation, _)| incarnation).collect::<Vec<_>>();
        match self.rng.random_range(0..8) {
            0 => Incarnation { node: self.me.node, bits: self.rng.random_range(0..5) },
            1 => Incarnation { node: self.any(), bits: self.rng.random_range(0..5) },
            2 | 3 => self.me,
            _ if known.is_empty() => self.me,
            _ => known[self.rng.random_range(0..known.len())],
        }
    }

    /// Returns an id that is usually just before or just after the last one that the receiver has.
    fn id(&mut self) -> OpId {
        let incarnation = self.incarnation();
        let last = self.version.get(incarnation);
        let number = match self.rng.random_range(0..4) {
            0 => self.any(),
            1 => last.saturating_sub(self.rng.random_range(0..3)),
            _ => last.saturating_add(self.rng.random_range(1..3)),
        };
        OpId { incarnation, number }
    }

    fn stamp(&mut self) -> Stamp {
        Stamp { hlc: self.any(), id: self.id() }
    }

    fn lease(&mut self) -> LeaseId {
        format!("l{}", self.rng.random_range(0..4)).parse().unwrap()
    }

    fn holder(&mut self) -> Holder {
        let key = self.rng.random_range(0..4);
        let who = self.rng.random_range(0..3);
        match key {
            0 => Holder::Member("g".parse().unwrap(), format!("m{who}").parse().unwrap()),
            _ => Holder::Owner(
                format!("n{key}").parse().unwrap(),
                format!("o{who}").parse().unwrap(),
            ),
        }
    }

    /// Returns up to three items.
    fn many<T>(&mut self, one: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.rng.random_range(0..4)).map(|_| one(self)).collect()
    }

    fn token(&mut self) -> ApToken {
        let hlc = self.any();
        self.id().token(hlc)
    }

    fn grant(&mut self) -> Arc<Grant> {
        let Stamp { hlc, id } = self.stamp();
        let lineage = self
            .rng
            .random_bool(0.3)
            .then(|| Lineage { root: self.any(), takeovers: self.any() as u32 });
        let lease = self.rng.random_bool(0.5).then(|| self.lease());
        let holder = self.holder();
        let since = UnixMillis(self.any());
        let takes = self.many(Self::id);
        Arc::new(Grant { id, hlc, lineage, holder, lease, meta: Meta::empty(), since, takes })
    }

    fn timer(&mut self) -> Arc<LeaseTimer> {
        let Stamp { hlc, id } = self.stamp();
        let ttl_ms = if self.rng.random_bool(0.7) { 1_000 } else { self.any() };
        Arc::new(LeaseTimer {
            id,
            hlc,
            lease: self.lease(),
            ttl_ms,
            credential: None,
            origin: self.stamp(),
        })
    }

    fn change(&mut self) -> MetaChange {
        MetaChange { stamp: self.stamp(), meta: "{\"a\":1}".parse().unwrap() }
    }

    fn defeat(&mut self) -> Defeat {
        let lease = self.rng.random_bool(0.8).then(|| self.lease());
        let loser = ("o0".parse().unwrap(), self.token());
        let winner = ("o1".parse().unwrap(), self.token());
        Defeat { name: "n1".parse().unwrap(), loser, lease, winner, at: UnixMillis(self.any()) }
    }

    fn operation(&mut self) -> Operation {
        let stamp = self.stamp();
        match self.rng.random_range(0..10) {
            0 | 1 => Operation::Add(self.grant()),
            2 => Operation::SetMeta { grant: self.id(), change: self.change() },
            3 => Operation::Remove {
                stamp,
                grants: self.many(Self::id),
                reason: RemoveReason::Given,
            },
            4 => {
                let reason = RemoveReason::Conflict(Box::new(self.defeat()));
                Operation::Remove { stamp, grants: self.many(Self::id), reason }
            }
            5 => Operation::StartTimer(self.timer()),
            6 => {
                let reason = match self.rng.random_range(0..2) {
                    0 => TimerEnd::Expired { others: self.many(Self::timer) },
                    _ => TimerEnd::Revoked { grants: self.many(Self::id) },
                };
                Operation::EndTimers { stamp, timers: self.many(Self::id), reason }
            }
            8 => Operation::CloseRuns { stamp, incarnations: self.version().into() },
            7 => Operation::Acknowledge { stamp, loser: self.id(), record: self.id() },
            _ => {
                let grant = UnseenGrant {
                    id: self.id(),
                    hlc: self.any(),
                    key: GrantKey::of(&self.holder()),
                };
                Operation::RemoveUnseen { stamp, grant }
            }
        }
    }

    /// Returns the receiver's version vector or an empty one, with a few false entries added.
    fn version(&mut self) -> VersionVector {
        let truth =
            if self.rng.random_bool(0.5) { self.version.clone() } else { VersionVector::default() };
        let more = self.many(|liar| (liar.incarnation(), liar.any()));
        truth.iter().chain(more).collect()
    }

    fn state(&mut self) -> MapDelta {
        let numbers = |liar: &mut Self| (liar.incarnation(), liar.many(Self::any));
        let mut state = MapDelta {
            version: self.version(),
            receiver: if self.rng.random_bool(0.8) { self.version.clone() } else { self.version() },
            fresh: self
                .many(|liar| (liar.grant(), liar.rng.random_bool(0.2).then(|| liar.change()))),
            after: self.rng.random_bool(0.2).then(|| StateKey::Lease(self.lease())),
            upto: self.rng.random_bool(0.2).then(|| StateKey::Loser(self.id())),
            known: self.many(numbers),
            timers: self.many(Self::timer),
            early_timers: self.many(Self::timer),
            metas: self.many(|liar| (liar.id(), liar.change())),
            early_removes: self.many(Self::id),
            early_unseen: Vec::new(),
            closed: self.many(|liar| (liar.stamp(), liar.version().into())),
            early_metas: self.many(|liar| (liar.id(), liar.change())),
            records: self.many(|liar| LossRecord::new(liar.stamp(), liar.defeat())),
            early_acks: self.many(|liar| EarlyAck {
                loser: liar.id(),
                record: liar.id(),
                by: liar.id(),
            }),
        };

        if self.rng.random_bool(0.8) {
            // Most states agree with their own version vector, so that they pass validation.
            let MapDelta { version, fresh, timers, early_timers, early_removes, .. } = &mut state;
            fresh.retain(|(grant, _)| version.covers(grant.id));
            timers.retain(|timer| version.covers(timer.id));
            early_timers.retain(|timer| !version.covers(timer.id));
            early_removes.retain(|id| !version.covers(*id));
        }
        state
    }

    fn heartbeats(&mut self) -> Vec<Heartbeat> {
        self.many(|liar| Heartbeat {
            incarnation: liar.incarnation(),
            age_ms: liar.any(),
            is_direct: liar.rng.random(),
            last: liar.any(),
        })
    }

    /// Returns a ping, which mostly looks like one that the receiver has just sent.
    fn ping(&mut self) -> Ping {
        match self.rng.random_bool(0.8) {
            true => Ping { incarnation: self.me.bits, sent_ms: self.now_ms },
            false => Ping { incarnation: self.any(), sent_ms: self.any() },
        }
    }

    fn claim(&mut self) -> Claim {
        let name = format!("n{}", self.rng.random_range(0..4)).parse().unwrap();
        Claim { inquiry: self.any(), name }
    }

    fn message(&mut self) -> Message {
        let id = if self.rng.random_bool(0.8) { self.pull } else { self.any() };
        let read = self.rng.random_bool(0.5).then_some(id);

        match self.rng.random_range(0..20) {
            0..=3 => Message::Push { operations: self.many(Self::operation) },
            4 => Message::Applied {
                read,
                version: self.version(),
                side: SideId { nodes: self.any(), epoch: id },
            },
            5 => Message::Compare { hash: self.any() },
            6 => Message::Vector { version: self.version(), wants_reply: true },
            7 => {
                let part = match self.rng.random_range(0..3) {
                    0 => PullPart::Beginning,
                    1 => PullPart::After(StateKey::Loser(self.id())),
                    _ => PullPart::Since(self.version()),
                };
                Message::Pull { id, version: self.version(), part }
            }
            8 => {
                let version = self.version();
                let operations = self.many(Self::operation);
                let more = self.rng.random();
                Message::Operations(OperationsPage {
                    id,
                    version,
                    operations,
                    more,
                    is_sure: self.rng.random(),
                    hlc: self.any(),
                })
            }
            9..=12 => {
                Message::State(StatePage { id, delta: Box::new(self.state()), hlc: self.any() })
            }
            13 => Message::Confirmed { last: self.id() },
            14 => Message::AskApplied { read },
            15 => Message::Ping(self.ping()),
            16 => Message::Reserve {
                wanted: self.many(Self::claim),
                withdrawn: self.many(Self::claim),
            },
            17 => Message::Reserved {
                granted: self.many(Self::any),
                deferred: self.many(Self::any),
                removed: self.version(),
            },
            _ => Message::Pong {
                ping: self.ping(),
                is_sure: self.rng.random(),
                heartbeats: self.heartbeats(),
            },
        }
    }

    /// Returns a message that sometimes claims to be relayed, possibly for a node that is not a
    /// member.
    fn envelope(&mut self) -> Envelope {
        let relay = self
            .rng
            .random_bool(0.2)
            .then(|| Relay { from: self.rng.random_range(0..5), to: self.rng.random_range(0..5) });
        Envelope { relay, message: self.message() }
    }
}

/// Delivers one false message to a node.
fn lie(cluster: &mut TestCluster, rng: &mut StdRng, to: NodeId) {
    let core = &cluster.nodes[&to];
    let version = core.version().clone();
    let me = core.incarnation();
    let pull = cluster.pulls.get(&(to, LIAR)).copied().unwrap_or(1);

    // The message is encoded and decoded, so that it contains only what a real peer could send.
    let bytes = Liar { rng, version, me, now_ms: cluster.now(to).ms, pull }.envelope().encode();
    let envelope = Envelope::decode(&bytes).expect("it is well formed");
    cluster.with(to, |core, now, effects| core.receive(LIAR, envelope, now, effects));
}

/// Asserts that the node still serves requests.
fn works(cluster: &mut TestCluster, node: NodeId, round: u64) {
    let name = format!("fresh-{node}-{round}");
    let lease = cluster.lease(node, 5_000);
    granted(cluster.register(node, &name, "honest"));
    granted(cluster.register_with(node, &format!("{name}-leased"), "honest", &lease));

    assert_eq!(cluster.owner(node, &name).unwrap().holder_text(), "honest");
    assert_eq!(cluster.owner(node, &format!("{name}-leased")).unwrap().holder_text(), "honest");
    cluster.keep(node, &lease).unwrap();
    assert!(matches!(cluster.register(node, &name, "next"), Outcome::Rejected(_)));
}

#[test]
fn t2_a_lying_member_cannot_crash_or_stall_a_node() {
    for seed in 0..6 {
        let mut cluster = TestCluster::new(seed, 3, SimConfig::default());
        cluster.watchers = Some(Watchers::default());
        let mut rng = StdRng::seed_from_u64(seed);

        for round in 0..12 {
            for _ in 0..150 {
                let to = rng.random_range(1..LIAR);
                lie(&mut cluster, &mut rng, to);
                cluster.run(rng.random_range(0..3));
            }

            cluster.run(100);
            works(&mut cluster, 1, round);
            works(&mut cluster, 2, round);
        }

        assert_eq!(
            cluster.watchers.unwrap().wrong,
            None,
            "seed {seed}: events follow false entries too"
        );
    }
}

#[test]
fn t2_a_lying_member_cannot_keep_a_node_from_starting() {
    for seed in 100..106 {
        let mut cluster = TestCluster::new(seed, 3, SimConfig::default());
        let mut rng = StdRng::seed_from_u64(seed);
        cluster.restart(1);

        let began = cluster.now_ms;
        while !cluster.nodes[&1].is_serving() {
            lie(&mut cluster, &mut rng, 1);
            cluster.run(5);
            assert!(cluster.now_ms < began + 5_000, "seed {seed}: it does not serve");
        }

        works(&mut cluster, 1, 0);
    }
}

#[test]
fn t2_a_state_built_for_a_newer_version_vector_is_rejected() {
    // The log keeps too few operations for a push, so a peer that lags further gets a state
    // transfer.
    let mut cluster =
        TestCluster::new(1, 2, SimConfig { kept_operations: 1, ..SimConfig::default() });
    granted(cluster.register(1, "x", "o"));
    granted(cluster.register(1, "y", "o"));
    cluster.run(100);
    cluster.partition(&[&[1], &[2]]);
    cluster.run(3_000);
    cluster.restart(2);
    cluster.heal();
    while !cluster.pulls.contains_key(&(2, 1))
        || cluster.nodes[&2].contacts().liveness(1) == Liveness::Down
    {
        cluster.run(1);
    }

    // A node that had applied all of this would know x. To this node, x would look removed.
    let sender = &cluster.nodes[&1];
    let state = sender.map().page_for(sender.version(), None, usize::MAX);
    let id = cluster.pulls[&(2, 1)];
    let state = Message::State(StatePage { id, delta: Box::new(state), hlc: 0 });
    cluster.with(2, |core, now, effects| core.handle(1, None, state, now, effects));
    cluster.run(1);
    assert!(cluster.nodes[&2].version().is_empty());
    cluster.run(3_000);
    cluster.holds();
    assert!(cluster.owner(2, "x").is_some());
}

#[test]
fn t7_the_operations_of_a_state_transfer_count_towards_its_size_limit() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    granted(cluster.register(1, "x", "o"));
    cluster.run(100);
    cluster.restart(2);
    cluster.pulls.clear();
    while !cluster.pulls.contains_key(&(2, 1)) {
        cluster.run(1);
    }

    let sender = cluster.nodes[&1].incarnation();
    let version = cluster.nodes[&1].version().clone();
    let state = cluster.nodes[&1].map().page_for(&VersionVector::default(), None, usize::MAX);
    let id = cluster.pulls[&(2, 1)];
    let state = Message::State(StatePage { id, delta: Box::new(state), hlc: 0 });
    cluster.with(2, |core, now, effects| core.handle(1, None, state, now, effects));

    // Each response has 400 MB. The operations share one list, so that the test needs no memory.
    let list = (0..20_000).map(|bits| (Incarnation { node: 1, bits }, 1)).collect();
    let stamp = Stamp { hlc: 0, id: OpId { incarnation: sender, number: 2 } };
    let operation = Operation::CloseRuns { stamp, incarnations: Arc::new(list) };
    let mut responses = 0;
    let mut last_id = id;
    while cluster.pulls[&(2, 1)] != last_id {
        responses += 1;
        assert!(responses <= 12, "the node keeps buffering operations");

        last_id = cluster.pulls[&(2, 1)];
        let page = Message::Operations(OperationsPage {
            id: last_id,
            version: version.clone(),
            operations: vec![operation.clone(); 1_000],
            more: true,
            is_sure: true,
            hlc: 0,
        });
        cluster.with(2, |core, now, effects| core.handle(1, None, page, now, effects));
    }
    assert!(responses > 10, "the transfer was dropped after {responses} responses");

    // The next transfer is honest.
    cluster.run(3_000);
    assert!(cluster.owner(2, "x").is_some());
}

#[test]
fn a8_a_process_that_is_still_starting_ignores_quorum_reads() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    let ask = || Message::AskApplied { read: Some(1) };
    let responses = |cluster: &mut TestCluster| {
        cluster.with(2, |core, now, effects| {
            core.handle(1, None, ask(), now, effects);
            effects.iter().any(|effect| {
                matches!(effect, Effect::Send { message: Message::Applied { .. }, .. })
            })
        })
    };

    assert!(responses(&mut cluster));

    cluster.restart(2);
    assert!(!responses(&mut cluster));
}

#[test]
fn t2_no_frame_nests() {
    // If a relayed message could contain another one, decoding this would overflow the stack.
    let frame = [1, 3, 1].repeat(100_000);
    assert_eq!(Envelope::decode(&frame), None);
}

#[test]
fn t2_a_peer_cannot_know_of_an_operation_that_this_incarnation_has_not_created() {
    let me = Incarnation { node: 1, bits: 1 };
    let other = Incarnation { node: 2, bits: 1 };

    // The receiver has made five operations. It cannot tell how many its peer has made, but it
    // rejects a number that no incarnation can reach.
    for (incarnation, number, expected) in
        [(me, 5, true), (me, 6, false), (other, 6, true), (other, u64::MAX, false)]
    {
        let id = OpId { incarnation, number };
        let version = || VersionVector::from_iter([(incarnation, number)]);
        let none = VersionVector::default;
        let stamp = Stamp { hlc: 1, id };
        let operations =
            || vec![Operation::Remove { stamp, grants: Vec::new(), reason: RemoveReason::Given }];
        let page = |version, operations| {
            let page =
                OperationsPage { id: 1, version, operations, more: false, is_sure: true, hlc: 1 };
            Message::Operations(page)
        };
        let delta = Box::new(MapDelta { version: version(), ..MapDelta::default() });

        for message in [
            Message::Push { operations: operations() },
            Message::Confirmed { last: id },
            Message::Applied {
                read: None,
                version: version(),
                side: SideId { nodes: 1, epoch: 1 },
            },
            Message::Vector { version: version(), wants_reply: false },
            Message::Pull { id: 1, version: version(), part: PullPart::Beginning },
            Message::Pull { id: 1, version: version(), part: PullPart::Since(none()) },
            Message::Pull { id: 1, version: none(), part: PullPart::Since(version()) },
            page(version(), Vec::new()),
            page(none(), operations()),
            Message::State(StatePage { id: 1, delta, hlc: 1 }),
            Message::Reserved { granted: Vec::new(), deferred: Vec::new(), removed: version() },
        ] {
            assert_eq!(is_valid(&message, me, 5), expected, "{message:?}");
        }
    }
}

#[test]
fn t2_a_node_relays_only_a_peers_own_messages_and_only_to_a_member() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());

    // Only the first message is relayed. The second claims another sender, and the third is
    // addressed to a node that is not a member.
    for (from, to, is_relayed) in [(LIAR, 2, true), (2, LIAR, false), (LIAR, 9, false)] {
        let relay = Some(Relay { from, to });
        let envelope = Envelope { relay, message: Message::Compare { hash: 7 } };

        let has_sent = cluster.with(1, |core, now, effects| {
            core.receive(LIAR, envelope, now, effects);
            effects.iter().any(|effect| {
                matches!(effect, Effect::Send { message: Message::Compare { hash: 7 }, .. })
            })
        });
        assert_eq!(has_sent, is_relayed, "from {from} to {to}");
    }
}
