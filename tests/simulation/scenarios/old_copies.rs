//! Nodes that are started from an older copy of their disk (protocol T9).

use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::Call;
use serde_json::Value;
use tokio::time::sleep;

use super::nodes::{Nodes, until};
use super::simulated;
use crate::machines::Files;

const OLDER_COPY: &str = "runs on an older copy of its data directory";

fn put_back(nodes: &Nodes, id: NodeId, copy: Files) {
    nodes.kill(id);
    nodes.replace_disk(id, Some(copy));
}

/// Returns the leader and the two followers.
async fn roles(nodes: &Nodes) -> [NodeId; 3] {
    let leader = nodes.leader_known_to(1).await;
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn identity(nodes: &Nodes, id: NodeId) -> Value {
    serde_json::from_slice(&nodes.machine(id).read_file("/data/identity.json")).unwrap()
}

/// Waits until a peer has stored the present start of a node.
async fn wait_heard(nodes: &Nodes, by: NodeId, of: NodeId) {
    let start = u64::from_le_bytes(*nodes.machine(of).read_file("/data/starts").last_chunk().unwrap());
    until("the start is stored", async || identity(nodes, by)["last_starts"][of.to_string()] == start).await;
}

async fn register(nodes: &Nodes, id: NodeId) {
    let answer = nodes.surely(id, "PUT", "/v1/cp/names/lock", r#"{"owner":"alice"}"#).await;
    assert!(matches!(answer.status, 200 | 201), "{answer:?}");
}

/// Waits until two nodes show and log that they refuse each other.
async fn wait_refused(nodes: &Nodes, one: NodeId, other: NodeId) {
    for (id, peer) in [(one, other), (other, one)] {
        until(&format!("node {id} refuses node {peer}"), async || {
            let status = nodes.try_call(id, "GET", "/v1/cluster", "").await.map_or(Value::Null, |answer| answer.json());
            let line = status["nodes"][peer as usize - 1]["refused"].as_str();
            line.is_some_and(|line| line.contains(OLDER_COPY)) && nodes.machine(id).has_logged(OLDER_COPY)
        })
        .await;
    }
}

#[test]
fn t9_a_leader_refuses_a_copy_of_the_current_run_also_after_both_have_restarted() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, copied, other] = roles(&nodes).await;
        let old = nodes.machine(copied).copy_disk();
        nodes.kill(other);
        register(&nodes, leader).await;
        nodes.start(other);
        nodes.wait_ready(other).await;
        put_back(&nodes, copied, old);
        nodes.start(copied);
        wait_refused(&nodes, leader, copied).await;
        nodes.wait_unready(copied, OLDER_COPY).await;
        until("the refusal is stored", async || identity(&nodes, leader)["refused"][copied.to_string()].is_string())
            .await;
        (1..=3).for_each(|id| nodes.kill(id));
        nodes.start(leader);
        nodes.start(copied);
        wait_refused(&nodes, leader, copied).await;
    });
}

#[test]
fn t9_a_refused_copy_can_be_removed_although_it_leads() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, copied, other] = roles(&nodes).await;
        let old = nodes.machine(copied).copy_disk();
        // Only the leader hears the start that the copy lacks.
        nodes.kill(other);
        nodes.kill(copied);
        nodes.start(copied);
        nodes.wait_ready(copied).await;
        wait_heard(&nodes, leader, copied).await;
        put_back(&nodes, copied, old);
        nodes.start(other);
        nodes.start(copied);
        wait_refused(&nodes, leader, copied).await;
        // For its first four election timeouts a node takes every peer to be in reach.
        sleep(Duration::from_secs(2)).await;
        let client = nodes.client_of(&[nodes.url(other)], Mode::Cp);
        for to in [other, copied] {
            until("it leads", async || client.call(Call::transfer_leader(Some(to))).await.is_ok()).await;
        }
        until("the copy is removed", async || client.call(Call::remove_node(copied)).await.is_ok()).await;
        register(&nodes, leader).await;
    });
}
