//! Leases on nodes that are paused or stopped.

use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, until};
use super::simulated;

const TTL: Duration = Duration::from_secs(4);

/// Creates a lease and binds a name to it.
async fn lease(nodes: &Nodes, id: NodeId, mode: &str, name: &str) -> String {
    let body = format!(r#"{{"ttl_ms":{}}}"#, TTL.as_millis());
    let made = nodes.call(id, "POST", &format!("/v1/{mode}/leases"), &body).await;
    assert_eq!(made.status, 201, "{made:?}");
    let lease = made.json()["lease"].as_str().unwrap().to_owned();
    let body = format!(r#"{{"owner":"o","lease":"{lease}"}}"#);
    let granted = nodes.call(id, "PUT", &format!("/v1/{mode}/names/{name}"), &body).await;
    assert_eq!(granted.status, 201, "{granted:?}");
    lease
}

#[test]
fn c4_a_leader_that_slept_while_it_was_deposed_ends_no_lease_when_it_wakes() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let old = nodes.leader_known_to(1).await;
        let (lease, through) = (lease(&nodes, old, "cp", "x").await, old % 3 + 1);
        let keep_alive_for = async |time: Duration| {
            let began = Instant::now();
            while began.elapsed() < time {
                let kept = nodes.surely(through, "POST", &format!("/v1/cp/leases/{lease}/keepalive"), "").await;
                assert_eq!(kept.status, 200, "{kept:?}");
                sleep(Duration::from_millis(50)).await;
            }
        };
        nodes.machine(old).set_paused(true);
        keep_alive_for(2 * TTL).await;
        assert_ne!(nodes.leader_known_to(through).await, old);
        // When it wakes up, all its timers are long overdue.
        nodes.machine(old).set_paused(false);
        keep_alive_for(TTL).await;
        // It has noticed the new leader, and is a follower again.
        let found = nodes.call(old, "GET", "/v1/cp/names/x", "").await;
        assert_eq!((found.status, found.json()["lease"].as_str()), (200, Some(&*lease)));
        assert_ne!(nodes.leader_known_to(old).await, old);
    });
}

#[test]
fn a_lease_outlives_a_node_that_stops_if_it_is_kept_alive_elsewhere() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let (left, kept) = (lease(&nodes, 1, "ap", "left").await, lease(&nodes, 1, "ap", "x").await);
        let shown_by = async |name: &str| {
            let mut count = 0;
            for id in [2, 3] {
                let answer = nodes.call(id, "GET", &format!("/v1/ap/names/{name}"), "").await;
                assert!(matches!(answer.status, 200 | 404), "{answer:?}");
                count += usize::from(answer.status == 200);
            }
            count
        };
        until("both names have arrived", async || shown_by("x").await + shown_by("left").await == 4).await;
        let keep = format!("/v1/ap/leases/{kept}/keepalive");
        assert_eq!(nodes.call(1, "POST", &keep, "").await.status, 200);
        let moving = async {
            // Only after the node is gone. Until then it has the timer.
            nodes.nodes[&1].terminate().await;
            for round in 0..8 {
                sleep(TTL / 4).await;
                let answer = nodes.surely(2 + round % 2, "POST", &keep, "").await;
                assert_eq!(answer.status, 200, "{answer:?}");
            }
        };
        let looking = async {
            loop {
                assert_eq!(shown_by("x").await, 2, "the name is hidden");
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            () = moving => {}
            () = looking => {}
        }
        assert_eq!(nodes.machine(1).last_words(), "terminated");
        // The lease without keep-alives has run out.
        assert_eq!(shown_by("left").await, 0);
        let gone = nodes.surely(2, "GET", &format!("/v1/ap/leases/{left}"), "").await;
        assert!(matches!(gone.status, 404 | 410), "{gone:?}");
    });
}
