//! Restarts of `cp` nodes on real disks.

use std::time::Duration;

use quorate_api::Consistency;
use tokio::time::Instant;

use crate::tests::clusters::raft::{Cluster, is_granted};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_is_a_cluster_and_keeps_acknowledged_writes() {
    let mut cluster = Cluster::start(1).await;
    assert!(is_granted(&cluster.register(1, "alone", "a").await));

    cluster.stop(1).await;
    cluster.restart(1).await;

    assert_eq!(cluster.whereis(1, "alone", Consistency::Linearizable).await, Ok(Some("a".into())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarting_all_nodes_together_loses_nothing() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await;
    for at in 0..20 {
        assert!(is_granted(&cluster.register(at % 3 + 1, &format!("n{at}"), "a").await));
    }

    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }

    for at in 0..20 {
        let found = cluster.whereis(at % 3 + 1, &format!("n{at}"), Consistency::Linearizable).await;
        assert_eq!(found, Ok(Some("a".into())), "n{at}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_offline_too_long_installs_a_snapshot_and_keeps_it() {
    let mut cluster = Cluster::start_tuned(3, |config| {
        config.snapshot_every = 50;
        config.log_kept = 10;
    })
    .await;

    // The others write six snapshots' worth of entries while a follower is stopped.
    let away = cluster.leader().await % 3 + 1;
    cluster.stop(away).await;
    let through = cluster.leader_among(&(1..=3).filter(|id| *id != away).collect::<Vec<_>>()).await;
    for at in 0..300 {
        assert!(is_granted(&cluster.register(through, &format!("n{at}"), "a").await));
    }

    // The follower has fewer than ten entries. Once the leader has purged those that follow them,
    // only a snapshot can help.
    let had = 10;
    let deadline = Instant::now() + Duration::from_secs(20);
    while cluster.nodes[&through].log_extent().purged < Some(had) {
        assert!(Instant::now() < deadline, "{:?}", cluster.nodes[&through].log_extent());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    cluster.restart(away).await;
    assert_eq!(
        cluster.whereis(away, "n299", Consistency::Linearizable).await,
        Ok(Some("a".into()))
    );

    // openraft reports the snapshot a moment after its content can be read.
    let extent = || cluster.nodes[&away].log_extent();
    while !(extent().purged > Some(had) && extent().snapshot >= extent().purged) {
        assert!(Instant::now() < deadline, "{:?}", extent());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // The snapshot survives a restart.
    cluster.stop(away).await;
    cluster.restart(away).await;
    for at in [0, 150, 299] {
        let found = cluster.whereis(away, &format!("n{at}"), Consistency::Linearizable).await;
        assert_eq!(found, Ok(Some("a".into())), "n{at}");
    }
}
