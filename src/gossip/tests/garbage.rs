//! State stays bounded while a member is down, across restarts, and with forged fencing tokens.

use proptest::prelude::*;
use quorate_api::{LeaseId, NodeId, Outcome, Rejection, Token};

use super::world::{SimConfig, World, granted, unregister};
use crate::crdt::version_vector::{ClosedIncarnations, Incarnation, OpId, Stamp, VersionVector};
use crate::message::{Message, PullPart};

pub fn stored_names(world: &World, node: NodeId) -> usize {
    world.nodes[&node].map().grants.names().len()
}

/// Returns a cluster with node 3 partitioned, and a lease with one name. Node 1 created the lease
/// during the partition.
fn lease_created_in_a_partition() -> (World, LeaseId) {
    let mut world = World::new(1, 3, SimConfig::default());
    world.cut(&[&[1, 2], &[3]]);
    world.run(4_000);
    let lease = world.lease(1, 2_000);
    world.run(20);
    granted(world.register_with(2, "x", "o", &lease));
    (world, lease)
}

#[test]
fn a3_entries_of_a_lease_that_an_absent_member_cannot_know_are_removed() {
    let (mut world, lease) = lease_created_in_a_partition();
    world.run(1_000);
    world.keep(2, &lease).unwrap();
    world.run(5_000);
    assert_eq!([1, 2].map(|node| stored_names(&world, node)), [0, 0]);
    world.heal();
    world.run(3_000);
    world.holds();
}

#[test]
fn a3_entries_stay_if_any_node_has_responded_to_the_absent_member_or_was_restarted() {
    for restarts in [false, true] {
        let (mut world, _) = lease_created_in_a_partition();
        world.run(100);
        let pull =
            Message::Pull { id: 1, version: VersionVector::default(), part: PullPart::Beginning };
        match restarts {
            true => world.restart(2),
            false => world.with(2, |core, now, effects| core.handle(3, None, pull, now, effects)),
        }
        world.run(10_000);
        assert_eq!(stored_names(&world, 1), 1);
        world.heal();
        world.run(4_000);
        assert_eq!(stored_names(&world, 1), 0);
    }
}

#[test]
fn a3_only_a_node_with_entries_to_remove_asks_its_peers() {
    let mut world = World::new(1, 4, SimConfig::default());
    world.askers.clear();
    let lease = world.lease(1, 1_000);
    let _without_entries = world.lease(3, 1_000);
    world.run(20);
    granted(world.register_with(2, "x", "o", &lease));
    world.run(4_000);
    assert_eq!((stored_names(&world, 4), &world.askers), (0, &[2].into()));
    // When a member goes down, the others ask once for each other's sides.
    let lease = world.lease(1, 1_000);
    granted(world.register_with(1, "y", "o", &lease));
    world.run(20);
    world.kill(4);
    world.run(4_000);
    world.askers.clear();
    world.run(5_000);
    assert_eq!(
        (stored_names(&world, 1), &world.askers),
        (1, &[].into()),
        "the entry waits for node 4"
    );
}

#[test]
fn a14_revisions_do_not_grow_with_restarts_and_mean_the_same_everywhere() {
    // A restarted node receives the closed incarnations as part of the state.
    let mut world = World::new(1, 3, SimConfig { kept_operations: 4, ..SimConfig::default() });
    for round in 0..30 {
        world.restart(1 + round % 3);
        world.run(1_500);
        granted(world.register(1 + round % 3, &format!("n{round}"), "o"));
        world.run(100);
    }
    world.run(12_000);
    let revision = VersionVector::parse(&world.nodes[&2].map().revision().to_string()).unwrap();
    let applied = world.nodes[&2].version().clone();
    assert_eq!((revision.len(), world.nodes[&2].version().len()), (3, 30));
    world.restart(3);
    world.run(1_500);
    granted(world.register(1, "later", "o"));
    world.run(100);
    for core in world.nodes.values() {
        let read = core.map().closed.expand(&revision);
        assert!(read.covers_all(&applied) && applied.covers_all(&read));
    }
    world.holds();
}

#[test]
fn a14_removals_of_grants_that_never_arrive_are_bounded_and_dropped_with_their_incarnation() {
    let mut world = World::new(1, 3, SimConfig::default());
    let incarnation = world.nodes[&1].incarnation();
    let end = |number| {
        world.execute(2, unregister("x", Some(Token::Ap(OpId { incarnation, number }.token(1)))))
    };
    let rejected = (100..5_100)
        .map(end)
        .filter(|end| matches!(end, Outcome::Rejected(Rejection::TokenStale { .. })));
    assert_eq!(rejected.count(), 5_000 - 4_096);
    world.run(12_000);
    assert_eq!(world.nodes[&2].map().awaited().count(), 4_096, "the process lives");
    world.cut(&[&[1, 2], &[3]]);
    world.restart(1);
    world.run(15_000);
    assert_eq!(world.nodes[&2].map().awaited().count(), 4_096, "node 3 may have the grants");
    world.heal();
    world.run(15_000);
    assert!(world.nodes.values().all(|core| core.map().awaited().count() == 0));
}

#[test]
fn an_operation_whose_predecessor_is_lost_does_not_turn_every_push_into_a_pull() {
    let mut world = World::new(1, 3, SimConfig::default());
    world.cut(&[&[1, 2], &[3]]);
    granted(world.register(3, "lost", "o"));
    let token = granted(world.register(3, "early", "o")).token;
    let operations = vec![world.made[&world.grant(token).id].clone()];
    world.with(1, |core, now, effects| {
        core.handle(3, None, Message::Push { operations }, now, effects)
    });
    world.kill(3);
    world.run(5_000);
    world.pulls.clear();
    granted(world.register(2, "x", "o"));
    world.run(100);
    assert!(world.pulls.is_empty());
}

fn vectors() -> impl Strategy<Value = VersionVector> {
    let incarnations = prop::collection::vec((0..6u64, 1..3u64), 0..8);
    incarnations.prop_map(|incarnations| {
        incarnations
            .into_iter()
            .map(|(bits, number)| (Incarnation { node: 2, bits }, number))
            .collect()
    })
}

proptest! {
    #[test]
    fn a_revision_expands_to_its_version_vector_for_any_closed_incarnations(
        mut version in vectors(),
        list in vectors(),
        last in 0..2u64,
    ) {
        let id = OpId { incarnation: Incarnation { node: 1, bits: 1 }, number: 1 };
        let mut closed = ClosedIncarnations::default();
        closed.add(Stamp { hlc: 1, id }, list.into());
        version.raise(id.incarnation, last);
        let read =
            closed.expand(&VersionVector::parse(&version.revision(&closed).to_string()).unwrap());
        prop_assert!(read.covers_all(&version) && version.covers_all(&read));
    }
}
