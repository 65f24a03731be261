//! A hostile client that shares its address with honest clients (protocol G5).

use std::io::Write;
use std::net::{SocketAddr, TcpStream};

use hickory_proto::rr::RecordType;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::json;
use test_support::nodes::Nodes;
use test_support::{skipped, until};

use super::support::{Agent, RESPONSE_TIMEOUT, apply_all, command, index, join, put_keys, query};
use crate::memory::mebibytes;

/// The smallest budget, without the part that is reserved for the program itself.
const GROWTH_MEBIBYTES_MAX: u64 = 64 - 24;

#[test]
fn floods_neither_exceed_the_budget_nor_lock_out_honest_clients() {
    survive_floods(600, 8);
}

#[test]
#[ignore = "long: it opens 25,000 connections"]
fn large_floods_neither_exceed_the_budget_nor_lock_out_honest_clients() {
    survive_floods(5_000, 40);
}

fn survive_floods(connections: usize, unread_responses: usize) {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.current.map(|current| current.max(8_192));
    if setrlimit(Resource::Nofile, limit).is_err() {
        return skipped("this process may not open 8,192 files");
    }
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let agent =
        Agent::spawn(command(&[port], &["--timeout-ms", "5000"]).env("QUORATE_MEMORY", "64MiB"));
    put_keys(&agent, port, "cp", 16_000, (0..70).map(|at| format!("big/{at}")));
    let meta = json!({ "text": "x".repeat(16_000) });
    apply_all(
        port,
        "cp",
        30,
        (1..=70).map(|at| {
            json!({
                "join": { "group": "big", "member": format!("10.0.0.1:{at}"), "meta": meta },
            })
        }),
    );
    join(port, "cp", "web", &["10.0.0.1:80"], &[]);
    agent.wait_members("web", &["10.0.0.1:80"]);

    let pid = agent.child.id();
    let at_rest = mebibytes(pid, "RssAnon:");
    let padding = "x".repeat(15_000);
    let unchanged = index(&agent.get("/v1/catalog/services"));
    let get = |path: &str| format!("GET /v1/{path} HTTP/1.1\r\nA: {padding}\r\n\r\n");
    let put =
        format!("PUT /v1/kv/a HTTP/1.1\r\nA: {padding}\r\nContent-Length: 16000\r\n\r\n{padding}");
    for (name, address, count, bytes) in [
        ("silent connections", agent.consul, connections, String::new()),
        ("unfinished heads", agent.consul, connections, format!("GET / HTTP/1.1\r\nA: {padding}")),
        ("unfinished bodies", agent.consul, connections, put),
        (
            "unfinished DNS queries",
            agent.dns,
            connections,
            format!("\x1f\x7f{}", &padding[..8_000]),
        ),
        (
            "blocking queries",
            agent.consul,
            connections,
            get(&format!("catalog/services?index={unchanged}")),
        ),
        ("unread keys", agent.consul, unread_responses, get("kv/big/?recurse")),
        ("unread services", agent.consul, unread_responses, get("health/service/big")),
    ] {
        let waiting = agent.block("/v1/kv/honest?raw", "5m");
        agent.wait_blocking(1);
        let flood = (0..count).map(|_| send(address, &bytes)).collect::<Vec<_>>();

        assert_eq!(agent.get("/livez").status, 200, "{name}");
        assert_eq!(agent.records("web.service.quorate", RecordType::A), ["10.0.0.1"], "{name}");
        assert_eq!(
            agent.by_tcp(&[query("web.service.quorate", RecordType::A)])[0].answers.len(),
            1,
            "{name}"
        );
        assert!(agent.write("PUT /v1/kv/honest", name));
        assert_eq!(waiting.response().body, name);
        if name.starts_with("unread") {
            assert_eq!(
                agent.get("/v1/kv/big/?recurse").json().as_array().unwrap().len(),
                70,
                "{name}"
            );
            assert_eq!(agent.members("big").unwrap().len(), 70, "{name}");
        }

        // Exclude the executable's own pages, because a test build is several times larger.
        let peak = mebibytes(pid, "VmHWM:") - mebibytes(pid, "RssFile:");
        assert!(peak < at_rest + GROWTH_MEBIBYTES_MAX, "{name}: from {at_rest} to {peak} MiB");
        drop(flood);
        agent.wait_blocking(0);
    }
    until("the log names the slow readers", || agent.log().contains("did not read its response"));
}

/// Opens a connection and sends bytes, unless the agent closes it first.
fn send(address: SocketAddr, bytes: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_write_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    let _ = socket.write_all(bytes.as_bytes());
    socket
}
