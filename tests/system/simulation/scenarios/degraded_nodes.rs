//! A healthy majority is enough: disks that hang or are slow, a frozen leader, and long round trips
//! (protocol C13 to C15).

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_referee::BrokenLinks;
use tokio::time::{Instant, sleep};

use super::nodes::{HttpResponse, Nodes, until};
use super::simulated;

const KEEP_ALIVE: &str = "/v1/cp/leases/l/keepalive?timeout_ms=9000";

async fn register(nodes: &Nodes, id: NodeId, name: &str) -> HttpResponse {
    nodes.call(id, "PUT", &format!("/v1/cp/names/{name}?timeout_ms=9000"), r#"{"owner":"a"}"#).await
}

/// Repeats a registration until it is acknowledged.
async fn write(nodes: &Nodes, id: NodeId, name: &str) {
    until("a write is acknowledged", async || {
        matches!(register(nodes, id, name).await.status, 200 | 201)
    })
    .await;
}

async fn create_lease(nodes: &Nodes) {
    assert_eq!(
        nodes.call(1, "POST", "/v1/cp/leases", r#"{"ttl_ms":60000,"lease":"l"}"#).await.status,
        201
    );
}

fn slow_all_disks_down(nodes: &Nodes) {
    (1..=3).for_each(|id| nodes.machine(id).change_disk(|disk| disk.sync_delay_ms = 1_000));
}

#[test]
fn c13_with_syncs_of_a_second_a_leader_is_elected_and_stays_and_acknowledges_writes() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let old = nodes.leader_known_to(1).await;
        write(&nodes, old, "before").await;
        slow_all_disks_down(&nodes);
        nodes.machine(old).kill();
        let through = old % 3 + 1;
        write(&nodes, through, "after").await;
        let term = nodes.status(through).await["term"].clone();
        for id in [through, through % 3 + 1] {
            let response = register(&nodes, id, &format!("through-{id}")).await;
            assert_eq!(response.status, 201, "{response:?}");
        }
        assert_eq!(nodes.status(through).await["term"], term);
    });
}

#[test]
fn c15_leadership_does_not_keep_moving_when_all_disks_are_slow() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        write(&nodes, 1, "before").await;
        let term = nodes.status(1).await["term"].clone();
        slow_all_disks_down(&nodes);
        join_all([1, 2, 3].map(async |id| {
            // Each write comes in the middle of another one's sync.
            sleep(Duration::from_millis(300 * id)).await;
            for round in 0..5 {
                let response = register(&nodes, id, &format!("n{id}-{round}")).await;
                assert_eq!(response.status, 201, "{response:?}");
            }
        }))
        .await;
        assert_eq!(nodes.status(1).await["term"], term);
    });
}

#[test]
fn c14_at_a_round_trip_of_250_ms_a_leader_stays_and_serves_and_is_replaced() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        create_lease(&nodes).await;
        let old = nodes.leader_known_to(1).await;
        let term = nodes.status(1).await["term"].clone();
        let delay = (1..=3).flat_map(|from| (1..=3).map(move |to| ((from, to), 125))).collect();
        nodes.set_links(&BrokenLinks { delay, ..BrokenLinks::default() });
        for id in 1..=3 {
            assert_eq!(register(&nodes, id, &format!("n{id}")).await.status, 201);
            assert_eq!(
                nodes
                    .call(id, "GET", &format!("/v1/cp/names/n{id}?timeout_ms=9000"), "")
                    .await
                    .status,
                200
            );
            assert_eq!(nodes.call(id, "POST", KEEP_ALIVE, "").await.status, 200);
        }
        assert_eq!(nodes.status(1).await["term"], term);
        nodes.machine(old).kill();
        write(&nodes, old % 3 + 1, "after").await;
    });
}

#[test]
fn c3_forwarded_requests_do_not_wait_for_a_frozen_leader_once_the_next_one_is_known() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        create_lease(&nodes).await;
        let old = nodes.leader_known_to(1).await;
        let through = old % 3 + 1;
        // This write opens the connection to the leader.
        write(&nodes, through, "before").await;
        nodes.machine(old).set_paused(true);
        let began = Instant::now();
        let calls = [
            ("POST", KEEP_ALIVE),
            ("GET", "/v1/cp/leases/l?timeout_ms=9000"),
            ("GET", "/v1/cp/names/before?timeout_ms=9000"),
        ];
        let calls = calls.map(async |(method, path)| {
            assert_eq!(nodes.call(through, method, path, "").await.status, 200, "{path}");
        });
        let (_, command) = tokio::join!(join_all(calls), register(&nodes, through, "after"));
        assert_eq!(command.json()["outcome"], "unknown", "{command:?}");
        assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
    });
}

/// Returns the staleness that a node reports for a stale read of the name `x`, if it responds.
async fn staleness(nodes: &Nodes, id: NodeId) -> Option<Duration> {
    let response = nodes.try_request(id, "GET", "/v1/cp/names/x?consistency=stale", "").await?;
    let ms = response.head.lines().find_map(|line| line.strip_prefix("quorate-staleness-ms: "))?;
    Some(Duration::from_millis(ms.parse().unwrap()))
}

#[test]
fn c8_a_node_that_was_restarted_alone_does_not_call_its_state_fresh() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        write(&nodes, 1, "x").await;
        let is_fresh =
            async || staleness(&nodes, 1).await.is_some_and(|age| age < Duration::from_secs(1));
        until("the state is fresh", &is_fresh).await;
        // Kill the followers first, so that node 1 stops with no uncommitted entries in its log.
        nodes.machine(2).kill();
        nodes.machine(3).kill();
        let isolated_at = Instant::now();
        nodes.nodes[&1].terminate().await;
        nodes.start(1);
        until("the node responds", async || staleness(&nodes, 1).await.is_some()).await;
        assert!(isolated_at.elapsed() <= staleness(&nodes, 1).await.unwrap());
        nodes.start(2);
        until("the state is fresh again", &is_fresh).await;
    });
}

#[test]
fn c8_a_follower_that_hears_the_leader_and_applies_nothing_does_not_call_its_state_fresh() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let well = nodes.leader_known_to(1).await;
        let ill = well % 3 + 1;
        write(&nodes, well, "x").await;
        nodes.machine(ill).change_disk(|disk| disk.hangs = true);
        write(&nodes, well, "y").await;
        let is_stale =
            async || staleness(&nodes, ill).await.is_some_and(|age| age > Duration::from_secs(2));
        until("the state is stale", is_stale).await;
        // Confirm that the follower is still in contact with the leader.
        write(&nodes, ill, "z").await;
    });
}

#[test]
fn c8_the_state_of_a_healthy_server_is_at_most_two_heartbeats_old() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        write(&nodes, 1, "x").await;
        for id in (1..=3).cycle().take(30) {
            sleep(Duration::from_millis(70)).await;
            let age = staleness(&nodes, id).await.unwrap();
            assert!(age <= Duration::from_millis(200), "server {id}: {age:?}");
        }
    });
}

#[test]
fn c3_a_command_waits_for_a_new_leader_for_half_of_its_timeout() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let old = nodes.leader_known_to(1).await;
        write(&nodes, old, "before").await;
        // The votes take longer than the shorter of the two commands waits.
        (1..=3).for_each(|id| nodes.machine(id).change_disk(|disk| disk.sync_delay_ms = 400));
        nodes.machine(old).kill();
        sleep(Duration::from_millis(20)).await;

        let began = Instant::now();
        let send = async |timeout_ms: u64| {
            let path = format!("/v1/cp/names/{timeout_ms}?timeout_ms={timeout_ms}");
            let response = nodes.call(old % 3 + 1, "PUT", &path, r#"{"owner":"a"}"#).await;
            (response, began.elapsed().as_millis())
        };
        let read = nodes.call(old % 3 + 1, "GET", "/v1/cp/names/before?timeout_ms=6000", "");
        let ((short, waited_ms), (long, _), read) = tokio::join!(send(600), send(6_000), read);
        assert_eq!(short.json()["outcome"], "not_applied", "{short:?}");
        assert!((300..350).contains(&waited_ms), "{waited_ms} ms");
        assert_eq!((long.status, read.status), (201, 200), "{long:?} {read:?}");
    });
}

#[test]
fn c4_a_keep_alive_sees_a_revocation_that_is_committed_but_not_yet_applied_at_the_leader() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        create_lease(&nodes).await;
        let leader = nodes.leader_known_to(1).await;

        // The followers commit the revocation, but the leader applies only what is on its own disk.
        nodes.machine(leader).change_disk(|disk| disk.sync_delay_ms = 500);
        let (revoked, kept) =
            tokio::join!(nodes.call(leader, "DELETE", "/v1/cp/leases/l", ""), async {
                sleep(Duration::from_millis(200)).await;
                nodes.call(leader, "POST", KEEP_ALIVE, "").await
            });
        assert_eq!((revoked.status, kept.status), (200, 410), "{kept:?}");
    });
}

#[test]
fn c14_a_read_waits_for_a_hanging_disk_for_5_s_and_then_fails_immediately() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let well = nodes.leader_known_to(1).await;
        let ill = well % 3 + 1;
        nodes.machine(ill).change_disk(|disk| disk.hangs = true);
        write(&nodes, well, "x").await;

        for expected_ms in [4_500..5_200, 0..50] {
            let began = Instant::now();
            let read = nodes.call(ill, "GET", "/v1/cp/names/x?timeout_ms=9000", "").await;
            assert!(read.body.contains("disk hangs"), "{read:?}");
            assert!(expected_ms.contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
        }
    });
}

#[test]
fn c15_a_leader_gives_its_disk_a_grace_period_of_two_election_timeouts() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let leader = nodes.leader_known_to(1).await;
        sleep(Duration::from_secs(3)).await;

        // The leader looks at the disks ten times a second, which blurs the limit of 800 ms.
        for (delay_ms, stays) in [(750, true), (1_150, false)] {
            nodes.machine(leader).change_disk(|disk| disk.sync_delay_ms = delay_ms);
            register(&nodes, leader, &format!("n{delay_ms}")).await;
            sleep(Duration::from_secs(3)).await;
            assert_eq!(nodes.leader() == Some(leader), stays, "{delay_ms} ms");
        }
    });
}
