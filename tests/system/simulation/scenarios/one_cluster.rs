//! Starting or replacing machines must never create a second cluster or lose the quorum.

use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::Call;
use quorate_server::Config;
use tokio::time::sleep;

use super::nodes::{Nodes, until};
use super::simulated;
use crate::machines::{Process, Simulation};

const FOREIGN: &str = "belongs to another cluster";
const DIALLED: &str = "of another cluster has dialled it as a member";
/// Longer than a node needs to bootstrap a cluster, or to be promoted to a voter.
const A_WHILE: Duration = Duration::from_secs(5);

fn by_dns(config: &mut Config) {
    config.seeds = vec!["registry:7501".to_owned()];
    config.bootstrap_expect = Some(3);
}

async fn wait_for_one_cluster(nodes: &Nodes, ids: &[NodeId]) {
    for id in ids {
        nodes.wait_ready(*id).await;
        assert_eq!(nodes.status(*id).await["cluster"], nodes.status(ids[0]).await["cluster"]);
    }
}

async fn wait_for_tolerance(nodes: &Nodes, at: NodeId, tolerance: u64) {
    until("the tolerance is shown", async || {
        nodes.status(at).await["failure_tolerance"] == tolerance
    })
    .await;
}

/// Returns three machines, each of which has once been a cluster of its own.
async fn strays(simulation: &Simulation, test: &Process) -> Nodes {
    let nodes = Nodes::unstarted(simulation, test, 3, |_| {});
    nodes.disable_raft_checks();
    for id in 1..=3 {
        nodes.start_with(id, |config| {
            config.seeds = Vec::new();
            config.bootstrap_expect = None;
        });
        nodes.wait_ready(id).await;
        nodes.kill(id);
    }
    nodes
}

#[test]
fn t4_a_name_whose_addresses_appear_one_by_one_gives_one_cluster() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, by_dns);
        (1..=3).for_each(|id| nodes.start(id));
        nodes.wait_unready(1, "no response from registry:7501").await;
        for count in 1..=2 {
            nodes.set_dns(1..=count);
            sleep(A_WHILE).await;
            assert!(nodes.reports_unready(1, &format!("{count} of the 3 servers")).await);
        }
        nodes.set_dns(1..=3);
        wait_for_one_cluster(&nodes, &[1, 2, 3]).await;
    });
}

#[test]
fn t4_too_many_nodes_bootstrap_nothing_even_if_a_partition_leaves_the_expected_number() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 6, by_dns);
        (1..=6).for_each(|id| nodes.start(id));
        nodes.wait_unready(6, "no response").await;
        nodes.set_dns(1..=6);
        for id in 1..=6 {
            nodes.wait_unready(id, "more than the expected 3").await;
        }
        let partition =
            (1..=3).flat_map(|one| (4..=6).flat_map(move |other| [(one, other), (other, one)]));
        nodes.set_links(&quorate_referee::BrokenLinks {
            partition: partition.collect(),
            ..Default::default()
        });
        for id in 1..=6 {
            nodes.wait_unready(id, "there may be a cluster already").await;
        }
        (4..=6).for_each(|id| nodes.kill(id));
        nodes.heal();
        wait_for_one_cluster(&nodes, &[1, 2, 3]).await;
    });
}

#[test]
fn t4_a_commitment_survives_a_power_failure_and_keeps_a_node_out_of_a_second_cluster() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 5, by_dns);
        nodes.set_dns(1..=3);
        nodes.machine(2).set_dns(Vec::new());
        (1..=3).for_each(|id| nodes.start(id));
        nodes.wait_unready(3, "has agreed to bootstrap").await;
        nodes.machine(3).fail_power();
        nodes.set_dns(3..=5);
        (1..=2).for_each(|id| nodes.machine(id).set_paused(true));
        (3..=5).for_each(|id| nodes.start(id));
        sleep(A_WHILE).await;
        assert!(nodes.reports_unready(3, "a cluster of node-1, node-2, node-3").await);
        assert!(nodes.reports_unready(4, "server node-3 has yet to bootstrap").await);
    });
}

#[test]
fn t8_all_nodes_find_each_other_by_dns_after_their_ip_addresses_have_changed() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 6, by_dns);
        nodes.set_dns(1..=3);
        (1..=3).for_each(|id| nodes.start(id));
        wait_for_one_cluster(&nodes, &[1, 2, 3]).await;
        nodes.disable_raft_checks();
        for id in 1..=3 {
            nodes.machine(id).fail_power();
            nodes.replace_disk(id + 3, Some(nodes.machine(id).copy_disk()));
            nodes.start_with(id + 3, |config| {
                config.name = None;
                config.peer = "0.0.0.0:7501".parse().unwrap();
            });
        }
        nodes.set_dns(4..=6);
        wait_for_one_cluster(&nodes, &[4, 5, 6]).await;
        for id in 4..=6 {
            wait_for_tolerance(&nodes, id, 1).await;
        }
    });
}

#[test]
fn t11_nodes_that_were_started_without_seeds_do_not_serve_and_the_advice_works() {
    simulated(async |simulation, test| {
        let nodes = strays(&simulation, &test).await;
        nodes.start(1);
        nodes.wait_unready(1, "waits to learn the cluster of its seed").await;
        (2..=3).for_each(|id| nodes.start(id));
        for id in 1..=3 {
            nodes.wait_unready(id, FOREIGN).await;
        }
        let cluster = nodes.status(1).await["cluster"].as_str().unwrap().to_owned();
        (1..=2).for_each(|id| nodes.kill(id));
        sleep(A_WHILE).await;
        for path in ["/v1/cp/names/job", "/v1/ap/names/job"] {
            let response = nodes.call(3, "PUT", path, r#"{"owner":"o"}"#).await;
            assert!(
                response.json()["outcome"] == "not_applied" && response.body.contains(FOREIGN),
                "{response:?}"
            );
        }

        nodes.start_with(1, |config| config.cluster_id = Some(cluster));
        nodes.wait_ready(1).await;
        until("it warns", async || nodes.machine(1).has_logged("may see a split brain")).await;
        nodes.wipe(2);
        nodes.start(2);
        wait_for_one_cluster(&nodes, &[1, 2]).await;
        // A larger cluster only warns.
        until("it warns", async || nodes.machine(2).has_logged("may see a split brain")).await;
        nodes.wipe(3);
        nodes.start(3);
        wait_for_one_cluster(&nodes, &[1, 2, 3]).await;
    });
}

#[test]
fn t12_a_new_node_is_not_promoted_just_after_a_voter_has_died() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        for dead in [3, 2] {
            wait_for_tolerance(&nodes, 1, 1).await;
            nodes.kill(dead);
            let new = nodes.join();
            let advice = format!("run `quorate cluster remove {dead}`");
            nodes.wait_unready(new, &advice).await;
            sleep(A_WHILE).await;
            assert!(
                nodes.reports_unready(new, &advice).await && nodes.machine(new).has_logged(&advice)
            );
            wait_for_tolerance(&nodes, 1, 0).await;
            assert!(
                client
                    .call(Call::promote_node(new))
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains(&advice)
            );
            client.call(Call::remove_node(dead)).await.unwrap();
            nodes.wait_ready(new).await;
        }
    });
}

#[test]
fn t12_a_dead_voter_is_removed_only_after_its_time_and_only_for_a_successor() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 5, |config| {
            config.remove_dead_after = Some(2 * A_WHILE)
        });
        nodes.start_and_wait().await;
        let members =
            async |nodes: &Nodes| nodes.status(3).await["nodes"].as_array().unwrap().len();
        nodes.kill(5);
        sleep(3 * A_WHILE).await;
        assert_eq!(members(&nodes).await, 5);
        // A new leader does not know how long other followers have been down, so it restarts the
        // timer.
        nodes.kill(1);
        let new = nodes.join();
        sleep(A_WHILE).await;
        assert_eq!(members(&nodes).await, 6);
        nodes.wait_ready(new).await;
        sleep(A_WHILE).await;
        assert_eq!(members(&nodes).await, 5);
    });
}

#[test]
fn t12_dead_voters_do_not_accumulate_when_each_successor_starts_first() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 3, |config| {
            config.remove_dead_after = Some(A_WHILE / 2)
        });
        nodes.start_and_wait().await;
        for old in [3, 2] {
            let new = nodes.join();
            nodes.wait_ready(new).await;
            assert_eq!(nodes.status(1).await["nodes"].as_array().unwrap().len(), 4);
            nodes.kill(old);
            // The period begins when all members have reported the silence.
            sleep(Duration::from_secs(4) + A_WHILE).await;
        }
    });
}

#[test]
fn t3_a_removed_node_does_not_serve_if_most_voters_that_it_remembers_are_gone() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        for old in [3, 2] {
            let new = nodes.join();
            nodes.wait_ready(new).await;
            nodes.kill(old);
            let path = format!("/v1/cluster/nodes/{old}");
            until("the old server is removed", async || {
                nodes.change(1, "DELETE", &path, "").await.is_some_and(|it| it.status == 200)
            })
            .await;
        }
        // Of the voters 1 to 4, only two reject server 3.
        nodes.start(3);
        nodes.wait_unready(3, "reports that server 3 was removed").await;
        let write = nodes.call(3, "PUT", "/v1/ap/names/lost", r#"{"owner":"o"}"#).await;
        assert_eq!(write.status, 503, "{write:?}");
    });
}

#[test]
fn t11_a_cluster_of_one_waits_while_dns_has_only_its_own_address() {
    simulated(async |simulation, test| {
        let nodes = strays(&simulation, &test).await;
        nodes.set_dns([1]);
        nodes.start_with(1, |config| {
            config.seeds = vec!["registry:7501".into()];
            config.bootstrap_expect = None;
        });
        nodes.wait_unready(1, "its seeds lead to only 1").await;
    });
}

/// Returns a cluster that has grown from node 1. That node has lost its disk, and has become a
/// cluster of one again while the others could not reach it.
async fn dialled_stray(simulation: &Simulation, test: &Process) -> Nodes {
    let mut nodes = Nodes::new(simulation, test, 1).await;
    nodes.disable_raft_checks();
    for _ in 2..=3 {
        let new = nodes.join();
        nodes.wait_ready(new).await;
    }
    nodes.isolate(1);
    nodes.wipe(1);
    nodes.start(1);
    nodes.wait_ready(1).await;
    nodes.heal();
    nodes.wait_unready(1, DIALLED).await;
    nodes
}

#[test]
fn t11_a_cluster_of_one_that_another_cluster_has_dialled_stops_serving_until_it_is_confirmed() {
    simulated(async |simulation, test| {
        let nodes = dialled_stray(&simulation, &test).await;
        let cluster = nodes.status(1).await["cluster"].as_str().unwrap().to_owned();
        nodes.isolate(1);
        nodes.kill(1);
        nodes.start_with(1, |config| config.seeds = Vec::new());
        sleep(A_WHILE).await;
        for path in ["/v1/cp/names/job", "/v1/ap/names/job"] {
            let response = nodes.call(1, "PUT", path, r#"{"owner":"o"}"#).await;
            assert!(response.status == 503 && response.body.contains(DIALLED), "{response:?}");
        }

        nodes.heal();
        nodes.kill(1);
        nodes.start_with(1, |config| config.cluster_id = Some(cluster));
        sleep(A_WHILE).await;
        assert!(nodes.nodes[&1].is_ready(None).await);
    });
}

#[test]
fn t11_a_cluster_of_one_joins_the_cluster_that_has_dialled_it_with_the_flags_that_it_names() {
    simulated(async |simulation, test| {
        let nodes = dialled_stray(&simulation, &test).await;
        let advice = nodes.call(1, "GET", "/readyz", "").await.body;
        let value = |flag: &str| {
            let word = advice.split(' ').skip_while(|word| *word != flag).nth(1);
            word.unwrap().trim_end_matches('.').to_owned()
        };
        nodes.wipe(1);
        nodes.start_with(1, |config| {
            config.replaces = true;
            config.seeds = vec![value("--seeds")];
            config.cluster_id = Some(value("--cluster-id"));
        });
        wait_for_one_cluster(&nodes, &[1, 2, 3]).await;
    });
}
