//! The conclusions that a member draws from its seeds, and from the process at its own address.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_server::Config;
use quorate_server::internals::net::{ClusterRecord, DialError, Purpose, SeedResponse};
use tokio::io::{copy_bidirectional, join};
use tokio::time::{Instant, sleep};

use super::{SEVERAL_ROUNDS, ScriptedSeed, bind, empty_node};
use crate::cluster::POLL_PERIOD;
use crate::machines::{NameServers, Process, Simulation};
use crate::scenarios::nodes::{Nodes, until};
use crate::scenarios::simulated;

fn restart(nodes: &Nodes, configure: impl FnOnce(&mut Config)) {
    nodes.kill(1);
    nodes.start_with(1, configure);
}

/// Returns whether node 1 accepts a write of either mode at any time in the next few seconds.
async fn serves(nodes: &Nodes) -> bool {
    let began = Instant::now();
    while began.elapsed() < SEVERAL_ROUNDS {
        for path in ["/v1/ap/names/job", "/v1/cp/names/job"] {
            let response = nodes.try_request(1, "PUT", path, r#"{"owner":"o"}"#).await;
            if response.is_some_and(|response| response.status < 300) {
                return true;
            }
        }
        sleep(POLL_PERIOD).await;
    }
    false
}

/// Returns a cluster that had two nodes, of which only node 1 is left.
async fn shrunk(simulation: &Simulation, test: &Process) -> Nodes {
    let nodes = Nodes::new(simulation, test, 2).await;
    until("node 2 is removed", async || nodes.remove(2).await.is_ok()).await;
    sleep(SEVERAL_ROUNDS).await;
    nodes
}

#[test]
fn t11_a_silent_seed_stops_only_a_node_that_has_never_had_a_peer_and_expects_one() {
    let empty = Some(SeedResponse::Bootstrapping(empty_node(2, &[])));
    let foreign = Some(SeedResponse::OtherCluster);
    let undecided = Some(SeedResponse::Wait("it has a full disk".into()));
    // The number of expected nodes, the response of the seed, and whether the node serves.
    let always_alone = vec![
        (2, empty.clone(), true),
        (3, empty, false),
        (2, None, false),
        (2, undecided, false),
        (1, None, true),
        (1, foreign.clone(), false),
    ];
    let after_removal = vec![(2, None, true), (2, foreign, false)];

    for (has_shrunk, rows) in [(false, always_alone), (true, after_removal)] {
        simulated(async |simulation, test| {
            let nodes = match has_shrunk {
                true => shrunk(&simulation, &test).await,
                false => Nodes::new(&simulation, &test, 1).await,
            };
            let seed = ScriptedSeed::start(&test, 7602).await;
            for (expected, response, is_serving) in rows {
                seed.respond("other", response.clone());
                restart(&nodes, |config| {
                    config.seeds = vec![seed.address.clone()];
                    config.bootstrap_expect = Some(expected);
                });
                assert_eq!(serves(&nodes).await, is_serving, "{expected} nodes, {response:?}");
            }
        });
    }
}

/// With a second member, the accidental cluster would only log a warning, and would serve.
#[test]
fn t11_a_suspended_cluster_of_one_admits_no_new_node() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 1).await;
        let seed = ScriptedSeed::start(&test, 7602).await;
        seed.respond("other", SeedResponse::OtherCluster);
        restart(&nodes, |config| config.seeds = vec![seed.address.clone()]);

        let new = nodes.join();
        sleep(SEVERAL_ROUNDS).await;
        assert!(nodes.reports_unready(new, "belongs to another cluster").await);
        assert_eq!(nodes.status(1).await["nodes"].as_array().unwrap().len(), 1);
    });
}

#[test]
fn t11_a_dial_from_another_cluster_does_not_stop_a_node_that_has_or_had_a_peer() {
    for has_shrunk in [false, true] {
        simulated(async |simulation, test| {
            let nodes = match has_shrunk {
                true => shrunk(&simulation, &test).await,
                false => Nodes::new(&simulation, &test, 2).await,
            };
            restart(&nodes, |_| {});
            sleep(SEVERAL_ROUNDS).await;

            let foreign = bind(&test, "red", 3, 7602).await;
            let address = nodes.nodes[&1].peer_address().to_string();
            let dial = foreign.dial(1, &address, Purpose::Heartbeat).await;
            assert!(matches!(dial, Err(DialError::Rejected(_))));
            sleep(SEVERAL_ROUNDS).await;
            assert!(serves(&nodes).await);
        });
    }
}

/// After a move, the recorded address may belong to another member or to a new machine.
#[test]
fn t9_a_node_exits_only_if_its_recorded_address_has_its_own_name_and_disk() {
    simulated(async |simulation, test| {
        let recorded = ScriptedSeed::start(&test, 7602).await;
        let address = recorded.address.clone();
        let nodes = Nodes::unstarted(&simulation, &test, 1, move |config| {
            config.seeds = Vec::new();
            config.advertise_peer = Some(address.clone());
        });
        nodes.start_and_wait().await;

        // A seed sends a record only if it knows the disk id of the asking node.
        let record = ClusterRecord { cluster: "c".into(), initial_members: 1, members: [].into() };
        for (name, response, is_copy) in [
            ("node-2", SeedResponse::Member(record.clone()), false),
            ("node-1", SeedResponse::Bootstrapping(empty_node(2, &[])), false),
            ("node-1", SeedResponse::Member(record), true),
        ] {
            recorded.respond(name, response.clone());
            restart(&nodes, |_| {});
            sleep(SEVERAL_ROUNDS).await;
            assert_eq!(nodes.machine(1).is_alive(), !is_copy, "{name} responds {response:?}");
        }
    });
}

/// Returns a second address that leads to a port, as that of a load balancer does.
async fn forward_to(test: &Process, to: SocketAddr) -> String {
    let network = test.env().network;
    let port = network.bind(SocketAddr::new(test.machine().ip(), 0)).await.unwrap();
    let address = port.at.to_string();
    tokio::spawn(async move {
        loop {
            let caller = port.streams.lock().await.accept().await.unwrap();
            let Ok((_, (reader, writer))) = network.connect(&[to]).await else { continue };
            tokio::spawn(async move {
                let mut caller = join(caller.reader, caller.writer);
                copy_bidirectional(&mut caller, &mut join(reader, writer)).await
            });
        }
    });
    address
}

#[test]
fn t8_a_node_advertises_its_address_among_the_seeds_only_once_the_recorded_one_fails() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let cluster = nodes.status(1).await["cluster"].as_str().unwrap().to_owned();
        let peer = bind(&test, &cluster, 9, 7602).await;
        let recorded = nodes.nodes[&1].peer_address().to_string();

        // With another port, the recorded address no longer leads to the node.
        for (port, flag, is_kept) in
            [(7501, None, true), (7601, Some(recorded.clone()), true), (7601, None, false)]
        {
            let at = SocketAddr::new(nodes.machine(1).ip(), port);
            let seed = forward_to(&test, at).await;
            restart(&nodes, |config| {
                config.peer = SocketAddr::from(([0, 0, 0, 0], port));
                config.advertise_peer = flag;
                config.seeds = vec![seed.clone()];
            });
            sleep(SEVERAL_ROUNDS).await;
            peer.dial(1, &at.to_string(), Purpose::Probe).await.unwrap();
            assert_eq!(&peer.node_infos()[&1].peer, if is_kept { &recorded } else { &seed });
        }
    });
}

#[test]
fn t8_a_seed_does_not_replace_the_address_of_a_peer_that_responds_there() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 2).await;
        let seeds = [1, 2].map(|id| format!("{}:7501", nodes.machine(id).host_name()));
        restart(&nodes, |config| config.seeds = seeds.into());
        nodes.wait_ready(1).await;

        let known = nodes.nodes[&2].peer_address().to_string();
        for _ in 0..80 {
            assert_eq!(nodes.status(1).await["nodes"][1]["peer"], known);
            sleep(POLL_PERIOD).await;
        }
    });
}

#[test]
fn t8_a_dial_waits_for_a_name_server_only_if_the_name_was_never_resolved() {
    simulated(async |simulation, test| {
        let one = bind(&test, "blue", 1, 7601).await;
        let _two = bind(&test, "blue", 2, 7602).await;
        let dial = async || {
            let began = Instant::now();
            one.dial(2, "registry:7602", Purpose::Probe).await.unwrap();
            began.elapsed()
        };
        test.machine().set_dns(vec![test.machine().ip()]);
        simulation.set_name_servers(NameServers::FirstIsSilent);
        assert!(dial().await >= Duration::from_secs(5));

        // The second dial in each state comes after a lookup in that state has ended.
        for state in [NameServers::FirstIsSilent, NameServers::AllAreSilent, NameServers::Failing] {
            simulation.set_name_servers(state);
            for _ in 0..2 {
                assert!(dial().await < Duration::from_millis(150), "{state:?}");
                sleep(Duration::from_secs(11)).await;
            }
        }

        // A lookup that outlasts its dial still refreshes the addresses.
        let moved = simulation.add_machine("moved").ip();
        test.machine().set_dns(vec![moved]);
        simulation.set_name_servers(NameServers::FirstIsSilent);
        dial().await;
        sleep(Duration::from_secs(6)).await;
        assert_eq!(one.resolve("registry:7602").await.unwrap()[0].ip(), moved);
    });
}
