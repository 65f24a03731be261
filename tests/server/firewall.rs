//! Nodes behind a packet filter of the kernel. Each test runs in a network namespace of its own.

use std::process::Command;

use test_support::nodes::{Nodes, http, stderr};
use test_support::{skipped, until};

/// Set in the process that has its own network namespace.
const INSIDE: &str = "QUORATE_TEST_INSIDE";
const UNSHARE: [&str; 3] = ["--user", "--map-root-user", "--net"];

/// Returns true inside a network namespace. Outside, it runs the calling test again in one.
fn enter_namespace() -> bool {
    if std::env::var_os(INSIDE).is_some() {
        run("ip", &["link", "set", "lo", "up"]);
        return true;
    }
    let check = Command::new("unshare")
        .args(UNSHARE)
        .args(["sh", "-c", "ip link && nft list ruleset"])
        .output();
    if !check.is_ok_and(|check| check.status.success()) {
        skipped("needs network namespaces, and the programs ip and nft");
        return false;
    }
    let mut inside = Command::new("unshare");
    inside.args(UNSHARE).arg(std::env::current_exe().unwrap()).env(INSIDE, "1");
    let done = inside
        .args(["--exact", std::thread::current().name().unwrap(), "--nocapture"])
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success() && out.contains("1 passed"), "{out}{}", stderr(&done));
    false
}

fn run(program: &str, args: &[&str]) {
    let done = Command::new(program).args(args).output().unwrap();
    assert!(done.status.success(), "{program}: {}", stderr(&done));
}

/// Replaces the filter rule for incoming packets.
fn filter(rule: &str) {
    let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
    run("nft", &[&format!("flush ruleset; table inet test {{ {chain}; }}")]);
}

/// Returns whether each node shows all its peers in this state.
fn are_all(nodes: &Nodes, state: &str) -> bool {
    nodes.ports.iter().all(|(port, _)| {
        let status = http(*port, "GET", "/v1/cluster", "").unwrap().json();
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| node["state"] == "me" || node["state"] == state)
    })
}

#[test]
fn ap_replicates_through_a_firewall_that_allows_only_tcp() {
    if !enter_namespace() {
        return;
    }
    filter("meta l4proto != tcp drop");
    let nodes = Nodes::start(3, &[]);
    until("all peers are alive", || are_all(&nodes, "alive"));
    let register = |at, owner| {
        http(
            nodes.http_port(at),
            "PUT",
            "/v1/ap/names/job?w=3",
            &format!(r#"{{"owner":"{owner}"}}"#),
        )
        .unwrap()
        .status
    };
    assert_eq!([register(0, "a"), register(1, "b"), register(2, "c")], [201, 409, 409]);
}

#[test]
fn peers_are_alive_again_after_all_their_packets_were_dropped() {
    if !enter_namespace() {
        return;
    }
    let nodes = Nodes::start(2, &[]);
    until("all peers are alive", || are_all(&nodes, "alive"));
    let ports = format!("{{ {}, {} }}", nodes.ports[0].1, nodes.ports[1].1);
    filter(&format!("tcp dport {ports} drop; tcp sport {ports} drop"));
    until("all peers are down", || are_all(&nodes, "down"));
    filter("accept");
    until("all peers are alive again", || are_all(&nodes, "alive"));
}
