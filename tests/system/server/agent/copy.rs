//! The agent's copy survives server faults, and reports a service as absent only when the agent can
//! be certain (protocol G1).

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use test_support::nodes::{Nodes, http};
use test_support::{temporary, until};

use super::support::{
    Agent, Credential, GuardedNode, MODES, assert_error, join, leave, node_and_agent,
};

const WEB: [&str; 3] = ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"];

/// Asserts that both ports list these members of `web`.
#[track_caller]
fn assert_lists(agent: &Agent, members: &[&str]) {
    assert_eq!(agent.members("web").unwrap(), members);
    let hosts = members.iter().map(|member| member.trim_end_matches(":80")).collect::<Vec<_>>();
    assert_eq!(agent.records("web.service.quorate", RecordType::A), hosts);
}

/// Asserts that both ports return an error for a service, and that the catalog gives this reason.
#[track_caller]
fn assert_uncertain(agent: &Agent, service: &str, reason: &str) {
    assert_error(&agent.get(&format!("/v1/health/service/{service}")), 500, reason);
    assert_eq!(
        agent.code(&format!("{service}.service.quorate"), RecordType::SRV),
        ResponseCode::ServFail
    );
}

#[track_caller]
fn assert_absent(agent: &Agent, service: &str) {
    assert_eq!(agent.members(service), Ok(Vec::new()));
    assert_eq!(
        agent.code(&format!("{service}.service.quorate"), RecordType::A),
        ResponseCode::NXDomain
    );
}

fn is_unsure(port: u16) -> bool {
    http(port, "GET", "/v1/cluster", "").unwrap().json()["ap"]["sure"] == false
}

/// Starts a node with `web` in both modes, and an agent of each mode that lists it.
fn agents_of_both_modes() -> (Nodes, [Agent; 2]) {
    let nodes = Nodes::start(1, &[]);
    let agents = MODES.map(|mode| {
        join(nodes.http_port(0), mode, "web", &WEB, &[]);
        Agent::start(&[nodes.http_port(0)], &["--mode", mode])
    });
    agents.iter().for_each(|agent| agent.wait_members("web", &WEB));
    (nodes, agents)
}

/// Replaces a cluster of one node by a new one at the same ports.
fn rebuild_cluster(nodes: &mut Nodes) {
    nodes.kill(0);
    fs::remove_dir_all(nodes.data(0)).unwrap();
    nodes.restart(0);
    nodes.wait_ready(0);
}

#[track_caller]
fn wait_new_cluster(agent: &Agent) {
    until("the agent has noticed the new cluster", || {
        agent.members("db").is_err_and(|reason| reason.contains("another cluster"))
    });
}

#[test]
fn without_servers_the_copy_is_kept_and_only_unknown_addresses_get_nxdomain() {
    let (mut nodes, agents) = agents_of_both_modes();
    agents.iter().for_each(|agent| assert_absent(agent, "db"));
    nodes.kill(0);
    for agent in &agents {
        agent.wait_current(false);
        assert_lists(agent, &WEB);
        assert_uncertain(agent, "db", "may be out of date");
        assert_eq!(agent.code("db.service.quorate", RecordType::A), ResponseCode::NXDomain);
        assert_eq!(agent.code("blue.web.service.quorate", RecordType::SRV), ResponseCode::ServFail);
        assert_eq!(agent.code("db.name.quorate", RecordType::SRV), ResponseCode::ServFail);
        assert_eq!(agent.get("/v1/catalog/services").header("X-Consul-Knownleader"), Some("false"));
        assert_eq!(agent.get("/readyz").status, 200);
        // Keys are never served from the copy.
        assert_error(&agent.get("/v1/kv/a?stale"), 500, "");
    }
    nodes.restart(0);
    agents[0].wait_current(true);
    assert_lists(&agents[0], &WEB);
    assert_absent(&agents[0], "db");
}

/// Waits until an agent has saved `web`, and returns the path of the file.
fn wait_saved(registrations: &Path) -> PathBuf {
    let path = registrations.with_added_extension("catalog");
    until("the copy is saved", || fs::read_to_string(&path).is_ok_and(|it| it.contains(WEB[0])));
    path
}

#[test]
fn an_agent_that_restarts_during_an_outage_serves_its_saved_copy() {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    join(port, "cp", "web", &WEB, &[]);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let start = |flags: &[&str]| {
        Agent::start(&[port], &[&["--registrations", file.to_str().unwrap()], flags].concat())
    };
    let agent = start(&[]);
    let saved = wait_saved(&file);
    assert_eq!(fs::metadata(&saved).unwrap().permissions().mode() & 0o777, 0o600);
    drop(agent);
    leave(port, "cp", "web", WEB[2]);
    nodes.kill(0);

    let token = dir.path().join("token");
    fs::write(&token, "another").unwrap();
    for flags in [["--cluster-id", "other"], ["--credential-file", token.to_str().unwrap()]] {
        let agent = start(&flags);
        until("the agent has failed", || agent.get("/readyz").body.contains("--endpoints"));
        assert_uncertain(&agent, "web", "no copy");
    }

    let agent = start(&[]);
    agent.wait_members("web", &WEB);
    assert_lists(&agent, &WEB);
    assert_uncertain(&agent, "db", "may be out of date");

    nodes.restart(0);
    agent.wait_members("web", &WEB[..2]);
    assert_absent(&agent, "db");
}

#[test]
fn a_saved_copy_is_deleted_when_the_agents_access_token_is_revoked() {
    let writer = Credential::new("writer", &[], &[""]);
    let reader = Credential::new("reader", &["web"], &[]);
    let node = GuardedNode::start(&[&writer.line, &reader.line]);
    node.join(&writer, "cp", "web", WEB[0]);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let start = || node.agent(&reader, &["--registrations", file.to_str().unwrap()]);
    let agent = start();
    let saved = wait_saved(&file);
    let content = fs::read(&saved).unwrap();

    node.rewrite(&[&writer.line]);
    until("the file is deleted", || !saved.exists());
    drop(agent);

    // The agent was not running at the time of the revocation.
    fs::write(&saved, content).unwrap();
    let agent = start();
    until("the file is deleted again", || !saved.exists());
    assert_uncertain(&agent, "web", "no copy");
}

#[test]
fn an_agent_lists_no_services_until_it_has_loaded_a_complete_state() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    join(port, "ap", "web", &WEB[..1], &[]);
    let agent = Agent::start(&[port], &["--mode", "ap"]);
    until("the agent has the unsure server's state", || agent.metric("instances") == Some(1));
    let responses =
        ["/readyz", "/v1/health/service/web", "/v1/catalog/services"].map(|path| agent.get(path));
    let code = agent.code("web.service.quorate", RecordType::A);
    assert!(is_unsure(port), "the test was too slow");
    for (response, status) in responses.iter().zip([503, 500, 500]) {
        assert_error(response, status, "no copy of the registry yet: the server is unsure");
    }
    assert_eq!(code, ResponseCode::ServFail);
}

#[test]
fn after_a_full_ap_restart_the_first_member_to_rejoin_does_not_displace_the_others() {
    let (mut nodes, [_, agent]) = agents_of_both_modes();
    let port = nodes.http_port(0);
    nodes.kill(0);
    nodes.restart(0);
    join(port, "ap", "web", &[WEB[0], WEB[2]], &[]);
    join(port, "ap", "new", &["10.0.0.9:80"], &[]);
    agent.wait_members("new", &["10.0.0.9:80"]);
    assert_lists(&agent, &WEB);
    assert_uncertain(&agent, "db", "the server is unsure");
    // An explicit leave takes effect even at an unsure server.
    leave(port, "ap", "web", WEB[2]);
    agent.wait_members("web", &WEB[..2]);
    assert!(is_unsure(port), "the test was too slow");
}

#[test]
fn a_new_cp_cluster_does_not_remove_the_old_services_immediately() {
    let (mut nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    join(port, "cp", "web", &WEB, &[]);
    agent.wait_members("web", &WEB);
    rebuild_cluster(&mut nodes);
    wait_new_cluster(&agent);
    join(port, "cp", "web", &WEB[..1], &[]);
    join(port, "cp", "new", &["10.0.0.9:80"], &[]);
    agent.wait_members("new", &["10.0.0.9:80"]);
    assert_lists(&agent, &WEB);
    assert_uncertain(&agent, "db", "another cluster");
}

#[test]
#[ignore = "long: waits for a sure server twice, and 30 s for the services of a new cluster"]
fn members_that_do_not_rejoin_are_eventually_removed_from_the_copy() {
    let (mut nodes, [cp, ap]) = agents_of_both_modes();
    let port = nodes.http_port(0);
    let began = Instant::now();
    rebuild_cluster(&mut nodes);
    wait_new_cluster(&cp);
    let noticed = Instant::now();
    MODES.iter().for_each(|mode| join(port, mode, "web", &WEB[..1], &[]));
    ap.wait_members("web", &WEB[..1]);
    assert!(!is_unsure(port));
    ap.wait_current(true);
    assert_absent(&ap, "db");

    // A new stream neither ends nor restarts the grace period. Its `progress` events come too late.
    nodes.kill(0);
    nodes.restart(0);
    cp.wait_members("web", &WEB[..1]);
    assert!(began.elapsed() >= Duration::from_secs(30), "{:?}", began.elapsed());
    assert!(noticed.elapsed() < Duration::from_secs(36), "{:?}", noticed.elapsed());
    assert_absent(&cp, "db");
}

#[test]
fn the_copy_follows_the_majority_and_a_minority_returns_no_empty_list() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let ports = [0, 1, 2].map(|at| nodes.http_port(at));
    let moves = Agent::start(&ports[..2], &[]);
    let stays = Agent::start(&ports[..1], &[]);
    join(ports[2], "cp", "web", &WEB[..1], &[]);
    moves.wait_members("web", &WEB[..1]);
    stays.wait_members("web", &WEB[..1]);

    nodes.isolate(0);
    join(ports[2], "cp", "web", &WEB[1..2], &[]);
    moves.wait_members("web", &WEB[..2]);
    stays.wait_current(false);
    assert_lists(&stays, &WEB[..1]);
    assert_uncertain(&stays, "db", "may be out of date");

    // The agent picks its first server at random, so a second partition guarantees a failover.
    nodes.heal(0);
    nodes.isolate(1);
    join(ports[2], "cp", "web", &WEB[2..], &[]);
    for agent in [moves, stays] {
        agent.wait_members("web", &WEB);
        agent.wait_current(true);
    }
}

#[test]
fn a_group_outside_the_prefixes_gets_an_error() {
    let (nodes, agent) = node_and_agent(&["--prefix", "we", "--prefix", "mail"]);
    join(nodes.http_port(0), "cp", "db", &["10.0.0.9:5432"], &[]);
    join(nodes.http_port(0), "cp", "web", &WEB, &[]);
    agent.wait_members("web", &WEB);
    assert_absent(&agent, "mailer");
    assert_uncertain(&agent, "db", "--prefix");
    assert_eq!(agent.code("db.service.quorate", RecordType::A), ResponseCode::NXDomain);
    assert_eq!(agent.code("db.name.quorate", RecordType::SRV), ResponseCode::ServFail);
    assert_eq!(agent.get("/v1/catalog/services").body, r#"{"web":[]}"#);
    assert!(agent.write("PUT /v1/kv/db", "keys are not limited"));
}

#[test]
fn a_forbidden_group_gets_an_error_even_after_permissions_change() {
    let writer = Credential::new("writer", &[], &[""]);
    let reader = Credential::new("reader", &["web"], &[]);
    let node = GuardedNode::start(&[&writer.line, &reader.line]);
    let agents = MODES.map(|mode| {
        node.join(&writer, mode, "web", WEB[0]);
        node.join(&writer, mode, "db", WEB[1]);
        node.agent(&reader, &["--mode", mode])
    });
    for agent in &agents {
        agent.wait_members("web", &WEB[..1]);
        assert_absent(agent, "web2");
        assert_uncertain(agent, "db", "may not read");
        assert_eq!(agent.code("db.service.quorate", RecordType::A), ResponseCode::NXDomain);
    }

    node.rewrite(&[&writer.line, &reader.line.replace(r#"["web"]"#, r#"["db"]"#)]);
    for agent in &agents {
        until("web is no longer listed", || {
            let members = agent.members("web");
            assert_ne!(members, Ok(Vec::new()));
            members.is_err_and(|reason| reason.contains("may not read"))
        });
        assert_uncertain(agent, "web", "may not read");
        assert_eq!(agent.code("web.service.quorate", RecordType::A), ResponseCode::ServFail);
        // This member joined before the agent had permission to read it, so no event reports it.
        agent.wait_members("db", &WEB[1..2]);
    }

    node.rewrite(&[&writer.line]);
    for agent in &agents {
        until("the token is rejected", || {
            agent.members("db2").is_err_and(|reason| reason.contains("--credential-file"))
        });
        agent.wait_members("db", &WEB[1..2]);
    }
}
