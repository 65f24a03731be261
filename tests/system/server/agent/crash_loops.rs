//! Programs that register a new id at each start, and never deregister (protocol G6).

use std::fs;

use serde_json::{Value, json};
use test_support::nodes::Nodes;
use test_support::{temporary, until};

use super::support::{Agent, assert_error, node_and_agent, web};
use crate::health_endpoint::HealthEndpoint;

/// Returns the ids that an access token sees at the agent, in alphabetical order.
fn ids(agent: &Agent, token: &str) -> Vec<String> {
    let services = agent.get(&format!("/v1/agent/services?token={token}")).json();
    services.as_object().unwrap().keys().cloned().collect()
}

/// Returns an instance with a TTL check, and with this much metadata in notes.
fn padded(id: &str, port: u16, status: &str, padding: usize) -> Value {
    let check = json!({ "TTL": "1h", "Status": status, "Notes": "x".repeat(padding) });
    web(id, port, json!({ "Check": check }))
}

#[track_caller]
fn wait_listed(agent: &Agent, id: &str) {
    until(&format!("{id} is listed"), || {
        agent.members("web").is_ok_and(|listed| listed.iter().any(|it| it == id))
    });
}

#[test]
fn a_full_member_evicts_failing_ids_and_then_the_oldest_but_only_its_own() {
    let dir = temporary();
    let definition = json!({ "service": web("file", 80, json!({ "Check": { "TTL": "1h" } })) });
    fs::write(dir.path().join("web.json"), definition.to_string()).unwrap();
    let (_nodes, agent) = node_and_agent(&["--config-dir", dir.path().to_str().unwrap()]);
    until("the file is loaded", || ids(&agent, "") == ["file"]);
    agent.put("service/register?token=another", &padded("foreign", 80, "critical", 0));
    agent.put("service/register", &padded("other-port", 81, "critical", 0));
    let with_bystanders =
        |own: [&'static str; 3]| [own, ["file", "foreign", "other-port"]].concat();

    // The member has room for three of these.
    for (id, status) in [("a", "passing"), ("b", "passing"), ("c", "critical"), ("d", "passing")] {
        agent.put("service/register", &padded(id, 80, status, 4_500));
    }
    assert_eq!(ids(&agent, ""), with_bystanders(["a", "b", "d"]));
    agent.put("service/maintenance/d?enable", &Value::Null);
    agent.put("service/register", &padded("e", 80, "passing", 4_500));
    assert_eq!(ids(&agent, ""), with_bystanders(["b", "d", "e"]));
    agent.wait_members("web", &["b", "e"]);
    assert!(agent.log().contains(r#""a" is deregistered to make room for "e""#));

    // This one would not fit even if it evicted all that it may.
    let too_large = padded("z", 80, "passing", 16_000).to_string();
    assert_error(&agent.call("PUT /v1/agent/service/register", &too_large), 413, "share a member");
    assert_eq!(ids(&agent, ""), with_bystanders(["b", "d", "e"]));

    // Some programs register their check with a second request.
    let check = json!({ "Name": "x".repeat(3_000), "ID": "late", "ServiceID": "e", "TTL": "1h" });
    agent.put("check/register", &check);
    assert_eq!(ids(&agent, ""), ["d", "e", "file", "foreign", "other-port"]);
}

#[test]
fn a_full_quota_evicts_only_the_failing_ids_of_a_crash_loop() {
    let (_nodes, agent) = node_and_agent(&["--memory", "64MiB"]);
    agent.put("service/register", &json!({ "Name": "db", "Check": { "TTL": "1h" } }));
    agent.put("service/register", &padded("healthy", 80, "passing", 0));

    // The quota has room for about ten of these.
    for port in 100..115 {
        agent.put("service/register", &padded(&port.to_string(), port, "critical", 15_000));
    }
    let kept = ids(&agent, "");
    assert!(kept[0] != "100" && kept.ends_with(&["114", "db", "healthy"].map(String::from)));

    // The crash loop does not keep another service out.
    let mut mail = padded("mail", 25, "passing", 15_000);
    mail["Name"] = "mail".into();
    agent.put("service/register", &mail);
    assert!(ids(&agent, "").ends_with(&["114", "db", "healthy", "mail"].map(String::from)));
}

#[test]
fn an_old_id_that_sends_heartbeats_outlasts_newer_ones_that_do_not() {
    let (_nodes, agent) = node_and_agent(&[]);

    // The member has room for three of these.
    for id in ["alive", "b", "c"] {
        agent.put("service/register", &padded(id, 80, "passing", 4_500));
    }
    agent.put("check/pass/service:alive", &Value::Null);
    agent.put("service/register", &padded("d", 80, "passing", 4_500));
    assert_eq!(ids(&agent, ""), ["alive", "c", "d"]);
}

#[test]
fn the_last_id_of_a_crash_loop_in_an_outage_is_listed_afterwards() {
    let mut nodes = Nodes::start(1, &[]);
    nodes.kill(0);
    let agent = Agent::start(&[nodes.http_port(0)], &[]);
    for id in ["a", "b", "c"] {
        agent.put("service/register", &padded(id, 80, "passing", 6_000));
    }

    nodes.restart(0);
    agent.wait_members("web", &["b", "c"]);
}

#[test]
fn a_full_member_stays_listed_when_the_node_name_gets_longer() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let start = |name: &str| {
        let flags = ["--node-name", name, "--registrations", file.to_str().unwrap()];
        Agent::start(&[nodes.http_port(0)], &flags)
    };
    let agent = start("n");
    for id in ["a", "b"] {
        agent.put("service/register", &padded(id, 80, "passing", 7_880));
    }
    agent.wait_members("web", &["a", "b"]);

    drop(agent);
    start(&"n".repeat(60)).wait_members("web", &["b"]);
}

#[test]
#[ignore = "long: it saves 1,500 registrations"]
fn every_start_of_a_long_crash_loop_registers() {
    let health = HealthEndpoint::start(200);
    let ttl = json!({ "TTL": "1h" });
    let http = json!({ "HTTP": health.url("/"), "Interval": "1h" });
    let closed = json!({ "HTTP": "http://127.0.0.1:1", "Interval": "1h" });

    // The last id has the check `last`, so that it passes even if the others do not.
    let passing = json!({ "TTL": "1h", "Status": "passing" });
    for (check, last, has_random_port, is_outage) in [
        (&ttl, &passing, false, false),
        (&http, &http, false, false),
        (&ttl, &passing, true, false),
        (&closed, &http, true, false),
        (&ttl, &passing, false, true),
    ] {
        let mut nodes = Nodes::start(1, &[]);
        if is_outage {
            nodes.kill(0);
        }
        let dir = temporary();
        let file = dir.path().join("registrations");
        // The smallest budget fills the quota, and a large one the limit on provisional ids.
        let memory = if has_random_port { "64MiB" } else { "1GiB" };
        let flags = ["--memory", memory, "--registrations", file.to_str().unwrap()];
        let ports = [nodes.http_port(0)];

        let mut agent = Agent::start(&ports, &flags);
        for start in 1..=300 {
            if start == 150 {
                drop(agent);
                agent = Agent::start(&ports, &flags);
            }
            let port = if has_random_port { start } else { 80 };
            let check = if start == 300 { last } else { check };
            let service = web(&format!("web-{start}"), port, json!({ "Check": check }));
            agent.put("service/register", &service);
        }

        if is_outage {
            nodes.restart(0);
        }
        wait_listed(&agent, "web-300");
    }
}

#[test]
fn a_healthy_instance_without_a_port_is_never_evicted() {
    let (_nodes, agent) = node_and_agent(&[]);
    for id in ["a", "b", "c"] {
        agent.put("service/register", &padded(id, 0, "passing", 4_500));
    }
    let register = "PUT /v1/agent/service/register";
    let body = padded("d", 0, "passing", 4_500).to_string();
    assert_error(&agent.call(register, &body), 413, "its own port");

    agent.put("check/fail/service:b", &Value::Null);
    assert_eq!(agent.call(register, &body).status, 200);
    agent.wait_members("web", &["a", "c", "d"]);
}
