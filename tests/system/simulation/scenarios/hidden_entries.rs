//! `ap` leases whose node is unreachable, and reads from more nodes than the cluster has.

use std::time::Duration;

use tokio::time::sleep;

use super::nodes::{Nodes, until};
use super::simulated;

#[test]
fn a_hidden_lease_is_rejected_and_reusing_its_id_creates_an_empty_lease() {
    simulated(async |simulation, test| {
        const BOUND: &str = r#"{"owner":"o","lease":"l"}"#;
        let nodes = Nodes::new(&simulation, &test, 3).await;
        assert_eq!(
            nodes.call(1, "POST", "/v1/ap/leases", r#"{"ttl_ms":5000,"lease":"l"}"#).await.status,
            201
        );
        assert_eq!(nodes.call(1, "PUT", "/v1/ap/names/x?w=3", BOUND).await.status, 201);
        nodes.isolate(1);
        let ask = async |method, path, body| nodes.call(2, method, path, body).await;
        until("the name is hidden", async || ask("GET", "/v1/ap/names/x", "").await.status == 404)
            .await;
        assert_eq!(ask("GET", "/v1/ap/names/x?include=hidden", "").await.status, 200);
        let calls = [
            ("POST", "/v1/ap/leases/l/keepalive", ""),
            ("GET", "/v1/ap/leases/l", ""),
            ("PUT", "/v1/ap/names/y", BOUND),
        ];
        for (method, path, body) in calls {
            let rejected = ask(method, path, body).await;
            assert_eq!(
                (rejected.status, rejected.json()["code"].as_str()),
                (404, Some("lease_unknown")),
                "{path}"
            );
        }
        assert_eq!(
            ask("POST", "/v1/ap/leases", r#"{"ttl_ms":60000,"lease":"l"}"#).await.status,
            201
        );
        assert_eq!(ask("GET", "/v1/ap/names/x?include=hidden", "").await.status, 404);
    });
}

#[test]
fn a10_a_deleted_name_is_not_reported_as_expired_because_garbage_is_removed_with_it() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let send = async |method, path: &str, body: &str| {
            let response = nodes.call(1, method, &format!("/v1/ap/{path}"), body).await;
            assert!(response.status < 300, "{response:?}");
        };

        // The grants of both leases stay after their expiry, because a member is down.
        send("POST", "leases", r#"{"lease":"a","ttl_ms":1000}"#).await;
        send("POST", "leases", r#"{"lease":"b","ttl_ms":4000}"#).await;
        send("PUT", "names/x", r#"{"owner":"a","lease":"a"}"#).await;
        nodes.kill(3);
        sleep(Duration::from_secs(3)).await;
        send("PUT", "names/x", r#"{"owner":"b","lease":"b"}"#).await;
        sleep(Duration::from_secs(3)).await;
        send("PUT", "names/x?w=2", r#"{"owner":"c"}"#).await;
        let mut watch = nodes.open(2, "/v1/ap/watch?name=x", &[]).await;

        // While the first write is unconfirmed, the other two are gathered into one push.
        nodes.change_peer_routes(|route| route.delay_ms = 100);
        send("POST", "leases", r#"{"ttl_ms":1000}"#).await;
        send("DELETE", "names/x", "").await;
        send("POST", "leases", r#"{"lease":"a","ttl_ms":1000}"#).await;

        loop {
            let event = watch.next().await.unwrap().data;
            if event.contains("ended") {
                assert!(event.contains("unregistered"), "{event}");
                break;
            }
        }
    });
}

#[test]
fn a_read_from_more_nodes_than_the_cluster_has_is_malformed() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let read = async |r: usize| {
            nodes.call(1, "GET", &format!("/v1/ap/names?consistency=quorum&r={r}"), "").await
        };
        until("all three can be asked", async || read(3).await.status == 200).await;
        let rejected = read(4).await;
        assert_eq!(rejected.status, 400, "{rejected:?}");
        assert_eq!(
            rejected.json()["detail"],
            "r=4 is more than the cluster's size: use r=3 at most"
        );
    });
}
