//! Faults that begin while a leader hands over (protocol C19).
//!
//! A handover cannot be undone, because the leader's heartbeats end with it. In each of these tests
//! a firewall begins to drop all new connections at that instant, so only the open ones are left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, fourth_is_learner, until};
use super::simulated;
use crate::cluster::{POLL_PERIOD, client_of};
use crate::gray::clients::{TTL, hold};
use crate::link_fault::{FaultyRoutes, Lost};
use crate::machines::{Process, lock};

const OUTAGE_MAX: Duration = Duration::from_secs(10);

/// The fault that makes the leader hand over.
#[derive(Clone, Copy)]
enum Cause {
    Firewall,
    LittleDiskSpace,
}

#[test]
fn c19_a_successor_needs_no_new_connection() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        check_handover(&nodes, &test, Cause::Firewall, |_| {}).await;
    });
}

#[test]
fn c19_the_other_voters_need_no_new_connection_if_the_successor_fails() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 5).await;
        // Of voters that are equal in all else, the one with the lowest id is the successor.
        let kill_successor = |leader| nodes.kill(if leader == 1 { 2 } else { 1 });
        check_handover(&nodes, &test, Cause::LittleDiskSpace, kill_successor).await;
    });
}

#[test]
fn c19_connections_are_open_again_after_power_failures_and_earlier_handovers() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        for id in 1..=3 {
            nodes.machine(id).fail_power();
            nodes.start(id);
            nodes.wait_ready(id).await;
        }
        sleep(Duration::from_secs(2)).await;

        // The servers need seconds to notice the firewall, and accept a transfer until then.
        drop_new_connections(&nodes, &[1, 2, 3]);
        for id in [1, 2, 3, 1, 2, 3] {
            let body = format!(r#"{{"to":{id}}}"#);
            let response = nodes.call(id, "POST", "/v1/cluster/transfer-leader", &body).await;
            assert_eq!(nodes.leader(), Some(id), "{response:?}");
            require_writes(&nodes).await;
        }
    });
}

#[test]
fn c19_a_learner_forwards_to_the_next_leader_without_a_new_connection() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 3, fourth_is_learner);
        nodes.start_and_wait().await;
        let learner = nodes.join();
        nodes.wait_ready(learner).await;
        sleep(Duration::from_secs(2)).await;

        // The next leader still has to dial the learner, so the firewall works in one direction.
        let routes = (1..=3).map(|voter| (learner, voter)).collect();
        FaultyRoutes { lost: Lost::NewConnections, routes }.set(&nodes, true);
        let leader = nodes.leader().unwrap();
        let response = nodes.call(leader, "POST", "/v1/cluster/transfer-leader", "{}").await;
        assert_ne!(nodes.leader(), Some(leader), "{response:?}");
        require_writes(&nodes).await;
    });
}

#[test]
fn t15_the_proofs_of_an_ended_process_do_not_make_its_server_the_successor() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 5).await;
        nodes.change_peer_routes(|route| route.delay_ms = 199);
        sleep(Duration::from_secs(5)).await;

        // This voter would win a tie. It returns too soon to count as silent, and needs several
        // round trips to open its connections.
        let leader = nodes.leader().unwrap();
        let restarted = if leader == 1 { 2 } else { 1 };
        nodes.kill(restarted);
        nodes.start(restarted);
        sleep(Duration::from_millis(300)).await;

        let response = nodes.call(leader, "POST", "/v1/cluster/transfer-leader", "{}").await;
        let successor = nodes.leader().unwrap();
        assert!(successor != leader && successor != restarted, "{successor} leads: {response:?}");
    });
}

/// Makes the leader hand over, and checks that a quorum resumes and that a lock survives. The
/// function `interfere` gets the leader's id when the handover begins.
async fn check_handover(
    nodes: &Nodes,
    test: &Process,
    cause: Cause,
    interfere: impl FnOnce(NodeId),
) {
    let held = Arc::default();
    tokio::spawn(hold(client_of(&nodes.urls(), test), Arc::clone(&held)));
    until("the lock is held", async || lock(&held).is_some()).await;
    let token = *lock(&held);
    sleep(Duration::from_secs(2)).await;

    let leader = nodes.leader().unwrap();
    match cause {
        Cause::Firewall => drop_new_connections(nodes, &[leader]),
        Cause::LittleDiskSpace => nodes.machine(leader).fill_disk(4 << 20),
    }
    // The leader may notice a firewall only with its next periodic probe.
    let began = Instant::now();
    let has_resigned = || nodes.nodes[&leader].insight().unwrap().handovers > 0;
    while !nodes.wait_for_event(has_resigned).await {
        assert!(began.elapsed() < Duration::from_secs(40), "the leader does not hand over");
    }

    drop_new_connections(nodes, &Vec::from_iter(nodes.nodes.keys().copied()));
    interfere(leader);
    require_writes(nodes).await;
    sleep(TTL).await;
    assert_eq!(*lock(&held), token, "the handover has cost the lock");
}

/// Drops the new connections from and to these servers.
fn drop_new_connections(nodes: &Nodes, servers: &[NodeId]) {
    let mut routes = BTreeSet::new();
    for server in servers {
        for other in nodes.nodes.keys().filter(|other| *other != server) {
            routes.extend([(*server, *other), (*other, *server)]);
        }
    }
    FaultyRoutes { lost: Lost::NewConnections, routes }.set(nodes, true);
}

/// Checks that every running server accepts a write in time.
async fn require_writes(nodes: &Nodes) {
    let began = Instant::now();
    for (id, _) in nodes.nodes.iter().filter(|(_, node)| node.machine.is_running()) {
        loop {
            let response = nodes.call(*id, "PUT", "/v1/cp/names/a", r#"{"owner":"o"}"#).await;
            assert!(began.elapsed() <= OUTAGE_MAX, "server {id} has not resumed: {response:?}");
            if response.status < 300 {
                break;
            }
            sleep(POLL_PERIOD).await;
        }
    }
}
