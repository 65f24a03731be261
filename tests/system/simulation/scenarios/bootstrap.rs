//! A cluster is bootstrapped only once, and no single peer can shut a node down.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use quorate_api::NodeId;
use quorate_server::Config;
use quorate_server::internals::net::{
    DialError, FaultTable, HelloReply, NodeIdentity, NodeInfo, PeerTransport, Purpose,
    encode_frame, to_payload,
};
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use super::nodes::{Nodes, SOON, until};
use super::simulated;
use crate::machines::{Process, Simulation};

const KEPT: &str = "/v1/cp/names/kept?consistency=stale";
const EMPTY: &str = "has come back with an empty disk";
const MEMBER: &str = "a member of a running cluster";
/// Longer than a node needs to bootstrap a cluster, or to conclude that it was removed.
const A_WHILE: Duration = Duration::from_secs(5);

#[test]
fn a_majority_with_empty_disks_does_not_bootstrap_while_a_member_survives() {
    // Test a survivor with the highest id, and one with the lowest id, which bootstraps the
    // cluster.
    for (survivor, lost) in [(3, [1, 2]), (1, [2, 3])] {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            assert_eq!(
                nodes.call(1, "PUT", "/v1/cp/names/kept", r#"{"owner":"o"}"#).await.status,
                201
            );
            until("the survivor has it", async || {
                nodes.call(survivor, "GET", KEPT, "").await.status == 200
            })
            .await;
            for id in lost {
                lose_disk(&nodes, id);
            }
            for id in lost {
                nodes.wait_unready(id, EMPTY).await;
            }
            sleep(SOON).await;
            for id in lost {
                assert!(nodes.reports_unready(id, EMPTY).await);
                for path in [KEPT, "/v1/ap/names/kept"] {
                    let response = nodes.call(id, "GET", path, "").await;
                    assert_eq!(
                        (response.status, response.json()["code"].as_str()),
                        (503, Some("starting")),
                        "{path}"
                    );
                }
                assert_eq!(nodes.call(id, "GET", "/livez", "").await.status, 200);
            }
            assert_eq!(nodes.call(survivor, "GET", KEPT, "").await.status, 200);
            assert_eq!(nodes.call(survivor, "GET", "/readyz", "").await.status, 503);
        });
    }
}

#[test]
fn a_node_joins_after_the_initial_members_were_replaced_at_their_addresses() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        // A new node needs several round trips to receive these entries. Until then, its log lists
        // only the initial members.
        let body = format!(r#"{{"owner":"o","meta":{{"text":"{}"}}}}"#, "x".repeat(15_000));
        for at in 0..150 {
            assert_eq!(
                nodes
                    .retry_until_known(2, "PUT", &format!("/v1/cp/names/n{at}"), &body)
                    .await
                    .status,
                201
            );
        }
        simulation.set_latency(15);
        for id in [1, 3] {
            nodes.replace(id).await.unwrap();
        }
    });
}

fn lose_disk(nodes: &Nodes, id: NodeId) {
    nodes.kill(id);
    nodes.replace_disk(id, None);
    nodes.start(id);
}

async fn register_kept(nodes: &Nodes) {
    let response = nodes.retry_until_known(1, "PUT", "/v1/cp/names/kept", r#"{"owner":"o"}"#).await;
    assert!(matches!(response.status, 200 | 201), "{response:?}");
}

/// Starts a cluster whose nodes wait for two seconds before bootstrapping, and adds two more nodes.
async fn grown_cluster(simulation: &Simulation, test: &Process, initial_members: usize) -> Nodes {
    let mut nodes = Nodes::unstarted(simulation, test, initial_members, |config| {
        config.found_after = Duration::from_secs(2)
    });
    nodes.start_and_wait().await;
    let later = [nodes.join(), nodes.join()];
    register_kept(&nodes).await;
    for id in later {
        nodes.wait_ready(id).await;
        until("the later servers have it", async || {
            nodes.call(id, "GET", KEPT, "").await.status == 200
        })
        .await;
    }
    nodes
}

#[test]
fn a_cluster_bootstraps_when_all_seeds_are_up_and_agree_on_the_list() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, |_| {});
        nodes.start(1);
        nodes.start(2);
        nodes
            .wait_unready(1, &format!("no response from {}", nodes.nodes[&3].peer_address()))
            .await;
        let misfits: [(fn(&mut Config), _); 3] = [
            (|config| config.seeds.swap(1, 2), "different --seeds"),
            (
                |config| config.cluster_id = Some("blue".into()),
                "will not bootstrap one, because it has --cluster-id blue",
            ),
            (|config| config.name = Some("node-2".into()), "are both server node-2"),
        ];
        for (misfit, reason) in misfits {
            nodes.start_with(3, misfit);
            nodes.wait_unready(1, reason).await;
            until("every log says why", async || {
                (1..=3).all(|id| nodes.machine(id).has_logged(reason))
            })
            .await;
            nodes.kill(3);
        }
        nodes.start(3);
        for id in 1..=3 {
            nodes.wait_ready(id).await;
        }
    });
}

#[test]
fn the_first_node_of_a_grown_cluster_does_not_bootstrap_again_after_disk_loss() {
    simulated(async |simulation, test| {
        let nodes = grown_cluster(&simulation, &test, 1).await;
        until("all three vote", async || {
            nodes.status(1).await["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|node| node["role"] != "learner")
                .count()
                == 3
        })
        .await;
        lose_disk(&nodes, 1);
        nodes.wait_unready(1, MEMBER).await;
        sleep(A_WHILE).await;
        assert!(nodes.reports_unready(1, MEMBER).await);
        assert_eq!(nodes.retry_until_known(2, "GET", "/v1/cp/names/kept", "").await.status, 200);
    });
}

#[test]
fn the_initial_members_of_a_grown_cluster_do_not_bootstrap_again_after_disk_loss() {
    simulated(async |simulation, test| {
        let nodes = grown_cluster(&simulation, &test, 3).await;
        // These nodes list only each other as seeds.
        (1..=3).for_each(|id| lose_disk(&nodes, id));
        for id in 1..=3 {
            nodes.wait_unready(id, MEMBER).await;
        }
        sleep(A_WHILE).await;
        for id in 1..=3 {
            assert!(nodes.reports_unready(id, MEMBER).await);
        }
        assert_eq!(nodes.call(4, "GET", KEPT, "").await.status, 200);
    });
}

#[test]
fn all_nodes_come_back_at_new_addresses_and_one_moves_alone() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        register_kept(&nodes).await;
        let address = |id: NodeId, port: u16| SocketAddr::new(nodes.machine(id).ip(), port);
        let restart_at = |id: NodeId, port: u16| {
            nodes.kill(id);
            nodes.start_with(id, |config| {
                config.peer = address(id, port);
                config.seeds = (1..=3).map(|peer| address(peer, 7601).to_string()).collect();
            });
        };
        (1..=3).for_each(|id| restart_at(id, 7601));
        for id in 1..=3 {
            nodes.wait_ready(id).await;
        }
        assert_eq!(nodes.call(2, "GET", "/v1/cp/names/kept", "").await.status, 200);
        // The new address is not in the other nodes' flags.
        restart_at(3, 7701);
        nodes.wait_ready(3).await;
        let status = nodes.status(1).await;
        assert_eq!(status["nodes"][2]["peer"], address(3, 7701).to_string());
        assert_eq!(status["nodes"][2]["state"], "alive");
    });
}

/// Tells every node that connects that it was removed from the cluster.
async fn lie(process: Process, at: SocketAddr) -> String {
    let port = process.env().network.bind(at).await.unwrap();
    loop {
        let mut stream = port.streams.lock().await.accept().await.unwrap();
        let reason = "you were removed from this cluster permanently".to_owned();
        let mut response = BytesMut::new();
        encode_frame(&to_payload(&HelloReply::Rejected { reason, removed: true }), &mut response)
            .unwrap();
        tokio::spawn(async move {
            stream.writer.write_all(&response).await?;
            // Read until EOF, because closing early could discard the response.
            tokio::io::copy(&mut stream.reader, &mut tokio::io::sink()).await
        });
    }
}

/// Starts a fake node that only responds to handshakes.
async fn bind(process: &Process, cluster: String, node: NodeId) -> PeerTransport {
    let me = NodeIdentity { cluster, node, incarnation: 1, policy: "oldest".into() };
    let at = SocketAddr::new(process.machine().ip(), 7501);
    PeerTransport::bind(process.env().network, me, at, FaultTable::new(1)).await.unwrap()
}

async fn cluster_of(nodes: &Nodes) -> String {
    nodes.status(1).await["cluster"].as_str().unwrap().to_owned()
}

#[test]
fn one_peer_cannot_convince_a_node_that_it_was_removed() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let nine = simulation.add_machine("server 9");
        let cluster = cluster_of(&nodes).await;
        // Node 9 behaves correctly until it has become a member.
        let seeds =
            nodes.nodes.values().map(|node| node.peer_address().to_string()).collect::<Vec<_>>();
        nine.start(|process| async move {
            quorate_server::internals::clusters::transport::join_as_learner(
                &bind(&process, cluster, 9).await,
                &seeds,
            )
            .await;
            std::future::pending().await
        });
        let at = SocketAddr::new(nine.ip(), 7501);
        until("server 9 is added", async || nodes.status(1).await["nodes"][3]["id"] == 9).await;
        nine.kill();
        nine.start(move |process| lie(process, at));
        until("server 9 has said that they were removed", async || {
            nodes.status(1).await["nodes"][3]["refused"]
                .as_str()
                .is_some_and(|reason| reason.contains("removed"))
        })
        .await;
        sleep(A_WHILE).await;
        for id in 1..=3 {
            assert_eq!(nodes.call(id, "GET", "/readyz", "").await.status, 200);
            nodes.kill(id);
            nodes.start(id);
            nodes.wait_ready(id).await;
        }
    });
}

#[test]
fn an_outsiders_handshake_does_not_block_a_node_id() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        let outsider = bind(&test, cluster_of(&nodes).await, 4).await;
        outsider.set_own_info(NodeInfo { disk: 66, ..NodeInfo::default() });
        for (id, node) in &nodes.nodes {
            let address = node.peer_address().to_string();
            let dial = outsider.dial(*id, &address, Purpose::Election).await;
            assert!(!matches!(dial, Err(DialError::Rejected(_))));
            // Only members may send commands.
            let dial = outsider.dial(*id, &address, Purpose::Forward);
            assert!(!matches!(timeout(Duration::from_millis(300), dial).await, Ok(Ok(_))));
        }
        outsider.close();
        let four = nodes.join();
        nodes.wait_ready(four).await;
    });
}
