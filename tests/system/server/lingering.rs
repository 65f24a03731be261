//! Leases that linger, and hidden members (protocol C24).

use serde_json::{Value, json};
use test_support::nodes::{Nodes, http, quorate};
use test_support::until;

/// Sends a request below `/v1/`, asserts its status, and returns the body of its response.
#[track_caller]
fn expect(port: u16, call: &str, body: &str, status: u16) -> Value {
    let (method, path) = call.split_once(' ').unwrap();
    let response = http(port, method, &format!("/v1/{path}"), body).unwrap();
    assert_eq!(response.status, status, "{call}: {}", response.body);
    response.json()
}

fn hidden_members(port: u16) -> String {
    let endpoint = format!("127.0.0.1:{port}");
    let listed = quorate(&["members", "g", "--hidden", "--mode=cp", "--endpoints", &endpoint]);
    String::from_utf8(listed.stdout).unwrap()
}

#[test]
fn c24_a_lease_that_lingers_keeps_its_entries_and_entitles_nobody() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    expect(port, "POST cp/leases", r#"{"lease":"l","ttl_ms":60000,"linger_ms":600000}"#, 201);
    let held = expect(port, "PUT cp/names/job", r#"{"owner":"alice","lease":"l"}"#, 201);
    expect(port, "PUT cp/groups/g/members/worker", r#"{"lease":"l"}"#, 201);
    expect(port, "DELETE cp/leases/l", "", 200);

    let taken = expect(port, "PUT cp/names/job", r#"{"owner":"bob"}"#, 409);
    assert_eq!(taken["current"]["lingering"], true);
    let guarded =
        json!({ "owner": "alice", "guards": [{ "name": "job", "token": held["token"] }] });
    expect(port, "PUT cp/names/step", &guarded.to_string(), 412);
    expect(port, "PUT cp/names/other", r#"{"owner":"alice","lease":"l"}"#, 410);
    expect(port, "POST cp/leases/l/keepalive", "", 410);

    assert_eq!(expect(port, "GET cp/groups/g/members", "", 200)["members"], json!([]));
    assert!(hidden_members(port).contains("worker"));
    expect(port, "DELETE cp/groups/g/members/worker", "", 200);
    assert!(!hidden_members(port).contains("worker"));
}

#[test]
fn c24_the_heir_gets_a_name_with_its_metadata_and_a_new_fencing_token() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let terms = r#"{"lease":"l","ttl_ms":60000,"linger_ms":300,"heir":"nobody"}"#;
    expect(port, "POST cp/leases", terms, 201);
    let held = expect(port, "PUT cp/names/a", r#"{"owner":"o","meta":{"at":7},"lease":"l"}"#, 201);
    expect(port, "DELETE cp/leases/l", "", 200);

    let lookup = || expect(port, "GET cp/names/a", "", 200);
    until("the heir has the name", || lookup()["owner"] == "nobody");
    let inherited = lookup();
    assert_eq!(json!([inherited["meta"], inherited["lease"]]), json!([{ "at": 7 }, null]));
    assert_ne!(inherited["token"], held["token"]);
}

#[test]
fn a_member_is_hidden_until_an_ordinary_join_and_ap_has_no_terms() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    expect(port, "PUT cp/groups/g/members/m?hidden=true", "{}", 201);
    expect(port, "GET cp/groups/g/members/m", "", 404);
    expect(port, "PUT cp/groups/g/members/m", "{}", 200);
    expect(port, "GET cp/groups/g/members/m", "", 200);

    expect(port, "POST cp/leases", r#"{"ttl_ms":60000,"linger_ms":86400001}"#, 400);
    expect(port, "POST ap/leases", r#"{"ttl_ms":60000,"linger_ms":1000}"#, 400);
    expect(port, "PUT ap/groups/g/members/m?hidden=true", "{}", 400);
}
