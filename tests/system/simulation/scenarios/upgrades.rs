//! Upgrades from the previous protocol version to the current one, and from the current one to the
//! next, which exists only in test builds. `tests/acceptance/release/` tests the latter with a
//! release binary.

use quorate_api::NodeId;
use quorate_server::internals::raft::PROTOCOL_VERSION;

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

/// Returns whether `ap` asks an arbiter for a new name, once the nodes have been in contact.
async fn is_reserved(nodes: &Nodes, number: usize) -> bool {
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    let path = format!("/v1/ap/names/reserved-{number}");
    let response = nodes.retry_until_known(1, "PUT", &path, r#"{"owner":"o"}"#).await;
    response.head.contains("quorate-reserved: true")
}

/// Returns whether `cp` rejects a join that would remove a member from its lease.
async fn is_strict(nodes: &Nodes) -> bool {
    let path = "/v1/cp/groups/web/members/a";
    nodes.retry_until_known(1, "PUT", path, r#"{"ttl_ms":60000}"#).await;
    nodes.retry_until_known(1, "PUT", path, "").await.status == 409
}

async fn upgrade(nodes: &Nodes) -> HttpResponse {
    nodes.change(1, "POST", "/v1/cluster/upgrade?timeout_ms=5000", "").await.unwrap()
}

#[test]
fn v2_a_cluster_of_the_previous_release_is_upgraded() {
    upgrade_roll_back_and_upgrade(PROTOCOL_VERSION - 1, PROTOCOL_VERSION);
}

#[test]
fn v2_a_cluster_can_be_rolled_back_until_its_upgrade_is_finalised() {
    upgrade_roll_back_and_upgrade(PROTOCOL_VERSION, PROTOCOL_VERSION + 1);
}

fn upgrade_roll_back_and_upgrade(old: u16, new: u16) {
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
            assert_eq!(is_reserved(&nodes, names.len()).await, old >= 3);
            assert_eq!(is_strict(&nodes).await, old >= 3);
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
        assert!(is_reserved(&nodes, 0).await && is_strict(&nodes).await);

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
    for (third, expected) in [(1, 1), (2, 2), (3, 3)] {
        simulated(async |simulation, test| {
            let nodes = Nodes::unstarted(&simulation, &test, 3, |_| {});
            (1..=3).for_each(|id| {
                nodes.start_with(id, |config| config.versions.max = if id == 3 { third } else { 3 })
            });
            nodes.wait_ready(3).await;
            assert_eq!(nodes.status(3).await["cluster_version"], expected);
        });
    }
}
