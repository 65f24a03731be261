//! Registrations during faults of the agent, its disk and the servers (protocol G6 and G7).

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use rustix::process::Signal;
use serde_json::{Value, json};
use test_kit::root;
use test_support::nodes::{Nodes, free_port, quorate_path, stderr};
use test_support::{temporary, until};

use super::relay::{Relay, RelayFault};
use super::support::{
    Agent, Credential, GuardedNode, MODES, assert_error, at_server, command, index, node_and_agent,
    web,
};
use crate::doc_examples::lacks;
use crate::health_endpoint::HealthEndpoint;

const REGISTER: &str = "PUT /v1/agent/service/register";

fn leases(port: u16, mode: &str) -> Vec<Value> {
    let mut listed = at_server(port, "GET", &format!("{mode}/groups/web/members"), &Value::Null);
    listed["members"]
        .as_array_mut()
        .unwrap()
        .iter_mut()
        .map(|member| member["lease"].take())
        .collect()
}

/// Restarts an agent from its file, and then from a copy of it. Then watches for `time` more.
fn restart_without_a_gap(servers: usize, time: Duration) {
    let nodes = Nodes::start(servers, &[]);
    let port = nodes.http_port(0);
    let health = HealthEndpoint::start(200);
    for mode in MODES {
        let dir = temporary();
        let file = dir.path().join("state/registrations");
        let flags = ["--mode", mode, "--registrations", file.to_str().unwrap()];
        let observer = Agent::start(&[port], &["--mode", mode]);
        let mut agent = Agent::start(&[port], &flags);
        agent.put(
            "service/register",
            &web("a", 80, json!({ "Check": { "HTTP": health.url("/"), "Interval": "1s" } })),
        );
        agent.put("service/register", &web("b", 81, json!({ "Check": { "TTL": "1h" } })));
        agent.put("service/register", &web("drained", 82, json!({})));
        agent.put("service/maintenance/drained?enable", &Value::Null);
        observer.wait_members("web", &["a"]);
        agent.put("check/pass/service:b", &Value::Null);
        observer.wait_members("web", &["a", "b"]);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

        let unchanged = index(&observer.get("/v1/health/service/web"));
        for (round, signal) in [(1, Signal::KILL), (2, Signal::TERM)] {
            let before = leases(port, mode);
            assert_eq!(before[0], before[1], "one lease serves all services of an access token");
            until("the lease is saved", || {
                fs::read_to_string(&file).unwrap().contains(&before[0].to_string())
            });
            agent.signal(signal);
            agent.child.wait().unwrap();

            let server = [nodes.http_port(round % servers)];
            if round == 1 {
                // This simulates a service that was deregistered just before the crash.
                at_server(
                    server[0],
                    "PUT",
                    &format!("{mode}/groups/gone/members/a:1"),
                    &json!({ "lease": before[0] }),
                );
                observer.wait_members("gone", &["a:1"]);
                agent = Agent::start(&server, &flags);
                observer.wait_members("gone", &[]);
                assert_eq!(leases(port, mode), before, "the agent has not resumed its lease");
            } else {
                let copy = dir.path().join("copy");
                fs::copy(&file, &copy).unwrap();
                agent = Agent::start(
                    &server,
                    &["--mode", mode, "--registrations", copy.to_str().unwrap()],
                );
                until("a new lease has all members", || !leases(port, mode).contains(&before[0]));
            }
        }
        std::thread::sleep(time);
        assert_eq!(index(&observer.get("/v1/health/service/web")), unchanged, "{mode}");
        assert_eq!(agent.check_status("_service_maintenance:drained"), "critical");
    }
}

#[test]
fn a_restart_of_the_agent_changes_nothing_in_the_catalog() {
    restart_without_a_gap(1, Duration::ZERO);
}

#[test]
#[ignore = "long: it waits until the leases of the earlier agents have expired"]
fn the_expiry_of_an_earlier_agents_lease_removes_no_member() {
    restart_without_a_gap(3, Duration::from_secs(14));
}

#[test]
fn an_old_file_is_read_but_its_statuses_are_not_trusted() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let file = dir.path().join("registrations");
    fs::copy(root().join("tests/data/golden/registrations-v1.json"), &file).unwrap();
    let flags = ["--registrations", file.to_str().unwrap(), "--advertise", "10.0.0.7"];
    let agent = Agent::start(&[nodes.http_port(0)], &flags);
    agent.wait_members("web", &["unchecked"]);
    assert_eq!(agent.get("/v1/catalog/service/web").json()[0]["Address"], "10.0.0.7");
    for id in ["service:checked:1", "service:checked:2", "service:checked:3"] {
        assert_eq!(agent.check_status(id), "critical");
    }

    drop(agent);
    fs::copy(root().join("tests/data/golden/registrations-v1-server-name.json"), &file).unwrap();
    let agent = Agent::start(&[nodes.http_port(0)], &flags);
    agent.put("service/register", &web("a", 81, json!({})));
    let saved = fs::read_to_string(&file).unwrap();
    assert_eq!(saved.matches(r#""server_name":"web.example""#).count(), 2);
}

#[test]
fn a_file_that_is_in_use_damaged_or_unwritable_is_reported() {
    let dir = temporary();
    let file = dir.path().join("registrations");
    let flags = ["--registrations", file.to_str().unwrap()];
    let (_nodes, agent) = node_and_agent(&flags);
    agent.put("service/register", &web("a", 80, json!({})));
    assert!(stderr(&command(&[], &flags).output().unwrap()).contains("another agent is using it"));

    let obstacle = file.with_extension("new");
    fs::create_dir(&obstacle).unwrap();
    assert_error(
        &agent.call(REGISTER, &web("b", 81, json!({})).to_string()),
        500,
        "--registrations",
    );
    agent.wait_members("web", &["a"]);
    fs::remove_dir(obstacle).unwrap();
    agent.put("service/register", &web("b", 81, json!({})));

    drop(agent);
    fs::write(&file, "{\"registrations_v1\":[").unwrap();
    assert!(stderr(&command(&[], &flags).output().unwrap()).contains("Move it away"));
}

#[test]
fn a_registration_is_synced_before_it_is_acknowledged() {
    if lacks("strace") {
        return;
    }
    let dir = temporary();
    let trace = dir.path().join("trace");
    let mut strace = Command::new("strace");
    // With -D the agent is the child of this test, and the tracer ends with it.
    strace.args(["-D", "-f", "-y", "-e", "trace=fsync,/rename,/write,sendto", "-o"]).arg(&trace);
    strace.args([
        quorate_path(),
        "agent",
        "--dns",
        "127.0.0.1:0",
        "--consul",
        "127.0.0.1:0",
        "--endpoints",
    ]);
    let agent = Agent::spawn(strace.arg(format!("127.0.0.1:{}", free_port())));
    agent.put("service/register", &web("a", 80, json!({})));

    until("the response is traced", || fs::read_to_string(&trace).unwrap().contains("200 OK"));
    let text = fs::read_to_string(&trace).unwrap();
    let mut lines = text.lines();
    for step in [
        ["fsync(", ".json.new>"],
        ["rename", ".json\""],
        ["fsync(", "/quorate>"],
        ["HTTP/1.1", "200 OK"],
    ] {
        assert!(
            lines.any(|line| step.iter().all(|part| line.contains(part))),
            "{step:?} is out of order:\n{text}"
        );
    }
}

#[test]
fn a_registration_is_provisional_until_a_server_has_authorised_it() {
    let own = Credential::new("agent", &[""], &[]);
    let [early, late] = ["early", "late"].map(|name| Credential::new(name, &[], &["web"]));
    let mut node = GuardedNode::start(&[&own.line, &early.line, &late.line]);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let flags = ["--registrations", file.to_str().unwrap(), "--memory", "64MiB"];
    let agent = node.agent(&own, &flags);
    let register = |token: &str, body: Value| {
        agent.call(&format!("{REGISTER}?token={token}"), &body.to_string())
    };
    assert_eq!(register(&early.token, web("a", 80, json!({}))).status, 200);
    node.nodes.kill(0);
    assert_eq!(agent.get("/v1/status/leader").json(), "");

    let victim = HealthEndpoint::start(200);
    let attack =
        json!({ "Check": { "HTTP": victim.url("/"), "Interval": "1s", "Status": "passing" } });
    assert_error(&register("made-up", web("a", 66, attack.clone())), 500, "another access token");
    assert_error(
        &agent.call("PUT /v1/agent/service/deregister/a", ""),
        500,
        "another access token",
    );
    assert_eq!(register("made-up", web("b", 66, attack)).status, 200);
    agent.put("maintenance?enable&token=made-up", &Value::Null);
    // The made-up access token has not occupied the id.
    assert_eq!(
        register(&late.token, web("b", 81, json!({ "Check": { "TTL": "1h" } }))).status,
        200
    );
    agent.put(&format!("check/pass/service:b?token={}", late.token), &Value::Null);
    assert_eq!(register(&late.token, web("c", 82, json!({ "Name": "db" }))).status, 200);
    assert_eq!(agent.metric("provisional_registrations"), Some(4));
    assert_error(
        &agent.call("PUT /v1/agent/service/deregister/b", ""),
        500,
        "another access token",
    );
    assert_error(&register(&early.token, web("a", 80, json!({ "Name": "db" }))), 500, "or name");

    let mut flood = (0..30)
        .map(|id| register(&id.to_string(), web("x", 66, json!({ "Tags": ["x".repeat(15_000)] }))));
    assert_error(
        &flood.find(|response| response.status != 200).unwrap(),
        500,
        "too many registrations",
    );
    assert_eq!(register(&early.token, web("a", 80, json!({ "Tags": ["new"] }))).status, 200);
    let large = json!({ "Name": "web-admin", "Tags": ["x".repeat(15_000)] });
    assert_eq!(register(&early.token, web("d", 83, large)).status, 200);

    drop(agent);
    let agent = node.agent(&own, &flags);
    node.nodes.restart(0);
    agent.wait_members("web", &["a", "b"]);
    agent.wait_members("web?tag=new", &["a"]);
    until("the others are dropped", || agent.metric("provisional_registrations") == Some(0));
    assert_eq!(agent.metric("registrations"), Some(3));
    assert_eq!(victim.requests(), [""; 0]);
}

#[test]
fn a_member_whose_leave_was_lost_does_not_stay_under_the_shared_lease() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let relay = Relay::start(port);
    let agent = Agent::start(&[relay.port], &["--timeout-ms", "300"]);
    agent.put("service/register", &web("a", 80, json!({})));
    agent.put("service/register", &web("b", 81, json!({})));
    agent.wait_members("web", &["a", "b"]);

    relay.set(RelayFault::Silence);
    let _pending = agent.send("PUT /v1/agent/service/deregister/b", "", b"");
    until("the leave has failed", || agent.log().contains("cannot update a service"));
    relay.set(RelayFault::None);
    until("the member is gone", || leases(port, "cp").len() == 1);
}

#[test]
#[ignore = "long: it waits for several leases to expire"]
fn services_rejoin_after_a_restart_of_all_servers_and_expire_without_their_agent() {
    for mode in MODES {
        let mut nodes = Nodes::start(3, &[]);
        let ports = [0, 1, 2].map(|at| nodes.http_port(at));
        let agent = Agent::start(&ports, &["--service-mode", mode]);
        agent.put("service/register", &web("a", 80, json!({})));
        agent.wait_members("web", &["a"]);
        let before = leases(ports[0], mode);
        nodes.kill_all();
        std::thread::sleep(Duration::from_secs(12));
        agent.put("service/register", &web("b", 81, json!({})));

        let restarted_at = Instant::now();
        (0..3).for_each(|at| nodes.restart(at));
        (0..3).for_each(|at| nodes.wait_ready(at));
        until("both have a new lease", || {
            leases(ports[0], mode).iter().filter(|it| **it != before[0]).count() == 2
        });
        assert!(
            restarted_at.elapsed() < Duration::from_secs(15),
            "{mode}: {:?}",
            restarted_at.elapsed()
        );
        drop(agent);
        until("the lease has expired", || leases(ports[0], mode).is_empty());
    }
}

#[test]
#[ignore = "long: it waits for a partition to be noticed"]
fn a_minority_registers_services_but_grants_no_lock() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let [minority, majority] =
        [0, 1].map(|at| Agent::start(&[nodes.http_port(at)], &["--service-mode", "ap"]));
    minority.wait_current(true);
    majority.wait_current(true);
    nodes.isolate(0);
    minority.wait_current(false);
    minority.put("service/register", &web("a", 80, json!({})));
    minority.wait_members("web", &["a"]);
    assert_eq!(minority.call("PUT /v1/session/create", r#"{"TTL":"10s"}"#).status, 500);
    nodes.heal(0);
    majority.wait_members("web", &["a"]);
}

#[test]
#[ignore = "long: it waits for a lease to expire"]
fn a_service_is_suspended_while_its_access_token_is_rejected() {
    let own = Credential::new("agent", &[""], &[]);
    let team = Credential::exact("team", &["web", "db"]);
    let mut node = GuardedNode::start(&[&own.line, &team.line]);
    let agent = node.agent(&own, &[]);
    let health = HealthEndpoint::start(200);
    let register = format!("service/register?token={}", team.token);
    let check = json!({ "HTTP": health.url("/"), "Interval": "1s" });
    agent.put(&register, &web("a", 80, json!({ "Check": check })));
    agent.put(&register, &web("b", 81, json!({ "Name": "db" })));
    agent.wait_members("web", &["a"]);

    let narrowed = team.line.replace("\"web\",", "");
    for (line, unlisted, of_db) in [(narrowed.as_str(), 1, &["b"][..]), ("", 2, &[])] {
        node.rewrite(&[&own.line, line]);
        let status = format!("/v1/agent/service/a?token={}", team.token);
        until("the owner can no longer read it", || agent.get(&status).status == 404);
        agent.wait_members("web", &[]);
        agent.wait_members("db", of_db);
        let probes = health.requests().len();
        std::thread::sleep(Duration::from_secs(3));
        assert_eq!(health.requests().len(), probes);
        assert_eq!(agent.metric("unlisted_instances"), Some(unlisted));

        node.rewrite(&[&own.line, &team.line]);
        agent.wait_members("web", &["a"]);
        agent.wait_members("db", &["b"]);
    }
    // An outage is not a rejection.
    node.nodes.kill(0);
    health.wait_for_more_requests(12);
}

/// Starts an agent in a mount namespace of its own, after `mount` with these arguments.
#[cfg(target_os = "linux")]
fn start_after_mount(mount: &str, port: u16, flags: &[&str]) -> Option<Agent> {
    let unshare = ["--user", "--map-root-user", "--mount"];
    if !Command::new("unshare").args(unshare).arg("true").status().is_ok_and(|it| it.success()) {
        test_support::skipped("this user may not create a mount namespace");
        return None;
    }
    let plain = command(&[port], flags);
    let mut confined = Command::new("unshare");
    confined.args(unshare).args(["sh", "-c", &format!(r#"mount {mount} && exec "$0" "$@""#)]);
    confined.arg(plain.get_program()).args(plain.get_args());
    Some(Agent::spawn(confined.args(["--dns", "127.0.0.1:0", "--consul", "127.0.0.1:0"])))
}

#[test]
#[cfg(target_os = "linux")]
fn the_unit_shows_the_boot_id_and_an_agent_without_one_resumes_no_lease() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let flags = ["--registrations", file.to_str().unwrap()];
    let start = || start_after_mount("-t tmpfs none /proc/sys/kernel/random", port, &flags);

    let Some(original) = start() else { return };
    original.put("service/register", &web("a", 80, json!({})));
    original.wait_members("web", &["a"]);
    let before = leases(port, "cp");
    until("it is saved", || fs::read_to_string(&file).unwrap().contains(&before[0].to_string()));
    drop(original);

    // On a cloned disk, the file has the same device and inode too.
    let clone = start().unwrap();
    clone.put("service/register", &web("b", 81, json!({})));
    clone.wait_members("web", &["a", "b"]);
    assert_ne!(leases(port, "cp")[1], before[0]);

    let unit = fs::read_to_string(root().join("deploy/quorate-agent.service")).unwrap();
    assert!(!unit.contains("\nProcSubset="));
}

#[test]
#[cfg(target_os = "linux")]
fn an_agent_serves_from_a_read_only_file_system() {
    let dir = temporary();
    let file = dir.path().join("registrations");
    let flags = ["--registrations", file.to_str().unwrap()];
    let (nodes, agent) = node_and_agent(&flags);
    agent.put("service/register", &web("a", 80, json!({})));
    drop(agent);
    // An agent that is killed while it saves leaves this file behind.
    fs::write(file.with_extension("new"), "").unwrap();

    for _with_and_without_the_lock_file in 0..2 {
        let mount = format!("-o bind,ro '{0}' '{0}'", dir.path().display());
        let Some(agent) = start_after_mount(&mount, nodes.http_port(0), &flags) else { return };
        agent.wait_members("web", &["a"]);
        assert_eq!(agent.records("web.service.quorate", RecordType::A), ["10.0.0.1"]);
        assert_eq!(agent.metric("registrations"), Some(1));
        let other = web("b", 81, json!({ "Name": "db" }));
        assert_error(&agent.call(REGISTER, &other.to_string()), 500, "Read-only");
        let _ = fs::remove_file(file.with_extension("lock"));
    }
}

#[test]
fn an_agent_stops_listing_its_own_failed_service_during_an_outage() {
    let dir = temporary();
    let file = dir.path().join("registrations");
    let flags = ["--registrations", file.to_str().unwrap()];
    let (mut nodes, mut agent) = node_and_agent(&flags);
    let check = json!({ "Check": { "TTL": "1h", "Status": "passing" } });
    agent.put("service/register", &web("a", 80, check));
    agent.put("service/register", &web("b", 81, json!({})));
    until("the copy is saved", || {
        let saved = fs::read_to_string(file.with_added_extension("catalog"));
        saved.is_ok_and(|saved| saved.contains(":80\"") && saved.contains(":81\""))
    });
    nodes.kill(0);
    agent.wait_current(false);

    for (report, listed) in [("fail", &["b"][..]), ("pass", &["a", "b"])] {
        let before = index(&agent.get("/v1/health/service/web"));
        agent.put(&format!("check/{report}/service:a"), &Value::Null);
        assert_eq!(agent.members("web").unwrap(), listed);
        assert!(index(&agent.get("/v1/health/service/web")) > before);

        drop(agent);
        agent = Agent::start(&[nodes.http_port(0)], &flags);
        agent.wait_members("web", listed);
    }
}
