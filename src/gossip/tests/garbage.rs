//! State stays bounded while a member is down, across restarts, and with forged fencing tokens.

use proptest::prelude::*;
use quorate_api::{LeaseId, NodeId, Outcome, Rejection, Token};

use super::cluster::{SimConfig, TestCluster, granted, unregister};
use crate::crdt::operation::{Operation, RemoveReason};
use crate::crdt::version_vector::{Baselines, Incarnation, OpId, Stamp, VersionVector};
use crate::message::{Message, OperationsPage, PullPart};
use crate::revision::RevisionParts;

pub fn stored_names(cluster: &TestCluster, node: NodeId) -> usize {
    cluster.nodes[&node].map().grants.names().len()
}

/// Returns a cluster with node 3 partitioned, and a lease with one name. Node 1 created the lease
/// during the partition.
fn lease_created_in_a_partition() -> (TestCluster, LeaseId) {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.run(4_000);
    let lease = cluster.lease(1, 2_000);
    cluster.run(20);
    granted(cluster.register_with(2, "x", "o", &lease));
    (cluster, lease)
}

#[test]
fn a3_entries_of_a_lease_that_an_absent_member_cannot_know_are_removed() {
    let (mut cluster, lease) = lease_created_in_a_partition();

    // The lease moves to node 2, and then expires there too.
    cluster.run(1_000);
    cluster.keep(2, &lease).unwrap();
    cluster.run(5_000);

    // Node 3 is still down, and garbage collection has not waited for it.
    assert_eq!([1, 2].map(|node| stored_names(&cluster, node)), [0, 0]);

    cluster.heal();
    cluster.run(3_000);
    cluster.holds();
}

#[test]
fn a3_entries_stay_if_any_node_has_responded_to_the_absent_member_or_was_restarted() {
    for restarts in [false, true] {
        let (mut cluster, _) = lease_created_in_a_partition();
        cluster.run(100);

        // A response to this pull could carry the lease to node 3. A restarted node does not
        // remember whether it has sent such a response.
        let pull =
            Message::Pull { id: 1, version: VersionVector::default(), part: PullPart::Beginning };
        match restarts {
            true => cluster.restart(2),
            false => cluster.with(2, |core, now, effects| core.handle(3, None, pull, now, effects)),
        }
        cluster.run(10_000);
        assert_eq!(stored_names(&cluster, 1), 1);

        // Once node 3 is back, the entry can be removed.
        cluster.heal();
        cluster.run(4_000);
        assert_eq!(stored_names(&cluster, 1), 0);
    }
}

#[test]
fn a3_only_a_node_with_entries_to_remove_asks_its_peers() {
    let mut cluster = TestCluster::new(1, 4, SimConfig::default());
    cluster.askers.clear();

    // Two leases expire, but only node 2 is the home of a grant that has to be removed.
    let lease = cluster.lease(1, 1_000);
    let _without_entries = cluster.lease(3, 1_000);
    cluster.run(20);
    granted(cluster.register_with(2, "x", "o", &lease));
    cluster.run(4_000);
    assert_eq!((stored_names(&cluster, 4), &cluster.askers), (0, &[2].into()));

    // When a member goes down, the others ask each other once which nodes they still reach.
    let lease = cluster.lease(1, 1_000);
    granted(cluster.register_with(1, "y", "o", &lease));
    cluster.run(20);
    cluster.kill(4);
    cluster.run(4_000);

    // After that, nobody asks again, although the garbage is still there.
    cluster.askers.clear();
    cluster.run(5_000);
    assert_eq!(
        (stored_names(&cluster, 1), &cluster.askers),
        (1, &[].into()),
        "the entry waits for node 4"
    );
}

#[test]
fn a14_revisions_do_not_grow_with_restarts_and_mean_the_same_everywhere() {
    // A restarted node receives the closed incarnations as part of the state.
    let mut cluster =
        TestCluster::new(1, 3, SimConfig { kept_operations: 4, ..SimConfig::default() });

    // Each round adds an incarnation. A revision may exceed the three members by at most eight.
    for round in 0..30 {
        cluster.restart(1 + round % 3);
        cluster.run(1_500);
        granted(cluster.register(1 + round % 3, &format!("n{round}"), "o"));
        cluster.run(1_000);
        let map = cluster.nodes[&2].map();
        assert!(map.version.revision_len(&map.closed) <= 3 + 8, "round {round}");
    }

    // The version vector in memory still has all incarnations.
    let revision = VersionVector::parse(&cluster.nodes[&2].map().revision().to_string()).unwrap();
    let applied = cluster.nodes[&2].version().clone();
    assert_eq!(applied.len(), 30);

    // Every node expands the short revision to that vector, even a node that has restarted since.
    cluster.restart(3);
    cluster.run(1_500);
    granted(cluster.register(1, "later", "o"));
    cluster.run(100);
    for core in cluster.nodes.values() {
        let read = core.map().closed.expand(&revision);
        assert!(read.covers_all(&applied) && applied.covers_all(&read));
    }
    cluster.holds();
}

#[test]
fn a14_revisions_stay_short_and_complete_while_no_incarnation_can_be_closed() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());
    cluster.kill(3);
    cluster.run(2_000);

    // Node 3 is in a crash loop, and each of its incarnations makes one operation.
    for restart in 0..300 {
        let incarnation = Incarnation { node: 3, bits: u64::MAX - restart };
        let stamp = Stamp { hlc: 1, id: OpId { incarnation, number: 1 } };
        let operation =
            Operation::Remove { stamp, grants: Vec::new(), reason: RemoveReason::Given };
        let operations = vec![operation];
        let version = VersionVector::default();
        let page =
            OperationsPage { id: 0, version, operations, more: false, is_sure: false, hlc: 1 };
        cluster.with(2, |core, now, effects| {
            core.handle(3, None, Message::Operations(page), now, effects)
        });
        cluster.run(20);

        // Node 2 has to help itself when it cannot reach the node with the lowest id.
        if restart == 150 {
            cluster.partition(&[&[1], &[2]]);
        }

        let revision = cluster.nodes[&2].revision();
        assert!(revision.to_string().len() < 2_100, "{revision}");

        // A node has reached the revision exactly if it has all operations of node 2.
        let wanted = RevisionParts::of(&revision).applied.unwrap();
        for core in cluster.nodes.values() {
            let has_all = core.version().covers_all(cluster.nodes[&2].version());
            assert_eq!(core.map().first_missing(&wanted).is_none(), has_all);
        }
    }
}

#[test]
fn a14_removals_of_grants_that_never_arrive_are_bounded_and_dropped_with_their_incarnation() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());
    let incarnation = cluster.nodes[&1].incarnation();

    // Node 2 gets 5,000 fencing tokens of operations that node 1 has not made yet. It remembers at
    // most 4,096 such removals, and rejects the others.
    let end = |number| {
        cluster.execute(2, unregister("x", Some(Token::Ap(OpId { incarnation, number }.token(1)))))
    };
    let rejected = (100..5_100)
        .map(end)
        .filter(|end| matches!(end, Outcome::Rejected(Rejection::TokenStale { .. })));
    assert_eq!(rejected.count(), 5_000 - 4_096);

    // The grants can still arrive while their incarnation runs.
    cluster.run(12_000);
    assert_eq!(cluster.nodes[&2].map().awaited().count(), 4_096, "the process lives");

    // They can also arrive after a restart, from a member that is down.
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.restart(1);
    cluster.run(15_000);
    assert_eq!(cluster.nodes[&2].map().awaited().count(), 4_096, "node 3 may have the grants");

    // With all members back, the old incarnation is closed.
    cluster.heal();
    cluster.run(15_000);
    assert!(cluster.nodes.values().all(|core| core.map().awaited().count() == 0));
}

#[test]
fn an_operation_whose_predecessor_is_lost_does_not_turn_every_push_into_a_pull() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());

    // Node 1 receives only the second of node 3's two operations, and the first dies with node 3.
    cluster.partition(&[&[1, 2], &[3]]);
    granted(cluster.register(3, "lost", "o"));
    let token = granted(cluster.register(3, "early", "o")).token;
    let operations = vec![cluster.made[&cluster.grant(token).id].clone()];
    cluster.with(1, |core, now, effects| {
        core.handle(3, None, Message::Push { operations }, now, effects)
    });
    cluster.kill(3);
    cluster.run(5_000);

    // The gap is permanent, but an ordinary push must not make anybody pull.
    cluster.pulls.clear();
    granted(cluster.register(2, "x", "o"));
    cluster.run(100);
    assert!(cluster.pulls.is_empty());
}

/// Generates version vectors from so few incarnations and numbers that two of them often overlap.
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
        let mut closed = Baselines::default();
        closed.add(Stamp { hlc: 1, id }, list.into());
        version.raise(id.incarnation, last);

        let read =
            closed.expand(&VersionVector::parse(&version.revision(&closed).to_string()).unwrap());
        prop_assert!(read.covers_all(&version) && version.covers_all(&read));
    }
}
