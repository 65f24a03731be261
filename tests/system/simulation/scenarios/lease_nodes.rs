//! Leases on nodes that are paused or stopped, and the events that their expiry produces.

use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::nodes::{EventStream, Nodes, SOON, until};
use super::simulated;

const TTL: Duration = Duration::from_secs(4);

/// Creates a lease and binds these names to it.
async fn lease(nodes: &Nodes, id: NodeId, mode: &str, ttl: Duration, names: &[&str]) -> String {
    let body = format!(r#"{{"ttl_ms":{}}}"#, ttl.as_millis());
    let made = nodes.call(id, "POST", &format!("/v1/{mode}/leases"), &body).await;
    assert_eq!(made.status, 201, "{made:?}");
    let lease = made.json()["lease"].as_str().unwrap().to_owned();
    for name in names {
        let body = format!(r#"{{"owner":"o","lease":"{lease}"}}"#);
        let granted = nodes.call(id, "PUT", &format!("/v1/{mode}/names/{name}"), &body).await;
        assert_eq!(granted.status, 201, "{granted:?}");
    }
    lease
}

#[test]
fn c4_a_leader_that_was_deposed_while_paused_expires_no_lease_when_it_resumes() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let old = nodes.leader_known_to(1).await;
        let lease = lease(&nodes, old, "cp", TTL, &["x"]).await;
        let through = old % 3 + 1;
        let keep_alive_for = async |time: Duration| {
            let began = Instant::now();
            while began.elapsed() < time {
                let kept = nodes
                    .retry_until_known(
                        through,
                        "POST",
                        &format!("/v1/cp/leases/{lease}/keepalive"),
                        "",
                    )
                    .await;
                assert_eq!(kept.status, 200, "{kept:?}");
                sleep(Duration::from_millis(50)).await;
            }
        };
        nodes.machine(old).set_paused(true);
        keep_alive_for(2 * TTL).await;
        assert_ne!(nodes.leader_known_to(through).await, old);
        // When the old leader resumes, all its timers are long overdue.
        nodes.machine(old).set_paused(false);
        keep_alive_for(TTL).await;
        // The old leader has noticed the new one, and is a follower again.
        let found = nodes.call(old, "GET", "/v1/cp/names/x", "").await;
        assert_eq!((found.status, found.json()["lease"].as_str()), (200, Some(&*lease)));
        assert_ne!(nodes.leader_known_to(old).await, old);
    });
}

#[test]
fn a_lease_outlives_a_node_that_stops_if_it_is_kept_alive_elsewhere() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let left = lease(&nodes, 1, "ap", TTL, &["left"]).await;
        let kept = lease(&nodes, 1, "ap", TTL, &["x"]).await;
        let shown_by = async |name: &str| {
            let mut count = 0;
            for id in [2, 3] {
                let response = nodes.call(id, "GET", &format!("/v1/ap/names/{name}"), "").await;
                assert!(matches!(response.status, 200 | 404), "{response:?}");
                count += usize::from(response.status == 200);
            }
            count
        };
        until("both names have arrived", async || {
            shown_by("x").await + shown_by("left").await == 4
        })
        .await;
        let keep = format!("/v1/ap/leases/{kept}/keepalive");
        assert_eq!(nodes.call(1, "POST", &keep, "").await.status, 200);
        let moving = async {
            // Send keep-alives only after node 1 has stopped, so that it has the timer until then.
            nodes.nodes[&1].terminate().await;
            for round in 0..8 {
                sleep(TTL / 4).await;
                let response = nodes.retry_until_known(2 + round % 2, "POST", &keep, "").await;
                assert_eq!(response.status, 200, "{response:?}");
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
        assert_eq!(nodes.machine(1).exit_message(), "terminated");
        // The lease without keep-alives has expired.
        assert_eq!(shown_by("left").await, 0);
        let gone = nodes.retry_until_known(2, "GET", &format!("/v1/ap/leases/{left}"), "").await;
        assert!(matches!(gone.status, 404 | 410), "{gone:?}");
    });
}

/// Follows "An election" in `docs/reference/http-api.md`, on a cluster that nobody has watched yet.
#[test]
fn the_election_of_the_docs_works_in_both_modes() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        for mode in ["ap", "cp"] {
            let first = lease(&nodes, 1, mode, Duration::from_secs(600), &["scheduler"]).await;
            let name = format!("/v1/{mode}/names/scheduler");
            let token = nodes.retry_until_known(1, "GET", &name, "").await.json()["token"]
                .as_str()
                .unwrap()
                .to_owned();
            let keep = format!("/v1/{mode}/leases/{first}/keepalive?token={token}");
            assert_eq!(nodes.retry_until_known(1, "POST", &keep, "").await.status, 200);
            until("the name has arrived", async || {
                nodes.retry_until_known(2, "GET", &name, "").await.status == 200
            })
            .await;

            let second = lease(&nodes, 2, mode, Duration::from_secs(600), &[]).await;
            let register = async || {
                nodes
                    .retry_until_known(
                        2,
                        "PUT",
                        &name,
                        &format!(r#"{{"owner":"p","lease":"{second}"}}"#),
                    )
                    .await
            };
            let rejected = register().await;
            assert_eq!(rejected.status, 409, "{rejected:?}");
            let revision = rejected.json()["current"]["revision"].as_str().unwrap().to_owned();
            let watch = format!("/v1/{mode}/watch?name=scheduler&after={revision}");
            let mut early = nodes.open(2, &watch, &[]).await;
            assert_eq!(early.status(), 200, "{mode}: {}", early.head);
            assert_eq!(nodes.retry_until_known(1, "DELETE", &name, "").await.status, 200);
            assert_eq!(nodes.retry_until_known(1, "POST", &keep, "").await.status, 412);
            wait_for_end(&mut early).await;

            // A watch that starts after the name was deleted must not wait forever.
            let mut late = nodes.open(2, &watch, &[]).await;
            if late.status() != 410 {
                wait_for_end(&mut late).await;
            }
            assert!(matches!(register().await.status, 200 | 201), "{mode}");
        }
    });
}

async fn wait_for_end(stream: &mut EventStream) {
    let ended = async {
        while !stream
            .next()
            .await
            .expect("the stream stays open")
            .data
            .contains(r#""kind":"ended""#)
        {}
    };
    timeout(SOON, ended).await.expect("the name ends");
}

#[test]
fn c1_all_entries_of_a_lease_are_deleted_in_one_revision_on_every_watch() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let lease = lease(&nodes, 1, "cp", Duration::from_secs(3), &["n1", "n2", "n3"]).await;
        for at in 1..=3 {
            let body = format!("{{\"lease\":\"{lease}\"}}");
            let joined = nodes
                .retry_until_known(at, "PUT", &format!("/v1/cp/groups/g/members/m{at}"), &body)
                .await;
            assert_eq!(joined.status, 201, "{joined:?}");
        }
        let mut messages = Vec::new();
        for at in 1..=3 {
            let mut stream = nodes.open(at, "/v1/cp/watch?after=0", &[]).await;
            assert_eq!(stream.status(), 200, "{}", stream.head);
            let mut granted = 0;
            let mut ended = Vec::new();
            while ended.is_empty() {
                let event =
                    timeout(SOON, stream.next()).await.unwrap().expect("the stream stays open");
                if event.event != "change" {
                    continue;
                }
                let data: serde_json::Value = serde_json::from_str(&event.data).unwrap();
                let changes = data["changes"].as_array().unwrap();
                let kinds = changes
                    .iter()
                    .map(|change| change["kind"].as_str().unwrap().to_owned())
                    .collect::<Vec<_>>();
                match kinds.iter().all(|kind| matches!(&**kind, "registered" | "joined")) {
                    true => granted += kinds.len(),
                    false => ended = kinds,
                }
                messages.push((granted, ended.clone(), data["revision"].clone()));
            }
            assert_eq!(granted, 6, "{messages:?}");
            ended.sort();
            assert_eq!(
                ended,
                ["ended", "ended", "ended", "lease_expired", "left", "left", "left"],
                "{messages:?}"
            );
        }
        let last = messages
            .iter()
            .filter(|(_, ended, _)| !ended.is_empty())
            .map(|(_, _, revision)| revision);
        let last = last.collect::<Vec<_>>();
        assert!(last.len() == 3 && last.iter().all(|revision| *revision == last[0]), "{last:?}");
    });
}
