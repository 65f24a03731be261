//! The bytes of everything that `ap` sends. Each case is encoded and compared with
//! `tests/data/golden/ap/`, and its golden bytes are decoded.
//!
//! The fields of a case have different values, so that two fields cannot change places unnoticed.

use std::sync::Arc;

use quorate_api::{Holder, UnixMillis};
use test_kit::golden::Golden;
use test_kit::{text, variants};

use crate::crdt::lease_timers::LeaseTimer;
use crate::crdt::losses::{EarlyAck, LossRecord};
use crate::crdt::operation::{
    Defeat, Grant, GrantKey, Lineage, MetaChange, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use crate::crdt::state::{MapDelta, StateKey};
use crate::crdt::version_vector::{Incarnation, OpId, Stamp, VersionVector};
use crate::message::{
    Claim, Envelope, Heartbeat, Message, OperationsPage, Ping, PullPart, Relay, SideId, StatePage,
};

/// Raise this together with the server's constant, whose tests require that version's golden file.
const PROTOCOL_VERSION: u16 = 3;
const INCARNATION: Incarnation = Incarnation { node: 1, bits: 300 };

fn id(number: u64) -> OpId {
    OpId { incarnation: INCARNATION, number }
}

fn stamp(number: u64) -> Stamp {
    Stamp { hlc: 1_000 + number, id: id(number) }
}

fn version(last: u64) -> VersionVector {
    VersionVector::from_iter([(INCARNATION, last), (Incarnation { node: 2, bits: 400 }, 3)])
}

fn grant() -> Arc<Grant> {
    Arc::new(Grant {
        id: id(4),
        hlc: 1_004,
        lineage: Some(Lineage { root: 900, takeovers: 2 }),
        holder: Holder::Owner(text("billing"), text("a")),
        lease: Some(text("w1")),
        meta: text(r#"{"port":80}"#),
        since: UnixMillis(1_700_000_000_000),
        takes: vec![id(3)],
    })
}

fn timer(number: u64) -> Arc<LeaseTimer> {
    let Stamp { hlc, id } = stamp(number);
    let lease = text("w1");
    let credential = Some(text("team"));
    Arc::new(LeaseTimer { id, hlc, lease, ttl_ms: 5_000, credential, origin: stamp(2) })
}

fn change(number: u64) -> MetaChange {
    MetaChange { stamp: stamp(number), meta: text(r#"{"port":81}"#) }
}

fn defeat() -> Defeat {
    let loser = (text("b"), id(6).token(1_006));
    let winner = (text("a"), id(4).token(1_004));
    Defeat { name: text("billing"), loser, lease: Some(text("w2")), winner, at: UnixMillis(9) }
}

fn unseen() -> UnseenGrant {
    UnseenGrant { id: id(30), hlc: 1_030, key: GrantKey::Name(text("billing")) }
}

fn operations() -> Vec<(&'static str, Operation)> {
    let stamp = stamp(9);
    variants!(Operation {
        Add => Operation::Add(grant()),
        SetMeta => Operation::SetMeta { grant: id(4), change: change(9) },
        Remove => Operation::Remove {
            stamp,
            grants: vec![id(4), id(6)],
            reason: RemoveReason::LeaseEnded,
        },
        StartTimer => Operation::StartTimer(timer(5)),
        EndTimers => Operation::EndTimers {
            stamp,
            timers: vec![id(5)],
            reason: TimerEnd::Revoked { grants: vec![id(4)] },
        },
        Acknowledge => Operation::Acknowledge { stamp, loser: id(6), record: id(7) },
        RemoveUnseen => Operation::RemoveUnseen { stamp, grant: unseen() },
        CloseRuns => Operation::CloseRuns { stamp, incarnations: version(8).into() },
    })
}

/// Returns a page with something in each of its parts.
fn state() -> MapDelta {
    MapDelta {
        version: version(20),
        receiver: version(3),
        after: Some(StateKey::Lease(text("w0"))),
        upto: Some(StateKey::Name(text("z"))),
        fresh: vec![(grant(), Some(change(9)))],
        timers: vec![timer(5)],
        known: vec![(INCARNATION, vec![2, 3])],
        early_timers: vec![timer(31)],
        metas: vec![(id(2), change(10))],
        records: vec![LossRecord { stamp: stamp(7), defeat: defeat(), acknowledged: Some(id(8)) }],
        early_removes: vec![id(32)],
        early_unseen: vec![unseen()],
        early_metas: vec![(id(33), change(11))],
        early_acks: vec![EarlyAck { loser: id(34), record: id(35), by: id(12) }],
        closed: vec![(stamp(13), version(2).into())],
    }
}

/// Returns a message of each kind.
fn messages() -> Vec<(&'static str, Message)> {
    let ping = Ping { incarnation: 400, sent_ms: 7_000 };
    let heartbeat = Heartbeat { incarnation: INCARNATION, age_ms: 150, is_direct: true, last: 20 };
    let removal =
        Operation::Remove { stamp: stamp(9), grants: vec![id(4)], reason: RemoveReason::Given };
    let all = operations().into_iter().map(|(_, operation)| operation).collect();
    let page = OperationsPage {
        id: 77,
        version: version(20),
        operations: all,
        more: false,
        is_sure: true,
        hlc: 2_000,
    };
    let claim = |inquiry| Claim { inquiry, name: text("billing") };
    variants!(Message {
        Ping => Message::Ping(ping),
        Pong => Message::Pong { ping, is_sure: false, heartbeats: vec![heartbeat] },
        Push => Message::Push { operations: vec![removal] },
        Confirmed => Message::Confirmed { last: id(9) },
        AskApplied => Message::AskApplied { read: Some(77) },
        Applied => Message::Applied {
            read: Some(77),
            version: version(20),
            side: SideId { nodes: 5, epoch: 6 },
        },
        Unused => Message::Unused,
        Compare => Message::Compare { hash: version(20).hash() },
        Vector => Message::Vector { version: version(20), wants_reply: true },
        Pull => Message::Pull { id: 77, version: version(3), part: PullPart::Since(version(20)) },
        Operations => Message::Operations(page),
        State => Message::State(StatePage { id: 77, delta: Box::new(state()), hlc: 2_000 }),
        Reserve => Message::Reserve { wanted: vec![claim(77)], withdrawn: vec![claim(78)] },
        Reserved => Message::Reserved {
            granted: vec![77],
            deferred: vec![78],
            removed: version(4),
        },
    })
}

#[test]
fn messages_have_their_golden_bytes() {
    let mut golden = Golden::new("ap/protocol", "PROTOCOL_VERSION", PROTOCOL_VERSION);

    let relayed = Envelope {
        relay: Some(Relay { from: 2, to: 3 }),
        message: Message::Confirmed { last: id(9) },
    };
    let used = messages().into_iter().filter(|(_, message)| !matches!(message, Message::Unused));
    let straight = used.map(|(label, message)| (label, message.straight()));
    golden.values(
        straight.chain([("a relayed message", relayed)]),
        Envelope::encode,
        Envelope::decode,
    );

    golden.parts(operations());
    golden.parts(variants!(RemoveReason {
        Given => RemoveReason::Given,
        LeaseEnded => RemoveReason::LeaseEnded,
        Conflict => RemoveReason::Conflict(Box::new(defeat())),
    }));
    golden.parts(variants!(TimerEnd {
        Expired => TimerEnd::Expired { others: vec![timer(5)] },
        Revoked => TimerEnd::Revoked { grants: vec![id(4)] },
    }));
    golden.parts(variants!(Holder {
        Owner => Holder::Owner(text("billing"), text("a")),
        Member => Holder::Member(text("workers"), text("m")),
    }));
    golden.parts(variants!(GrantKey {
        Name => GrantKey::Name(text("billing")),
        Member => GrantKey::Member(text("workers"), text("m")),
    }));
    golden.parts(variants!(StateKey {
        Lease => StateKey::Lease(text("w1")),
        Loser => StateKey::Loser(id(6)),
        Name => StateKey::Name(text("billing")),
        Member => StateKey::Member(text("workers"), text("m")),
    }));
    golden.parts(variants!(PullPart {
        Beginning => PullPart::Beginning,
        After => PullPart::After(StateKey::Name(text("billing"))),
        Since => PullPart::Since(version(20)),
    }));
    golden.check();
}
