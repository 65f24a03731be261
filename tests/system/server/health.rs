//! `quorate health` probes a node using that node's configuration, including TLS and credentials.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use quorate_server::internals::clusters::test_env;
use quorate_server::internals::raft::{Fdatasync, LogEntry, LogId, LogLimits, LogStore};
use quorate_table::Proposal;
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, http, quorate_path};
use test_support::temporary;

use super::security::{SingleNode, new_credential};

/// Returns the exit code and the printed line.
fn health(args: &[&str], configuration: &[(&str, &str)]) -> (i32, String) {
    let mut command = Command::new(quorate_path());
    command.arg("health").args(args).envs(configuration.iter().copied()).stdin(Stdio::null());
    let output = command.output().unwrap();
    let printed =
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap();
    assert_eq!(printed.lines().count(), 1, "{printed}");
    (output.status.code().unwrap(), printed)
}

#[test]
fn another_program_on_the_port_is_not_mistaken_for_a_node() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").unwrap();
    });
    let (code, printed) = health(&[], &[("QUORATE_HTTP", &at)]);
    assert!(code == 1 && printed.contains("not a Quorate server"), "{printed}");
    server.join().unwrap();
}

#[test]
fn a_node_with_tls_and_credentials_can_be_probed() {
    let dir = temporary();
    // The certificate does not match the address, and client certificates have a different CA.
    let authority = Authority::new();
    let clients = Authority::new();
    let files = authority.issue(dir.path(), "http", "registry.example");
    let client_ca = clients.file(dir.path(), "clients").display().to_string();
    let own_ca = authority.file(dir.path(), "ca").display().to_string();
    let credentials = dir.path().join("credentials");
    std::fs::write(&credentials, new_credential(&["boss", "--admin"]).1).unwrap();
    let locks = [
        "--tls-cert",
        &files.cert,
        "--tls-key",
        &files.key,
        "--credentials",
        credentials.to_str().unwrap(),
    ];
    for (ca, ready) in [(None, 0), (Some(&own_ca), 0), (Some(&client_ca), 1)] {
        let ca_flag = ca.map(|ca| ["--tls-client-ca", ca]);
        let flags = [&locks[..], ca_flag.as_ref().map_or(&[], |flag| &flag[..])].concat();
        let node = SingleNode::start(temporary(), &flags);
        let http = format!("0.0.0.0:{}", node.port);
        let mut configuration = vec![
            ("QUORATE_HTTP", http.as_str()),
            ("QUORATE_TLS_CERT", &files.cert),
            ("QUORATE_TLS_KEY", &files.key),
        ];
        configuration.extend(ca.map(|ca| ("QUORATE_TLS_CLIENT_CA", ca.as_str())));
        let (code, printed) = health(&["--wait", "20"], &configuration);
        assert!(code == 0 && printed.contains("is alive"), "{printed}");
        // Only a client with a certificate from the client CA can check readiness.
        let (code, printed) =
            health(&["--ready", "--wait", if ready == 0 { "20" } else { "0" }], &configuration);
        assert_eq!(code, ready, "{printed}");
    }
}

#[test]
fn a_node_without_a_majority_is_live_and_serves_only_ap() {
    let mut nodes = Nodes::start(3, &[]);
    nodes.kill(1);
    nodes.kill(2);
    let http = format!("127.0.0.1:{}", nodes.http_port(0));
    let asked = |args: &[&str]| health(&[args, &["--http", &http]].concat(), &[]);
    let begun = Instant::now();
    while asked(&["--ready"]).0 == 0 {
        assert!(begun.elapsed() < Duration::from_secs(20));
    }
    let (code, printed) = asked(&["--ready", "--mode", "cp"]);
    assert!(code == 1 && printed.contains("is not ready"), "{printed}");
    assert_eq!(asked(&["--ready", "--mode", "ap"]), (0, "server 1 is ready in ap\n".to_owned()));
    assert_eq!(asked(&[]), (0, "server 1 is alive\n".to_owned()));
    // The result is the same after the node restarts without reaching any peer.
    nodes.kill(0);
    nodes.restart(0);
    assert_eq!(asked(&["--ready", "--mode", "ap", "--wait", "20"]).0, 0);
    assert_eq!(asked(&["--ready"]).0, 1);
    let (code, printed) = health(&["--http", &format!("127.0.0.1:{}", free_port())], &[]);
    assert!(code == 1 && printed.contains("does not respond"), "{printed}");
}

#[test]
fn a_draining_node_reports_not_ready_while_it_still_serves() {
    let mut nodes = Nodes::start(1, &["--drain-ms", "1500"]);
    let port = nodes.http_port(0);
    assert_eq!(http(port, "GET", "/readyz", "").unwrap().status, 200);
    let ended = std::thread::scope(|scope| {
        let ended = scope.spawn(|| nodes.end(0));
        let begun = Instant::now();
        loop {
            let response = http(port, "GET", "/readyz?mode=ap", "").unwrap();
            if response.status == 503 {
                assert!(response.body.contains("about to stop"), "{}", response.body);
                break;
            }
            assert!(begun.elapsed() < Duration::from_secs(1));
        }
        for mode in ["cp", "ap"] {
            assert_eq!(
                http(port, "PUT", &format!("/v1/{mode}/names/a"), r#"{"owner":"o"}"#)
                    .unwrap()
                    .status,
                201
            );
        }
        ended.join().unwrap()
    });
    assert!(ended.success());
}

/// Appends an entry of a version that does not exist to a stopped node's log.
#[tokio::main(flavor = "current_thread")]
async fn append_unreadable(log: &Path) {
    let (mut log, closed) =
        LogStore::open(&test_env(), log, true, Box::new(Fdatasync), LogLimits::default()).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let next = LogId::new_term_index(last.committed_leader_id().term, last.index() + 1);
    let unreadable = Proposal::from_bytes(vec![9].into());
    log.blocking_append([LogEntry::new(next, EntryPayload::Normal(unreadable))]).await.unwrap();
    drop(log);
    closed.wait(Duration::from_secs(10));
}

#[test]
fn t6_a_log_entry_that_cannot_be_applied_stops_only_cp_also_after_a_restart() {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let ask = |method, path: &str| {
        let body = if method == "PUT" { r#"{"owner":"o"}"# } else { "" };
        http(port, method, path, body).unwrap()
    };
    assert_eq!(ask("PUT", "/v1/cp/names/before").status, 201);
    assert!(nodes.end(0).success());
    append_unreadable(&nodes.data(0).join("raft"));
    // The first start commits the entry, and the second one finds it committed.
    for start in 1..=2 {
        nodes.restart(0);
        let http = format!("127.0.0.1:{port}");
        assert_eq!(health(&["--ready", "--mode", "ap", "--wait", "20", "--http", &http], &[]).0, 0);
        let begun = Instant::now();
        let ready = loop {
            let ready = ask("GET", "/readyz?mode=cp");
            if ready.body.contains("cannot be applied") {
                break ready;
            }
            assert!(begun.elapsed() < Duration::from_secs(20), "{}\n{}", ready.body, nodes.log(0));
        };
        assert_eq!(ready.status, 500);
        let lines = nodes
            .log(0)
            .lines()
            .filter(|line| line.contains("cp has stopped on this server"))
            .count();
        assert_eq!(lines, start, "{}", nodes.log(0));
        for (method, path) in
            [("PUT", "/v1/cp/names/after"), ("GET", "/v1/cp/names/before?consistency=stale")]
        {
            let response = ask(method, path);
            assert!(
                response.status == 500 && response.body.contains("cannot be applied"),
                "{path}: {response:?}"
            );
        }
        let status = ask("GET", "/v1/cluster").json();
        assert!(status["leader"].is_null() && status["quorum"] == false, "{status}");
        assert_eq!(ask("PUT", &format!("/v1/ap/names/n{start}")).status, 201);
        assert!(nodes.end(0).success());
    }
}
