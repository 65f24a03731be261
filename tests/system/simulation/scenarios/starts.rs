//! A node that starts slowly must not serve too early, and must report why it is waiting.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, until};
use super::simulated;
use crate::machines::{Process, Simulation};

const HANGS: &str = "check whether that disk hangs";
const UNSURE_FOR: Duration = Duration::from_secs(10);

/// Starts a lone node for the second time, and waits until it logs that this file hangs.
async fn with_hanging_file(simulation: &Simulation, test: &Process, name: &'static str) -> Nodes {
    let nodes = Nodes::new(simulation, test, 1).await;
    nodes.kill(1);
    nodes.machine(1).change_disk(|disk| disk.hanging_file = Some(name));
    nodes.start(1);
    until("its log says so", async || nodes.machine(1).has_logged(HANGS)).await;
    nodes
}

#[test]
fn a_node_logs_that_its_disk_hangs_while_it_records_its_incarnation() {
    simulated(async |simulation, test| {
        with_hanging_file(&simulation, &test, "starts").await.wait_unready(1, HANGS).await;
    });
}

#[test]
fn a_node_with_a_slow_start_is_unsure_for_ten_seconds_after_it_begins_to_serve() {
    simulated(async |simulation, test| {
        // `cp` does not start without this file. `ap` does.
        let nodes = with_hanging_file(&simulation, &test, "cp.owner").await;
        // Delay the start for longer than the period in which a new process is unsure.
        sleep(UNSURE_FOR).await;
        let released = Instant::now();
        nodes.machine(1).change_disk(|disk| disk.hanging_file = None);
        until("it answers", async || {
            nodes.call(1, "GET", "/v1/ap/groups/web/http_sd", "").await.status == 200
        })
        .await;
        assert!(released.elapsed() >= UNSURE_FOR, "an empty list after {:?}", released.elapsed());
    });
}

#[test]
fn a_joining_node_serves_ap_only_once_it_is_admitted_and_has_the_whole_state() {
    simulated(async |simulation, test| {
        const BEFORE: &str = "/v1/ap/names/before";
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        assert_eq!(
            nodes.call(1, "PUT", &format!("{BEFORE}?w=3"), r#"{"owner":"a"}"#).await.status,
            201
        );
        // Without a quorum, the new node cannot be admitted.
        nodes.kill(2);
        nodes.kill(3);
        let four = nodes.join();
        until("it lives", async || nodes.try_request(four, "GET", "/livez", "").await.is_some())
            .await;
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(4) {
            for (method, path, body) in [
                ("GET", "/readyz?mode=ap", ""),
                ("GET", BEFORE, ""),
                ("PUT", "/v1/ap/names/other", r#"{"owner":"a"}"#),
                ("POST", "/v1/ap/leases", r#"{"ttl_ms":5000}"#),
            ] {
                let response = nodes.call(four, method, path, body).await;
                assert_eq!(
                    (response.status, response.json()["code"].as_str()),
                    (503, Some("starting")),
                    "{method} {path}"
                );
            }
            sleep(Duration::from_millis(100)).await;
        }
        nodes.start(2);
        nodes.start(3);
        let first = nodes.retry_until_known(four, "GET", BEFORE, "").await;
        assert_eq!(first.status, 200, "its first response: {first:?}");
    });
}
