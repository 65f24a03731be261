//! Upgrades from the oldest protocol version to the newest. `tests/acceptance/release/` tests the
//! same with the program of the previous release.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_api::NodeId;
use quorate_server::Versions;
use quorate_server::internals::net::{FaultTable, NodeIdentity, NodeInfo, PeerTransport, Purpose};
use quorate_server::internals::raft::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use tokio::time::sleep;

use super::nodes::{HttpResponse, Nodes, until};
use super::simulated;

async fn restart(nodes: &Nodes, id: NodeId, version: u16) {
    nodes.nodes[&id].terminate().await;
    nodes.start_with(id, |config| config.versions.max = version);
}

/// Restarts all nodes one by one, and registers a name in both modes at each.
async fn roll(nodes: &Nodes, version: u16, names: &mut Vec<String>) {
    for id in 1..=3 {
        restart(nodes, id, version).await;
        nodes.wait_ready(id).await;
        for (mode, acks) in [("cp", ""), ("ap", "?w=2")] {
            let path = format!("/v1/{mode}/names/n{}", names.len());
            assert_eq!(
                nodes
                    .retry_until_known(id, "PUT", &format!("{path}{acks}"), r#"{"owner":"o"}"#)
                    .await
                    .status
                    / 100,
                2
            );
            names.push(path);
        }
    }
}

async fn upgrade(nodes: &Nodes) -> HttpResponse {
    nodes.change(1, "POST", "/v1/cluster/upgrade?timeout_ms=5000", "").await.unwrap()
}

#[test]
fn v2_a_cluster_can_be_rolled_back_until_its_upgrade_is_finalised() {
    let [old, new] = [PROTOCOL_VERSION_MIN, PROTOCOL_VERSION];
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, move |it| it.versions.max = old);
        let mut names = Vec::new();
        nodes.start_and_wait().await;
        assert_eq!(
            upgrade(&nodes).await.body,
            format!(r#"{{"cluster_version":{old},"raised":false}}"#) + "\n"
        );
        for version in [new, old, new] {
            roll(&nodes, version, &mut names).await;
            assert_eq!(nodes.status(1).await["cluster_version"], old);
        }
        let follower = if nodes.leader() == Some(2) { 3 } else { 2 };
        restart(&nodes, follower, old).await;
        nodes.wait_ready(follower).await;
        assert!(upgrade(&nodes).await.body.contains(&format!("supports no version above {old}")));
        nodes.nodes[&follower].terminate().await;
        assert!(upgrade(&nodes).await.body.contains("does not respond"));
        restart(&nodes, follower, new).await;
        nodes.wait_ready(follower).await;
        assert_eq!(upgrade(&nodes).await.json()["cluster_version"], new);

        roll(&nodes, new, &mut names).await;
        for (id, path) in (1..=3).cycle().zip(&names) {
            assert_eq!(nodes.retry_until_known(id, "GET", path, "").await.status, 200, "{path}");
        }
        restart(&nodes, 3, old).await;
        until("the old program ends", async || !nodes.machine(3).is_alive()).await;
        assert!(nodes.machine(3).exit_message().ends_with("start a newer release"));
        // The old version cannot join with an empty disk either.
        nodes.replace_disk(3, None);
        nodes.start(3);
        nodes.wait_unready(3, "start server node-3 with a newer release").await;
    });
}

#[test]
fn v2_a_new_cluster_has_the_highest_version_that_all_initial_members_support() {
    let next = PROTOCOL_VERSION;
    for third in [PROTOCOL_VERSION_MIN, next] {
        simulated(async |simulation, test| {
            let nodes = Nodes::unstarted(&simulation, &test, 3, |_| {});
            for (id, version) in [(1, next), (2, next), (3, third)] {
                nodes.start_with(id, |config| config.versions.max = version);
            }
            nodes.wait_ready(3).await;
            assert_eq!(nodes.status(3).await["cluster_version"], third);
        });
    }
}

#[test]
fn v2_an_upgrade_waits_for_a_learner_and_then_running_nodes_reject_the_old_version() {
    let [old, new] = [PROTOCOL_VERSION_MIN, PROTOCOL_VERSION];
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 1, move |config| {
            config.is_learner = true;
            config.versions.max = old;
        });
        nodes.start_with(1, |config| config.is_learner = false);
        nodes.wait_ready(1).await;
        let learner = nodes.join();
        nodes.wait_ready(learner).await;
        restart(&nodes, 1, new).await;
        nodes.wait_ready(1).await;
        assert!(upgrade(&nodes).await.body.contains(&format!("supports no version above {old}")));

        let cluster = nodes.status(1).await["cluster"].as_str().unwrap().to_owned();
        let me = NodeIdentity { cluster, node: 9, incarnation: 1, policy: "oldest".into() };
        let at = SocketAddr::new(test.machine().ip(), 7501);
        let old_peer =
            PeerTransport::bind(test.env().network, me, at, FaultTable::new(1)).await.unwrap();
        let versions = Versions { min: old, max: old };
        old_peer.set_own_info(NodeInfo { versions, ..old_peer.own_info() });
        let accepts_old_peer = async |id: NodeId| {
            let address = nodes.nodes[&id].peer_address().to_string();
            old_peer.dial(id, &address, Purpose::Election).await.is_ok()
        };
        restart(&nodes, learner, new).await;
        nodes.wait_ready(learner).await;
        assert!(accepts_old_peer(1).await && accepts_old_peer(learner).await);

        assert_eq!(upgrade(&nodes).await.json()["cluster_version"], new);
        sleep(Duration::from_secs(1)).await;
        assert!(!accepts_old_peer(1).await && !accepts_old_peer(learner).await);
    });
}
