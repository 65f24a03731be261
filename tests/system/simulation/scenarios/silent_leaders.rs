//! Failure detection follows the network (protocol C13).

use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::Election;
use quorate_referee::BrokenLinks;
use tokio::time::{Instant, sleep};

use super::nodes::Nodes;
use super::simulated;

async fn wait(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

async fn pause(nodes: &Nodes, id: NodeId, ms: u64) {
    nodes.machine(id).set_paused(true);
    wait(ms).await;
    nodes.machine(id).set_paused(false);
}

/// Writes at a server, one request at a time, and returns the time until a write succeeds.
async fn time_until_written(nodes: &Nodes, id: NodeId) -> Duration {
    let began = Instant::now();
    let path = "/v1/cp/names/job";
    while nodes.call(id, "PUT", path, r#"{"owner":"o"}"#).await.status >= 300 {}
    began.elapsed()
}

#[test]
fn c13_a_silent_leader_is_replaced_within_half_a_second() {
    for (is_paused, follower) in [(true, 1), (true, 2), (false, 1), (false, 2)] {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            wait(3_000).await;
            let roles = nodes.roles::<3>().await;
            time_until_written(&nodes, roles[follower]).await;

            if is_paused {
                nodes.machine(roles[0]).set_paused(true);
            } else {
                nodes.isolate(roles[0]);
            }
            let outage = time_until_written(&nodes, roles[follower]).await;
            assert!(outage < Duration::from_millis(500), "{outage:?}");
        });
    }
}

#[test]
fn c13_after_a_needless_election_a_leader_may_pause_for_longer() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        for _ in 0..4 {
            wait(12_000).await;
            pause(&nodes, nodes.leader().unwrap(), 600).await;
        }
        wait(1_000).await;
        assert_eq!(nodes.leaders().len(), 2);
    });
}

#[derive(Clone, Copy, Debug)]
enum Jitter {
    PacketLoss,
    CpuQuota,
    Pauses,
    Regions,
}

/// Disturbs the cluster for about ten seconds.
async fn disturb(nodes: &Nodes, jitter: Jitter, round: u64) {
    let ids = || nodes.nodes.keys().copied();
    let links = ids().flat_map(|from| ids().map(move |to| (from, to))).filter(|(a, b)| a != b);
    match jitter {
        Jitter::PacketLoss => {
            let loss = links.map(|link| (link, 1)).collect();
            nodes.set_links(&BrokenLinks { loss, ..BrokenLinks::default() });
        }
        Jitter::Regions => nodes.change_peer_routes(|route| route.delay_ms = 50 + round % 4 * 15),
        Jitter::Pauses => pause(nodes, nodes.leader().unwrap(), 300).await,
        // A burst of work uses up the leader's quota in ten periods of 100 ms.
        Jitter::CpuQuota => {
            let leader = nodes.leader().unwrap();
            for _ in 0..10 {
                pause(nodes, leader, 90).await;
                wait(10).await;
            }
        }
    }
    // This outlasts the memory of a gap, and meets each phase of the heartbeats in turn.
    wait(10_507).await;
}

#[test]
#[ignore = "long: four simulated hours"]
fn c13_an_hour_of_jitter_has_at_most_two_elections_and_costs_no_lock() {
    for jitter in [Jitter::PacketLoss, Jitter::CpuQuota, Jitter::Pauses, Jitter::Regions] {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            let client = nodes.client_of(&[1, 2, 3].map(|id| nodes.url(id)), Mode::Cp);
            let lock = Election::new(&client, "lock", "a").unwrap().campaign().await.unwrap();

            let began = Instant::now();
            for round in 0.. {
                disturb(&nodes, jitter, round).await;
                if began.elapsed() >= Duration::from_hours(1) {
                    break;
                }
            }
            let elections = nodes.leaders().len() - 1;
            println!("{jitter:?}: {elections} elections");
            assert!(elections <= 2 && lock.is_held(), "{jitter:?}: {elections} elections");
        });
    }
}
