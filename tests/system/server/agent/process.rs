//! The agent's startup, shutdown and health endpoints, and the requests that it rejects.

use std::io::{BufRead, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::process::Stdio;

use hickory_proto::rr::RecordType;
use rustix::process::Signal;
use serde_json::Value;
use test_support::nodes::{Nodes, free_port, http, quorate, stderr};
use test_support::{temporary, until};

use super::support::{Agent, assert_error, command, join, node_and_agent};
use crate::cluster_id::cluster_id;
use crate::dev::{Dev, free_ports};

#[test]
fn unsupported_requests_get_a_one_line_error_and_no_parameter_is_ignored() {
    let (_nodes, agent) = node_and_agent(&["--allow-host", "agent.example.com"]);
    let large = "x".repeat(512 * 1024 + 1);
    let long_url = format!("GET /v1/kv/{}", "a".repeat(5_000));
    let long_token = format!("GET /v1/kv/a?token={}", "a".repeat(2_000));
    for (call, body, status, text) in [
        ("PUT /v1/agent/service/register", "{}", 400, "Missing service name"),
        ("PUT /v1/catalog/register", "{}", 501, "quorate run --check"),
        ("GET /v1/agent/service/deregister/a", "", 405, "PUT"),
        ("PUT /v1/txn", "{}", 400, "Failed to parse body"),
        ("GET /v1/session/list", "", 501, "quorate lease list"),
        ("GET /v1/event/list", "", 501, "GET \"/v1/event/list\""),
        ("GET /v1/health/service/web?filter=Service.Port==80", "", 400, "\"filter\""),
        ("GET /v1/catalog/services?node-meta=rack:b2", "", 400, "\"node-meta\""),
        ("GET /v1/catalog/services?tag=blue", "", 400, "\"tag\""),
        ("GET /v1/catalog/services?dc=dc2", "", 400, "--datacenter"),
        ("GET /v1/catalog/services?consistent&cached", "", 400, "conflicting"),
        ("GET /v1/catalog/services?index=1&wait=5", "", 400, "duration"),
        ("GET /v1/kv/a?ns=team", "", 400, "\"ns\""),
        ("GET /v1/kv/a?stale&consistent", "", 400, "conflicting"),
        ("GET /v1/kv/%zz", "", 400, "decode"),
        ("GET /v1/kv/a%0Ab", "", 400, "a key is a name"),
        ("POST /v1/kv/a", "", 405, "PUT"),
        ("PUT /v1/kv/a?cas=-1", "", 400, "number"),
        ("PUT /v1/kv/a?cas=0&acquire=b", "", 400, "Conflicting"),
        ("DELETE /v1/kv/a?cas=1&recurse", "", 400, "Conflicting"),
        ("PUT /v1/kv/a", large.as_str(), 413, "too large"),
        ("PUT /v1/session/create", "", 400, "needs a TTL"),
        ("PUT /v1/session/create", r#"{"TTL":"24h1s"}"#, 400, "needs a TTL"),
        ("PUT /v1/session/create", r#"{"TTL":"10s","Checks":["service:web"]}"#, 400, "service:web"),
        ("PUT /v1/session/create", r#"{"TTL":"10s","Behavior":"keep"}"#, 400, "release or delete"),
        ("PUT /v1/session/renew/a%0Ab", "", 404, "not found"),
        (long_url.as_str(), "", 400, "URL is too long"),
        (long_token.as_str(), "", 403, "token is too long"),
        ("PUT /v1/agent/service/deregister/", "", 400, "Missing ID"),
        ("PUT /v1/agent/service/register", r#"{"Name":".."}"#, 400, "a service is a group"),
    ] {
        assert_error(&agent.call(call, body), status, text);
    }
    assert_eq!(agent.value("a"), None);
    for (call, status, location) in [
        ("GET /v1/kv//a/b%20c?raw", 301, "/v1/kv/a/b%20c?raw"),
        ("PUT /v1/kv/a/./b/..//", 307, "/v1/kv/a/"),
        ("GET //evil.example.com", 301, "/evil.example.com"),
    ] {
        let response = agent.call(call, "");
        assert_eq!((response.status, response.header("Location")), (status, Some(location)));
    }
    let with = |header: &str| {
        agent.send("GET /v1/catalog/services", &format!("{header}\r\n"), b"").response()
    };
    assert_error(&with("X-Consul-Namespace: team"), 400, "X-Consul-Namespace");
    assert_error(&with("Host: evil.example.com:8500"), 403, "--allow-host evil.example.com");
    assert_eq!(with("Host: agent.example.com:8500").status, 200);
    // Many programs show only the status.
    until("the rejection is logged", || agent.log().contains("quorate run --check"));
}

#[test]
fn an_agent_is_live_without_servers_and_ready_once_it_has_a_copy() {
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    let agent = Agent::start(&[nodes.http_port(0)], &[]);
    assert_eq!(agent.get("/livez").status, 200);
    until("/readyz gives advice", || agent.get("/readyz").body.contains("--endpoints"));
    assert_error(&agent.get("/readyz"), 503, "no copy");
    assert_error(&agent.get("/v1/catalog/services"), 500, "no copy");
    agent.ask("web.service.quorate", RecordType::A);
    assert_eq!(agent.metric("copy_complete"), Some(0));

    nodes.restart(0);
    until("the agent is ready", || agent.get("/readyz").status == 200);
    join(nodes.http_port(0), "cp", "web", &["10.0.0.1:80", "10.0.0.2:80"], &[]);
    agent.wait_members("web", &["10.0.0.1:80", "10.0.0.2:80"]);
    agent.ask("web.service.quorate", RecordType::A);
    for (name, value) in [
        ("copy_complete", 1),
        ("copy_current", 1),
        ("services", 1),
        ("instances", 2),
        (r#"dns_answers_total{code="SERVFAIL"}"#, 1),
        (r#"dns_answers_total{code="NOERROR"}"#, 1),
        (r#"consul_answers_total{status="500"}"#, 1),
    ] {
        assert_eq!(agent.metric(name), Some(value), "{name}");
    }
    // Probes and scrapes may know the machine by any name.
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(
            agent.send(&format!("GET {path}"), "Host: a.example.com\r\n", b"").response().status,
            200
        );
    }
}

#[test]
fn the_metrics_port_serves_nothing_but_metrics_and_probes() {
    let port = free_port();
    let (_nodes, agent) = node_and_agent(&["--metrics", &format!("127.0.0.1:{port}")]);
    let _blocked = agent.block("/v1/catalog/services", "60s");
    agent.wait_blocking(1);

    let call = |method, path| http(port, method, path, "").unwrap();
    assert!(call("GET", "/metrics").body.contains("quorate_agent_blocking_queries 1\n"));
    assert_eq!(call("GET", "/readyz").status, 200);
    assert_error(&call("GET", "/v1/catalog/services"), 404, "--consul");
    assert_error(&call("PUT", "/v1/kv/a"), 404, "--consul");
}

#[test]
fn an_agent_that_cannot_start_says_which_flag_to_change() {
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let [tcp_taken, udp_taken] =
        [tcp.local_addr(), udp.local_addr()].map(|address| address.unwrap().to_string());
    for (flags, code, text) in [
        (&["--consul", &tcp_taken][..], 3, "pass --consul off"),
        (&["--metrics", &tcp_taken], 3, "pass --metrics off"),
        (&["--metrics", "127.0.0.1:0", "--consul", "off"], 64, "needs the Consul port"),
        (&["--dns", &tcp_taken], 3, "pass --dns off"),
        (&["--dns", &udp_taken], 3, "pass --dns off"),
        (&["--dns", "off", "--consul", "off"], 64, "nothing to serve"),
        (&["--dns", "off,127.0.0.1:0"], 64, "both an address and off"),
        (&["--dns", "8600"], 64, "IP:PORT"),
        (&["--memory", "32MiB"], 64, "at least 64MiB"),
        (&["--domain", "a..b"], 64, "such as consul"),
        (&["--credential-file", "/no/such/file"], 64, "/no/such/file"),
    ] {
        let output = command(&[1], flags).output().unwrap();
        assert!(
            output.status.code() == Some(code) && stderr(&output).contains(text),
            "{flags:?}: {output:?}"
        );
        assert!(output.stdout.is_empty());
    }
    for (off, on) in [("dns", "consul"), ("consul", "dns")] {
        let mut command = command(&[1], &[&format!("--{off}=off")]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next();
        child.kill().unwrap();
        child.wait().unwrap();
        let printed = serde_json::from_str::<Value>(&line.unwrap().unwrap()).unwrap();
        assert!(printed[off].is_null() && printed[on].is_string(), "{printed}");
    }
}

#[test]
fn an_agent_exits_with_0_on_sigterm_and_sigint_and_survives_sighup() {
    for signal in [Signal::TERM, Signal::INT] {
        let (_nodes, mut agent) = node_and_agent(&[]);
        agent.signal(Signal::HUP);
        let _waiting = agent.block("/v1/catalog/services", "5m");
        agent.wait_blocking(1);
        agent.signal(signal);
        until("the agent has ended", || agent.child.try_wait().unwrap().is_some());
        assert_eq!(agent.child.wait().unwrap().code(), Some(0));
    }
}

#[test]
fn an_agent_defaults_to_the_dev_cluster_and_to_consuls_ports_on_loopback() {
    let dir = temporary();
    let port = free_ports();
    let _dev = Dev::start(&dir, port, &["--nodes", "1"]);
    let agent = Agent::spawn(command(&[], &[]).env("QUORATE_DEV_PORT", port.to_string()));
    join(port, "cp", "web", &["10.0.0.1:80"], &[]);
    agent.wait_members("web", &["10.0.0.1:80"]);
    let help = String::from_utf8(quorate(&["agent", "--help"]).stdout).unwrap();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        help.contains("[default: 127.0.0.1:8600]") && help.contains("[default: 127.0.0.1:8500]"),
        "{help}"
    );
}

#[test]
fn an_agent_with_a_cluster_id_uses_only_that_cluster() {
    let own = Nodes::start(1, &[]);
    let other = Nodes::start(1, &[]);
    let flags = ["--cluster-id", &cluster_id(&own)];
    join(own.http_port(0), "cp", "web", &["10.0.0.1:80"], &[]);
    Agent::start(&[other.http_port(0), own.http_port(0)], &flags)
        .wait_members("web", &["10.0.0.1:80"]);

    let misdirected = Agent::start(&[other.http_port(0)], &flags);
    until("/readyz gives advice", || misdirected.get("/readyz").body.contains("--cluster-id"));
    assert_error(&misdirected.call("PUT /v1/kv/a", "b"), 500, "wrong_cluster");
}
