//! Services that are defined in the files of `--config-dir` (protocol G9).

use std::fmt::Display;
use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::nodes::Nodes;
use test_support::{temporary, until};

use super::support::{
    Agent, Credential, GuardedNode, assert_error, at_server, command, node_and_agent, web,
};
use crate::security::new_credential;

struct ConfigDir(TempDir);

impl ConfigDir {
    fn flags(&self) -> [&str; 2] {
        ["--config-dir", self.0.path().to_str().unwrap()]
    }

    fn write(&self, name: &str, content: impl Display) {
        fs::write(self.0.path().join(name), content.to_string()).unwrap();
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.0.path().join(name)).unwrap();
    }

    /// Reloads, and waits until the agent has logged a setting that only this reload has.
    fn reload(&self, agent: &Agent) {
        let marker = format!("marker_{}", agent.log().len());
        self.write("z.json", json!({ &marker: true }));
        agent.signal(Signal::HUP);
        until("the agent has reloaded", || agent.log().contains(&marker));
    }
}

fn ids(agent: &Agent, list: &str) -> Vec<String> {
    let mut ids = Vec::from_iter(
        agent.get(&format!("/v1/agent/{list}")).json().as_object().unwrap().keys().cloned(),
    );
    ids.sort();
    ids
}

#[test]
fn a_reload_follows_the_files_and_keeps_what_requests_have_added() {
    let dir = ConfigDir(temporary());
    let ttl = json!({ "ttl": "1h" });
    dir.write("a.json", json!({ "check": { "id": "extra", "service_id": "web", "ttl": "1h" } }));
    dir.write("web.json", json!({ "service": { "name": "web", "port": 80, "check": ttl } }));
    let (_nodes, agent) = node_and_agent(&dir.flags());
    until("the files are loaded", || ids(&agent, "checks") == ["extra", "service:web"]);
    agent.put("check/pass/extra", &Value::Null);
    agent.put("check/pass/service:web", &Value::Null);
    agent.put("service/register", &web("requested", 81, json!({})));
    dir.reload(&agent);
    agent.wait_members("web", &["requested", "web"]);

    agent.put("service/maintenance/web?enable", &Value::Null);
    dir.remove("a.json");
    // A converter from HCL writes this shape.
    let checks = json!([{ "id": "own", "ttl": "1h" }, ttl]);
    dir.write(
        "web.json",
        json!({ "service": [{ "name": "web", "meta": [{ "a": "1" }], "check": checks }] }),
    );
    dir.reload(&agent);
    assert_eq!(ids(&agent, "checks"), ["_service_maintenance:web", "own", "service:web:2"]);

    dir.remove("web.json");
    dir.reload(&agent);
    assert_eq!(ids(&agent, "services"), ["requested"]);
}

#[test]
fn g9_an_invalid_check_of_the_machine_is_critical_from_the_start() {
    let dir = ConfigDir(temporary());
    let check = |ttl| json!({ "check": { "id": "disk", "ttl": ttl } });
    dir.write("disk.json", check("1hour"));
    dir.write("web.json", json!({ "service": { "name": "web", "port": 80 } }));
    let (_nodes, agent) = node_and_agent(&dir.flags());
    until("it is listed", || agent.get("/v1/catalog/service/web").json()[0].is_object());
    assert_eq!((agent.check_status("disk"), agent.members("web")), (json!("critical"), Ok(vec![])));

    dir.write("disk.json", check("1h"));
    dir.reload(&agent);
    agent.put("check/pass/disk", &Value::Null);
    agent.wait_members("web", &["web"]);
}

#[test]
fn a_bad_file_never_removes_a_running_service() {
    let team = Credential::exact("team", &["web"]);
    let node = GuardedNode::start(&[&team.line]);
    let dir = ConfigDir(temporary());
    let state = dir.0.path().join("registrations");
    let flags = [dir.flags(), ["--registrations", state.to_str().unwrap()]].concat();
    let good = json!({ "service": { "name": "web", "port": 80, "token": team.token } }).to_string();
    dir.write("web.json", &good);
    let agent = node.agent(&team, &flags);
    agent.wait_members("web", &["web"]);
    let assert_kept = |agent: &Agent, case: &str| {
        dir.reload(agent);
        let service = agent.get(&format!("/v1/agent/service/web?token={}", team.token));
        assert_eq!((service.status, agent.metric("definition_errors")), (200, Some(1)), "{case}");
        assert_eq!(service.json()["Port"], 80, "{case}");
    };

    dir.write("copy.json", good.replace(":80", ":81"));
    assert_kept(&agent, "an earlier file has the same id");
    dir.remove("copy.json");
    for bad in [
        String::new(),
        good[..20].to_owned(),
        good.replace("service", "servce"),
        format!(r#"{{"consul":{good}}}"#),
        good.replace("name", "nmae"),
        good.replace(":80", ":\"http\""),
        good.replace(&team.token, "wrong"),
    ] {
        dir.write("web.json", &bad);
        assert_kept(&agent, &bad);
    }
    dir.remove("web.json");
    dir.write("web.hcl", r#"service { name = "web" }"#);
    assert_kept(&agent, "moved to HCL");
    assert!(!agent.log().contains(&team.token));

    until("it is saved", || state.exists());
    drop(agent);
    assert_kept(&node.agent(&team, &flags), "restarted");
}

#[test]
fn a_definition_is_registered_as_soon_as_a_server_accepts_it() {
    let [own, team] = ["agent", "team"].map(|name| Credential::exact(name, &["web"]));
    let mut node = GuardedNode::start(&[&own.line]);
    node.nodes.kill(0);
    let dir = ConfigDir(temporary());
    dir.write("web.json", json!({ "service": { "name": "web", "token": team.token } }));
    let dry_run = command(&[node.nodes.http_port(0)], &dir.flags()).arg("--dry-run").output();
    assert_eq!(dry_run.unwrap().status.code(), Some(2));

    let agent = node.agent(&own, &dir.flags());
    node.nodes.restart(0);
    until("it gives advice", || agent.log().contains("--write-exact web"));
    node.rewrite(&[&own.line, &team.line]);
    agent.wait_members("web", &["web"]);
    assert_eq!(agent.metric("definition_errors"), Some(0));
}

#[test]
fn a_dry_run_reports_each_file_and_registers_nothing() {
    let nodes = Nodes::start(1, &[]);
    let dir = ConfigDir(temporary());
    let services = json!([{ "name": "web", "port": 80 }, { "name": "db" }, { "name": "mq" }]);
    dir.write("a.json", json!({ "node_name": "n1", "services": services }));
    let script = json!({ "name": "ping", "service_id": "db", "args": ["true"], "interval": "1s" });
    dir.write("b.json", json!({ "checks": [script], "service": { "name": "web" } }));
    dir.write("c.hcl", r#"check { service_id = "mq" }"#);
    dir.write("d.json.bak", "{");

    let output = command(&[nodes.http_port(0)], &dir.flags()).arg("--dry-run").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap().replace(dir.flags()[1], "DIR");
    let expected = [
        "DIR/a.json",
        r#"  - setting "node_name" has no effect: pass --node-name"#,
        r#"  ✗ service "db": correct its check in DIR/b.json first"#,
        r#"  ✗ service "mq": correct its check in DIR/c.hcl first"#,
        r#"  ✓ service "web": web at 127.0.0.1, port 80; checks: none"#,
        "DIR/b.json",
        r#"  ✗ check "ping": Quorate's agent does not support the field "args""#,
        r#"  ✗ service "web": DIR/a.json already defines"#,
        "DIR/c.hcl",
        "  ✗ HCL is not supported: run `hcl2json 'DIR/c.hcl' > 'DIR/c.hcl.json'`",
        "1 accepted, 5 rejected, 0 not verified.",
    ];
    assert_eq!(
        (output.status.code(), printed.lines().count()),
        (Some(1), expected.len()),
        "{printed}"
    );
    assert!(
        printed.lines().zip(expected).all(|(line, start)| line.starts_with(start)),
        "{printed}"
    );
    assert_eq!(
        at_server(nodes.http_port(0), "GET", "cp/groups", &Value::Null)["groups"],
        json!([])
    );
}

#[test]
fn a_machine_needs_no_access_token_that_reaches_another_teams_names() {
    let (token, line) = new_credential(&["agent", "--read-groups="]);
    let own = Credential { token, line };
    let team = Credential::exact("team", &["web"]);
    let [machine, neighbour] =
        ["m1", "m2"].map(|name| Credential::exact(name, &[&format!("_node/{name}")]));
    let node = GuardedNode::start(&[&own.line, &team.line, &machine.line, &neighbour.line]);
    let dir = ConfigDir(temporary());
    let url = format!("http://127.0.0.1:{}/livez?key=secret", node.nodes.http_port(0));
    dir.write("a.json", json!({ "check": { "id": "disk", "http": url, "interval": "1s" } }));
    dir.write("web.json", json!({ "service": { "name": "web", "token": team.token } }));
    let agent = node.agent(&own, &[dir.flags(), ["--node-name", "m1"]].concat());
    agent.wait_members("web", &["web"]);
    assert_eq!(agent.members("absent"), Ok(Vec::new()));

    let as_client = |token: &str, call: &str| agent.call(&format!("{call}token={token}"), "");
    assert!(agent.write(&format!("PUT /v1/kv/web?token={}", team.token), "password"));
    for token in [&own.token, &machine.token] {
        assert_eq!(as_client(token, "GET /v1/kv/web?").status, 403);
        assert_eq!(as_client(token, "GET /v1/kv/?recurse&").status, 404);
    }
    for token in ["", &team.token, &neighbour.token] {
        for path in ["agent/checks", "health/node/m1"] {
            let checks = as_client(token, &format!("GET /v1/{path}?")).body;
            assert!(checks.contains("disk") && !checks.contains("livez"), "{checks}");
        }
        for call in ["PUT /v1/agent/check/deregister/disk?", "PUT /v1/agent/maintenance?enable&"] {
            let advice = if token.is_empty() { "" } else { "--write-exact _node/m1" };
            assert_error(&as_client(token, call), 403, advice);
        }
    }
    let checks = as_client(&machine.token, "GET /v1/agent/checks?").body;
    assert!(checks.contains("livez") && !checks.contains("secret"), "{checks}");
    assert_eq!(as_client(&machine.token, "PUT /v1/agent/maintenance?enable&").status, 200);
    agent.wait_members("web", &[]);
}
