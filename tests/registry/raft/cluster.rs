//! Nodes of `cp` that restart on real disks, and planted flaws of writes and reads.

use std::time::Duration;

use quorate_api::Consistency;
use quorate_server::internals::Registry;
use quorate_server::internals::flaws::Flaw;
use test_support::clusters::raft::{Cluster, command_call, is_granted, register, timing, whereis_in};
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_is_a_cluster_and_keeps_acknowledged_writes() {
    let mut cluster = Cluster::start(1).await;
    assert!(is_granted(&cluster.register(1, "alone", "a").await));
    cluster.stop(1).await;
    cluster.restart(1).await;
    assert_eq!(cluster.whereis(1, "alone", Consistency::Linearizable).await, Ok(Some("a".into())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_restarted_at_once_have_lost_nothing() {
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
async fn a_follower_that_was_away_too_long_takes_a_snapshot_and_keeps_it() {
    let mut cluster = Cluster::start_tuned(3, |config| {
        config.snapshot_every = 50;
        config.log_kept = 10;
    })
    .await;
    let away = cluster.leader().await % 3 + 1;
    cluster.stop(away).await;
    let through = cluster.leader_among(&(1..=3).filter(|id| *id != away).collect::<Vec<_>>()).await;
    for at in 0..300 {
        assert!(is_granted(&cluster.register(through, &format!("n{at}"), "a").await));
    }
    // The entries that it lacks are purged from the leader's log, so that only a snapshot can help.
    let had = 10;
    let deadline = Instant::now() + Duration::from_secs(20);
    while cluster.nodes[&through].log_extent().purged < Some(had) {
        assert!(Instant::now() < deadline, "{:?}", cluster.nodes[&through].log_extent());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.restart(away).await;
    assert_eq!(cluster.whereis(away, "n299", Consistency::Linearizable).await, Ok(Some("a".into())));
    // openraft reports the snapshot a moment after its content can be read.
    let extent = || cluster.nodes[&away].log_extent();
    while !(extent().purged > Some(had) && extent().snapshot >= extent().purged) {
        assert!(Instant::now() < deadline, "{:?}", extent());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.stop(away).await;
    cluster.restart(away).await;
    for at in [0, 150, 299] {
        let found = cluster.whereis(away, &format!("n{at}"), Consistency::Linearizable).await;
        assert_eq!(found, Ok(Some("a".into())), "n{at}");
    }
}

/// A leader with this flaw acknowledges writes in a minority, and loses them when the links are
/// restored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_early_acknowledgement_loses_what_it_acknowledged() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let majority = (1..=3).filter(|id| *id != leader).collect::<Vec<_>>();
    cluster.cut(&[leader]);
    tokio::time::sleep(timing().election_max * 3).await;
    let flawed = cluster.flawed(leader, &[Flaw::AckEarly]);
    let reply = flawed.execute(register("contested", "minority"), &command_call(3_000)).await;
    assert!(is_granted(&reply.map(|reply| reply.value)));
    cluster.leader_among(&majority).await;
    assert!(is_granted(&cluster.register(majority[0], "contested", "majority").await));
    cluster.cut(&[]);
    cluster.leader().await;
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let found = cluster.whereis(majority[0], "contested", Consistency::Linearizable).await;
        if found == Ok(Some("majority".into())) {
            return;
        }
        assert!(Instant::now() < deadline, "{found:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_local_read_shows_an_old_state() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let cut = leader % 3 + 1;
    cluster.cut(&[cut]);
    assert!(is_granted(&cluster.register(leader, "x", "a").await));
    let flawed = cluster.flawed(cut, &[Flaw::LocalReads]);
    assert_eq!(whereis_in(&flawed, "x", Consistency::Linearizable).await, Ok(None));
}
