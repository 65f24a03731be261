//! Leases of `cp` over real links and disks: planted flaws, and a lease with very many entries.

use quorate_api::{Action, EndTime, FailureReason, Outcome, Revision};
use quorate_server::internals::flaws::Flaw;
use quorate_server::internals::raft::{RaftConfig, RaftFlaws};
use quorate_server::internals::{CommandFailure, KeepAlive, Registry};
use test_support::clusters::raft::{Cluster, command_call};
use test_support::clusters::raft_leases::{KeepAliveResult, create, execute, id, keep, status};

/// Returns how a leader that has just been cut off answers a keep-alive.
async fn cut_off(flaws: RaftFlaws) -> Result<KeepAliveResult, CommandFailure> {
    let flawed = |config: &mut RaftConfig| config.flaws.keep_alive_without_round = true;
    let sound = |_: &mut RaftConfig| {};
    let cluster = Cluster::start_tuned(3, if flaws.keep_alive_without_round { flawed } else { sound }).await;
    let leader = cluster.leader().await;
    execute(&cluster, leader, create("l", 60_000)).await;
    assert!(keep(&cluster, leader, "l").await.is_ok());
    cluster.cut(&[leader]);
    let registry = cluster.nodes[&leader].registry.clone();
    let asked = KeepAlive { leases: vec![id("l")], ..KeepAlive::default() };
    // At once: later the leader knows that it is alone.
    registry.keep_alive(asked, &command_call(2_000)).await.map(|reply| reply.value.into_iter().next().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_keeps_no_lease_alive() {
    match cut_off(RaftFlaws::default()).await {
        Err(
            CommandFailure::NotApplied(FailureReason::NoLeader | FailureReason::NoQuorum) | CommandFailure::Unknown(_),
        ) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_keep_alive_without_a_round_is_answered_by_a_leader_that_is_cut_off() {
    let flaws = RaftFlaws { keep_alive_without_round: true, ..RaftFlaws::default() };
    assert!(matches!(cut_off(flaws).await, Ok(Ok(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_early_expiry_ends_a_lease_early() {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    let created = cluster.flawed(1, &[Flaw::EarlyExpiry]).execute(create("l", 20_000), &command_call(10_000)).await;
    assert_eq!(created.unwrap().value, Outcome::LeaseCreated { lease: id("l"), ttl_ms: 20_000 });
    assert!(keep(&cluster, 1, "l").await.unwrap().is_ok());
    let status = status(&cluster, 1, "l").await.unwrap();
    assert!(status.expires_in_ms <= 10_000, "{status:?}");
}

/// Protocol C5: a lease with very many entries ends over several log entries, and a revoke is
/// answered after the last one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoke_of_a_lease_with_very_many_entries_is_answered_after_the_last_one() {
    let cluster = Cluster::start(3).await;
    let node = cluster.leader().await % 3 + 1;
    execute(&cluster, node, create("l", 3_600_000)).await;
    let registry = &cluster.nodes[&node].registry;
    let mut before = 0;
    for batch in 0..12 {
        let join = |at: u64| Action::Join {
            group: "g".parse().unwrap(),
            member: format!("{batch}-{at}").parse().unwrap(),
            meta: "{}".parse().unwrap(),
            lease: Some(id("l")),
        };
        let reply = registry.batch((0..1_000).map(join).collect(), &command_call(20_000)).await.unwrap();
        let Revision::Cp(revision) = reply.revision else { panic!("of another mode") };
        before = revision;
    }
    // The node that gets the revoke judges the size by its own table. A follower that is two
    // batches behind would end the lease in one log entry.
    registry.ready(command_call(20_000).deadline).await.unwrap();
    let revoke = || Action::RevokeLease { lease: id("l"), by: None };
    let reply = registry.execute(revoke(), &command_call(20_000)).await.unwrap();
    assert_eq!(reply.value, Outcome::Ended(EndTime::Now));
    // One revision for the end of the lease, then 10,000 entries, then 2,000.
    assert_eq!(reply.revision, Revision::Cp(before + 3));
    assert_eq!(execute(&cluster, node, revoke()).await, Outcome::Ended(EndTime::Before));
}
