//! Disks that are small, full or hanging: the disk budget, and the progress of a healthy quorum.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_server::internals::env::Thresholds;
use tokio::time::{Instant, sleep, timeout};

use super::nodes::{HttpResponse, Nodes, until};
use super::simulated;

const MIB: u64 = 1 << 20;
/// Enough time for a node to measure its disk, and for the leader to receive the result.
const NOTICED_AFTER: Duration = Duration::from_millis(1_500);

async fn register(nodes: &Nodes, id: NodeId, name: &str) -> HttpResponse {
    nodes.call(id, "PUT", &format!("/v1/cp/names/{name}"), r#"{"owner":"o"}"#).await
}

/// Registers or overwrites 32 names, with half a megabyte of metadata in total.
async fn write_batch(nodes: &Nodes, id: NodeId, batch: usize, fill: char) -> HttpResponse {
    let meta = fill.to_string().repeat(16_000);
    let command = |at| {
        format!(r#"{{"register":{{"name":"{batch}/{at}","owner":"o","meta":{{"x":"{meta}"}}}}}}"#)
    };
    send_batch(nodes, id, command).await
}

async fn delete_batch(nodes: &Nodes, id: NodeId, batch: usize) -> HttpResponse {
    send_batch(nodes, id, |at| format!(r#"{{"unregister":{{"name":"{batch}/{at}"}}}}"#)).await
}

async fn send_batch(nodes: &Nodes, id: NodeId, command: impl Fn(usize) -> String) -> HttpResponse {
    let commands = (0..32).map(command).collect::<Vec<_>>().join(",");
    nodes
        .call(
            id,
            "POST",
            "/v1/cp/batch?timeout_ms=2000",
            &format!(r#"{{"commands":[{commands}]}}"#),
        )
        .await
}

fn make_room(nodes: &Nodes, id: NodeId) {
    nodes.machine(id).change_disk(|disk| disk.taken = 0);
}

#[track_caller]
fn assert_not_applied(response: &HttpResponse, status: u16) {
    assert_eq!(
        (response.status, response.json()["outcome"].as_str()),
        (status, Some("not_applied")),
        "{response:?}"
    );
}

#[test]
fn s4_the_leader_follows_the_disks_of_the_voters_that_it_needs() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, low, other] = nodes.roles().await;
        nodes.machine(low).fill_disk(4 * MIB);
        sleep(NOTICED_AFTER).await;
        assert_eq!(register(&nodes, low, "a").await.status, 201);

        nodes.kill(other);
        sleep(NOTICED_AFTER).await;
        assert_not_applied(&register(&nodes, leader, "b").await, 507);
        assert_not_applied(&register(&nodes, leader, "a").await, 507);
        assert_eq!(nodes.call(leader, "DELETE", "/v1/cp/names/a", "").await.status, 200);
        assert!(nodes.machine(low).has_logged("has no room for more data"));

        make_room(&nodes, low);
        sleep(NOTICED_AFTER).await;
        assert_eq!(register(&nodes, leader, "b").await.status, 201);
    });
}

#[test]
fn s4_a_leader_with_a_full_disk_hands_over_and_rejects_nothing() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [full, other, _] = nodes.roles().await;
        nodes.machine(full).fill_disk(0);
        for at in 0..100 {
            let response = nodes
                .retry_until_known(other, "PUT", &format!("/v1/cp/names/{at}"), r#"{"owner":"o"}"#)
                .await;
            assert!(response.status < 300, "{response:?}");
            sleep(Duration::from_millis(100)).await;
        }
        assert_ne!(nodes.leader(), Some(full));
        assert_eq!(register(&nodes, full, "forwarded").await.status, 201);
        assert!(nodes.call(full, "GET", "/readyz?mode=cp", "").await.body.contains("is full"));

        make_room(&nodes, full);
        nodes.wait_ready(full).await;
        assert_eq!(nodes.call(full, "GET", "/v1/cp/names/99", "").await.status, 200);
    });
}

#[test]
fn s4_a_disk_that_is_too_small_for_the_table_stops_one_node_until_the_table_has_shrunk() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, small, other] = nodes.roles().await;
        nodes.machine(small).change_disk(|disk| disk.size = Some(64 * MIB));
        for id in [leader, other] {
            nodes.machine(id).change_disk(|disk| disk.size = Some(280 * MIB));
        }
        for batch in 0..32 {
            assert_eq!(write_batch(&nodes, leader, batch, 'a').await.status, 200);
        }
        until("it has stopped", async || nodes.status(small).await["disk"]["full"] == true).await;

        for batch in 0..32 {
            assert_eq!(delete_batch(&nodes, leader, batch).await.status, 200);
        }
        // The leader sends a snapshot once it has purged what the node lacks.
        for fill in ('a'..='z').chain('A'..='Z').chain('0'..='3') {
            assert_eq!(write_batch(&nodes, leader, 0, fill).await.status, 200);
        }
        nodes.wait_ready(small).await;
    });
}

#[test]
fn s5_a_node_starts_ap_on_a_full_disk_and_cp_when_there_is_room() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        assert_eq!(
            nodes.call(1, "PUT", "/v1/ap/names/a?w=3", r#"{"owner":"o"}"#).await.status,
            201
        );
        nodes.kill(3);
        nodes.machine(3).fill_disk(0);
        nodes.start(3);
        assert_eq!(nodes.retry_until_known(3, "GET", "/v1/ap/names/a", "").await.status, 200);
        assert_not_applied(&register(&nodes, 3, "b").await, 503);
        let status = nodes.status(3).await;
        assert!(
            status["disk"]["full"] == true && status["nodes"].as_array().unwrap().len() == 3,
            "{status}"
        );

        make_room(&nodes, 3);
        nodes.wait_ready(3).await;
        assert_eq!(register(&nodes, 3, "b").await.status, 201);
    });
}

#[test]
fn s5_a_node_that_is_restarted_on_a_full_disk_does_not_look_healthy() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, full, _] = nodes.roles().await;
        let is_stalled = async || {
            nodes.status(leader).await["nodes"][full as usize - 1]["disk_stalled_ms"].is_u64()
        };
        nodes.machine(full).fill_disk(0);
        sleep(Duration::from_secs(8)).await;
        nodes.kill(full);
        nodes.start(full);
        sleep(Duration::from_secs(8)).await;
        assert!(is_stalled().await);

        make_room(&nodes, full);
        until("it looks healthy", async || !is_stalled().await).await;
    });
}

#[test]
fn c15_a_leader_whose_disk_hangs_resigns_although_a_follower_needs_that_disk() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, lagging, other] = nodes.roles().await;
        nodes.kill(lagging);
        // Write more than fits in the in-memory log cache.
        for batch in 0..12 {
            assert_eq!(write_batch(&nodes, leader, batch, 'a').await.status, 200);
        }
        nodes.machine(leader).change_disk(|disk| disk.hangs = true);
        nodes.start(lagging);
        let began = Instant::now();
        assert!(
            nodes
                .retry_until_known(
                    other,
                    "PUT",
                    "/v1/cp/names/a?timeout_ms=1000",
                    r#"{"owner":"o"}"#
                )
                .await
                .status
                < 300
        );
        assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    });
}

#[test]
fn c17_writes_that_cannot_be_committed_are_rejected_when_the_backlog_is_full() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, followers @ ..] = nodes.roles::<3>().await;
        let set_hanging =
            |hangs| followers.map(|id| nodes.machine(id).change_disk(|disk| disk.hangs = hangs));
        set_hanging(true);
        // One server passes on only two large batches of a client at a time (protocol M7).
        let writes = (0..8).map(|batch| write_batch(&nodes, batch as NodeId % 3 + 1, batch, 'a'));
        let responses = join_all(writes).await;
        let unknown = responses.iter().filter(|response| response.status == 504).count();
        assert_eq!(unknown, 1, "one batch fills the backlog's part for large commands");
        // The request that timed out still counts towards the backlog.
        assert_not_applied(&write_batch(&nodes, leader, 8, 'a').await, 429);

        set_hanging(false);
        until("writes succeed again", async || register(&nodes, leader, "a").await.status < 300)
            .await;
        assert_eq!(nodes.status(leader).await["cp"]["names"], 32 * unknown + 1);
    });
}

#[test]
fn a_leader_stops_cleanly_while_its_writes_wait_for_hanging_disks() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, ..] = nodes.roles::<3>().await;
        (1..=3).for_each(|id| nodes.machine(id).change_disk(|disk| disk.hangs = true));
        let pending = join_all(["a", "b"].map(|name| register(&nodes, leader, name))).await;
        assert!(pending.iter().all(|response| response.status == 504), "{pending:?}");
        sleep(Duration::from_secs(6)).await;

        nodes.nodes[&leader].terminate().await;
        assert_eq!(nodes.machine(leader).exit_message(), "terminated");
    });
}

/// At startup, a node copies its log before checking it. The disk budget has no room to keep that
/// copy.
#[test]
fn s4_the_copy_of_the_log_does_not_return_after_a_power_failure() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        for _ in 0..8 {
            nodes.machine(3).fail_power();
            assert!(nodes.machine(3).copy_disk().read("/data/raft/db.before".as_ref()).is_err());
            nodes.start(3);
            nodes.wait_ready(3).await;
        }
    });
}

/// A new leader sends no commit index until a quorum has an entry of its own term.
#[test]
fn a_follower_that_a_new_leader_needs_catches_up_with_bounded_memory() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, lagging, other] = nodes.roles().await;
        nodes.kill(lagging);
        for fill in 'a'..='t' {
            assert_eq!(write_batch(&nodes, leader, 0, fill).await.status, 200);
        }
        nodes.kill(leader);
        nodes.machine(lagging).change_disk(|disk| disk.sync_delay_ms = 5);
        nodes.start(lagging);

        let watching = async {
            while nodes.nodes[&lagging].insight().is_none_or(|insight| insight.log_bytes <= 8 << 20)
            {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = watching => panic!("the follower has more than 8 MiB of its log in memory"),
            () = nodes.wait_ready(other) => {}
        }
    });
}

/// After a power failure nothing closes the connection on which the leader waits for the response.
#[test]
fn a_follower_that_loses_power_while_it_installs_a_snapshot_soon_gets_another() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, |config| {
            config.thresholds = Some(Thresholds {
                snapshot_every: 50_000,
                log_kept: 0,
                log_bytes: 2_000,
                cache_bytes: 1 << 20,
                wal_bytes: 4_096,
                kept_operations: 100,
                page_bytes: 10_000,
            });
        });
        nodes.start_and_wait().await;
        let [leader, follower, _] = nodes.roles().await;
        for syncs in 0..25 {
            nodes.kill(follower);
            for name in 0..30 {
                assert_eq!(
                    register(&nodes, leader, &format!("name-{syncs}-{name}")).await.status,
                    201
                );
            }
            assert_eq!(nodes.call(leader, "POST", "/v1/cluster/snapshot", "").await.status, 200);
            sleep(Duration::from_secs(3)).await;
            nodes.start(follower);
            nodes.machine(follower).block_syncs_after(syncs).await;
            nodes.machine(follower).fail_power();

            nodes.start(follower);
            let ready = timeout(Duration::from_secs(10), nodes.wait_ready(follower)).await;
            assert!(ready.is_ok(), "after a power failure before sync {syncs}");
        }
        assert!(nodes.coverage().snapshots_sent >= 20, "{:?}", nodes.coverage());
    });
}

#[test]
fn a_follower_that_loses_power_while_it_appends_entries_catches_up_immediately() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let leader = nodes.leader_known_to(1).await;
        let follower = leader % 3 + 1;
        let register = async |name| {
            nodes.call(leader, "PUT", &format!("/v1/cp/names/{name}"), r#"{"owner":"o"}"#).await
        };
        let (is_blocked, _) =
            tokio::join!(nodes.machine(follower).block_syncs_after(0), register("before"));
        assert!(is_blocked);
        sleep(Duration::from_millis(50)).await;
        nodes.machine(follower).fail_power();
        assert_eq!(register("after").await.status, 201);

        let began = Instant::now();
        nodes.start(follower);
        nodes.wait_ready(follower).await;
        assert!(began.elapsed() < Duration::from_secs(2), "it took {:?}", began.elapsed());
    });
}

#[test]
fn s5_a_snapshot_waits_if_the_disk_fills_up_after_it_has_begun() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let snapshot = async || nodes.call(1, "POST", "/v1/cluster/snapshot", "").await.status;
        assert_eq!(write_batch(&nodes, 1, 0, 'a').await.status, 200);

        // The hanging disk holds the snapshot between its check for room and its first write.
        nodes.machine(1).change_disk(|disk| disk.hangs = true);
        assert_eq!(snapshot().await, 504);
        nodes.machine(1).fill_disk(0);
        nodes.machine(1).change_disk(|disk| disk.hangs = false);
        sleep(NOTICED_AFTER).await;
        assert!(nodes.machine(1).is_alive(), "{}", nodes.machine(1).exit_message());
        assert!(nodes.status(1).await["cp"]["snapshot"].is_null());

        make_room(&nodes, 1);
        sleep(NOTICED_AFTER).await;
        assert_eq!(snapshot().await, 200);
    });
}

#[test]
fn s4_a_table_stops_growing_while_its_disk_still_has_room_for_two_snapshots() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, |_| {});
        nodes.machine(1).change_disk(|disk| disk.size = Some(100 * MIB));
        nodes.start_and_wait().await;
        sleep(NOTICED_AFTER).await;
        let limit = nodes.status(1).await["disk"]["table_limit_bytes"].as_u64().unwrap();
        let batches_max = (limit / (MIB / 2)) as usize + 1;
        for batch in 0..batches_max {
            let status = write_batch(&nodes, 1, batch, 'a').await.status;
            assert!(status == 200 || batch > batches_max / 2, "batch {batch}: {status}");
        }
        assert_not_applied(&write_batch(&nodes, 1, batches_max, 'a').await, 507);

        assert_eq!(nodes.call(1, "POST", "/v1/cluster/snapshot", "").await.status, 200);
        assert_eq!(delete_batch(&nodes, 1, 0).await.status, 200);
    });
}
