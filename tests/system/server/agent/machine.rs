//! The agent's own node: its address, its name and its health.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use test_support::nodes::Nodes;
use test_support::until;

use super::support::{Agent, Credential, GuardedNode, assert_error, node_and_agent, web};

#[test]
fn a_service_without_an_address_waits_until_a_server_has_proven_the_route() {
    let mut nodes = Nodes::start(1, &[]);
    nodes.kill(0);
    let agent = Agent::start(&[nodes.http_port(0)], &["--node-name", "n1"]);
    agent.put("service/register", &json!({ "Name": "web", "Port": 80 }));
    assert_eq!(agent.code("n1.node.quorate", RecordType::A), ResponseCode::ServFail);

    nodes.restart(0);
    agent.wait_members("web", &["web"]);
    assert_eq!(agent.records("web.service.quorate", RecordType::A), ["127.0.0.1"]);
}

#[test]
fn an_agent_that_serves_only_dns_finds_its_address() {
    let nodes = Nodes::start(1, &[]);
    let agent = Agent::start(&[nodes.http_port(0)], &["--node-name", "n1", "--consul", "off"]);
    until("the node exists", || {
        agent.code("n1.node.quorate", RecordType::A) == ResponseCode::NoError
    });
    assert_eq!(agent.records("n1.node.quorate", RecordType::A), ["127.0.0.1"]);
}

#[test]
#[ignore = "long: it waits until the access token is checked again"]
fn a_failing_check_of_the_machine_outlasts_its_access_token() {
    let [own, admin] = ["agent", "admin"].map(|name| Credential::new(name, &[], &[""]));
    let node = GuardedNode::start(&[&own.line, &admin.line]);
    let agent = node.agent(&own, &[]);
    agent.put(
        &format!("check/register?token={}", admin.token),
        &json!({ "Name": "disk", "TTL": "1h" }),
    );
    node.rewrite(&[&own.line]);
    until("it is suspended", || agent.log().contains("is suspended"));

    let heartbeat = format!("PUT /v1/agent/check/pass/disk?token={}", admin.token);
    assert_eq!(agent.call(&heartbeat, "").status, 403);
    agent.put(&format!("service/register?token={}", own.token), &web("a", 80, json!({})));
    assert_eq!(agent.members("web"), Ok(vec![]));
}

#[test]
fn two_machines_with_one_node_name_are_distinguished_and_reported() {
    let nodes = Nodes::start(1, &[]);
    let agents = ["10.0.0.1", "10.0.0.2"].map(|address| {
        let agent =
            Agent::start(&[nodes.http_port(0)], &["--node-name", "ubuntu", "--advertise", address]);
        agent.put("service/register", &json!({ "Name": "web", "Port": 80 }));
        agent
    });
    for agent in &agents {
        until("it is reported", || {
            agent.metric("node_name_conflicts") == Some(1) && agent.log().contains("--node-name")
        });
    }

    // Traefik keeps one instance for each node name and service id.
    let observer = Agent::start(&[nodes.http_port(0)], &[]);
    observer.wait_members("web", &["web", "web"]);
    for (agent, expected) in [(&observer, "10.0.0.1"), (&agents[0], "ubuntu")] {
        let health = agent.get("/v1/health/service/web").json();
        assert_eq!([0, 1].map(|at| &health[at]["Node"]["Node"]), [expected, "10.0.0.2"]);
        assert!(agent.get("/v1/catalog/nodes").body.contains(r#""Node":"10.0.0.2""#));
        assert_eq!(agent.get("/v1/catalog/node/10.0.0.2").json()["Services"]["web"]["Port"], 80);
        assert_eq!(agent.records("10.0.0.2.node.quorate", RecordType::A), ["10.0.0.2"]);
    }

    agents[1].put("service/deregister/web", &Value::Null);
    until("it is over", || agents[0].metric("node_name_conflicts") == Some(0));
}

#[test]
fn the_failures_of_this_machine_are_listed_for_those_who_may_read_them() {
    let own = Credential::exact("agent", &["web"]);
    let admin = Credential::new("admin", &[], &[""]);
    let node = GuardedNode::start(&[&own.line, &admin.line]);
    let agent = node.agent(&own, &["--node-name", "n1"]);
    agent.wait_current(true);
    let put = |path: &str, body| agent.put(&format!("{path}token={}", admin.token), &body);
    put("maintenance?enable&", Value::Null);
    assert_eq!(agent.get("/v1/health/state/any").json()[1]["Status"], "critical");
    put("maintenance?enable=false&", Value::Null);
    for name in ["web", "hidden"] {
        put("service/register?", json!({ "Name": name, "Check": { "TTL": "1h" } }));
    }
    put("check/fail/service:web?note=secret&", Value::Null);

    let lists = [
        ("node/n1", &["_node_maintenance", "service:web"][..]),
        ("state/any", &["_node_maintenance", "service:web"]),
        ("checks/web", &["service:web"]),
    ];
    let blocked = lists.map(|(path, _)| agent.block(&format!("/v1/health/{path}"), "1m"));
    agent.wait_blocking(3);
    put("maintenance?enable&", Value::Null);
    for (blocked, (path, expected)) in blocked.into_iter().zip(lists) {
        let checks = blocked.response().json();
        let critical = checks.as_array().unwrap().iter().filter(|it| it["Status"] == "critical");
        let mut ids = Vec::from_iter(critical.map(|it| it["CheckID"].as_str().unwrap()));
        ids.sort_unstable();
        assert_eq!(ids, expected, "{path}");
        assert!(!checks.to_string().contains("secret"), "{path}");
    }
    let all = agent.get(&format!("/v1/health/node/n1?token={}", admin.token)).body;
    assert!(all.contains("secret") && all.contains("service:hidden"), "{all}");

    let critical = agent.get("/v1/health/state/critical").body;
    assert!(critical.contains("_node_maintenance"), "{critical}");
    assert!(!critical.contains("secret") && !critical.contains("hidden"), "{critical}");
    assert_eq!(agent.metric("critical_checks"), Some(3));
}

#[test]
fn in_ap_a_query_for_the_failures_of_other_machines_is_rejected() {
    let (_nodes, agent) = node_and_agent(&["--service-mode", "ap"]);
    for path in ["/v1/health/state/critical", "/v1/health/node/n2"] {
        assert_error(&agent.get(path), 501, "quorate_agent_critical_checks");
    }
}

#[test]
fn only_the_agents_own_node_can_be_registered_in_the_catalog() {
    let (_nodes, agent) = node_and_agent(&["--node-name", "n1", "--advertise", "10.0.0.1"]);
    for (body, status) in [
        (json!({ "node": "n1", "address": "10.0.0.1", "Service": null }), 200),
        (json!({ "Node": "n2", "Address": "10.0.0.1" }), 501),
        (json!({ "Node": "n1", "Address": "10.0.0.2" }), 501),
        (json!({ "Node": "n1", "Service": web("a", 80, json!({})) }), 501),
    ] {
        assert_eq!(
            agent.call("PUT /v1/catalog/register", &body.to_string()).status,
            status,
            "{body}"
        );
    }
}
