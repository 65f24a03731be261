//! `cp` batches. Each batch is one log entry, so either all its commands are applied or none are.

use std::time::Duration;

use quorate_api::{Action, Outcome, Rejection, Revision, Token};
use quorate_server::internals::clusters::raft::{command_call, count_names, with_meta};
use quorate_server::internals::clusters::register;
use quorate_server::internals::{CommandFailure, Registry};
use tokio::time::Instant;

use super::start;
use crate::scenarios::simulated;

#[test]
fn a_batch_is_applied_in_order_and_continues_after_a_rejection() {
    simulated(async |_, test| {
        let cluster = start(&test, 1).await;
        cluster.leader().await;
        let unregister =
            |name: &str| Action::Unregister { name: name.parse().unwrap(), token: None };
        let actions = vec![
            register("x", "a"),
            register("x", "b"),
            unregister("x"),
            register("x", "b"),
            unregister("none"),
            register("y", "a"),
        ];
        let registry = &cluster.nodes[&1].registry;
        let reply = registry.batch(actions, &command_call(5_000)).await.unwrap();
        let kinds = reply.value.iter().map(|outcome| match outcome {
            Outcome::Granted { .. } => "granted",
            Outcome::Ended(_) => "ended",
            Outcome::Rejected(Rejection::NameTaken { .. }) => "taken",
            Outcome::Rejected(Rejection::NotFound) => "not found",
            other => panic!("{other:?}"),
        });
        assert_eq!(
            kinds.collect::<Vec<_>>(),
            ["granted", "taken", "ended", "granted", "not found", "granted"]
        );
        // Each command that changed something has its own revision.
        assert_eq!(reply.revision, Revision::Cp(4));
    });
}

/// Regression test: two requests that shared a log entry both got its last revision. The first
/// client watched from that revision, and missed the second client's change.
#[test]
fn callers_that_share_a_log_entry_have_outcomes_and_revisions_of_their_own() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        for through in [leader, leader % 3 + 1] {
            let node = &cluster.nodes[&through];
            let before = node.log_extent().last.unwrap();
            let calls = (0..100).map(|at| {
                // Commands compete in pairs for one name, so one of each pair is rejected.
                let action = register(&format!("n{through}-{}", at / 2), &format!("owner-{at}"));
                let call = command_call(20_000);
                async move { node.registry.execute(action, &call).await.unwrap() }
            });
            let replies = futures_util::future::join_all(calls).await;
            let mut granted = Vec::new();
            for reply in replies {
                let Revision::Cp(revision) = reply.revision else { panic!("{reply:?}") };
                match reply.value {
                    Outcome::Granted { entry, .. } => {
                        assert_eq!(entry.token, Token::Cp(revision));
                        granted.push(revision);
                    }
                    Outcome::Rejected(Rejection::NameTaken { current }) => {
                        assert!(current.token <= Token::Cp(revision))
                    }
                    other => panic!("{other:?}"),
                }
            }
            granted.sort_unstable();
            granted.dedup();
            assert_eq!(granted.len(), 50);
            let entries = node.log_extent().last.unwrap() - before;
            assert!(entries < 100, "{entries} log entries for 100 commands");
        }
    });
}

/// Leaders crash during batches. Every batch must be atomic, and every acknowledged batch must
/// survive.
#[test]
fn a_batch_is_applied_as_a_whole_or_not_at_all_when_leaders_change() {
    simulated(async |simulation, test| {
        // Slow links limit the number of batches, and keep each one in flight for longer.
        simulation.set_latency(20);
        const LEN: usize = 40;
        let mut cluster = start(&test, 3).await;
        let mut sent = Vec::new();
        for round in 0..2 {
            let leader = cluster.leader().await;
            let through = leader % 3 + 1;
            let registry = cluster.nodes[&through].registry.clone();
            let sending = tokio::spawn(async move {
                let mut sent = Vec::new();
                let until = Instant::now() + Duration::from_millis(900);
                while Instant::now() < until {
                    let prefix = format!("r{round}b{}-", sent.len());
                    // Each batch is large enough to be split into several pieces.
                    let actions =
                        (0..LEN).map(|at| with_meta(&format!("{prefix}{at}"), 4_000)).collect();
                    let result = registry.batch(actions, &command_call(1_500)).await;
                    sent.push((prefix, result.map(|_| ())));
                }
                sent
            });
            tokio::time::sleep(Duration::from_millis(300)).await;
            cluster.stop(leader).await;
            sent.extend(sending.await.unwrap());
            cluster.restart(leader).await;
        }
        cluster.leader().await;
        let acknowledged = sent.iter().filter(|(_, result)| result.is_ok()).count();
        assert!(acknowledged > 2, "{sent:?}");
        for (prefix, result) in sent {
            let found = count_names(&cluster.nodes[&1], &prefix).await;
            match result {
                Ok(()) => assert_eq!(found, LEN, "{prefix} was acknowledged"),
                Err(CommandFailure::NotApplied(_)) => assert_eq!(found, 0, "{prefix} was refused"),
                Err(CommandFailure::Unknown(_)) => {
                    assert!([0, LEN].contains(&found), "{prefix}: {found}")
                }
            }
        }
    });
}
