//! `ap` leases whose node is unreachable, and reads from more nodes than the cluster has.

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
