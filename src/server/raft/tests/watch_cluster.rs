//! Watches of `cp` over real TCP and disks, which are resumed on other nodes.

use quorate_api::{
    Action, Change, EndReason, Entry, Holder, LeaseId, Meta, Outcome, Revision, WatchEvent,
    WatchFrom,
};

use crate::registry::Registry;
use crate::tests::clusters::raft::{Cluster, command_call};
use crate::tests::clusters::raft_watches::{begin, next, number, revision};

/// Each lease is deleted with all its entries in one revision. A watcher that is disconnected after
/// each message, and resumes on another node, sees every deletion once and completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_never_resumes_in_the_middle_of_a_leases_end() {
    const LEASES: usize = 10;
    /// The number of entries that are bound to each lease.
    const BOUND: usize = 1_000;

    // Three unoptimised nodes apply each batch on two threads. On a busy machine, that delays their
    // heartbeats for longer than the short election timeout of the other tests.
    let cluster = Cluster::start_tuned(3, |config| {
        config.timing.election_min *= 8;
        config.timing.election_max *= 8;
    })
    .await;
    let leader = cluster.leader().await;
    let registry = &cluster.nodes[&leader].registry;

    // Each lease holds all members of one group.
    let lease = |at: usize| format!("lease-{at}").parse::<LeaseId>().unwrap();
    for at in 0..LEASES {
        let create =
            Action::CreateLease { lease: Some(lease(at)), ttl_ms: 600_000, credential: None };
        registry.execute(create, &command_call(10_000)).await.unwrap();

        let join = |member| Action::Join {
            group: format!("group-{at}").parse().unwrap(),
            member: format!("member-{member}").parse().unwrap(),
            meta: Meta::empty(),
            lease: Some(lease(at)),
        };
        let reply =
            registry.batch((0..BOUND).map(join).collect(), &command_call(20_000)).await.unwrap();
        assert!(reply.value.iter().all(|outcome| matches!(outcome, Outcome::Granted { .. })));
    }

    // Revoke all leases before any watch begins.
    let mut position = revision(&cluster.nodes[&leader]).await;
    for at in 0..LEASES {
        let revoke = Action::RevokeLease { lease: lease(at), by: None };
        registry.execute(revoke, &command_call(10_000)).await.unwrap();
    }

    // Read one change from each watch, and then resume on the next node.
    for at in 0..LEASES {
        let node = &cluster.nodes[&(at as u64 % 3 + 1)];
        let mut watch =
            begin(node, WatchFrom::Resume(Revision::Cp(position).into()), false).await.unwrap();
        let (event, next_position) = loop {
            let message = next(&mut watch).await.unwrap();
            match message.event {
                WatchEvent::Change(event) => break (event, message.position.unwrap()),
                WatchEvent::Progress { .. } => {}
                other => panic!("{other:?}"),
            }
        };

        // The change is the complete deletion of one lease, and no revision was skipped.
        assert_eq!(event.changes.len(), BOUND, "{at}");
        let group = format!("group-{at}").parse().unwrap();
        assert!(event.changes.iter().all(|change| matches!(
            change,
            Change::Left {
                entry: Entry { holder: Holder::Member(left, _), .. },
                reason: EndReason::LeaseRevoked,
            }
                if *left == group
        )));

        assert_eq!(number(&next_position.revision), position + 1);
        position += 1;
    }
}
