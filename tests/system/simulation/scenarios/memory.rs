//! The memory budget: full tables, and watch histories that are trimmed by age.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::NodeId;
use quorate_server::internals::env::Thresholds;
use tokio::time::sleep;

use super::nodes::{HttpResponse, Nodes, until};
use super::simulated;

async fn register(
    nodes: &Nodes,
    id: NodeId,
    mode: &str,
    name: &str,
    meta_len: usize,
) -> HttpResponse {
    let body = format!(r#"{{"owner":"o","meta":{{"x":"{}"}}}}"#, "x".repeat(meta_len));
    nodes.retry_until_known(id, "PUT", &format!("/v1/{mode}/names/{name}"), &body).await
}

/// Registers names with large metadata until the node rejects one. Returns how many it accepted.
async fn fill(nodes: &Nodes, id: NodeId, mode: &str, prefix: &str) -> usize {
    for at in 0..500 {
        let response = register(nodes, id, mode, &format!("{prefix}{at}"), 16_000).await;
        if response.status != 201 {
            assert_full(&response);
            return at;
        }
    }
    panic!("{mode} has taken more than its share");
}

#[track_caller]
fn assert_full(response: &HttpResponse) {
    let problem = response.json();
    let found = (response.status, problem["code"].as_str(), problem["outcome"].as_str());
    assert_eq!(found, (507, Some("registry_full"), Some("not_applied")), "{response:?}");
}

/// Creates a lease and joins members of 16 KB each. Returns the first unsuccessful response.
async fn join_under_lease(
    nodes: &Nodes,
    id: NodeId,
    mode: &str,
    ttl_ms: u64,
    count: usize,
) -> Option<HttpResponse> {
    let created = nodes
        .retry_until_known(
            id,
            "POST",
            &format!("/v1/{mode}/leases"),
            &format!(r#"{{"ttl_ms":{ttl_ms}}}"#),
        )
        .await;
    assert_eq!(created.status, 201, "{created:?}");
    let body = format!(
        r#"{{"lease":{},"meta":{{"x":"{}"}}}}"#,
        created.json()["lease"],
        "x".repeat(16_000)
    );
    for at in 0..count {
        let response = nodes
            .retry_until_known(id, "PUT", &format!("/v1/{mode}/groups/at-{id}/members/{at}"), &body)
            .await;
        if response.status >= 300 {
            return Some(response);
        }
    }
    None
}

async fn assert_leases_fit(nodes: &Nodes, id: NodeId, mode: &str) {
    let failure = join_under_lease(nodes, id, mode, 600_000, 10).await;
    assert!(failure.is_none(), "{failure:?}");
}

async fn used(nodes: &Nodes, id: NodeId, share: &str) -> u64 {
    nodes.call(id, "GET", "/v1/cluster", "").await.json()["memory"][share]["used_bytes"]
        .as_u64()
        .unwrap()
}

#[test]
fn m2_a_full_table_rejects_only_growth_and_the_smallest_member_sets_the_limit() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, |config| {
            config.memory =
                if config.name.as_deref() == Some("node-3") { 192 << 20 } else { config.memory };
        });
        nodes.start_and_wait().await;
        sleep(Duration::from_secs(1)).await;
        for mode in ["cp", "ap"] {
            let call = async |method, path: &str, body| {
                nodes.retry_until_known(1, method, &format!("/v1/{mode}/{path}"), body).await
            };
            let lease = r#"{"lease":"l","ttl_ms":600000}"#;
            assert_eq!(call("POST", "leases", lease).await.status, 201);
            assert_eq!(register(&nodes, 1, mode, "short", 10).await.status, 201);
            assert!(fill(&nodes, 1, mode, "n").await > 200);

            assert_full(&register(&nodes, 1, mode, "short", 11).await);
            assert_leases_fit(&nodes, 1, mode).await;
            assert_full(&call("PUT", "groups/g/members/m", "{}").await);
            let batch = concat!(
                r#"{"commands":[{"unregister":{"name":"n0"}},"#,
                r#"{"register":{"name":"b","owner":"o"}}]}"#,
            );
            assert_full(&call("POST", "batch", batch).await);

            assert_eq!(call("GET", "names/n0", "").await.status, 200);
            assert_eq!(register(&nodes, 1, mode, "short", 9).await.status, 200);
            assert_eq!(call("POST", "leases", lease).await.status, 200);
            assert_eq!(call("POST", "leases/l/keepalive", "").await.status, 200);
            for name in ["names/n0", "names/n1"] {
                assert_eq!(call("DELETE", name, "").await.status, 200);
            }
            assert_eq!(register(&nodes, 1, mode, "again", 10).await.status, 201);
        }

        // A voter that is down has to hold all data when it returns.
        nodes.kill(3);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(nodes.status(1).await["memory"]["ap_table"]["limit_bytes"], 8 << 20);
    });
}

#[test]
fn m3_merging_two_full_sides_of_a_partition_loses_nothing() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 2, |config| config.memory = 192 << 20);
        nodes.start_and_wait().await;
        nodes.isolate(1);
        let count = fill(&nodes, 1, "ap", "left").await + fill(&nodes, 2, "ap", "right").await;
        nodes.heal();
        for id in [1, 2] {
            let names = async || {
                nodes.call(id, "GET", "/v1/cluster", "").await.json()["ap"]["names"].clone()
            };
            until("it has both sides", async || names().await == count).await;
            assert_full(&register(&nodes, id, "ap", "more", 0).await);
            assert_leases_fit(&nodes, id, "ap").await;
        }
    });
}

#[test]
fn m2_without_credentials_leases_get_the_whole_table_and_hidden_ones_make_way() {
    simulated(async |simulation, test| {
        const TABLE_BYTES: usize = 1 << 20;
        let nodes = Nodes::new(&simulation, &test, 3).await;
        nodes.nodes.values().for_each(|node| node.limit_tables(TABLE_BYTES));
        for mode in ["cp", "ap"] {
            assert_full(&join_under_lease(&nodes, 3, mode, 10_000, 100).await.unwrap());
            sleep(Duration::from_secs(1)).await;
            let percent =
                used(&nodes, 1, &format!("{mode}_table")).await * 100 / TABLE_BYTES as u64;
            assert!((97..=100).contains(&percent), "{mode}: {percent}");
        }

        // The entries cannot be collected while node 3 may still be renewing their lease.
        nodes.kill(3);
        sleep(Duration::from_secs(15)).await;
        let usage = nodes.call(1, "GET", "/v1/usage", "").await.json();
        assert!(usage["ap"]["garbage_bytes"].as_u64() > Some(1_000_000), "{usage}");
        assert_leases_fit(&nodes, 1, "ap").await;
    });
}

#[test]
fn m2_a_full_table_accepts_every_overwrite_and_frees_the_replaced_metadata() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        // The table is above its limit, as after a large last batch.
        nodes.nodes[&1].limit_tables(3 << 20);
        let count = fill(&nodes, 1, "ap", "n").await;
        nodes.nodes[&1].limit_tables(2 << 20);
        let used_before = used(&nodes, 1, "ap_table").await;

        let same_size = format!(r#"{{"owner":"o","meta":{{"x":"{}"}}}}"#, "y".repeat(16_000));
        for at in 0..count {
            let response =
                nodes.retry_until_known(1, "PUT", &format!("/v1/ap/names/n{at}"), &same_size).await;
            assert_eq!(response.status, 200, "overwrite {at} of {count}");
        }
        assert_eq!(used(&nodes, 1, "ap_table").await, used_before);
        assert_eq!(nodes.call(1, "GET", "/v1/usage", "").await.json()["ap"]["garbage_bytes"], 0);

        assert_eq!(register(&nodes, 1, "ap", "n0", 0).await.status, 200);
        assert!(used(&nodes, 1, "ap_table").await <= used_before - 16_000);
        assert_leases_fit(&nodes, 1, "ap").await;
    });
}

#[test]
fn m1_conflict_records_keep_to_their_own_share() {
    simulated(async |simulation, test| {
        const BATCHES: usize = 4;
        const BATCH_LEN: usize = 750;
        let nodes = Nodes::unstarted(&simulation, &test, 2, |config| config.memory = 192 << 20);
        nodes.start_and_wait().await;
        let send_all = async |id, command: &dyn Fn(usize) -> String| {
            for batch in 0..BATCHES {
                let commands =
                    Vec::from_iter((batch * BATCH_LEN..).take(BATCH_LEN).map(command)).join(",");
                let response = nodes
                    .call(id, "POST", "/v1/ap/batch", &format!(r#"{{"commands":[{commands}]}}"#))
                    .await;
                assert_eq!(response.status, 200, "{response:?}");
            }
        };
        nodes.isolate(1);
        for id in [1, 2] {
            send_all(id, &|at| format!(r#"{{"register":{{"name":"{at}","owner":"{id:0200}"}}}}"#))
                .await;
        }
        nodes.heal();
        sleep(Duration::from_secs(10)).await;
        send_all(1, &|at| format!(r#"{{"unregister":{{"name":"{at}"}}}}"#)).await;
        sleep(Duration::from_secs(2)).await;

        for id in [1, 2] {
            assert_eq!(used(&nodes, id, "ap_table").await, 0);
            assert!((2_000_000..=2 << 20).contains(&used(&nodes, id, "ap_conflicts").await));
        }
        let oldest = async |id| nodes.call(id, "GET", "/v1/ap/conflicts?limit=1", "").await.body;
        assert_eq!(oldest(1).await, oldest(2).await);
    });
}

#[test]
fn m1_each_history_keeps_to_its_share() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, |config| config.memory = 192 << 20);
        nodes.start_and_wait().await;
        // `ap` records events only after the first watch.
        drop(nodes.open(1, "/v1/ap/watch", &[]).await);
        for mode in ["cp", "ap"] {
            for at in 0..150 {
                assert_eq!(register(&nodes, 1, mode, &format!("n{at}"), 16_000).await.status, 201);
            }
        }

        for history in ["cp_events", "ap_events", "ap_log"] {
            assert!((2_000_000..=2 << 20).contains(&used(&nodes, 1, history).await), "{history}");
        }
        assert!(used(&nodes, 1, "cp_log").await <= 2 << 20);
    });
}

#[test]
fn m1_history_expires_after_two_minutes_and_a_watch_of_an_unchanged_name_needs_none() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        // `ap` records events only after the first watch.
        drop(nodes.open(1, "/v1/ap/watch", &[]).await);
        for mode in ["cp", "ap"] {
            for at in 0..150 {
                assert_eq!(register(&nodes, 1, mode, &format!("n{at}"), 16_000).await.status, 201);
            }
        }
        let histories = ["cp_events", "ap_events", "ap_log"];
        let status_of =
            async |query| nodes.open(1, &format!("/v1/cp/watch?{query}"), &[]).await.status();
        sleep(Duration::from_secs(100)).await;
        for history in histories {
            assert!(used(&nodes, 1, history).await > 2_400_000, "{history}");
        }
        assert_eq!(status_of("after=1").await, 200);

        sleep(Duration::from_secs(25)).await;
        for history in histories {
            assert!((1_000_000..=1 << 20).contains(&used(&nodes, 1, history).await), "{history}");
        }
        assert_eq!(status_of("after=1").await, 410);
        assert_eq!(status_of("after=1&name=n0").await, 200);
        assert_eq!(status_of("after=1&name=n1").await, 410, "its registration is gone");
    });
}

/// A fast writer fills a small disk within the usual time between two snapshots.
#[test]
fn a_log_that_is_too_long_does_not_wait_for_the_next_usual_snapshot() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, |config| {
            config.thresholds = Some(Thresholds {
                snapshot_every: 50_000,
                log_kept: 20_000,
                log_bytes: 100_000,
                cache_bytes: 1 << 20,
                wal_bytes: 1 << 20,
                kept_operations: 100,
                page_bytes: 10_000,
            });
        });
        nodes.start_and_wait().await;
        let mut snapshots = BTreeSet::new();
        // The log is measured in mebibytes.
        for at in 0..400 {
            assert!(register(&nodes, 1, "cp", "n", 16_000 - at).await.status < 300);
            snapshots.extend(
                nodes.call(1, "GET", "/v1/cluster", "").await.json()["cp"]["snapshot"].as_u64(),
            );
            sleep(Duration::from_millis(10)).await;
        }
        assert!(snapshots.len() >= 3, "{snapshots:?}");
    });
}
