//! Large batches of `cp`, on real disks.

use std::time::{Duration, Instant};

use quorate_api::{Action, FailureReason, Holder, Outcome, Rejection};

use crate::registry::{CommandFailure, Registry};
use crate::tests::clusters::raft::{Cluster, command_call, count_names, with_meta};
use crate::tests::clusters::register;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_large_commands_succeed_at_any_node_and_survive_a_cluster_restart() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;

    // Send one batch to the leader, and one through a follower.
    for (through, prefix) in [(leader, "l"), (leader % 3 + 1, "f")] {
        // These are 1.0 MB of commands, as long as a request's body may be.
        let actions = (0..1000).map(|at| with_meta(&format!("{prefix}{at:04}"), 980)).collect();
        let reply =
            cluster.nodes[&through].registry.batch(actions, &command_call(20_000)).await.unwrap();

        // The outcomes are in the order of the commands.
        assert_eq!(reply.value.len(), 1000);
        for (at, outcome) in reply.value.iter().enumerate() {
            let Outcome::Granted { entry, .. } = outcome else { panic!("{outcome:?}") };
            let Holder::Owner(name, _) = &entry.holder else { panic!("{entry:?}") };
            assert_eq!(name.as_str(), format!("{prefix}{at:04}"));
        }
    }

    // The response can be large too: all commands are rejected, and each rejection contains the
    // entry that has the name.
    let again = (0..1000).map(|at| register(&format!("f{at:04}"), "other")).collect();
    let follower = leader % 3 + 1;
    let reply =
        cluster.nodes[&follower].registry.batch(again, &command_call(20_000)).await.unwrap();
    assert!(
        reply.value.iter().all(|o| matches!(o, Outcome::Rejected(Rejection::NameTaken { .. })))
    );

    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    for node in cluster.nodes.values() {
        assert_eq!((count_names(node, "l").await, count_names(node, "f").await), (1000, 1000));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_too_large_for_a_log_entry_is_rejected_before_it_is_proposed() {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    let node = &cluster.nodes[&1];
    cluster.register(1, "x", "a").await.unwrap();
    let before = node.log_extent().last;

    // The batches have too many bytes, one command too many, and a command that is not allowed in a
    // batch.
    let long = (0..1000).map(|at| with_meta(&format!("n{at}"), 16_000)).collect::<Vec<_>>();
    let many = (0..1001).map(|at| register(&format!("n{at}"), "a")).collect();
    let lease = vec![Action::CreateLease { lease: None, ttl_ms: 5_000, credential: None }];
    for (actions, reason) in
        [(long, "too long"), (many, "more commands"), (lease, "revoke a lease")]
    {
        match node.registry.batch(actions, &command_call(5_000)).await {
            Err(CommandFailure::NotApplied(FailureReason::Internal(line))) => {
                assert!(line.contains(reason), "{line}")
            }
            other => panic!("{other:?}"),
        }
    }

    assert_eq!(node.log_extent().last, before);
}

/// openraft counts entries, and a batch is one entry. A few long batches once made a log of
/// gigabytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_few_long_entries_is_purged_by_size() {
    let cluster = Cluster::start_tuned(3, |config| config.log_bytes_max = 4 * 1024 * 1024).await;
    let leader = cluster.leader().await;

    // Each round is one log entry of 1 MB. It rewrites the same 100 names, so only the log grows.
    for round in 0..20 {
        let fill = |at: u64| with_meta(&format!("n{at}"), 10_000 + round);
        let registry = &cluster.nodes[&leader].registry;
        registry.batch((0..100).map(fill).collect(), &command_call(20_000)).await.unwrap();
    }

    // The limit of 4 MiB has no room for even half of the 20 entries.
    let deadline = Instant::now() + Duration::from_secs(30);
    for node in cluster.nodes.values() {
        while node.log_extent().purged < Some(10) {
            assert!(Instant::now() < deadline, "{:?}", node.log_extent());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
