//! Nodes behind a packet filter of the kernel. Each test runs in a network namespace of its own.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use test_support::nodes::{Nodes, http, quorate, stderr};
use test_support::{skipped, until};

/// Set in the process that has its own network namespace.
const INSIDE: &str = "QUORATE_TEST_INSIDE";
const UNSHARE: [&str; 3] = ["--user", "--map-root-user", "--net"];

/// Returns true inside a network namespace. Outside, it runs the calling test again in one.
pub fn enter_namespace() -> bool {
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
        .args([
            "--exact",
            std::thread::current().name().unwrap(),
            "--nocapture",
            "--include-ignored",
        ])
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success() && out.contains("1 passed"), "{out}{}", stderr(&done));
    print!("{out}");
    false
}

pub fn run(program: &str, args: &[&str]) {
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

/// A sample of the simulation's matrix. Each rule applies to the peer port of one server.
#[test]
#[ignore = "long: an idle link is probed only every 30 s"]
fn a_quorum_keeps_working_beside_a_half_broken_server_and_names_its_links() {
    if !enter_namespace() {
        return;
    }
    run("ip", &["link", "set", "lo", "mtu", "1500"]);
    for hits_leader in [true, false] {
        for (rule, link) in [
            ("tcp dport PORT drop", "GOOD → BAD loses new connections"),
            (
                "tcp dport PORT tcp flags syn reject with tcp reset",
                "GOOD → BAD loses new connections",
            ),
            ("tcp dport PORT meta length > 1400 drop", "GOOD → BAD loses large packets"),
            ("tcp sport PORT meta length > 1400 drop", "BAD → GOOD loses large packets"),
        ] {
            check_half_broken(hits_leader, rule, link);
        }
    }
}

fn check_half_broken(hits_leader: bool, rule: &str, link: &str) {
    filter("accept");
    let nodes = Nodes::start(3, &[]);
    let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
    let leader = status["leader"].as_u64().unwrap() as usize - 1;
    let bad = if hits_leader { leader } else { (leader + 1) % 3 };
    let good = (bad + 1) % 3;
    let send = |method, path: &str, body: &str| {
        let path = format!("/v1/cp/{path}?timeout_ms=1000");
        http(nodes.http_port(good), method, &path, body).unwrap()
    };
    let lease = send("PUT", "names/lock", r#"{"owner":"o","ttl_ms":10000}"#).json();
    let keep_alive = format!("leases/{}/keepalive", lease["lease"].as_str().unwrap());
    let large = format!(r#"{{"owner":"o","meta":{{"x":"{}"}}}}"#, "x".repeat(2_000));

    filter(&rule.replace("PORT", &nodes.ports[bad].1.to_string()));
    let began = Instant::now();
    let mut served_at = began;
    let mut outage = Duration::ZERO;
    while began.elapsed() < Duration::from_secs(36) {
        let responses = [send("PUT", "names/large", &large), send("POST", &keep_alive, "")];
        outage = outage.max(served_at.elapsed());
        assert!(outage < Duration::from_secs(10), "{rule}: {responses:?}");
        if responses.iter().all(|response| response.status < 300) {
            served_at = Instant::now();
        }
        sleep(Duration::from_millis(100));
    }
    println!("{rule}, at the leader: {hits_leader}, longest outage: {outage:.1?}");

    let endpoint = format!("--endpoints=127.0.0.1:{}", nodes.http_port(good));
    let shown = String::from_utf8(quorate(&["cluster", &endpoint]).stdout).unwrap();
    let link = link.replace("GOOD", &(good + 1).to_string()).replace("BAD", &(bad + 1).to_string());
    assert!(shown.contains(&link), "{rule}: {shown}");
    assert!(shown.contains("2 of 3 voters are healthy, 0 more may fail"), "{rule}: {shown}");
}
