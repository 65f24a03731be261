//! Nodes that restart with an empty disk, and automatically replace their former member.

use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::sleep;

use super::nodes::{Nodes, SOON, until};
use super::simulated;
use crate::machines::{Process, Simulation};

const SILENCE: Duration = Duration::from_secs(10);
/// The log entries of a replacement: two for the removal, one for the learner, two for promotion.
const STEPS: u64 = 5;

async fn start(simulation: &Simulation, test: &Process) -> Nodes {
    let nodes = Nodes::unstarted(simulation, test, 3, |config| config.replaces = true);
    nodes.start_and_wait().await;
    assert_eq!(
        nodes.retry_until_known(1, "PUT", "/v1/cp/names/kept", r#"{"owner":"o"}"#).await.status,
        201
    );
    nodes
}

/// Returns the id and the name of each member, as a node sees them, and whether all vote.
async fn members(nodes: &Nodes, at: NodeId) -> (Vec<(NodeId, String)>, bool) {
    let status = nodes.status(at).await;
    let all = status["nodes"].as_array().unwrap();
    let named = all
        .iter()
        .map(|node| (node["id"].as_u64().unwrap(), node["name"].as_str().unwrap().to_owned()));
    (named.collect(), all.iter().all(|node| node["role"] != "learner"))
}

/// Waits until all nodes are ready and have the data, and checks that the node has a new id.
async fn wait_replaced(nodes: &Nodes, id: NodeId, former: NodeId) {
    nodes.wait_ready(id).await;
    // An operator turns the next machine off as soon as this one is ready.
    let (members, all_vote) = members(nodes, id).await;
    assert!(members.len() == 3 && all_vote, "{members:?}");
    assert!(
        members.iter().any(|(new, name)| *new > former && *name == format!("node-{id}")),
        "{members:?}"
    );
    for id in 1..=3 {
        nodes.wait_ready(id).await;
        assert_eq!(nodes.retry_until_known(id, "GET", "/v1/cp/names/kept", "").await.status, 200);
    }
}

#[test]
fn t10_each_node_replaces_itself_in_turn_but_only_after_its_silence() {
    simulated(async |simulation, test| {
        let nodes = start(&simulation, &test).await;
        for id in 1..=3 {
            let other = id % 3 + 1;
            let before = members(&nodes, id).await;
            nodes.wipe(id);
            nodes.start(id);
            sleep(SILENCE / 2).await;
            assert_eq!(members(&nodes, other).await, before);
            wait_replaced(&nodes, id, id).await;
        }
    });
}

/// Replaces a follower once for each step, and calls `crash` with it and the leader as soon as the
/// leader's log has that step.
fn crash_at_each_step(crash: fn(&Nodes, NodeId, NodeId)) {
    simulated(async |simulation, test| {
        let nodes = start(&simulation, &test).await;
        simulation.set_latency(3);
        for step in 1..=STEPS {
            let leader = nodes.leader().unwrap();
            let id = leader % 3 + 1;
            let former = nodes.nodes[&id].member();
            nodes.wipe(id);
            sleep(SILENCE).await;
            let last = || nodes.nodes[&leader].insight().unwrap().last.unwrap().index();
            let wanted = last() + step;
            nodes.start(id);
            while last() < wanted {
                sleep(Duration::from_millis(1)).await;
            }
            crash(&nodes, id, leader);
            (1..=3).filter(|id| !nodes.machine(*id).is_alive()).for_each(|id| nodes.start(id));
            wait_replaced(&nodes, id, former).await;
        }
    });
}

#[test]
fn t10_a_replacement_survives_a_power_failure_of_the_newcomer_at_each_step() {
    crash_at_each_step(|nodes, id, _| nodes.machine(id).fail_power());
}

#[test]
fn t10_a_replacement_survives_a_power_failure_of_the_leader_at_each_step() {
    crash_at_each_step(|nodes, _, leader| nodes.machine(leader).fail_power());
}

#[test]
fn t10_a_replacement_survives_a_power_failure_of_all_nodes_at_each_step() {
    crash_at_each_step(|nodes, _, _| (1..=3).for_each(|id| nodes.machine(id).fail_power()));
}

#[test]
fn t10_a_replacement_survives_the_loss_of_the_new_disk_at_each_step() {
    crash_at_each_step(|nodes, id, _| nodes.wipe(id));
}

#[test]
fn t10_a_node_at_another_address_does_not_take_the_place_of_a_silent_member() {
    simulated(async |simulation, test| {
        let mut nodes = start(&simulation, &test).await;
        let before = members(&nodes, 1).await;
        let four = nodes.join();
        nodes.kill(four);
        nodes.kill(3);
        nodes.start_with(four, |config| config.name = Some("node-3".into()));
        nodes.wait_unready(four, "the member node-3 is at").await;
        sleep(2 * SILENCE).await;
        assert_eq!(members(&nodes, 1).await, before);
    });
}

#[test]
fn t10_with_a_majority_of_empty_disks_nothing_happens_and_the_logs_explain_recovery() {
    for lost in [&[1, 2][..], &[1, 2, 3]] {
        simulated(async |simulation, test| {
            let nodes = start(&simulation, &test).await;
            let cluster = nodes.status(1).await["cluster"].as_str().map(str::to_owned);
            lost.iter().for_each(|id| nodes.wipe(*id));
            lost.iter()
                .for_each(|id| nodes.start_with(*id, |config| config.cluster_id = cluster.clone()));
            sleep(SOON).await;
            for id in lost {
                until("the log explains how to recover", async || {
                    nodes.reports_unready(*id, "quorate restore").await
                })
                .await;
                assert!(nodes.machine(*id).has_logged("quorate restore"));
            }
        });
    }
}
