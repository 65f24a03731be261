//! The memory of real processes.

use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};
use test_support::nodes::{Nodes, http, quorate, stderr};
use test_support::until;

/// Returns a line of a process's status, in MiB.
pub fn mebibytes(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim_matches(|c: char| !c.is_ascii_digit()).parse::<u64>().unwrap() / 1_024
}

#[test]
fn an_idle_node_is_small() {
    let nodes = Nodes::start(1, &[]);
    // Exclude the executable's own pages, because a test build is several times larger.
    let used = mebibytes(nodes.pid(0), "RssAnon:");
    assert!(used < 22, "{used} MiB");
}

#[test]
fn a_too_small_or_malformed_budget_is_rejected_with_an_example() {
    for size in ["64MiB", "512", "much"] {
        let said = stderr(&quorate(&["serve", "--memory", size]));
        assert!(
            said.contains("expected a size of at least 192MiB (202MB), such as 512MiB"),
            "{size}: {said}"
        );
    }
}

#[test]
#[ignore = "long: it registers and deletes 200,000 names"]
fn an_idle_node_returns_the_memory_of_deleted_entries() {
    let nodes = Nodes::start(1, &[]);
    let used = || mebibytes(nodes.pid(0), "RssAnon:");
    let send_all = |names: &[String], command: fn(&str) -> Value| {
        for batch in names.chunks(500) {
            let commands = Vec::from_iter(batch.iter().map(|name| command(name)));
            let body = json!({ "commands": commands }).to_string();
            let response = http(nodes.http_port(0), "POST", "/v1/ap/batch", &body).unwrap();
            assert_eq!(response.status, 200);
        }
    };
    let scattered = |number: u32| format!("name-{}", number.wrapping_mul(0x9e37_79b9));
    let mut names = Vec::from_iter((0..200_000).map(scattered));
    send_all(&names, |name| json!({ "register": { "name": name, "owner": "o" } }));
    let full = used();

    // In this order, every thread frees blocks in every page of the allocator.
    names.sort();
    send_all(&names, |name| json!({ "unregister": { "name": name } }));
    until(&format!("the node uses less than 2/3 of {full} MiB"), || used() < full * 2 / 3);
}

#[test]
#[ignore = "long: it writes 600 MB"]
fn a_node_stays_within_its_budget_however_much_is_written() {
    let mut nodes = Nodes::start(1, &["--memory", "256MiB"]);
    let port = nodes.http_port(0);
    let register = |mode, name: usize, version: usize| {
        let body = format!(r#"{{"owner":"o","meta":{{"x":"{version:016000}"}}}}"#);
        http(port, "PUT", &format!("/v1/{mode}/names/{name}"), &body).unwrap().status
    };
    for mode in ["cp", "ap"] {
        let count = (0..5_000).find(|name| register(mode, *name, 0) == 507).expect("it gets full");
        (0..18_000).for_each(|at| assert_eq!(register(mode, at % count, 1 + at), 200));
    }
    sleep(Duration::from_secs(2));
    let peak = mebibytes(nodes.pid(0), "VmHWM:") - mebibytes(nodes.pid(0), "RssFile:");
    assert!(peak < 240, "{peak} MiB");
    nodes.kill(0);
    nodes.restart(0);
    nodes.wait_ready(0);
    assert_eq!(register("cp", 5_000, 0), 507);
}
