//! The facts by which a leader ranks the voters, as its choice of a successor shows them (protocol
//! C15 and C18).

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::nodes::{HttpResponse, Nodes};
use super::simulated;
use crate::link_fault::{FaultyRoutes, Lost};

const QUIET_TIME: Duration = Duration::from_secs(4);

/// Returns the leader, followed by the other servers. Of equal followers, the first is preferred.
async fn by_preference<const N: usize>(nodes: &Nodes) -> [NodeId; N] {
    sleep(QUIET_TIME).await;
    let leader = nodes.leader_known_to(1).await;
    let mut servers = std::array::from_fn(|at| at as NodeId + 1);
    servers.sort_by_key(|id| *id != leader);
    servers
}

/// Appends one log entry that registers this many names, each with this much metadata.
async fn append(nodes: &Nodes, leader: NodeId, names: usize, meta_len: usize) {
    let meta = "x".repeat(meta_len);
    let command =
        |at| format!(r#"{{"register":{{"name":"{at}","owner":"o","meta":{{"x":"{meta}"}}}}}}"#);
    let body = format!(r#"{{"commands":[{}]}}"#, Vec::from_iter((0..names).map(command)).join(","));
    let response = nodes.call(leader, "POST", "/v1/cp/batch", &body).await;
    assert_eq!(response.status, 200, "{response:?}");
}

async fn transfer(nodes: &Nodes, leader: NodeId, body: &str) -> HttpResponse {
    nodes.call(leader, "POST", "/v1/cluster/transfer-leader", body).await
}

#[test]
fn c15_a_followers_disk_gets_a_grace_period_of_one_election_timeout_and_a_round_trip() {
    // At a round trip of 400 ms, the others need that long too, so the limit is at 1,200 ms. The
    // leader looks at the disks ten times a second, which blurs each limit.
    let cases = [(2, 350, false), (2, 700, true), (400, 1_050, false), (400, 1_500, true)];
    for (round_trip_ms, sync_ms, is_slow) in cases {
        simulated(async |simulation, test| {
            let nodes = Nodes::unstarted(&simulation, &test, 3, |_| {});
            // The network adds a millisecond of its own.
            nodes.change_peer_routes(|route| route.delay_ms = round_trip_ms / 2 - 1);
            nodes.start_and_wait().await;
            let [leader, preferred, other] = by_preference(&nodes).await;

            // The grade outlasts the fault, because no later entry is stored.
            nodes.machine(preferred).change_disk(|disk| disk.sync_delay_ms = sync_ms);
            append(&nodes, leader, 1, 1).await;
            sleep(QUIET_TIME).await;
            nodes.machine(preferred).change_disk(|disk| disk.sync_delay_ms = 0);

            let response = transfer(&nodes, leader, "{}").await;
            let successor = if is_slow { other } else { preferred };
            assert_eq!(nodes.leader(), Some(successor), "{sync_ms} ms: {response:?}");
        });
    }
}

#[test]
fn c15_a_follower_that_is_short_of_space_is_passed_over() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, preferred, other] = by_preference(&nodes).await;
        nodes.machine(preferred).fill_disk(4 << 20);
        sleep(QUIET_TIME).await;

        let response = transfer(&nodes, leader, "{}").await;
        assert_eq!(nodes.leader(), Some(other), "{response:?}");
    });
}

#[test]
fn c15_a_leader_stays_when_all_disks_begin_to_hang_together() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, ..] = by_preference::<3>(&nodes).await;
        (1..=3).for_each(|id| nodes.machine(id).change_disk(|disk| disk.hangs = true));
        nodes.call(leader, "PUT", "/v1/cp/names/a", r#"{"owner":"o"}"#).await;

        sleep(Duration::from_secs(8)).await;
        assert_eq!(nodes.nodes[&leader].insight().unwrap().handovers, 0);
    });
}

#[test]
fn c18_a_fit_leader_does_not_resign_to_a_voter_that_reaches_more_but_cannot_catch_up() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 5).await;
        let [leader, one, other, lagging, outpost] = by_preference(&nodes).await;

        // Only the lagging voter reaches four voters, and the leader is not among them.
        let links =
            [(leader, lagging), (leader, outpost), (one, other), (one, outpost), (other, outpost)];
        let routes = links.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        FaultyRoutes { lost: Lost::LargePackets, routes }.set(&nodes, true);
        append(&nodes, leader, 1, 16_000).await;
        sleep(Duration::from_secs(30)).await;

        assert_eq!(nodes.nodes[&leader].insight().unwrap().handovers, 0);
        append(&nodes, leader, 1, 1).await;
    });
}

#[test]
fn c18_a_voter_that_lacks_over_a_thousand_entries_or_eight_megabytes_has_not_caught_up() {
    for (rounds, entries, names, meta_len) in [(21, 50, 2, 1), (18, 1, 32, 16_000)] {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            let [leader, lagging, _] = by_preference(&nodes).await;
            nodes.machine(lagging).change_disk(|disk| disk.hangs = true);
            let began = Instant::now();
            for _ in 0..rounds {
                join_all((0..entries).map(|_| append(&nodes, leader, names, meta_len))).await;
            }
            assert!(began.elapsed() < Duration::from_secs(2), "the disk counts as stalled");

            let response = transfer(&nodes, leader, &format!(r#"{{"to":{lagging}}}"#)).await;
            assert_eq!(response.json()["code"], "cannot_lead", "{response:?}");
        });
    }
}

#[test]
fn c19_a_stopping_leader_waits_for_a_successor_whose_votes_are_slow() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, preferred, other] = by_preference(&nodes).await;
        for id in [preferred, other] {
            nodes.machine(id).change_disk(|disk| disk.sync_delay_ms = 500);
        }

        nodes.nodes[&leader].terminate().await;
        assert_eq!(nodes.leader(), Some(preferred));
    });
}
