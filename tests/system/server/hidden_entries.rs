//! Tests how clients see hidden `ap` entries, whose lease is unreachable, and reads at a revision
//! that was never issued.

use serde_json::json;
use test_support::nodes::{Nodes, http};
use test_support::until;

use super::cli;

const LEASE: &str = r#"{"ttl_ms":5000,"lease":"l"}"#;
const BOUND: &str = r#"{"owner":"o","lease":"l"}"#;

/// Starts three nodes, and registers `x` with a lease and `fixed` without one on the first node.
/// Then isolates that node until the second node hides `x`.
fn with_hidden_name() -> Nodes {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let first = nodes.http_port(0);
    let second = nodes.http_port(1);
    assert_eq!(http(first, "PUT", "/v1/ap/names/fixed", r#"{"owner":"o"}"#).unwrap().status, 201);
    assert_eq!(http(first, "POST", "/v1/ap/leases", LEASE).unwrap().status, 201);
    assert_eq!(http(first, "PUT", "/v1/ap/names/x", BOUND).unwrap().status, 201);
    let shown = || http(second, "GET", "/v1/ap/names/x?include=hidden", "").unwrap();
    until("the name has arrived", || shown().status == 200);
    assert!(shown().json().get("hidden").is_none(), "what is shown is not hidden");
    nodes.isolate(0);
    until("the name is hidden", || {
        http(second, "GET", "/v1/ap/names/x", "").unwrap().status == 404
    });
    nodes
}

#[test]
fn only_entries_with_a_lease_are_hidden_and_they_are_returned_on_request() {
    let nodes = with_hidden_name();
    let second = nodes.http_port(1);
    let found = http(second, "GET", "/v1/ap/names/x?include=hidden", "").unwrap();
    assert_eq!(
        (found.status, found.json()["owner"].as_str(), &found.json()["hidden"]),
        (200, Some("o"), &true.into())
    );
    let listed = |path| {
        let page = http(second, "GET", path, "").unwrap().json();
        json!(
            page["names"]
                .as_array()
                .unwrap()
                .iter()
                .map(|e| [&e["name"], &e["hidden"]])
                .collect::<Vec<_>>()
        )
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
fn a_revision_that_ap_cannot_have_issued_is_malformed_and_not_waited_for() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let registered = http(port, "PUT", "/v1/ap/names/x", r#"{"owner":"o"}"#).unwrap();
    let revision = registered.json()["revision"].as_str().unwrap().to_owned();
    // The last one belongs to the other mode.
    for never in ["abc", "1109"] {
        for path in
            [format!("/v1/ap/names/x?min_revision={never}"), format!("/v1/ap/watch?after={never}")]
        {
            let rejected = http(port, "GET", &path, "").unwrap();
            assert_eq!(
                (rejected.status, rejected.json()["code"].as_str()),
                (400, Some("malformed")),
                "{path}"
            );
        }
    }
    let read = http(port, "GET", &format!("/v1/ap/names/x?min_revision={revision}"), "").unwrap();
    assert_eq!(read.status, 200);
}
