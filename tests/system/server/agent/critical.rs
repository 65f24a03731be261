//! Instances that fail, or whose machine has died, as other machines see them (protocol G6).

use std::process::Command;

use hickory_proto::rr::RecordType;
use rustix::process::Signal;
use serde_json::{Value, json};
use test_support::nodes::{Nodes, quorate_path};
use test_support::{temporary, until};

use super::support::{Agent, Credential, GuardedNode, at_server, node_and_agent, web};

/// Waits until `health/state/critical` lists exactly these checks.
#[track_caller]
fn wait_critical(agent: &Agent, ids: &[&str]) {
    until(&format!("{ids:?} are critical"), || {
        let checks = agent.get("/v1/health/state/critical").json();
        checks.as_array().unwrap().iter().map(|check| &check["CheckID"]).eq(ids)
    });
}

/// Asserts that `web` has one instance, which is listed, but gets no traffic.
#[track_caller]
fn assert_listed_without_traffic(agent: &Agent, port: u16) {
    for (path, len) in
        [("health/service/web", 1), ("catalog/service/web", 1), ("health/service/web?passing", 0)]
    {
        assert_eq!(
            agent.get(&format!("/v1/{path}")).json().as_array().unwrap().len(),
            len,
            "{path}"
        );
    }
    assert!(agent.get("/v1/catalog/services").json()["web"].is_array());
    for kind in [RecordType::A, RecordType::SRV] {
        assert!(agent.ask("web.service.quorate", kind).answers.is_empty());
    }
    assert_eq!(at_server(port, "GET", "cp/groups/web/members", &Value::Null)["members"], json!([]));
    let targets = at_server(port, "GET", "cp/groups/web/http_sd", &Value::Null);
    assert_eq!(targets[0]["labels"]["__meta_quorate_hidden"], "true");
}

#[test]
fn g6_a_failing_instance_is_listed_as_critical_on_other_machines() {
    let (nodes, agent) = node_and_agent(&["--node-name", "n1"]);
    let port = nodes.http_port(0);
    agent.put("service/register", &web("a", 80, json!({ "Check": { "TTL": "1h" } })));

    for catalog in ["full", "on-demand"] {
        let observer = Agent::start(&[port], &["--node-name", "n2", "--catalog", catalog]);
        observer.wait_current(true);
        until("it is listed", || observer.get("/v1/catalog/service/web").json()[0].is_object());
        assert_listed_without_traffic(&observer, port);
        wait_critical(&observer, &["service:a"]);

        agent.put("check/pass/service:a", &Value::Null);
        observer.wait_members("web?passing", &["a"]);
        wait_critical(&observer, &[]);
        agent.put("check/fail/service:a", &Value::Null);
        wait_critical(&observer, &["service:a"]);
        assert_listed_without_traffic(&observer, port);
    }
}

#[test]
fn g6_the_instances_of_a_dead_machine_are_critical_and_those_of_a_stopped_agent_leave() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let flags = ["--node-name", "dies", "--registrations", file.to_str().unwrap()];
    let observer = Agent::start(&[port], &["--node-name", "observer"]);
    let dying = Agent::start(&[port], &flags);
    let stopping = Agent::start(&[port], &["--node-name", "stops"]);
    dying.put("service/register", &web("a", 80, json!({})));
    stopping.put("service/register", &web("b", 81, json!({})));
    observer.wait_members("web", &["a", "b"]);

    dying.signal(Signal::KILL);
    stopping.signal(Signal::TERM);
    observer.wait_members("web", &[]);
    wait_critical(&observer, &["serfHealth"]);
    assert_listed_without_traffic(&observer, port);

    drop(dying);
    let _restarted = Agent::start(&[port], &flags);
    observer.wait_members("web?passing", &["a"]);
    wait_critical(&observer, &[]);
}

#[test]
fn g6_an_agent_deletes_the_lingering_instances_of_its_machine_that_it_no_longer_has() {
    let (nodes, dying) = node_and_agent(&["--node-name", "n1"]);
    let neighbour = Agent::start(&[nodes.http_port(0)], &["--node-name", "n2"]);
    dying.put("service/register", &web("a", 80, json!({})));
    neighbour.put("service/register", &web("b", 81, json!({})));
    dying.wait_members("web", &["a", "b"]);
    drop((dying, neighbour));

    // As after the restore of a backup, the registry has a lease that this agent does not know.
    let agent = Agent::start(&[nodes.http_port(0)], &["--node-name", "n1"]);
    agent.wait_members("web", &[]);
    until("only the instance of the dead machine is left", || {
        let listed = agent.get("/v1/catalog/service/web").json();
        listed[0]["ServiceID"] == "b" && listed[1].is_null()
    });
}

#[test]
#[ignore = "long: it waits for an access token and two leases to expire"]
fn g6_the_end_of_an_access_token_does_not_make_a_live_machine_look_dead() {
    let admin = Credential::admin();
    let nodes = GuardedNode::start(&[&admin.line]);
    let credential = |args: &str| {
        let mut command = Command::new(quorate_path());
        command.arg("credential").args(args.split(' ')).env("QUORATE_CREDENTIAL", &admin.token);
        command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", nodes.nodes.http_port(0)));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    credential("create first-admin --admin");
    let [expiring, revoked, observer] =
        ["n1", "n2", "n3"].map(|name| nodes.agent(&admin, &["--node-name", name]));
    for (agent, id, port, flags) in
        [(&expiring, "a", 80, " --ttl 15s"), (&revoked, "b", 81, ""), (&revoked, "c", 82, "")]
    {
        let token = credential(&format!("create {id} --write web{flags}"));
        agent.put(&format!("service/register?token={token}"), &web(id, port, json!({})));
    }
    observer.wait_members("web", &["a", "b", "c"]);

    credential("revoke b");
    observer.wait_members("web", &["c"]);
    for agent in [&observer, &revoked] {
        wait_critical(agent, &["service:web:10.0.0.1:81"]);
    }
}
