//! Properties of the replicated map: its state depends only on the set of operations.

use std::sync::Arc;

use proptest::prelude::*;
use quorate_api::{Holder, LeaseId, Meta, UnixMillis};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::crdt::lease_timers::LeaseTimer;
use crate::crdt::map::{ApplyResult, ReplicatedMap};
use crate::crdt::operation::{
    Defeat, Grant, GrantKey, MetaChange, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use crate::crdt::state::MapDelta;
use crate::crdt::version_vector::{Incarnation, OpId, Stamp, VersionVector};

const INCARNATIONS: usize = 3;

/// Returns a map in which the timers of all incarnations are active.
fn empty_map() -> ReplicatedMap {
    let mut map = ReplicatedMap::new(Default::default());
    for node in 1..=INCARNATIONS as u64 {
        map.set_hidden_ttl(Incarnation { node, bits: BITS }, 0);
    }
    map
}

/// The id of every incarnation here. Incarnations differ only in their node.
const BITS: u64 = 9;

/// Generates an operation for each choice, which consists of an incarnation, a kind of operation,
/// and a number that picks the target. An operation may refer to any earlier one.
fn operations(choices: &[(usize, u8, u16)]) -> Vec<Operation> {
    let mut made = Vec::new();
    let mut numbers = [0; INCARNATIONS];
    for (at, &(writer, kind, pick)) in choices.iter().enumerate() {
        numbers[writer] += 1;
        let incarnation = Incarnation { node: writer as u64 + 1, bits: BITS };
        let id = OpId { incarnation, number: numbers[writer] };
        let stamp = Stamp { hlc: at as u64 + 1, id };

        made.push(Targets::of(&made).operation(stamp, kind, usize::from(pick)));
    }
    made
}

/// The results of earlier operations, which the next operation can refer to.
#[derive(Default)]
struct Targets {
    grants: Vec<Arc<Grant>>,
    /// Each losing grant, with the operation that created its conflict record.
    defeats: Vec<(OpId, OpId)>,
    timers: Vec<Arc<LeaseTimer>>,
    /// Each timer whose lease has moved on, with the lease's next timer.
    moved: Vec<(OpId, Arc<LeaseTimer>)>,
}

impl Targets {
    fn of(operations: &[Operation]) -> Self {
        let mut targets = Self::default();
        for operation in operations {
            match operation {
                Operation::Add(grant) => targets.grants.push(Arc::clone(grant)),
                Operation::Remove { grants, reason: RemoveReason::Conflict(_), stamp } => {
                    targets.defeats.push((grants[0], stamp.id));
                }
                Operation::StartTimer(timer) => targets.timers.push(Arc::clone(timer)),
                _ => {}
            }
        }

        for (at, older) in targets.timers.iter().enumerate() {
            let later = &targets.timers[at + 1..];
            if let Some(newer) = later.iter().find(|newer| newer.lease == older.lease) {
                targets.moved.push((older.id, Arc::clone(newer)));
            }
        }
        targets
    }

    /// Returns an operation of this kind, or a new grant if the kind has no target yet.
    fn operation(&self, stamp: Stamp, kind: u8, pick: usize) -> Operation {
        let Self { grants, defeats, timers, moved } = self;
        let at = stamp.hlc - 1;
        let grant = if grants.is_empty() { None } else { Some(&grants[pick % grants.len()]) };

        match (kind, grant) {
            // A takeover, which removes the grant that it replaces.
            (2, Some(grant)) => add(stamp, pick, vec![grant.id]),
            (3, Some(grant)) => Operation::SetMeta {
                grant: grant.id,
                change: MetaChange { stamp, meta: format!("{{\"at\":{at}}}").parse().unwrap() },
            },
            (4, Some(grant)) => {
                Operation::Remove { stamp, grants: vec![grant.id], reason: RemoveReason::Given }
            }
            (5, Some(grant)) => {
                let defeat = Defeat {
                    name: "n".parse().unwrap(),
                    loser: ("l".parse().unwrap(), grant.token()),
                    lease: grant.lease.clone(),
                    winner: ("o".parse().unwrap(), stamp.id.token(at)),
                    at: UnixMillis(at),
                };
                let reason = RemoveReason::Conflict(Box::new(defeat));
                Operation::Remove { stamp, grants: vec![grant.id], reason }
            }
            (6, _) if !defeats.is_empty() => {
                let (loser, record) = defeats[pick % defeats.len()];
                Operation::Acknowledge { stamp, loser, record }
            }

            // A removal by a fencing token whose grant had not arrived. Half of them are forged.
            (7, Some(grant)) if pick.is_multiple_of(2) => {
                let hlc = grant.hlc + pick as u64 / 2 % 2;
                let grant = UnseenGrant { id: grant.id, hlc, key: GrantKey::of(&grant.holder) };
                Operation::RemoveUnseen { stamp, grant }
            }

            // A removal that overtakes its grant, or that names an operation of another kind.
            (7, _) => {
                let unseen = OpId {
                    incarnation: Incarnation { node: (pick % INCARNATIONS) as u64 + 1, bits: BITS },
                    number: pick as u64 % 9 + 1,
                };
                Operation::Remove { stamp, grants: vec![unseen], reason: RemoveReason::Given }
            }
            (8, _) => Operation::StartTimer(Arc::new(LeaseTimer {
                id: stamp.id,
                hlc: stamp.hlc,
                lease: format!("l{}", pick % 2).parse().unwrap(),
                ttl_ms: 1_000 * (1 + pick as u64 % 3),
                credential: None,
                origin: stamp,
            })),
            (9, _) if !timers.is_empty() => Operation::EndTimers {
                stamp,
                timers: vec![timers[pick % timers.len()].id],
                reason: TimerEnd::Expired { others: Vec::new() },
            },

            // This expiry names the lease's next timer, and may overtake the start of that timer.
            (10, _) if !moved.is_empty() => {
                let (older, newer) = moved[pick % moved.len()].clone();
                let reason = TimerEnd::Expired { others: vec![newer] };
                Operation::EndTimers { stamp, timers: vec![older], reason }
            }
            (11, _) if !timers.is_empty() => self.revoke(stamp, &timers[pick % timers.len()].lease),
            _ => add(stamp, pick, Vec::new()),
        }
    }

    /// Returns the operation that ends all timers and grants of a lease.
    fn revoke(&self, stamp: Stamp, lease: &LeaseId) -> Operation {
        let timers = self.timers.iter().filter(|timer| timer.lease == *lease);
        let grants = self.grants.iter().filter(|grant| grant.lease.as_ref() == Some(lease));
        Operation::EndTimers {
            stamp,
            timers: timers.map(|timer| timer.id).collect(),
            reason: TimerEnd::Revoked { grants: grants.map(|grant| grant.id).collect() },
        }
    }
}

/// Returns a new grant. There are only a few keys and leases, so that grants often collide.
fn add(stamp: Stamp, pick: usize, takes: Vec<OpId>) -> Operation {
    let Stamp { hlc, id } = stamp;
    let holder = if pick.is_multiple_of(2) {
        let owner = format!("o{}", id.incarnation.node - 1);
        Holder::Owner(format!("n{}", pick % 3).parse().unwrap(), owner.parse().unwrap())
    } else {
        Holder::Member("g".parse().unwrap(), format!("m{}", pick % 3).parse().unwrap())
    };
    let has_lease = !pick.is_multiple_of(3);

    Operation::Add(Arc::new(Grant {
        id,
        hlc,
        lineage: None,
        holder,
        lease: has_lease.then(|| format!("l{}", pick % 2).parse().unwrap()),
        meta: Meta::empty(),
        since: UnixMillis(0),
        takes,
    }))
}

/// Returns a map that has applied a prefix of each incarnation's operations, interleaved at random.
fn partial_map(operations: &[Operation], rng: &mut StdRng) -> ReplicatedMap {
    let mut map = empty_map();

    // Each incarnation's prefix has a random length.
    let parts = [(); INCARNATIONS].map(|()| rng.random_range(0..=operations.len() as u64));
    let mut left = operations
        .iter()
        .filter(|op| op.id().number <= parts[op.id().incarnation.node as usize - 1])
        .collect::<Vec<_>>();

    // An operation that comes too early reports a gap, and is tried again later.
    while !left.is_empty() {
        let at = rng.random_range(0..left.len());
        match map.apply(left[at]) {
            ApplyResult::Now => {
                assert_eq!(map.apply(left[at]), ApplyResult::Before, "once");
                left.swap_remove(at);
            }
            ApplyResult::Gap => {}
            ApplyResult::Before => panic!("it was not applied before"),
        }
    }
    map
}

/// Applies the operations that a version covers, in the order in which they were made.
fn applied_in_order(operations: &[Operation], version: &VersionVector) -> MapDelta {
    let mut map = empty_map();
    for operation in operations.iter().filter(|operation| version.covers(operation.id())) {
        assert_eq!(map.apply(operation), ApplyResult::Now);
    }
    map.snapshot()
}

/// Merges the sender's state into the receiver, in pages of one key. The state is made for the
/// receiver's version.
fn merged(receiver: &ReplicatedMap, sender: &ReplicatedMap) -> ReplicatedMap {
    let mut merged = receiver.clone();
    let mut after = None;
    loop {
        let page = sender.page_for(&receiver.version, after, 1);
        let page = postcard::from_bytes::<MapDelta>(&postcard::to_stdvec(&page).unwrap()).unwrap();

        after = page.upto.clone();
        merged.merge_page(page);
        if after.is_none() {
            merged.finish_merge(&sender.version);
            return merged;
        }
    }
}

/// Leases a and b move from node 1 to node 2, and node 2's timer for a ends. The end of node 1's
/// timers names both of node 2's, and arrives between two pages of node 2's state.
#[test]
fn a_timer_that_is_named_between_two_pages_is_added_only_if_its_page_is_still_to_come() {
    let stamp = |node, number| Stamp {
        hlc: node * 10 + number,
        id: OpId { incarnation: Incarnation { node, bits: BITS }, number },
    };
    let timer = |lease: &str, origin @ Stamp { hlc, id }| {
        Arc::new(LeaseTimer {
            id,
            hlc,
            lease: lease.parse().unwrap(),
            ttl_ms: 1_000,
            credential: None,
            origin,
        })
    };

    // Both nodes have the old timers. Only the sender has the new ones, and the end of the new
    // timer of lease a.
    let old = [timer("a", stamp(1, 1)), timer("b", stamp(1, 2))];
    let new = [timer("a", stamp(2, 1)), timer("b", stamp(2, 2))];
    let end =
        |stamp, timers: &[Arc<LeaseTimer>], others: &[Arc<LeaseTimer>]| Operation::EndTimers {
            stamp,
            timers: timers.iter().map(|timer| timer.id).collect(),
            reason: TimerEnd::Expired { others: others.to_vec() },
        };
    let mut receiver = empty_map();
    old.iter().for_each(|timer| _ = receiver.apply(&Operation::StartTimer(Arc::clone(timer))));
    let mut sender = receiver.clone();
    new.iter().for_each(|timer| _ = sender.apply(&Operation::StartTimer(Arc::clone(timer))));
    sender.apply(&end(stamp(2, 3), &new[..1], &old[..1]));

    // The first page covers only lease a, so the end of the old timers arrives after the page of a,
    // and before the page of b.
    let first = sender.page_for(&receiver.version, None, 1);
    let rest = sender.page_for(&receiver.version, first.upto.clone(), usize::MAX);
    receiver.merge_page(first);
    assert_eq!(receiver.apply(&end(stamp(1, 3), &old, &new)), ApplyResult::Now);
    assert_eq!(receiver.timers.of_lease(&new[1].lease), &new[1..], "b is never without a timer");

    receiver.merge_page(rest);
    receiver.finish_merge(&sender.version);
    assert_eq!(
        receiver.timers.leases().values().flatten().collect::<Vec<_>>(),
        [&new[1]],
        "a has ended"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 600,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_same_operations_by_any_route_make_the_same_state(
        choices in prop::collection::vec((0..INCARNATIONS, 0u8..12, any::<u16>()), 1..40),
        seed in any::<u64>(),
    ) {
        let operations = operations(&choices);
        let rng = &mut StdRng::seed_from_u64(seed);
        let a = partial_map(&operations, rng);
        let b = partial_map(&operations, rng);
        let c = partial_map(&operations, rng);

        prop_assert_eq!(
            a.snapshot(),
            applied_in_order(&operations, &a.version),
            "the order does not matter"
        );

        let ab = merged(&a, &b);
        prop_assert_eq!(
            ab.snapshot(),
            applied_in_order(&operations, &ab.version),
            "the route does not matter"
        );

        prop_assert_eq!(ab.snapshot(), merged(&b, &a).snapshot(), "commutative");
        prop_assert_eq!(
            merged(&ab, &c).snapshot(),
            merged(&a, &merged(&b, &c)).snapshot(),
            "associative"
        );
        prop_assert_eq!(merged(&ab, &b).snapshot(), ab.snapshot(), "idempotent");

        let totals = ab.grants.totals();
        let mut afresh = empty_map();
        afresh.merge(ab.snapshot());
        prop_assert_eq!(afresh.grants.totals(), totals, "the sums match a full recount");
    }

    #[test]
    fn a_state_made_for_an_older_version_vector_merges_safely(
        choices in prop::collection::vec((0..INCARNATIONS, 0u8..12, any::<u16>()), 1..40),
        seed in any::<u64>(),
    ) {
        let operations = operations(&choices);
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut a = partial_map(&operations, rng);
        let b = partial_map(&operations, rng);
        let state = b.page_for(&a.version, None, usize::MAX);

        // More operations have arrived in the meantime.
        for operation in &operations {
            if rng.random_bool(0.5) {
                a.apply(operation);
            }
        }

        a.merge(state);
        prop_assert_eq!(a.snapshot(), applied_in_order(&operations, &a.version));
    }

    #[test]
    fn pages_of_a_changing_map_plus_later_operations_give_the_whole_state(
        choices in prop::collection::vec((0..INCARNATIONS, 0u8..12, any::<u16>()), 1..40),
        seed in any::<u64>(),
        // One key for each page gives the most chances to interleave. Longer pages get split.
        page_bytes in prop_oneof![Just(1usize), 2..400usize],
    ) {
        let operations = operations(&choices);
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut receiver = partial_map(&operations, rng);
        let mut sender = partial_map(&operations, rng);

        // While the sender builds its pages, both maps keep applying operations.
        let first = sender.version.clone();
        let asked = receiver.version.clone();
        let mut pages = Vec::new();
        let mut since = Vec::new();
        let mut after = None;
        loop {
            let page = sender.page_for(&asked, after, page_bytes);
            after = page.upto.clone();
            pages.push(page);
            for operation in &operations {
                if rng.random_bool(0.1) && sender.apply(operation) == ApplyResult::Now {
                    since.push(operation);
                }
                if rng.random_bool(0.1) {
                    receiver.apply(operation);
                }
            }
            if after.is_none() {
                break;
            }
        }

        // The receiver merges the pages in parts of random sizes, and applies operations in
        // between.
        pages.reverse();
        while let Some(mut page) = pages.pop() {
            pages.extend(receiver.split_page(&mut page, rng.random_range(1..400)));
            receiver.merge_page(page);
            operations.iter().filter(|_| rng.random_bool(0.1)).for_each(|operation| {
                receiver.apply(operation);
            });
        }
        receiver.finish_merge(&first);

        // The operations that the sender has applied since the first page must fit without a gap.
        for operation in since {
            prop_assert_ne!(receiver.apply(operation), ApplyResult::Gap);
        }

        prop_assert!(receiver.version.covers_all(&sender.version));
        prop_assert_eq!(receiver.snapshot(), applied_in_order(&operations, &receiver.version));
    }
}
