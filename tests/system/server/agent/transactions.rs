//! Transactions on keys (protocol G2).

use data_encoding::BASE64;
use serde_json::{Value, json};
use test_support::nodes::{HttpResponse, Nodes};

use super::relay::{Relay, RelayFault};
use super::support::{Agent, Credential, GuardedNode, assert_error, node_and_agent, put_keys};

fn operation(verb: &str, key: &str, mut fields: Value) -> Value {
    fields["Verb"] = json!(verb);
    fields["Key"] = json!(key);
    json!({ "KV": fields })
}

fn set(key: &str, value: &str) -> Value {
    operation("set", key, json!({ "Value": BASE64.encode(value.as_bytes()) }))
}

fn txn(agent: &Agent, operations: &[Value]) -> HttpResponse {
    agent.call("PUT /v1/txn", &json!(operations).to_string())
}

#[test]
fn g2_a_transaction_is_applied_as_a_whole_or_not_at_all() {
    let (_nodes, agent) = node_and_agent(&[]);
    let get = operation("get", "t/a", json!({}));
    let results = txn(&agent, &[set("t/a", "1"), set("t/b", "2"), get]).json()["Results"].take();
    let index = &results[0]["KV"]["ModifyIndex"];
    assert_eq!(*index, agent.get("/v1/kv/t/a").json()[0]["ModifyIndex"]);
    assert_eq!(
        json!([results[0]["KV"]["Value"], results[2]["KV"]["Value"]]),
        json!([null, "MQ=="])
    );

    let session = agent.call("PUT /v1/session/create", r#"{"TTL":"1m"}"#).json()["ID"].take();
    for failing in [
        operation("cas", "t/a", json!({ "Index": 1 })),
        operation("check-not-exists", "t/a", json!({})),
        operation("check-session", "t/a", json!({ "Session": session })),
        operation("get", "absent", json!({})),
    ] {
        let response = txn(&agent, &[set("t/b", "lost"), failing.clone()]);
        assert_eq!((response.status, &response.json()["Errors"][0]["OpIndex"]), (409, &json!(1)));
        assert_eq!(agent.value("t/b").unwrap(), "2", "{failing}");
    }

    let operations = [
        operation("check-index", "t/a", json!({ "Index": index })),
        operation("delete-tree", "t/", json!({})),
        operation("lock", "t/c", json!({ "Session": session })),
    ];
    assert_eq!(txn(&agent, &operations).status, 200);
    let listed = agent.get("/v1/kv/t/?recurse").json();
    assert_eq!(
        json!([listed[0]["Key"], listed[0]["Session"], listed[1]]),
        json!(["t/c", session, null])
    );

    assert_error(&txn(&agent, &[json!({ "Node": { "Verb": "get" } })]), 400, "only KV");
    assert_error(&txn(&agent, &vec![set("a", ""); 129]), 413, "at most 128");
}

#[test]
fn g2_a_transaction_fails_if_a_key_that_it_has_only_checked_changes_before_its_commit() {
    let nodes = Nodes::start(1, &[]);
    let relay = Relay::start(nodes.http_port(0));
    let slow = Agent::start(&[relay.port], &["--timeout-ms", "5000"]);
    let fast = Agent::start(&[nodes.http_port(0)], &[]);

    let operations = json!([operation("check-not-exists", "a", json!({})), set("b", "1")]);
    relay.set(RelayFault::HoldNextCommand);
    let pending = slow.send("PUT /v1/txn", "", operations.to_string().as_bytes());
    relay.wait_for(RelayFault::Holding);
    assert!(fast.write("PUT /v1/kv/a", "1"));
    relay.set(RelayFault::None);
    assert_eq!((pending.response().status, fast.value("b")), (409, None));
}

#[test]
fn g2_a_tree_is_deleted_whole_without_being_sent_to_the_agent() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let relay = Relay::start(port);
    let slow = Agent::start(&[relay.port], &["--timeout-ms", "5000", "--prefix", "other"]);
    let fast = Agent::start(&[port], &[]);
    put_keys(&fast, port, "cp", 3_000, (1..1_000).map(|at| format!("t/{at}")));

    let operations = json!([operation("delete-tree", "t/", json!({}))]);
    relay.set(RelayFault::HoldNextCommand);
    let pending = slow.send("PUT /v1/txn", "", operations.to_string().as_bytes());
    relay.wait_for(RelayFault::Holding);
    assert!(fast.write("PUT /v1/kv/t/late", "1"));
    relay.set(RelayFault::None);
    assert_eq!((pending.response().status, fast.get("/v1/kv/t/?keys").status), (200, 404));
    assert!(relay.take_bytes() < 1_000_000);
}

#[test]
fn a_transaction_reads_an_absent_key_as_empty_and_fails_in_the_words_of_consul() {
    let (_nodes, agent) = node_and_agent(&[]);
    let pair =
        &txn(&agent, &[operation("get-or-empty", "a", json!({}))]).json()["Results"][0]["KV"];
    assert_eq!(json!([pair["Key"], pair["Value"], pair["ModifyIndex"]]), json!(["a", null, 0]));

    assert!(agent.write("PUT /v1/kv/a", "1"));
    for (verb, text) in [("cas", "failed to set key"), ("delete-cas", "failed to delete key")] {
        let response = txn(&agent, &[operation(verb, "a", json!({ "Index": 1 }))]);
        assert!(response.body.contains(text), "{response:?}");
    }
}

#[test]
fn a_transaction_has_the_permissions_of_its_client() {
    let own = Credential::new("agent", &[], &[""]);
    let team = Credential::new("team", &[], &["team/"]);
    let node = GuardedNode::start(&[&own.line, &team.line]);
    let agent = node.agent(&own, &[]);
    assert!(agent.write(&format!("PUT /v1/kv/secret?token={}", own.token), "1"));

    let by_team = format!("PUT /v1/txn?token={}", team.token);
    for foreign in [
        set("secret", "1"),
        operation("get", "secret", json!({})),
        operation("delete-tree", "", json!({})),
    ] {
        let body = json!([set("team/a", "1"), foreign]).to_string();
        assert_error(&agent.call(&by_team, &body), 403, "Permission denied");
    }
    assert_eq!(agent.get(&format!("/v1/kv/team/a?token={}", team.token)).status, 404);
    assert_eq!(agent.call(&by_team, &json!([set("team/a", "1")]).to_string()).status, 200);
}
