//! Scenarios that expose a node that serves reads from its local state, or that reports a definite
//! outcome for a command whose outcome it cannot know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Action, Change, Consistency, Entry, FailureReason, Filter, Holder, NodeId, Outcome, Page,
    Query, QueryResult, Revision, Token, WatchEvent, WatchFrom, WatchRequest,
};
use quorate_server::internals::clusters::raft::{command_call, query_call, timing, whereis};
use quorate_server::internals::clusters::register;
use quorate_server::internals::raft::{RaftNode, RaftRegistry};
use quorate_server::internals::{CommandFailure, Registry};
use tokio::time::Instant;

use super::{start, start_tuned};
use crate::scenarios::simulated;

fn unregister(name: &str) -> Action {
    Action::Unregister { name: name.parse().unwrap(), token: None }
}

async fn page(node: &RaftNode, page: &Page) -> (Vec<String>, Option<String>, u64) {
    let call = query_call(Consistency::Linearizable, 20_000);
    let reply = node.registry.query(Query::Names { page: page.clone() }, &call).await.unwrap();
    let QueryResult::Entries { entries, next } = reply.value else {
        panic!("entries were asked for")
    };
    let Revision::Cp(revision) = reply.revision else { panic!("of another mode") };
    let name = |entry: &Entry| match &entry.holder {
        Holder::Owner(name, _) => name.to_string(),
        other => panic!("{other:?}"),
    };
    (entries.iter().map(name).collect(), next, revision)
}

async fn all_names(node: &RaftNode) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut at = Page { limit: 1000, ..Page::default() };
    loop {
        let (names, next, _) = page(node, &at).await;
        all.extend(names);
        match next {
            Some(next) => at.after = Some(next),
            None => return all,
        }
    }
}

/// The names that were written, each with its fencing token or its failure.
type WriteResults = Vec<(String, Result<u64, CommandFailure>)>;

async fn write_for_a_while(
    registry: Arc<RaftRegistry>,
    id: NodeId,
    until: Instant,
) -> WriteResults {
    let mut results = Vec::new();
    while Instant::now() < until {
        let name = format!("w{id}-{:05}", results.len());
        let result = registry.execute(register(&name, "a"), &command_call(600)).await;
        results.push((
            name,
            result.map(|reply| match reply.value {
                Outcome::Granted { entry, .. } => match entry.token {
                    Token::Cp(token) => token,
                    Token::Ap(_) => panic!("a token of the other mode"),
                },
                other => panic!("{other:?}"),
            }),
        ));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    results
}

/// Leaders are repeatedly partitioned during writes through every node. Each acknowledged name must
/// exist once. A name reported as "not applied" must never appear (protocol C1, C3).
#[test]
fn reported_outcomes_are_true_while_leaders_are_partitioned() {
    simulated(async |simulation, test| {
        // Slow links limit the number of writes, and keep each one in flight for longer.
        simulation.set_latency(20);
        let cluster = start(&test, 3).await;
        cluster.leader().await;
        let until = Instant::now() + Duration::from_secs(7);
        let writers = cluster
            .nodes
            .iter()
            .map(|(id, node)| tokio::spawn(write_for_a_while(node.registry.clone(), *id, until)))
            .collect::<Vec<_>>();
        for _ in 0..3 {
            let leader = cluster.leader().await;
            cluster.partition(&[leader]);
            tokio::time::sleep(timing().election_max * 2).await;
            cluster.partition(&[]);
            tokio::time::sleep(timing().election_min * 2).await;
        }
        let mut tokens = BTreeSet::new();
        let mut results = Vec::new();
        for writer in writers {
            let of_one = writer.await.unwrap();
            let mut last = 0;
            for token in of_one.iter().filter_map(|(_, result)| result.as_ref().ok()) {
                assert!(*token > last && tokens.insert(*token), "token {token} after {last}");
                last = *token;
            }
            results.extend(of_one);
        }
        cluster.leader().await;
        let found = all_names(&cluster.nodes[&1]).await;
        let mut counts = [0; 3];
        for (name, result) in &results {
            match result {
                Ok(_) => {
                    counts[0] += 1;
                    assert!(found.contains(name), "{name} was acknowledged and is lost");
                }
                Err(CommandFailure::NotApplied(_)) => {
                    counts[1] += 1;
                    assert!(!found.contains(name), "{name} was reported as not applied");
                }
                Err(CommandFailure::Unknown(FailureReason::Timeout | FailureReason::NoLeader)) => {
                    counts[2] += 1
                }
                // An unknown outcome can happen without a bug.
                Err(CommandFailure::Unknown(reason)) => panic!("{name}: {reason:?}"),
            }
        }
        assert!(
            counts[0] > 0 && counts[1] + counts[2] > 0,
            "too few kinds of outcome occurred: {counts:?}"
        );
        // Nothing appears later, either.
        tokio::time::sleep(timing().election_max).await;
        assert_eq!(all_names(&cluster.nodes[&2]).await, found);
    });
}

/// A partitioned leader that has not noticed the partition must not serve a read that misses a
/// newer leader's writes (protocol C8).
#[test]
fn a_read_at_a_partitioned_leader_never_misses_a_write_acknowledged_elsewhere() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let old = cluster.leader().await;
        cluster.register(old, "before", "a").await.unwrap();
        let majority = (1..=3).filter(|id| *id != old).collect::<Vec<_>>();
        cluster.partition(&[old]);
        let partitioned_at = Instant::now();
        let mut acknowledged = None;
        let mut responded = 0;
        while partitioned_at.elapsed() < timing().election_max * 6 {
            let wanted = acknowledged.clone().unwrap_or_else(|| "before".to_owned());
            let query = Query::Whereis { name: wanted.parse().unwrap(), token: None };
            match cluster.nodes[&old]
                .registry
                .query(query, &query_call(Consistency::Linearizable, 50))
                .await
            {
                Ok(reply) => {
                    assert!(
                        matches!(reply.value, QueryResult::Entry(_)),
                        "{wanted} was acknowledged, and is not found"
                    );
                    responded += 1;
                }
                Err(_) => {
                    let name = format!("n{}", partitioned_at.elapsed().as_millis());
                    let registry = &cluster.nodes[&majority[0]].registry;
                    if let Ok(reply) =
                        registry.execute(register(&name, "b"), &command_call(200)).await
                    {
                        assert!(matches!(reply.value, Outcome::Granted { .. }));
                        acknowledged = Some(name);
                    }
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(
            acknowledged.is_some(),
            "the majority wrote nothing; the old leader answered {responded} times"
        );
        let late = whereis(&cluster.nodes[&old], "before", Consistency::Linearizable).await;
        assert!(
            matches!(
                late,
                Err(FailureReason::NoQuorum | FailureReason::NoLeader | FailureReason::Timeout)
            ),
            "{late:?}"
        );
    });
}

/// The pages of a list are not one snapshot. But entries that stay are listed once, and a watch
/// from the first page's revision has all changes, at any node (protocol C8).
#[test]
fn a_list_and_the_watch_from_its_first_pages_revision_make_the_state() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        cluster.leader().await;
        for at in 0..60 {
            cluster.register(at % 3 + 1, &format!("kept{at:02}"), "a").await.unwrap();
            cluster.register(at % 3 + 1, &format!("gone{at:02}"), "a").await.unwrap();
        }
        let registry = cluster.nodes[&1].registry.clone();
        let writing = tokio::spawn(async move {
            for at in 0..60 {
                for action in
                    [unregister(&format!("gone{at:02}")), register(&format!("new{at:02}"), "a")]
                {
                    registry.execute(action, &command_call(20_000)).await.unwrap();
                }
            }
        });
        let mut state = BTreeMap::<String, usize>::new();
        let mut first = None;
        let mut at = Page { limit: 10, ..Page::default() };
        for round in 0.. {
            let (names, next, revision) = page(&cluster.nodes[&(round % 3 + 1)], &at).await;
            first.get_or_insert(revision);
            names.into_iter().for_each(|name| *state.entry(name).or_default() += 1);
            match next {
                Some(next) => at.after = Some(next),
                None => break,
            }
        }
        assert!(state.values().all(|count| *count == 1), "{state:?}");
        assert_eq!(state.keys().filter(|name| name.starts_with("kept")).count(), 60);
        writing.await.unwrap();
        let (_, _, last) = page(&cluster.nodes[&2], &Page::default()).await;
        let from = WatchFrom::After(Revision::Cp(first.unwrap()).into());
        let watch = WatchRequest { filter: Filter::default(), from, initial: false };
        let deadline = Instant::now() + Duration::from_secs(20);
        let mut watch = cluster.nodes[&2].registry.watch(watch, deadline).await.unwrap();
        assert!(
            matches!(watch.next().await.unwrap().event, WatchEvent::Progress { .. }),
            "where it begins"
        );
        let mut state = state.into_keys().collect::<BTreeSet<_>>();
        for due in first.unwrap() + 1..=last {
            let message = watch.next().await.unwrap();
            let WatchEvent::Change(event) = message.event else {
                panic!("{message:?} where {due} was due")
            };
            assert_eq!(event.revision, Revision::Cp(due));
            for change in Arc::unwrap_or_clone(event).changes {
                match &change {
                    Change::Registered { entry, .. } | Change::Ended { entry, .. } => {
                        let Holder::Owner(name, _) = &entry.holder else { panic!("{entry:?}") };
                        match change {
                            Change::Registered { .. } => state.insert(name.to_string()),
                            _ => state.remove(name.as_str()),
                        };
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(state, all_names(&cluster.nodes[&3]).await);
    });
}

/// Regression test: such a write crashed the former leader, because openraft tried to apply an
/// entry that the snapshot had replaced (openraft #2247).
#[test]
fn a_write_that_a_snapshot_replaces_is_unknown_and_its_leader_survives() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 3, |config| {
            config.snapshot_every = 50;
            config.log_kept = 10;
        });
        let cluster = cluster.await;
        let former = cluster.leader().await;
        let others = (1..=3).filter(|id| *id != former).collect::<Vec<_>>();
        let extent = |id: NodeId| cluster.nodes[&id].log_extent();
        let before = extent(former).last;
        cluster.partition(&[former]);
        // The leader does not know yet that it is alone, and appends the command.
        let registry = cluster.nodes[&former].registry.clone();
        let writing = tokio::spawn(async move {
            registry.execute(register("late", "a"), &command_call(60_000)).await
        });
        let leader = cluster.leader_among(&others).await;
        let last = extent(former).last;
        assert!(last > before, "no write is in flight");
        for at in 0..300 {
            cluster.register(leader, &format!("n{at}"), "a").await.unwrap();
        }
        let began = Instant::now();
        while extent(leader).purged <= last {
            assert!(began.elapsed() < Duration::from_secs(20), "{:?}", extent(leader));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(!writing.is_finished());
        cluster.partition(&[]);
        let outcome = writing.await.unwrap();
        assert!(matches!(outcome, Err(CommandFailure::Unknown(_))), "{outcome:?}");
        // The write returns when the snapshot is accepted, but the purge follows its installation.
        while extent(former).purged <= last {
            assert!(
                began.elapsed() < Duration::from_secs(40),
                "it was sent the log: {:?}",
                extent(former)
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for (name, owner) in [("n299", Some("a".to_owned())), ("late", None)] {
            assert_eq!(cluster.whereis(former, name, Consistency::Linearizable).await, Ok(owner));
        }
    });
}
