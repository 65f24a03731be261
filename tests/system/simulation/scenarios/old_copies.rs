//! Nodes that are started from an older copy of their disk (protocol T9).

use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::Call;
use quorate_referee::BrokenLinks;
use serde_json::Value;
use tokio::time::sleep;

use super::nodes::{Nodes, until};
use super::simulated;
use crate::machines::Files;

const OLDER_COPY: &str = "runs on an older copy of its data directory";

fn restore_disk(nodes: &Nodes, id: NodeId, copy: Files) {
    nodes.kill(id);
    nodes.replace_disk(id, Some(copy));
}

fn identity(nodes: &Nodes, id: NodeId) -> Value {
    serde_json::from_slice(&nodes.machine(id).read_file("/data/identity.json")).unwrap()
}

/// Waits until node `by` has persisted the current incarnation of node `of`.
async fn wait_incarnation_stored(nodes: &Nodes, by: NodeId, of: NodeId) {
    let start =
        u64::from_le_bytes(*nodes.machine(of).read_file("/data/starts").last_chunk().unwrap());
    until("the start is stored", async || {
        identity(nodes, by)["last_starts"][of.to_string()] == start
    })
    .await;
}

async fn register(nodes: &Nodes, id: NodeId) {
    let response =
        nodes.retry_until_known(id, "PUT", "/v1/cp/names/lock", r#"{"owner":"alice"}"#).await;
    assert!(matches!(response.status, 200 | 201), "{response:?}");
}

/// Waits until two nodes report and log that they reject each other.
async fn wait_rejected(nodes: &Nodes, one: NodeId, other: NodeId) {
    for (id, peer) in [(one, other), (other, one)] {
        until(&format!("node {id} rejects node {peer}"), async || {
            let status = nodes
                .try_request(id, "GET", "/v1/cluster", "")
                .await
                .map_or(Value::Null, |response| response.json());
            let line = status["nodes"][peer as usize - 1]["refused"].as_str();
            line.is_some_and(|line| line.contains(OLDER_COPY))
                && nodes.machine(id).has_logged(OLDER_COPY)
        })
        .await;
    }
}

#[test]
fn t9_a_leader_rejects_a_copy_of_the_current_incarnation_even_after_both_restart() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, copied, other] = nodes.roles().await;
        let old = nodes.machine(copied).copy_disk();
        nodes.kill(other);
        register(&nodes, leader).await;
        nodes.start(other);
        nodes.wait_ready(other).await;
        restore_disk(&nodes, copied, old);
        nodes.start(copied);
        wait_rejected(&nodes, leader, copied).await;
        nodes.wait_unready(copied, OLDER_COPY).await;
        until("the rejection is stored", async || {
            identity(&nodes, leader)["refused"][copied.to_string()].is_string()
        })
        .await;
        (1..=3).for_each(|id| nodes.kill(id));
        nodes.start(leader);
        nodes.start(copied);
        wait_rejected(&nodes, leader, copied).await;
    });
}

#[test]
fn t9_a_rejected_copy_can_be_removed_even_if_it_is_the_leader() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, copied, other] = nodes.roles().await;
        let old = nodes.machine(copied).copy_disk();
        // Only the leader learns of the incarnation that the copy does not know.
        nodes.kill(other);
        nodes.kill(copied);
        nodes.start(copied);
        nodes.wait_ready(copied).await;
        wait_incarnation_stored(&nodes, leader, copied).await;
        restore_disk(&nodes, copied, old);
        nodes.start(other);
        nodes.start(copied);
        wait_rejected(&nodes, leader, copied).await;
        // For its first four election timeouts, a node assumes that every peer is reachable.
        sleep(Duration::from_secs(2)).await;
        let client = nodes.client_of(&[nodes.url(other)], Mode::Cp);
        for to in [other, copied] {
            until("it leads", async || client.call(Call::transfer_leader(Some(to))).await.is_ok())
                .await;
        }
        until("the copy is removed", async || client.call(Call::remove_node(copied)).await.is_ok())
            .await;
        register(&nodes, leader).await;
    });
}

#[test]
fn t9_peers_reject_a_copy_while_the_original_responds_and_store_nothing() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        nodes.disable_raft_checks();
        wait_incarnation_stored(&nodes, 1, 2).await;
        let copy = nodes.join();
        restore_disk(&nodes, copy, nodes.machine(2).copy_disk());
        // The copy cannot find its original, so only the peers can tell.
        nodes.set_links(&BrokenLinks {
            partition: [(copy, 2), (2, copy)].into(),
            ..BrokenLinks::default()
        });
        nodes.machine(2).set_paused(true);
        nodes.start_with(copy, |config| config.name = None);
        sleep(Duration::from_secs(6)).await;
        nodes.machine(2).set_paused(false);
        nodes.wait_unready(copy, "server 2 is still running at").await;
        sleep(Duration::from_secs(5)).await;
        // The copy must not take over while the original restarts.
        nodes.kill(2);
        sleep(Duration::from_secs(3)).await;
        nodes.start(2);
        sleep(Duration::from_secs(3)).await;
        for peer in [1, 3] {
            wait_incarnation_stored(&nodes, peer, 2).await;
            assert_eq!(nodes.status(peer).await["failure_tolerance"], 1);
        }

        nodes.heal();
        nodes.kill(copy);
        nodes.start_with(copy, |config| config.name = None);
        until("the copy exits", async || {
            nodes.machine(copy).exit_message().contains("stop the copy")
        })
        .await;
        (1..=3).for_each(|id| nodes.kill(id));
        nodes.start_with(copy, |config| config.name = None);
        until("the copy stays down", async || {
            nodes.machine(copy).exit_message().contains("is a copy")
        })
        .await;
        (1..=2).for_each(|id| nodes.start(id));
        register(&nodes, 2).await;
    });
}

#[test]
fn t9_a_node_that_rejects_the_leader_as_a_copy_reports_the_loss_and_its_advice_works() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        nodes.disable_raft_checks();
        nodes.kill(3);
        nodes.kill(2);
        let old = nodes.machine(2).copy_disk();
        nodes.start(2);
        register(&nodes, 1).await;
        wait_incarnation_stored(&nodes, 1, 2).await;
        nodes.kill(1);
        restore_disk(&nodes, 2, old);
        (2..=3).for_each(|id| nodes.start(id));
        let client = nodes.client_of(&[nodes.url(3)], Mode::Cp);
        until("the copy leads", async || client.call(Call::transfer_leader(Some(2))).await.is_ok())
            .await;

        nodes.start(1);
        nodes.wait_unready(1, "acknowledged writes may be lost").await;
        sleep(Duration::from_secs(5)).await;
        assert!(nodes.reports_unready(1, "`quorate cluster remove 1`").await);
        assert!((1..=3).all(|id| !nodes.machine(id).has_logged("--replace")));
        nodes.replace(1).await.unwrap();
        register(&nodes, 1).await;
    });
}
