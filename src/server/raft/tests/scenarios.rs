//! A lagging node must not respond from its own state.

use std::time::Duration;

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{Action, Consistency, DeleteOutcome, Outcome, Rejection};

use crate::registry::Registry;
use crate::tests::clusters::raft::{Cluster, command_call, whereis_in};

fn unregister(name: &str) -> Action {
    Action::Unregister { name: name.parse().unwrap(), token: None }
}

/// Checks the rejections of a node that receives everything late (protocol C2). Returns an error if
/// a linearizable read on that node, with these bugs injected, is stale.
async fn rejections_of_a_lagging_node_are_linearizable(bugs: InjectedBugs) -> Result<(), String> {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let late = leader % 3 + 1;
    cluster.delay(late, Duration::from_millis(60));
    let registry = cluster.buggy(late, bugs);

    let mut has_lagged = false;
    for at in 0..5 {
        // The leader grants a name. A stale read shows whether the lagging node is still unaware.
        let name = format!("n{at}");
        cluster.register(leader, &name, "a").await.unwrap();
        has_lagged |= cluster.whereis(late, &name, Consistency::Stale).await == Ok(None);

        // The lagging node must nevertheless treat the name as taken.
        let found = whereis_in(&registry, &name, Consistency::Linearizable).await.unwrap();
        if found.as_deref() != Some("a") {
            return Err(format!("{name} was acknowledged, and is not found"));
        }
        let taken = cluster.register(late, &name, "b").await.unwrap();
        assert!(matches!(taken, Outcome::Rejected(Rejection::NameTaken { .. })), "{taken:?}");

        // The leader releases the name.
        let ended = cluster.nodes[&leader]
            .registry
            .execute(unregister(&name), &command_call(5_000))
            .await
            .unwrap();
        assert_eq!(ended.value, Outcome::Ended(DeleteOutcome::Now));

        // The lagging node must now treat the name as free.
        let found = whereis_in(&registry, &name, Consistency::Linearizable).await.unwrap();
        if found.is_some() {
            return Err(format!("{name} was given up, and is found"));
        }
        let again = cluster.nodes[&late]
            .registry
            .execute(unregister(&name), &command_call(5_000))
            .await
            .unwrap();
        assert_eq!(again.value, Outcome::Rejected(Rejection::NotFound));
        let granted = cluster.register(late, &name, "b").await.unwrap();
        assert!(matches!(granted, Outcome::Granted { .. }), "{granted:?}");
    }

    assert!(has_lagged, "nothing was shown: the node was never behind");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_node_does_not_reject_commands_based_on_its_stale_state() {
    rejections_of_a_lagging_node_are_linearizable(InjectedBugs::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_node_that_reads_locally_is_detected() {
    rejections_of_a_lagging_node_are_linearizable(InjectedBug::LocalReads.into())
        .await
        .unwrap_err();
}
