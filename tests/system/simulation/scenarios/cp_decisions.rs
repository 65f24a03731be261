//! Situations that seeds rarely reach, in which a server of `cp` has to decide. These tests only
//! provoke them. [`crate::rules`] judges every decision, and the state at rest afterwards.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_referee::BrokenLinks;
use quorate_server::internals::env::Thresholds;
use tokio::time::sleep;

use super::nodes::{Nodes, until};
use super::simulated;

const OWNER: &str = r#"{"owner":"o"}"#;
/// With these sizes, a few writes cause snapshots and evictions from the log's cache.
const TINY: Thresholds = Thresholds {
    snapshot_every: 5,
    log_kept: 10,
    log_bytes: 20_000,
    cache_bytes: 2_000,
    wal_bytes: 4_096,
    kept_operations: 50,
    page_bytes: 3_000,
};

async fn wait(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

/// Returns the leader, followed by the other servers.
async fn ranks<const N: usize>(nodes: &Nodes) -> [NodeId; N] {
    until("there is a leader", async || nodes.leader().is_some()).await;
    let mut servers = std::array::from_fn(|at| at as NodeId + 1);
    servers.sort_by_key(|id| Some(*id) != nodes.leader());
    servers
}

/// Runs some faults while every server has a watcher, writers and readers.
async fn under_load(nodes: &Nodes, faults: impl Future<Output = ()>) {
    let mut watches = Vec::new();
    let mut clients = Vec::new();
    for id in nodes.nodes.keys().copied() {
        watches.push(nodes.open(id, "/v1/cp/watch?name_prefix=quiet", &[]).await);
        let requests = [
            ("PUT", format!("/v1/cp/names/{id}?timeout_ms=4000"), OWNER),
            ("DELETE", format!("/v1/cp/names/{id}"), ""),
            ("GET", "/v1/cp/names?consistency=stale".to_owned(), ""),
            ("GET", "/readyz?mode=cp".to_owned(), ""),
        ];
        clients.extend(requests.map(|(method, path, body)| async move {
            loop {
                nodes.try_request(id, method, &path, body).await;
                wait(150).await;
            }
        }));
    }
    tokio::select! {
        biased;
        () = faults => {}
        _ = join_all(clients) => {}
    }
}

async fn check_at_rest(nodes: &Nodes) {
    wait(30_000).await;
    nodes.check_rules_at_rest().unwrap();
}

fn delay_syncs(nodes: &Nodes, servers: &[NodeId], delay_ms: u64) {
    for id in servers {
        nodes.machine(*id).change_disk(|disk| disk.sync_delay_ms = delay_ms);
    }
}

fn hang_disks(nodes: &Nodes, servers: &[NodeId], hangs: bool) {
    servers.iter().for_each(|id| nodes.machine(*id).change_disk(|disk| disk.hangs = hangs));
}

fn partition(nodes: &Nodes, routes: &[(NodeId, NodeId)]) {
    let partition = routes.iter().copied().collect();
    nodes.set_links(&BrokenLinks { partition, ..BrokenLinks::default() });
}

async fn create_lease(nodes: &Nodes, id: NodeId, lease: &str, ttl_ms: u64) {
    let body = format!(r#"{{"lease":"{lease}","ttl_ms":{ttl_ms}}}"#);
    assert_eq!(nodes.call(id, "POST", "/v1/cp/leases", &body).await.status, 201);
}

#[test]
fn c14_a_follower_whose_disk_hangs_says_so_and_stays_out_of_an_election() {
    simulated(async |simulation, test| {
        let nodes =
            Nodes::unstarted(&simulation, &test, 5, |config| config.thresholds = Some(TINY));
        nodes.start_and_wait().await;
        let [leader, hung, ..] = ranks::<5>(&nodes).await;
        under_load(&nodes, async {
            wait(2_000).await;
            hang_disks(&nodes, &[hung], true);
            wait(13_000).await;
            nodes.machine(leader).set_paused(true);
            wait(3_000).await;
            nodes.machine(leader).set_paused(false);
            hang_disks(&nodes, &[hung], false);
            wait(2_000).await;
        })
        .await;
        create_lease(&nodes, leader, "long", 600_000).await;
        check_at_rest(&nodes).await;
    });
}

#[test]
fn c13_voters_with_slow_disks_and_a_short_log_elect_one_leader_after_another() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 5).await;
        nodes.change_peer_routes(|route| route.delay_ms = 30);
        under_load(&nodes, async {
            for delay_ms in [0, 300, 0, 700] {
                let [leader, lagging, slow, slower, _] = ranks(&nodes).await;
                nodes.isolate(lagging);
                wait(2_500).await;
                delay_syncs(&nodes, &[slow, slower], delay_ms);
                nodes.kill(leader);
                nodes.heal();
                wait(4_000).await;
                delay_syncs(&nodes, &[slow, slower], 0);
                nodes.start(leader);
                wait(3_000).await;
            }
        })
        .await;
    });
}

#[test]
fn c14_a_leader_that_hears_nobody_is_replaced_and_its_heartbeats_are_rejected() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, one, other] = ranks(&nodes).await;
        under_load(&nodes, async {
            wait(3_000).await;
            // The responses are late rather than lost, so the leader's connections stay open.
            let delay = [((one, leader), 1_900), ((other, leader), 1_900)].into();
            nodes.set_links(&BrokenLinks { delay, ..BrokenLinks::default() });
            wait(5_000).await;
            nodes.heal();
            wait(6_000).await;

            let [leader, one, other] = ranks(&nodes).await;
            partition(&nodes, &[(one, leader), (other, leader)]);
            wait(4_000).await;
        })
        .await;
    });
}

#[test]
fn c14_the_heartbeats_of_a_leader_without_a_majority_do_not_prevent_an_election() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 5).await;
        let [leader, _needed, one, other, dead] = ranks(&nodes).await;
        wait(2_000).await;
        nodes.kill(dead);
        partition(&nodes, &[(leader, one), (one, leader), (leader, other), (other, leader)]);
        wait(4_000).await;
        assert_ne!(nodes.leader(), Some(leader));
    });
}

#[test]
fn c15_a_leader_keeps_a_slightly_slow_disk_and_gives_up_a_very_slow_one() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, ..] = ranks::<3>(&nodes).await;
        wait(9_000).await;
        under_load(&nodes, async {
            delay_syncs(&nodes, &[leader], 250);
            wait(4_000).await;
            assert_eq!(nodes.leader(), Some(leader));
            delay_syncs(&nodes, &[leader], 3_000);
            wait(4_000).await;
        })
        .await;
    });
}

#[test]
fn c18_a_fit_leader_waits_before_it_resigns_for_a_broken_link() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        wait(20_000).await;
        // The second leader also has to wait for a minute after the first transfer.
        for (stays_ms, goes_ms) in [(9_000, 20_000), (30_000, 60_000)] {
            let [leader, cut_off, _] = ranks(&nodes).await;
            partition(&nodes, &[(leader, cut_off), (cut_off, leader)]);
            wait(stays_ms).await;
            assert_eq!(nodes.leader(), Some(leader));
            wait(goes_ms - stays_ms).await;
            assert_ne!(nodes.leader(), Some(leader));
            nodes.heal();
            wait(9_000).await;
        }
    });
}

#[test]
fn c18_a_successor_with_a_slow_disk_helps_no_other_candidate() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, successor, other] = ranks(&nodes).await;
        wait(8_000).await;
        delay_syncs(&nodes, &[successor], 3_000);
        nodes.call(other, "PUT", "/v1/cp/names/a", OWNER).await;
        let body = format!(r#"{{"to":{successor}}}"#);
        under_load(&nodes, async {
            nodes.call(leader, "POST", "/v1/cluster/transfer-leader", &body).await;
            wait(3_000).await;
        })
        .await;
    });
}

#[test]
fn c16_a_lease_is_due_while_the_followers_are_slow_hang_or_are_silent() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, followers @ ..] = ranks::<3>(&nodes).await;
        create_lease(&nodes, leader, "renewed", 3_000).await;
        wait(2_000).await;
        nodes.call(followers[0], "POST", "/v1/cp/leases/renewed/keepalive", "").await;
        wait(5_000).await;

        // The keep-alive arrives while the expiry is on its way to the disks.
        create_lease(&nodes, leader, "slow", 1_000).await;
        delay_syncs(&nodes, &followers, 600);
        wait(1_200).await;
        nodes.call(leader, "POST", "/v1/cp/leases/slow/keepalive", "").await;
        delay_syncs(&nodes, &followers, 0);

        create_lease(&nodes, leader, "hanging", 4_000).await;
        hang_disks(&nodes, &followers, true);
        nodes.call(leader, "PUT", "/v1/cp/names/a?timeout_ms=6000", OWNER).await;
        for id in [leader, followers[0]] {
            nodes.call(id, "GET", "/readyz?mode=cp", "").await;
        }
        hang_disks(&nodes, &followers, false);
        wait(6_000).await;

        create_lease(&nodes, leader, "silent", 1_000).await;
        wait(500).await;
        followers.iter().for_each(|id| nodes.machine(*id).set_paused(true));
        wait(1_200).await;
        nodes.call(leader, "PUT", "/v1/cp/names/b?timeout_ms=300", OWNER).await;
        followers.iter().for_each(|id| nodes.machine(*id).set_paused(false));
        wait(3_000).await;
    });
}

#[test]
fn c19_idle_servers_probe_their_links_redial_and_hand_over_to_a_live_voter() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 5).await;
        let [leader, dead, one, other, _] = ranks(&nodes).await;
        wait(45_000).await;
        for _ in 0..3 {
            simulation.disconnect(nodes.machine(one), nodes.machine(other));
            wait(2_300).await;
        }
        // A closed connection alone must not make a follower campaign.
        simulation.disconnect(nodes.machine(one), nodes.machine(leader));
        wait(1_000).await;

        nodes.kill(dead);
        wait(9_000).await;
        nodes.nodes[&leader].terminate().await;
    });
}

#[test]
fn s4_a_follower_reports_its_shrinking_room_and_then_takes_no_entries() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [_, follower, _] = ranks(&nodes).await;
        under_load(&nodes, async {
            for free_kib in [20_000, 6_000, 900] {
                nodes.machine(follower).fill_disk(free_kib << 10);
                wait(3_000).await;
            }
        })
        .await;
    });
}

#[test]
fn c8_a_server_that_is_killed_after_a_write_serves_no_older_state() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, ..] = ranks::<3>(&nodes).await;
        nodes.call(leader, "PUT", "/v1/cp/names/a", OWNER).await;
        nodes.kill(leader);
        nodes.isolate(leader);
        nodes.start(leader);
        for _ in 0..20 {
            nodes.try_request(leader, "GET", "/v1/cp/names?consistency=stale", "").await;
            wait(200).await;
        }
    });
}

#[test]
fn c9_a_burst_of_small_and_large_commands_keeps_to_the_limits_and_leaves_nothing_behind() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, one, other] = ranks(&nodes).await;
        // Only a table near its limit reserves room for each command.
        nodes.nodes.values().for_each(|node| node.limit_tables(8 << 20));
        let write = async |number: usize| {
            let text = "x".repeat(if number.is_multiple_of(4) { 1 } else { 15_000 });
            let body = format!(r#"{{"owner":"o","meta":{{"text":"{text}"}}}}"#);
            let server = [leader, one, other][number % 3];
            nodes.call(server, "PUT", &format!("/v1/cp/names/{number}"), &body).await
        };
        delay_syncs(&nodes, &[one, other], 200);
        join_all((0..240).map(write)).await;
        delay_syncs(&nodes, &[one, other], 0);

        nodes.call(leader, "DELETE", "/v1/cp/names/0", "").await;
        nodes.kill(other);
        check_at_rest(&nodes).await;
    });
}
