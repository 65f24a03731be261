//! How callers see hidden entries of `ap`, whose lease is out of reach, and reads that can never
//! be answered: of a revision that was not issued, or from more nodes than there are.

use serde_json::json;
use test_support::until;

use super::cli;
use super::nodes::{Nodes, http};

const LEASE: &str = r#"{"ttl_ms":5000,"lease":"l"}"#;
const BOUND: &str = r#"{"owner":"o","lease":"l"}"#;

/// Starts three nodes, and cuts the first one off until the second one hides the name `x`. The
/// first one has registered `x` with a lease, and `fixed` without one.
fn with_hidden_name() -> Nodes {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let (first, second) = (nodes.http_port(0), nodes.http_port(1));
    assert_eq!(http(first, "PUT", "/v1/ap/names/fixed", r#"{"owner":"o"}"#).unwrap().status, 201);
    assert_eq!(http(first, "POST", "/v1/ap/leases", LEASE).unwrap().status, 201);
    assert_eq!(http(first, "PUT", "/v1/ap/names/x", BOUND).unwrap().status, 201);
    let shown = || http(second, "GET", "/v1/ap/names/x?include=hidden", "").unwrap();
    until("the name has arrived", || shown().status == 200);
    assert!(shown().json().get("hidden").is_none(), "what is shown is not hidden");
    nodes.cut_off(0);
    until("the name is hidden", || http(second, "GET", "/v1/ap/names/x", "").unwrap().status == 404);
    nodes
}

#[test]
fn only_entries_with_a_lease_are_hidden_and_they_are_returned_on_request() {
    let nodes = with_hidden_name();
    let second = nodes.http_port(1);
    let found = http(second, "GET", "/v1/ap/names/x?include=hidden", "").unwrap();
    assert_eq!((found.status, found.json()["owner"].as_str(), &found.json()["hidden"]), (200, Some("o"), &true.into()));
    let listed = |path| {
        let page = http(second, "GET", path, "").unwrap().json();
        json!(page["names"].as_array().unwrap().iter().map(|e| [&e["name"], &e["hidden"]]).collect::<Vec<_>>())
    };
    assert_eq!(listed("/v1/ap/names?include=hidden"), json!([["fixed", null], ["x", true]]));
    assert_eq!(listed("/v1/ap/names"), json!([["fixed", null]]));
    cli::expect(second, &["whereis", "x", "--mode", "ap"], 1, "not found: x");
    cli::expect(second, &["whereis", "x", "--mode", "ap", "--hidden"], 0, "1 (hidden)");
    cli::expect(second, &["names", "--mode", "ap", "--hidden", "--json"], 0, r#""hidden":true"#);
    let other = http(second, "PUT", "/v1/ap/names/x", r#"{"owner":"p"}"#).unwrap();
    assert_eq!((other.status, other.json()["hides"]["owner"].as_str()), (201, Some("o")));
}

#[test]
fn a_hidden_lease_is_refused_and_its_id_makes_a_new_lease_without_the_old_entries() {
    let nodes = with_hidden_name();
    let ask = |method, path, body| http(nodes.http_port(1), method, path, body).unwrap();
    let calls =
        [("POST", "/v1/ap/leases/l/keepalive", ""), ("GET", "/v1/ap/leases/l", ""), ("PUT", "/v1/ap/names/y", BOUND)];
    for (method, path, body) in calls {
        let refused = ask(method, path, body);
        assert_eq!((refused.status, refused.json()["code"].as_str()), (404, Some("lease_unknown")), "{path}");
    }
    assert_eq!(ask("POST", "/v1/ap/leases", r#"{"ttl_ms":60000,"lease":"l"}"#).status, 201);
    assert_eq!(ask("GET", "/v1/ap/names/x?include=hidden", "").status, 404);
}

#[test]
fn a_revision_that_ap_cannot_have_issued_is_malformed_and_not_waited_for() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let registered = http(port, "PUT", "/v1/ap/names/x", r#"{"owner":"o"}"#).unwrap();
    let revision = registered.json()["revision"].as_str().unwrap().to_owned();
    // The last one belongs to the other mode.
    for never in ["abc", "1109"] {
        for path in [format!("/v1/ap/names/x?min_revision={never}"), format!("/v1/ap/watch?after={never}")] {
            let refused = http(port, "GET", &path, "").unwrap();
            assert_eq!((refused.status, refused.json()["code"].as_str()), (400, Some("malformed")), "{path}");
        }
    }
    let read = http(port, "GET", &format!("/v1/ap/names/x?min_revision={revision}"), "").unwrap();
    assert_eq!(read.status, 200);
}

#[test]
fn a_read_from_more_nodes_than_the_cluster_has_is_malformed() {
    let nodes = Nodes::start(3, &[]);
    let read =
        |r: usize| http(nodes.http_port(0), "GET", &format!("/v1/ap/names?consistency=quorum&r={r}"), "").unwrap();
    until("all three can be asked", || read(3).status == 200);
    let refused = read(4);
    assert_eq!(refused.status, 400, "{refused:?}");
    assert_eq!(refused.json()["detail"], "r=4 is more than the cluster's size: use r=3 at most");
}
