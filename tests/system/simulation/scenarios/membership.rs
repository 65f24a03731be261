//! Membership changes under client load.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{Mode, NodeId};
use quorate_check::Budget;
use quorate_check::models::check_names;
use quorate_client::ServerClient;
use quorate_referee::internals::systems::{ConsistencyOptions, RegistryClient};
use quorate_referee::internals::{Recorder, formats};
use quorate_referee::{CheckResult, Completion, Operation, Process, Side, SystemClient};
use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, until};
use super::simulated;
use crate::link_fault::{FaultyRoutes, Lost};

/// Clients that operate on a few contended names, and record their history.
struct Load {
    /// The nodes that receive requests.
    callers: RefCell<Vec<(NodeId, Arc<ServerClient>)>>,
    recorder: Recorder,
    succeeded: Cell<usize>,
    is_over: Cell<bool>,
}

impl Load {
    fn send_to(&self, nodes: &Nodes, ids: &[NodeId]) {
        self.callers.replace(ids.iter().map(|id| (*id, nodes.nodes[id].caller.clone())).collect());
    }

    /// Runs the operations of one client sequentially.
    async fn work(&self, client: u64) {
        for number in (client + 1..).take_while(|_| !self.is_over.get()) {
            // An operation with an unknown outcome may still take effect, so use a new process id.
            let process = Process::Client(client + 100 * number);
            let name = format!("n{}", number % 7);
            let operation = match number % 5 {
                0 => Operation::Unregister { name, token: None, result: None },
                1 | 2 => Operation::Register {
                    name,
                    owner: format!("o{process:?}"),
                    lease: None,
                    result: None,
                },
                _ => Operation::Whereis { name, result: None },
            };
            let (id, caller) = {
                let callers = self.callers.borrow();
                callers[number as usize % callers.len()].clone()
            };
            let mut system = RegistryClient::new(caller, Mode::Cp, ConsistencyOptions::default());
            let invoked = self.recorder.invoke(process, id, Side::Whole, &operation);
            let completion = system.call(&operation, Instant::now() + Duration::from_secs(1)).await;
            self.succeeded
                .update(|count| count + usize::from(matches!(completion, Completion::Ok(_))));
            self.recorder.complete(invoked, completion);
            sleep(Duration::from_millis(2)).await;
        }
    }

    async fn wait_for_more(&self) {
        let before = self.succeeded.get();
        until("more operations have succeeded", async || self.succeeded.get() > before + 300).await;
    }
}

/// Waits until every node in `voters` reports exactly that set of voters, all of them alive.
async fn agree_on(nodes: &Nodes, voters: &[NodeId]) {
    for observer in voters {
        nodes.wait_ready(*observer).await;
        until(&format!("node {observer} sees {voters:?}"), async || {
            let status = nodes.status(*observer).await;
            let seen = status["nodes"].as_array().unwrap();
            seen.iter().map(|node| node["id"].as_u64().unwrap()).eq(voters.iter().copied())
                && seen.iter().all(|node| {
                    node["role"] != "learner" && (node["state"] == "alive" || node["state"] == "me")
                })
        })
        .await;
    }
}

/// Removes a node through another one. Retries while the result is unknown.
async fn remove(nodes: &Nodes, through: NodeId, id: NodeId) {
    let path = format!("/v1/cluster/nodes/{id}?timeout_ms=5000");
    until(&format!("server {id} is removed"), async || {
        // The leader may just have been killed.
        let Some(response) = nodes.change(through, "DELETE", &path, "").await else { return false };
        assert!(matches!(response.status, 200 | 409 | 503 | 504), "{response:?}");
        response.status == 200
    })
    .await;
}

#[test]
fn a_cluster_grows_from_3_to_5_and_shrinks_to_3_under_load_and_its_history_is_linearizable() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        let load = Load {
            callers: Default::default(),
            recorder: Recorder::start(),
            succeeded: Default::default(),
            is_over: Default::default(),
        };
        load.send_to(&nodes, &[1, 2, 3]);
        let changes = async {
            let all = [1, 2, 3, nodes.join(), nodes.join()];
            agree_on(&nodes, &all).await;
            load.send_to(&nodes, &all);
            load.wait_for_more().await;
            // One node dies before it is removed. Another, perhaps the leader, is removed while it
            // runs.
            nodes.kill(1);
            remove(&nodes, 3, 1).await;
            remove(&nodes, 5, 2).await;
            until("server 2 has ended", async || !nodes.machine(2).is_alive()).await;
            load.send_to(&nodes, &[3, 4, 5]);
            agree_on(&nodes, &[3, 4, 5]).await;
            load.wait_for_more().await;
            load.is_over.set(true);
        };
        tokio::join!(changes, join_all((1..=4).map(|client| load.work(client))));
        let events = load.recorder.take();
        let calls = formats::calls(&events).unwrap();
        assert!(calls.names.len() > 200, "only {} calls", calls.names.len());
        let verdict = check_names(&calls.names, &Budget::steps(5_000_000));
        assert!(matches!(verdict, CheckResult::Linearizable), "{verdict:?}");
    });
}

#[test]
fn t10_a_node_joins_only_when_it_reaches_all_members_that_the_leader_hears() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        let follower = nodes.leader_known_to(1).await % 3 + 1;
        let four = nodes.join();
        let partition = [(four, follower), (follower, four)].into();
        nodes.set_links(&quorate_referee::BrokenLinks { partition, ..Default::default() });
        nodes
            .wait_unready(
                four,
                &format!("reaches the member at {}", nodes.nodes[&follower].peer_address()),
            )
            .await;
        // A member that no node can reach does not block a join, but does block promotion (T12).
        nodes.kill(follower);
        nodes.wait_unready(four, "stays a learner").await;
    });
}

#[test]
fn t10_a_learner_that_one_voter_cannot_dial_is_promoted_only_after_the_repair() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::sure(&simulation, &test, 3).await;
        let follower = nodes.leader_known_to(1).await % 3 + 1;
        let four = nodes.join();
        let fault = FaultyRoutes { lost: Lost::NewConnections, routes: [(follower, four)].into() };
        fault.set(&nodes, true);
        sleep(Duration::from_secs(10)).await;
        assert!(nodes.nodes[&four].insight().is_some(), "the newcomer has not joined");
        assert!(!nodes.nodes[&four].is_ready(Some(Mode::Cp)).await);

        fault.set(&nodes, false);
        nodes.wait_ready(four).await;
    });
}

#[test]
fn t3_a_newcomer_that_is_removed_before_it_has_any_log_entry_exits() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        let leader = nodes.leader_known_to(1).await;
        let four = nodes.join();
        let membership = || nodes.nodes[&leader].insight().unwrap().membership_index;
        let before = membership();
        assert!(nodes.wait_for_event(|| membership() != before).await);
        let fault = FaultyRoutes { lost: Lost::Ports, routes: [(leader, four)].into() };
        fault.set(&nodes, true);
        until("the newcomer has started", async || nodes.nodes[&four].insight().is_some()).await;
        assert_eq!(nodes.nodes[&four].insight().unwrap().last, None);

        remove(&nodes, leader, four).await;
        until("the newcomer has exited", async || !nodes.machine(four).is_alive()).await;
        assert!(nodes.machine(four).exit_message().contains("was removed from"));
    });
}

#[test]
fn t10_a_node_whose_budget_cannot_hold_the_data_of_either_mode_is_not_added() {
    for mode in ["cp", "ap"] {
        simulated(async |simulation, test| {
            // The smallest budget allows 8 MiB for a table, of which a fifth is the reserve.
            let mut nodes = Nodes::unstarted(&simulation, &test, 1, |config| {
                if config.name.as_deref() == Some("node-2") {
                    config.memory = 192 << 20;
                }
            });
            nodes.start_and_wait().await;
            let body = format!(r#"{{"owner":"o","meta":{{"x":"{}"}}}}"#, "x".repeat(16_000));
            for at in 0..430 {
                let path = format!("/v1/{mode}/names/{at}");
                assert_eq!(nodes.call(1, "PUT", &path, &body).await.status, 201);
            }

            let small = nodes.join();
            nodes.wait_unready(small, "cannot hold the cluster's data").await;
            assert_eq!(nodes.status(1).await["nodes"].as_array().unwrap().len(), 1);
        });
    }
}
