//! `cp` writes and reads through any node, in a majority and in a minority.

use std::time::Duration;

use quorate_api::injected_bugs::InjectedBug;
use quorate_api::{Consistency, FailureReason, Outcome, Query, QueryResult, Rejection, Revision};
use quorate_server::internals::clusters::raft::{
    command_call, is_granted, query_call, timing, whereis_in,
};
use quorate_server::internals::clusters::register;
use quorate_server::internals::{
    CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, Registry,
};
use tokio::time::Instant;

use super::start;
use crate::machines::Process;
use crate::scenarios::simulated;

#[test]
fn a_write_through_any_node_is_read_on_every_node() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        cluster.leader().await;
        for through in 1..=3 {
            let name = format!("name-{through}");
            let outcome = cluster.register(through, &name, "a").await;
            assert!(is_granted(&outcome), "{outcome:?}");
            for node in 1..=3 {
                let found = cluster.whereis(node, &name, Consistency::Linearizable).await;
                assert_eq!(found, Ok(Some("a".into())), "{node}");
            }
        }
        let taken = cluster.register(2, "name-1", "b").await;
        assert!(matches!(taken, Ok(Outcome::Rejected(Rejection::NameTaken { .. }))), "{taken:?}");
    });
}

#[test]
fn the_cluster_survives_its_leader_which_returns_as_a_follower() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        assert!(is_granted(&cluster.register(leader, "before", "a").await));
        cluster.stop(leader).await;
        // A write would have an unknown outcome until the follower sees its connection close.
        tokio::time::sleep(Duration::from_millis(2)).await;
        let other = *cluster.nodes.keys().next().unwrap();
        let outcome = cluster.register(other, "after", "b").await;
        assert!(is_granted(&outcome), "{outcome:?}");
        cluster.restart(leader).await;
        for name in ["before", "after"] {
            assert!(
                matches!(
                    cluster.whereis(leader, name, Consistency::Linearizable).await,
                    Ok(Some(_))
                ),
                "{name}"
            );
        }
        assert_eq!(cluster.leader().await, cluster.nodes[&leader].status().leader.unwrap());
    });
}

/// Returns whether a minority may return this result: not applied or unknown, but never applied.
fn is_minority_failure(outcome: &Result<Outcome, CommandFailure>) -> bool {
    match outcome {
        Ok(_) => false,
        Err(CommandFailure::NotApplied(reason)) => {
            matches!(reason, FailureReason::NoLeader | FailureReason::NoQuorum)
        }
        Err(CommandFailure::Unknown(_)) => true,
    }
}

async fn assert_minority_rejects_writes(test: &Process, with_leader: bool) {
    let cluster = start(test, 3).await;
    let leader = cluster.leader().await;
    assert!(is_granted(&cluster.register(leader, "old", "a").await));
    let alone = if with_leader { leader } else { leader % 3 + 1 };
    let majority = (1..=3).filter(|id| *id != alone).collect::<Vec<_>>();
    // This read ensures that the node has applied the write.
    assert_eq!(
        cluster.whereis(alone, "old", Consistency::Linearizable).await,
        Ok(Some("a".into()))
    );
    cluster.partition(&[alone]);
    let mut not_applied = Vec::new();
    for at in 0..6 {
        let began = Instant::now();
        let name = format!("minority-{at}");
        let outcome = cluster.nodes[&alone]
            .registry
            .execute(register(&name, "m"), &command_call(1_000))
            .await
            .map(|r| r.value);
        assert!(is_minority_failure(&outcome), "{outcome:?}");
        assert!(began.elapsed() < Duration::from_millis(1_010), "took {:?}", began.elapsed());
        if let Err(CommandFailure::NotApplied(_)) = outcome {
            not_applied.push(name);
        }
        let read = cluster.whereis(alone, "old", Consistency::Linearizable).await;
        assert!(
            matches!(
                read,
                Err(FailureReason::NoLeader | FailureReason::NoQuorum | FailureReason::Timeout)
            ),
            "{read:?}"
        );
    }
    // By now the node knows that it has no quorum, and fails immediately.
    let began = Instant::now();
    let log_before = cluster.nodes[&alone].log_extent().last;
    let outcome = cluster.register(alone, "late", "m").await;
    assert_eq!(outcome, Err(CommandFailure::NotApplied(FailureReason::NoQuorum)));
    assert!(began.elapsed() < Duration::from_millis(10), "took {:?}", began.elapsed());
    assert_eq!(
        cluster.nodes[&alone].log_extent().last,
        log_before,
        "not applied, yet it is in the log"
    );
    assert_eq!(cluster.whereis(alone, "old", Consistency::Stale).await, Ok(Some("a".into())));
    let began = Instant::now();
    let registry = &cluster.nodes[&alone].registry;
    assert_eq!(
        cluster.whereis(alone, "old", Consistency::Linearizable).await,
        Err(FailureReason::NoQuorum)
    );
    let keep = KeepAlive { leases: vec!["l".parse().unwrap()], ..KeepAlive::default() };
    let kept = registry.keep_alive(keep, &command_call(2_000)).await;
    assert_eq!(kept.unwrap_err(), CommandFailure::NotApplied(FailureReason::NoQuorum));
    assert_eq!(
        registry.ready(Instant::now() + Duration::from_secs(2)).await,
        Err(FailureReason::NoQuorum)
    );
    // None of the three requests waited for the unreachable peers, which would have taken an
    // election timeout each.
    assert!(began.elapsed() < timing().election_max, "took {:?}", began.elapsed());

    cluster.leader_among(&majority).await;
    assert!(is_granted(&cluster.register(majority[0], "new", "b").await));
    assert!(is_granted(&cluster.register(majority[1], "newer", "b").await));

    cluster.partition(&[]);
    // The node rejects requests until it hears from its peers again.
    let healed = Instant::now();
    loop {
        match cluster.whereis(alone, "newer", Consistency::Linearizable).await {
            Err(FailureReason::NoQuorum | FailureReason::NoLeader)
                if healed.elapsed() < Duration::from_secs(10) => {}
            found => break assert_eq!(found, Ok(Some("b".into()))),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    for name in not_applied {
        let found = cluster.whereis(alone, &name, Consistency::Linearizable).await;
        assert_eq!(found, Ok(None), "{name} was reported as not applied");
    }
}

#[test]
fn a_minority_with_the_old_leader_rejects_writes_and_never_applies_them() {
    simulated(async |_, test| {
        assert_minority_rejects_writes(&test, true).await;
    });
}

#[test]
fn a_minority_without_a_leader_rejects_writes_and_never_applies_them() {
    simulated(async |_, test| {
        assert_minority_rejects_writes(&test, false).await;
    });
}

#[test]
fn a_request_that_may_not_be_forwarded_returns_the_leader() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let follower = leader % 3 + 1;
        let registry = &cluster.nodes[&follower].registry;
        let call = CommandOptions { forward: false, ..command_call(2_000) };
        let outcome = registry.execute(register("x", "a"), &call).await.map(|reply| reply.value);
        assert_eq!(
            outcome,
            Err(CommandFailure::NotApplied(FailureReason::NotLeader { leader: Some(leader) }))
        );
        let call = QueryOptions { forward: false, ..query_call(Consistency::Linearizable, 2_000) };
        let query = Query::Whereis { name: "x".parse().unwrap(), token: None };
        let result = registry.query(query, &call).await.map(|reply| reply.value);
        assert_eq!(result, Err(QueryFailure(FailureReason::NotLeader { leader: Some(leader) })));
    });
}

#[test]
fn a_read_waits_for_the_requested_revision_or_reports_the_current_one() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let registry = &cluster.nodes[&leader].registry;
        let reply = registry.execute(register("x", "a"), &command_call(2_000)).await.unwrap();
        let query = || Query::Whereis { name: "x".parse().unwrap(), token: None };
        for node in cluster.nodes.values() {
            let call = QueryOptions {
                min_revision: Some(reply.revision.clone().into()),
                ..query_call(Consistency::Stale, 2_000)
            };
            assert!(matches!(
                node.registry.query(query(), &call).await.unwrap().value,
                QueryResult::Entry(_)
            ));
        }
        let call = QueryOptions {
            min_revision: Some(Revision::Cp(7).into()),
            ..query_call(Consistency::Stale, 200)
        };
        let result = registry.query(query(), &call).await.map(|reply| reply.value);
        assert_eq!(result, Err(QueryFailure(FailureReason::Behind { applied: Revision::Cp(1) })));
    });
}

#[test]
fn a_restarted_node_does_not_show_an_older_state_than_before() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let node = leader % 3 + 1;
        for at in 0..50 {
            assert!(is_granted(&cluster.register(node, &format!("n{at}"), "a").await));
        }
        assert_eq!(
            cluster.whereis(node, "n49", Consistency::Linearizable).await,
            Ok(Some("a".into()))
        );
        cluster.stop(node).await;
        cluster.restart(node).await;
        loop {
            match cluster.whereis(node, "n49", Consistency::Stale).await {
                Err(FailureReason::Starting) => tokio::time::sleep(Duration::from_millis(5)).await,
                found => break assert_eq!(found, Ok(Some("a".into()))),
            }
        }
    });
}

/// A leader with this injected bug acknowledges writes in a minority, and loses them when the
/// partition heals.
#[test]
fn the_injected_early_acknowledgement_loses_acknowledged_writes() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let majority = (1..=3).filter(|id| *id != leader).collect::<Vec<_>>();
        cluster.partition(&[leader]);
        tokio::time::sleep(timing().election_max * 3).await;
        let buggy = cluster.buggy(leader, InjectedBug::AckEarly.into());
        let reply = buggy.execute(register("contested", "minority"), &command_call(3_000)).await;
        assert!(is_granted(&reply.map(|reply| reply.value)));
        cluster.leader_among(&majority).await;
        assert!(is_granted(&cluster.register(majority[0], "contested", "majority").await));
        cluster.partition(&[]);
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
    });
}

#[test]
fn the_injected_local_read_returns_stale_data() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let isolated = leader % 3 + 1;
        cluster.partition(&[isolated]);
        assert!(is_granted(&cluster.register(leader, "x", "a").await));
        let buggy = cluster.buggy(isolated, InjectedBug::LocalReads.into());
        assert_eq!(whereis_in(&buggy, "x", Consistency::Linearizable).await, Ok(None));
    });
}
