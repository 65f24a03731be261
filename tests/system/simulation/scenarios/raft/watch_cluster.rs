//! `cp` watches that start during writes, fall behind, or are partitioned.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{
    Action, Condition, FailureReason, Filter, NodeId, Outcome, Reply, Revision, WatchEvent,
    WatchFrom, WatchRequest,
};
use quorate_server::internals::clusters::raft::{Cluster, command_call};
use quorate_server::internals::clusters::raft_watches::{
    Reader, TIMEOUT, begin, fold, names, next, number, revision,
};
use quorate_server::internals::clusters::register;
use quorate_server::internals::raft::RaftConfig;
use quorate_server::internals::{CommandFailure, Registry, WatchFailure, WatchStream};
use tokio::time::Instant;

use super::{start, start_tuned};
use crate::machines::Process;
use crate::scenarios::simulated;

/// Returns the next message that is not about progress.
async fn next_non_progress(watch: &mut Box<dyn WatchStream>) -> WatchEvent {
    loop {
        match next(watch).await.expect("the node keeps running").event {
            WatchEvent::Progress { .. } => {}
            received => return received,
        }
    }
}

#[test]
fn the_initial_state_and_later_changes_are_consistent_under_writes() {
    simulated(async |_, test| {
        let cluster = start(&test, 1).await;
        cluster.leader().await;
        for at in 0..250 {
            cluster.register(1, &format!("old{at:03}"), "a").await.unwrap();
        }
        let registry = cluster.nodes[&1].registry.clone();
        let writing = tokio::spawn(async move {
            for at in 0..300 {
                let name = format!("old{:03}", at % 250).parse().unwrap();
                let action = match at % 2 {
                    0 => Action::Unregister { name, token: None },
                    _ => register(&format!("new{at}"), "b"),
                };
                registry.execute(action, &command_call(20_000)).await.unwrap();
            }
        });
        let mut watch = begin(&cluster.nodes[&1], WatchFrom::Now, true).await.unwrap();
        let mut state = BTreeMap::new();
        let mut order = Vec::new();
        let synced = loop {
            let message = next(&mut watch).await.unwrap();
            match message.event {
                WatchEvent::State(page) => {
                    assert_eq!(message.position, None);
                    order.extend(page.iter().map(|entry| entry.holder.clone()));
                    state.extend(page.into_iter().map(|entry| (entry.holder.clone(), entry)));
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                WatchEvent::Synced => break number(&message.position.unwrap().revision),
                other => panic!("{other:?}"),
            }
        };
        assert!(order.is_sorted() && order.len() == state.len());
        assert!(
            state.values().all(|entry| number(&entry.revision) <= synced),
            "newer than its position"
        );
        writing.await.unwrap();
        let last = revision(&cluster.nodes[&1]).await;
        assert!(last > synced);
        for due in synced + 1..=last {
            let received = next_non_progress(&mut watch).await;
            let WatchEvent::Change(event) = received else { panic!("{received:?}") };
            assert_eq!(number(&event.revision), due);
            fold(&mut state, &event);
        }
        assert_eq!(state.into_values().collect::<Vec<_>>(), names(&cluster.nodes[&1]).await);
    });
}

#[test]
fn a_watch_from_now_does_not_send_earlier_writes() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        for at in 0..10 {
            let through = at % 3 + 1;
            let registry = &cluster.nodes[&leader].registry;
            let call = command_call(5_000);
            let granted = registry.execute(register(&format!("n{at}"), "a"), &call).await.unwrap();
            let acknowledged = number(&granted.revision);
            let mut watch = begin(&cluster.nodes[&through], WatchFrom::Now, false).await.unwrap();
            let message = next(&mut watch).await.unwrap();
            assert!(matches!(message.event, WatchEvent::Progress { .. }), "{message:?}");
            assert!(number(&message.position.unwrap().revision) >= acknowledged);
        }
    });
}

fn short_history(config: &mut RaftConfig) {
    config.watch_history = 50;
}

#[test]
fn a_slow_reader_is_disconnected_while_writers_continue() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 1, short_history).await;
        cluster.leader().await;
        let mut slow = begin(&cluster.nodes[&1], WatchFrom::Now, false).await.unwrap();
        for at in 0..200 {
            let outcome = cluster.register(1, &format!("n{at}"), "a").await;
            assert!(matches!(outcome, Ok(Outcome::Granted { .. })), "{outcome:?}");
        }
        assert_eq!(next_non_progress(&mut slow).await, WatchEvent::Overflow);
        assert_eq!(next(&mut slow).await, None);
    });
}

#[test]
fn retained_compacted_and_future_positions_are_distinguished() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 1, short_history).await;
        cluster.leader().await;
        for at in 0..100 {
            cluster.register(1, &format!("n{at}"), "a").await.unwrap();
        }
        let node = &cluster.nodes[&1];
        let after = |revision| begin(node, WatchFrom::After(Revision::Cp(revision).into()), false);
        assert_eq!(
            after(49).await.err(),
            Some(WatchFailure::Compacted { oldest: Revision::Cp(50) })
        );
        let mut kept = after(50).await.unwrap();
        let received = next_non_progress(&mut kept).await;
        assert!(
            matches!(&received, WatchEvent::Change(event) if event.revision == Revision::Cp(51)),
            "{received:?}"
        );
        let mut gone = begin(node, WatchFrom::Resume(Revision::Cp(3).into()), false).await.unwrap();
        let message = next(&mut gone).await.unwrap();
        assert_eq!(
            (message.event, number(&message.position.unwrap().revision)),
            (WatchEvent::Resync, 100)
        );

        // The cluster has never reached this revision, so it must come from another cluster.
        assert_eq!(
            after(101).await.err(),
            Some(WatchFailure::Compacted { oldest: Revision::Cp(50) })
        );
    });
}

#[test]
fn c10_a_lagging_node_does_not_attribute_a_newer_position_to_another_cluster() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let isolated = leader % 3 + 1;
        cluster.partition(&[isolated]);
        let ahead = cluster.nodes[&leader]
            .registry
            .execute(register("n", "a"), &command_call(20_000))
            .await
            .unwrap()
            .revision;
        let watch = WatchRequest {
            filter: Filter::default(),
            from: WatchFrom::After(ahead.into()),
            initial: false,
        };
        let early = cluster.nodes[&isolated]
            .registry
            .watch(watch, Instant::now() + Duration::from_millis(200))
            .await;
        assert_eq!(
            early.err(),
            Some(WatchFailure::Failed(FailureReason::Behind { applied: Revision::Cp(0) }))
        );
    });
}

#[test]
fn a_watch_at_a_partitioned_node_reports_a_stall_and_resumes_when_it_heals() {
    simulated(async |_, test| {
        let cluster =
            start_tuned(&test, 3, |config| config.watch_progress = Duration::from_millis(300))
                .await;
        let leader = cluster.leader().await;
        cluster.register(leader, "before", "a").await.unwrap();
        let isolated = leader % 3 + 1;
        let mut watch = begin(&cluster.nodes[&isolated], WatchFrom::Now, false).await.unwrap();
        for round in 1..=2u64 {
            cluster.partition(&[isolated]);
            while next(&mut watch).await.unwrap().event != WatchEvent::Stalled {}
            // The watcher is notified once. From now on its progress messages have no quorum.
            for _ in 0..3 {
                assert_eq!(
                    next(&mut watch).await.unwrap().event,
                    WatchEvent::Progress { quorum: Some(false) }
                );
            }
            let through = cluster
                .leader_among(&(1..=3).filter(|id| *id != isolated).collect::<Vec<_>>())
                .await;
            cluster.register(through, &format!("during{round}"), "a").await.unwrap();
            cluster.partition(&[]);
            let mut received = None;
            let mut is_well = false;
            while received.is_none() || !is_well {
                match next(&mut watch).await.unwrap().event {
                    WatchEvent::Change(event) => {
                        assert_eq!(received.replace(number(&event.revision)), None)
                    }
                    WatchEvent::Progress { quorum } => is_well = quorum == Some(true),
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!(received, Some(round + 1));
        }
    });
}

#[test]
fn a_node_that_installs_a_snapshot_notifies_its_readers() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 3, |config| {
            config.snapshot_every = 50;
            config.log_kept = 10;
        })
        .await;
        let leader = cluster.leader().await;
        let isolated = leader % 3 + 1;
        cluster.register(leader, "before", "a").await.unwrap();
        let mut reader = Reader::default();
        reader.read_until(&cluster.nodes[&isolated], 1).await;
        let mut watch = reader.watch(&cluster.nodes[&isolated]).await;
        cluster.partition(&[isolated]);
        let through =
            cluster.leader_among(&(1..=3).filter(|id| *id != isolated).collect::<Vec<_>>()).await;
        for at in 0..300 {
            cluster.register(through, &format!("n{at}"), "a").await.unwrap();
        }
        let deadline = Instant::now() + TIMEOUT;
        while cluster.nodes[&through].log_extent().purged < Some(10) {
            assert!(Instant::now() < deadline, "{:?}", cluster.nodes[&through].log_extent());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.partition(&[]);
        let mut due = 2;
        let position = loop {
            let message = next(&mut watch).await.unwrap();
            match message.event {
                WatchEvent::Stalled | WatchEvent::Progress { .. } => {}
                WatchEvent::Resync => break number(&message.position.unwrap().revision),
                // This change was already in flight when the partition began.
                WatchEvent::Change(event) if number(&event.revision) == due => due += 1,
                other => panic!("{other:?}"),
            }
        };
        let last = revision(&cluster.nodes[&isolated]).await;
        assert!(position >= due && position <= last);
        cluster.register(through, "after", "a").await.unwrap();
        for due in position + 1..=last + 1 {
            let received = next_non_progress(&mut watch).await;
            assert!(
                matches!(&received, WatchEvent::Change(event) if number(&event.revision) == due),
                "{received:?} where {due} was due"
            );
        }
        // The history does not include changes from before an installed snapshot.
        let gone =
            begin(&cluster.nodes[&isolated], WatchFrom::After(Revision::Cp(1).into()), false).await;
        assert!(
            matches!(gone.err(), Some(WatchFailure::Compacted { oldest }) if number(&oldest) > 1)
        );
    });
}

#[test]
fn watches_end_with_their_node_and_do_not_hold_it_up() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 1).await;
        cluster.register(1, "x", "a").await.unwrap();
        let mut watches = Vec::new();
        for initial in [false, true] {
            watches.push(begin(&cluster.nodes[&1], WatchFrom::Now, initial).await.unwrap());
        }
        cluster.stop(1).await;
        // Its directory is free although the watches still exist.
        cluster.restart(1).await;
        for mut watch in watches {
            while next(&mut watch).await.is_some() {}
        }
    });
}

async fn write(
    cluster: &Cluster,
    through: NodeId,
    at: u64,
) -> Result<Reply<Outcome>, CommandFailure> {
    let name = format!("n{}", at % 50);
    let action = match at % 5 {
        4 => {
            Action::Unregister { name: format!("n{}", (at - 2) % 50).parse().unwrap(), token: None }
        }
        _ => {
            let meta = format!("{{\"at\":{at}}}").parse().unwrap();
            let name = name.parse().unwrap();
            let owner = "a".parse().unwrap();
            Action::Register { name, owner, meta, lease: None, condition: Condition::Free }
        }
    };
    cluster.nodes[&through].registry.execute(action, &command_call(6_000)).await
}

/// A reader fails over from node to node, while each node crashes in the middle of its stream.
async fn a_reader_follows_through_leader_deaths(
    test: &Process,
    bugs: InjectedBugs,
) -> Result<(), String> {
    let mut cluster = start(test, 3).await;
    let mut reader = Reader { bugs, ..Reader::default() };
    let mut acknowledged = BTreeMap::new();
    let mut at = 0;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        let mut watch = reader.watch(&cluster.nodes[&leader]).await;
        for dead in [None, Some(leader)] {
            if let Some(dead) = dead {
                for _ in 0..15 {
                    let message = next(&mut watch).await.expect("the node keeps running");
                    reader.take(message);
                }
                cluster.stop(dead).await;
            }
            for _ in 0..30 {
                at += 1;
                let nodes = cluster.nodes.keys().copied().collect::<Vec<_>>();
                let through = nodes[at as usize % nodes.len()];
                let Ok(reply) = write(&cluster, through, at).await else { continue };
                if let Outcome::Granted { entry, .. } | Outcome::Held { entry } = reply.value {
                    acknowledged.insert(number(&reply.revision), entry);
                }
            }
        }
        drop(watch);
        cluster.restart(leader).await;
    }
    let last = revision(&cluster.nodes[&1]).await;
    for node in cluster.nodes.values() {
        // Read a few events at each node.
        let until = (reader.position + 20).min(last);
        reader.read_until(node, until).await;
    }
    reader.read_until(&cluster.nodes[&2], last).await;
    reader.verdict(last, &acknowledged)?;
    let mut state = BTreeMap::new();
    reader.events.iter().for_each(|event| fold(&mut state, event));
    let found = names(&cluster.nodes[&3]).await;
    assert_eq!(state.into_values().collect::<Vec<_>>(), found, "the events lead to another state");
    Ok(())
}

#[test]
fn every_revision_is_sent_once_and_in_order_although_leaders_and_the_readers_nodes_die() {
    simulated(async |_, test| {
        a_reader_follows_through_leader_deaths(&test, InjectedBugs::default()).await.unwrap();
    });
}

#[test]
fn the_injected_drop_on_resume_is_detected() {
    simulated(async |_, test| {
        let reason =
            a_reader_follows_through_leader_deaths(&test, InjectedBug::DropOnResume.into())
                .await
                .unwrap_err();
        assert!(reason.contains("was due") || reason.contains("received up to"), "{reason}");
    });
}
