//! The weights of operations, compared with their encoded sizes.
//!
//! Weights limit batches, the operation log and the conflict records. If a weight is too low, those
//! outgrow their limits. If it is too high, records are dropped early, and peers reject a valid
//! operation as oversized and never get past it.

use std::sync::Arc;

use quorate_api::{Holder, ID_LEN_MAX, UnixMillis};
use test_kit::{text, variants};

use crate::crdt::lease_timers::LeaseTimer;
use crate::crdt::operation::{
    Defeat, Grant, GrantKey, MetaChange, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use crate::crdt::version_vector::{Incarnation, OpId, Stamp};

/// An id and a stamp with as many bytes as those of a real cluster.
const ID: OpId = OpId { incarnation: Incarnation { node: 1, bits: u64::MAX }, number: 1 << 30 };
const STAMP: Stamp = Stamp { hlc: 1 << 60, id: ID };
const AT: UnixMillis = UnixMillis(1_700_000_000_000);
/// Maximum difference between the fields of a fixed size and their weight, in bytes.
const SLACK: usize = 50;

/// Returns each kind of operation, with `word` for each text and `list_len` items in each list.
fn operations(word: &str, list_len: usize) -> Vec<Operation> {
    let ids = || vec![ID; list_len];
    let meta = || text(&format!(r#"{{"k":"{word}"}}"#));
    let grant = |holder| {
        Operation::Add(Arc::new(Grant {
            id: ID,
            hlc: STAMP.hlc,
            lineage: None,
            holder,
            lease: Some(text(word)),
            meta: meta(),
            since: AT,
            takes: ids(),
        }))
    };
    let timer = Arc::new(LeaseTimer {
        id: ID,
        hlc: STAMP.hlc,
        lease: text(word),
        ttl_ms: 5_000,
        credential: Some(text(word)),
        origin: STAMP,
    });
    let defeat = Box::new(Defeat {
        name: text(word),
        loser: (text(word), ID.token(STAMP.hlc)),
        lease: Some(text(word)),
        winner: (text(word), ID.token(STAMP.hlc)),
        at: AT,
    });
    let incarnations = (0..list_len as u64)
        .map(|at| (Incarnation { node: 1, bits: u64::MAX - at }, ID.number))
        .collect();

    let remove = |reason| Operation::Remove { stamp: STAMP, grants: ids(), reason };
    let end = |reason| Operation::EndTimers { stamp: STAMP, timers: ids(), reason };
    let remove_unseen = |key| Operation::RemoveUnseen {
        stamp: STAMP,
        grant: UnseenGrant { id: ID, hlc: STAMP.hlc, key },
    };
    let kinds = variants!(Operation {
        Add => grant(Holder::Owner(text(word), text(word))),
        SetMeta => Operation::SetMeta {
            grant: ID,
            change: MetaChange { stamp: STAMP, meta: meta() },
        },
        Remove => remove(RemoveReason::Given),
        StartTimer => Operation::StartTimer(timer.clone()),
        EndTimers => end(TimerEnd::Revoked { grants: ids() }),
        Acknowledge => Operation::Acknowledge { stamp: STAMP, loser: ID, record: ID },
        RemoveUnseen => remove_unseen(GrantKey::Name(text(word))),
        CloseRuns => Operation::CloseRuns { stamp: STAMP, incarnations: Arc::new(incarnations) },
    });
    let other_forms = [
        grant(Holder::Member(text(word), text(word))),
        remove(RemoveReason::Conflict(defeat)),
        end(TimerEnd::Expired { others: Vec::new() }),
        end(TimerEnd::Expired { others: vec![timer; list_len] }),
        remove_unseen(GrantKey::Member(text(word), text(word))),
    ];
    kinds.into_iter().map(|(_, operation)| operation).chain(other_forms).collect()
}

#[test]
fn the_weight_of_an_operation_is_close_to_its_encoded_size() {
    for word in ["w".to_owned(), "w".repeat(ID_LEN_MAX)] {
        for list_len in [0, 1, 50] {
            for operation in operations(&word, list_len) {
                let size = postcard::to_stdvec(&operation).unwrap().len();
                let weight = operation.weight();
                assert!(
                    size <= weight + SLACK && weight <= size * 3 / 2 + SLACK,
                    "{size} bytes have a weight of {weight}: {operation:?}"
                );
            }
        }
    }
}
