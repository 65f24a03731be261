//! `cp` leases on three nodes (protocol C4 and C5).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBug;
use quorate_api::{
    Action, Condition, Consistency, CredentialName, DeleteOutcome, FailureReason, KeepAliveReply,
    NodeId, Outcome, Rejection, Token,
};
use quorate_server::internals::clusters::raft::{Cluster, command_call};
use quorate_server::internals::clusters::raft_leases::{
    KeepAliveResult, create, execute, id, keep, keep_all, status,
};
use quorate_server::internals::raft::{Contacts, ForwardRequest, Forwarder, RaftConfig};
use quorate_server::internals::{CommandFailure, CommandOptions, KeepAlive, Registry};
use quorate_table::{LogCommand, Proposal};
use tokio::time::Instant;

use super::{start, start_tuned};
use crate::machines::Process;
use crate::scenarios::simulated;

const TTL_MS: u64 = 6_000;
const TIMEOUT: Duration = Duration::from_secs(20);

fn register(name: &str, owner: &str, lease: &str, condition: Condition) -> Action {
    let name = name.parse().unwrap();
    let owner = owner.parse().unwrap();
    let meta = "{}".parse().unwrap();
    Action::Register { name, owner, meta, lease: Some(id(lease)), condition }
}

/// Retries a keep-alive until it gets a definite result.
async fn retry_keep_alive(cluster: &Cluster, node: NodeId, lease: &str) -> KeepAliveResult {
    let began = Instant::now();
    loop {
        match keep(cluster, node, lease).await {
            Ok(kept) => return kept,
            Err(failure) => assert!(began.elapsed() < TIMEOUT, "{failure:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn holder(cluster: &Cluster, node: NodeId, name: &str) -> Option<String> {
    let began = Instant::now();
    loop {
        match cluster.whereis(node, name, Consistency::Linearizable).await {
            Ok(found) => return found,
            Err(reason) => assert!(began.elapsed() < TIMEOUT, "{reason:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns when the name was first seen free.
async fn when_free(cluster: &Cluster, node: NodeId, name: &str) -> Instant {
    let began = Instant::now();
    while holder(cluster, node, name).await.is_some() {
        assert!(began.elapsed() < TIMEOUT, "{name} is never freed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Instant::now()
}

#[test]
fn a_lease_is_kept_alive_through_any_node_and_expires_when_keep_alives_stop() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        cluster.leader().await;
        let made = execute(
            &cluster,
            1,
            Action::CreateLease { lease: None, ttl_ms: 1_500, credential: None },
        )
        .await;
        let Outcome::LeaseCreated { lease, ttl_ms: 1_500 } = made else { panic!("{made:?}") };
        let lease = lease.to_string();
        let granted = execute(&cluster, 2, register("x", "a", &lease, Condition::Free)).await;
        assert!(matches!(granted, Outcome::Granted { .. }), "{granted:?}");
        let mut sent = Instant::now();
        for node in [1, 2, 3, 1] {
            tokio::time::sleep(Duration::from_millis(1_200)).await;
            sent = Instant::now();
            assert!(retry_keep_alive(&cluster, node, &lease).await.is_ok(), "ended early");
        }
        let held = when_free(&cluster, 3, "x").await - sent;
        assert!((1_500..2_000).contains(&held.as_millis()), "ended after {held:?}");
        assert_eq!(retry_keep_alive(&cluster, 2, &lease).await, Err(Rejection::LeaseExpired));
        assert_eq!(retry_keep_alive(&cluster, 2, "never").await, Err(Rejection::LeaseUnknown));
        assert_eq!(status(&cluster, 1, &lease).await, Err(Rejection::LeaseExpired));
    });
}

#[test]
fn keeping_many_leases_alive_writes_nothing_to_the_log() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let leases = (0..200).map(|at| id(&format!("l{at}"))).collect::<Vec<_>>();
        for lease in &leases {
            let action = Action::CreateLease {
                lease: Some(lease.clone()),
                ttl_ms: 60_000,
                credential: None,
            };
            assert!(matches!(execute(&cluster, 1, action).await, Outcome::LeaseCreated { .. }));
        }
        let before = cluster.nodes[&leader].log_extent().last;
        for node in 1..=3 {
            let bulk = KeepAlive { leases: leases.clone(), ..KeepAlive::default() };
            let kept = keep_all(&cluster, node, bulk).await.unwrap();
            assert!(
                kept.iter()
                    .all(|kept| matches!(kept, Ok(KeepAliveReply { expires_in_ms: 60_000, .. }))),
                "{kept:?}"
            );
            let mut singly = tokio::task::JoinSet::new();
            for lease in leases.clone() {
                let registry = cluster.nodes[&node].registry.clone();
                let keep = KeepAlive { leases: vec![lease], ..KeepAlive::default() };
                singly.spawn(async move {
                    registry.keep_alive(keep, &command_call(10_000)).await.unwrap().value
                });
            }
            assert!(singly.join_all().await.iter().all(|kept| kept[0].is_ok()));
        }
        assert_eq!(cluster.nodes[&leader].log_extent().last, before);
    });
}

#[test]
fn a_new_leader_restarts_every_ttl_and_expires_abandoned_leases() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        for (name, lease) in [("kept", "k"), ("left", "l")] {
            execute(&cluster, leader, create(lease, TTL_MS)).await;
            execute(&cluster, leader, register(name, "a", lease, Condition::Free)).await;
        }
        cluster.stop(leader).await;
        let other = leader % 3 + 1;
        let began = Instant::now();
        while holder(&cluster, other, "left").await.is_some() {
            assert!(
                began.elapsed() < Duration::from_millis(TTL_MS + 2_000),
                "a dead lease lives on"
            );
            let kept = retry_keep_alive(&cluster, other, "k").await;
            assert!(kept.is_ok(), "ended early: {kept:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert!(began.elapsed() >= Duration::from_millis(TTL_MS), "after {:?}", began.elapsed());
        let found = holder(&cluster, other, "kept").await;
        assert!(found.is_some(), "ended early");
    });
}

/// A new leader restarts every lease's TTL, so remaining times do not have to be persisted.
#[test]
fn a_new_leader_writes_nothing_about_leases_to_the_log() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        let former = cluster.leader().await;
        for lease in ["kept", "left"] {
            execute(&cluster, former, create(lease, 60_000)).await;
        }
        cluster.stop(former).await;
        let leader = cluster.leader().await;
        // This linearizable read waits for the leader's own first entry.
        assert!(status(&cluster, leader, "left").await.unwrap().expires_in_ms > 50_000);
        let log =
            || (cluster.nodes[&leader].status().term, cluster.nodes[&leader].log_extent().last);
        let before = log();
        assert!(retry_keep_alive(&cluster, leader, "kept").await.is_ok());
        // This is long enough to catch a leader that checkpoints its timers once a second.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        assert_eq!(log(), before);
    });
}

#[test]
fn a_lease_reports_its_entries_and_remaining_time_and_revoking_it_deletes_the_entries() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        cluster.leader().await;
        execute(&cluster, 1, create("l", 60_000)).await;
        execute(&cluster, 2, register("x", "a", "l", Condition::Free)).await;
        for node in 1..=3 {
            let status = status(&cluster, node, "l").await.unwrap();
            assert!((1..=60_000).contains(&status.expires_in_ms), "{status:?}");
            assert_eq!(status.entries.len(), 1);
        }
        let revoke = || Action::RevokeLease { lease: id("l"), by: None };
        assert_eq!(execute(&cluster, 3, revoke()).await, Outcome::Ended(DeleteOutcome::Now));
        assert_eq!(holder(&cluster, 1, "x").await, None);
        assert_eq!(execute(&cluster, 3, revoke()).await, Outcome::Ended(DeleteOutcome::Before));
        assert_eq!(retry_keep_alive(&cluster, 1, "l").await, Err(Rejection::LeaseExpired));
    });
}

#[test]
fn a_holder_finds_a_takeover_at_any_node_and_nobody_else_renews_its_lease() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        cluster.leader().await;
        let alice = || Some("alice".parse::<CredentialName>().unwrap());
        execute(
            &cluster,
            1,
            Action::CreateLease { lease: Some(id("l")), ttl_ms: 60_000, credential: alice() },
        )
        .await;
        execute(&cluster, 1, create("m", 60_000)).await;
        execute(&cluster, 1, register("x", "a", "l", Condition::Free)).await;
        execute(&cluster, 2, register("x", "b", "m", Condition::Takeover)).await;
        let keep_alive = |by: Option<CredentialName>, tokens: Vec<Token>| {
            let keep =
                KeepAlive { leases: vec![id("l"), id("m")], tokens, by, ..KeepAlive::default() };
            keep_all(&cluster, 3, keep)
        };
        let foreign = keep_alive(Some("bob".parse().unwrap()), Vec::new()).await.unwrap();
        assert_eq!(foreign, [Err(Rejection::LeaseForeign), Err(Rejection::LeaseForeign)]);
        let kept = keep_alive(alice(), vec![Token::Cp(3)]).await.unwrap();
        assert_eq!(kept[1], Err(Rejection::LeaseForeign));
        let kept = kept[0].clone().unwrap();
        assert_eq!((kept.digest, kept.ended), (Default::default(), vec![Token::Cp(3)]));
    });
}

/// Only the leader may propose an expiry, and other nodes cannot forward one to it (protocol C4).
#[test]
fn a_forwarded_expiry_is_rejected_and_the_lease_survives() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        execute(&cluster, leader, create("l", 60_000)).await;
        // Stop a node, and impersonate it with its address and id.
        let deposed = leader % 3 + 1;
        cluster.stop(deposed).await;
        let transport = cluster.outsider(deposed).await;
        let addresses =
            (1..=3).map(|node| (node, cluster.address(node))).collect::<BTreeMap<_, _>>();
        let contacts = Arc::new(Contacts::default());
        let forwarder =
            Forwarder::new(transport, contacts, move |node| addresses.get(&node).cloned());
        let until = Instant::now() + Duration::from_secs(10);
        for step in [
            LogCommand::Expire { leases: vec![1], at: None },
            LogCommand::Release { lease: 1, entries_max: 1, at: None },
        ] {
            let proposal = Proposal::encode(&step).unwrap();
            let reply = forwarder.ask(leader, &ForwardRequest::Command { proposal }, until).await;
            assert!(matches!(reply, Ok(Err(CommandFailure::NotApplied(_)))), "{step:?}: {reply:?}");
        }
        assert!(retry_keep_alive(&cluster, leader, "l").await.is_ok());
    });
}

#[test]
fn nothing_is_bound_to_the_lease_of_another_credential() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let node = cluster.leader().await % 3 + 1;
        let alice = || Some("alice".parse::<CredentialName>().unwrap());
        execute(
            &cluster,
            node,
            Action::CreateLease { lease: Some(id("l")), ttl_ms: 60_000, credential: alice() },
        )
        .await;
        let registry = &cluster.nodes[&node].registry;
        let call = |by| CommandOptions { by, ..command_call(10_000) };
        let bind = || register("x", "a", "l", Condition::Free);
        let bob = call(Some("bob".parse().unwrap()));
        assert_eq!(
            registry.execute(bind(), &bob).await.unwrap().value,
            Outcome::Rejected(Rejection::LeaseForeign)
        );
        assert_eq!(
            registry.batch(vec![bind()], &bob).await.unwrap().value,
            [Outcome::Rejected(Rejection::LeaseForeign)]
        );
        assert!(matches!(
            registry.execute(bind(), &call(alice())).await.unwrap().value,
            Outcome::Granted { .. }
        ));
    });
}

/// Returns a leader's response to a keep-alive just after the leader was partitioned.
async fn isolate(test: &Process, is_buggy: bool) -> Result<KeepAliveResult, CommandFailure> {
    let buggy = |config: &mut RaftConfig| config.bugs = InjectedBug::KeepAliveWithoutRound.into();
    let sound = |_: &mut RaftConfig| {};
    let cluster = start_tuned(test, 3, if is_buggy { buggy } else { sound }).await;
    let leader = cluster.leader().await;
    execute(&cluster, leader, create("l", 60_000)).await;
    assert!(keep(&cluster, leader, "l").await.is_ok());
    cluster.partition(&[leader]);
    let registry = cluster.nodes[&leader].registry.clone();
    let asked = KeepAlive { leases: vec![id("l")], ..KeepAlive::default() };
    // Send it immediately, before the leader notices that it is isolated.
    registry
        .keep_alive(asked, &command_call(2_000))
        .await
        .map(|reply| reply.value.into_iter().next().unwrap())
}

#[test]
fn a_partitioned_leader_does_not_acknowledge_keep_alives() {
    simulated(async |_, test| match isolate(&test, false).await {
        Err(
            CommandFailure::NotApplied(FailureReason::NoLeader | FailureReason::NoQuorum)
            | CommandFailure::Unknown(_),
        ) => {}
        other => panic!("{other:?}"),
    });
}

#[test]
fn the_injected_keep_alive_without_a_round_succeeds_at_a_partitioned_leader() {
    simulated(async |_, test| {
        assert!(matches!(isolate(&test, true).await, Ok(Ok(_))));
    });
}

#[test]
fn the_injected_early_expiry_expires_a_lease_before_its_ttl() {
    simulated(async |_, test| {
        let cluster = start(&test, 1).await;
        cluster.leader().await;
        let created = cluster
            .buggy(1, InjectedBug::EarlyExpiry.into())
            .execute(create("l", 20_000), &command_call(10_000))
            .await;
        assert_eq!(
            created.unwrap().value,
            Outcome::LeaseCreated { lease: id("l"), ttl_ms: 20_000 }
        );
        assert!(keep(&cluster, 1, "l").await.unwrap().is_ok());
        let status = status(&cluster, 1, "l").await.unwrap();
        assert!(status.expires_in_ms <= 10_000, "{status:?}");
    });
}
