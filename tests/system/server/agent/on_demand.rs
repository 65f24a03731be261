//! With `--catalog on-demand`, an agent copies only what its machine uses (protocol G8).

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use test_support::nodes::Nodes;
use test_support::until;

use super::support::{
    Agent, Credential, GuardedNode, apply_all, assert_error, at_server, join, leave, member_ids,
    web,
};

const ON_DEMAND: [&str; 2] = ["--catalog", "on-demand"];
const MEMBER: &str = "10.0.0.1:80";

/// Starts a node with one member in each of these groups, and then an agent.
fn start(mode: &str, groups: &[impl AsRef<str>]) -> (Nodes, Agent) {
    let nodes = Nodes::start(1, &[]);
    let joins =
        groups.iter().map(|it| json!({ "join": { "group": it.as_ref(), "member": MEMBER } }));
    apply_all(nodes.http_port(0), mode, 500, joins);
    let agent =
        Agent::start(&[nodes.http_port(0)], &["--catalog=on-demand", "--service-mode", mode]);
    agent.wait_current(true);
    (nodes, agent)
}

fn check_loading_and_outage(mode: &str) {
    let (mut nodes, agent) = start(mode, &["Orders", "db", "mail"]);
    let port = nodes.http_port(0);
    at_server(port, "PUT", "cp/names/boss", &json!({ "owner": "10.0.0.7:80" }));
    assert_eq!(agent.metric("instances"), Some(0));
    assert_eq!(agent.records("orders.service.quorate", RecordType::A), ["10.0.0.1"]);
    assert_eq!(agent.members("db").unwrap(), [MEMBER]);
    assert_eq!(agent.records("boss.name.quorate", RecordType::A), ["10.0.0.7"]);
    for at in 0..300 {
        assert_eq!(
            agent.code(&format!("s{at}.service.quorate"), RecordType::A),
            ResponseCode::NXDomain
        );
    }
    assert_eq!(agent.code("other.node.quorate", RecordType::A), ResponseCode::NXDomain);
    leave(port, mode, "db", MEMBER);
    agent.wait_members("db", &[]);
    assert_eq!(agent.metric("instances"), Some(1));

    nodes.kill(0);
    agent.wait_current(false);
    assert_error(&agent.get("/v1/health/service/mail"), 500, "has not loaded");
    assert_error(&agent.get("/v1/catalog/services"), 500, "has not loaded");
    assert_eq!(agent.code("mail.service.quorate", RecordType::A), ResponseCode::ServFail);
    assert_eq!(agent.code("absent.service.quorate", RecordType::A), ResponseCode::NXDomain);
    assert_eq!(agent.members("orders").unwrap(), [MEMBER]);

    nodes.restart(0);
    join(port, mode, "mail", &[MEMBER], &[]);
    agent.wait_members("mail", &[MEMBER]);
}

#[test]
fn only_queried_services_are_loaded_and_the_others_fail_in_an_outage() {
    check_loading_and_outage("cp");
}

#[test]
#[ignore = "long: waits for a sure server twice"]
fn services_and_names_are_loaded_from_different_modes() {
    check_loading_and_outage("ap");
}

#[test]
fn own_services_and_services_that_are_newer_than_the_list_are_loaded() {
    let (nodes, agent) = start("cp", &["db"]);
    agent.put("service/register", &web("web1", 80, json!({})));
    until("the agent has its own service", || agent.metric("instances") == Some(1));
    join(nodes.http_port(0), "cp", "new", &[MEMBER], &[]);
    // One query is enough. A later list alone would not load the service.
    agent.ask("new.service.quorate", RecordType::A);
    until("the agent has the new service", || agent.metric("instances") == Some(2));
}

#[test]
#[ignore = "long: waits until a lookup is repeated"]
fn a_blocking_query_returns_when_its_service_appears() {
    let (nodes, agent) = start("cp", &["db"]);
    let blocked = agent.block("/v1/health/service/new", "5m");
    agent.wait_blocking(1);
    join(nodes.http_port(0), "cp", "new", &[MEMBER], &[]);
    assert_eq!(member_ids(&blocked.response()), [MEMBER]);
}

#[test]
fn a_query_for_all_instances_widens_the_copy_without_disturbing_a_loaded_service() {
    let (nodes, agent) = start("cp", &["db", "web"]);
    let blocked = agent.block("/v1/health/service/web", "5m");
    agent.wait_blocking(1);
    assert_eq!(agent.get("/v1/catalog/services").json(), json!({ "db": [], "web": [] }));
    join(nodes.http_port(0), "cp", "web", &["10.0.0.2:80"], &[]);
    assert_eq!(member_ids(&blocked.response()), [MEMBER, "10.0.0.2:80"]);
}

#[test]
fn more_services_than_a_filter_holds_widen_the_copy() {
    for (name_len, fitting) in [(3, 256), (500, 56)] {
        let groups = Vec::from_iter((0..300).map(|at| format!("{at:0name_len$}")));
        let (_nodes, agent) = start("cp", &groups);
        for batch in groups[..fitting].chunks(64) {
            let query = |group| agent.send(&format!("GET /v1/health/service/{group}"), "", b"");
            for pending in Vec::from_iter(batch.iter().map(query)) {
                assert_eq!(member_ids(&pending.response()), [MEMBER]);
            }
        }
        assert_eq!(agent.metric("instances"), Some(fitting as u64));
        assert_eq!(agent.members(&groups[fitting]).unwrap(), [MEMBER]);
        assert_eq!(agent.metric("instances"), Some(300));
    }
}

#[test]
#[ignore = "long: waits until the server has read its credentials again"]
fn a_loaded_service_that_becomes_forbidden_does_not_stop_the_watch() {
    let writer = Credential::new("writer", &[], &[""]);
    let reader = Credential::new("reader", &["web"], &[]);
    let node = GuardedNode::start(&[&writer.line, &reader.line]);
    node.join(&writer, "cp", "web", MEMBER);
    node.join(&writer, "cp", "db", MEMBER);
    let agent = node.agent(&reader, &ON_DEMAND);
    agent.wait_members("web", &[MEMBER]);
    assert_error(&agent.get("/v1/health/service/db"), 500, "may not read");

    node.rewrite(&[&writer.line, &reader.line.replace(r#"["web"]"#, r#"["db"]"#)]);
    agent.wait_members("db", &[MEMBER]);
    assert_error(&agent.get("/v1/health/service/web"), 500, "any more");
}
