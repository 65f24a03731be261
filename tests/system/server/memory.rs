//! The memory of real processes.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use quorate_api::{LARGE_META_LEN_MAX, META_LEN_MAX};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, http, http_with, quorate, stderr};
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
    until("the garbage of the start is purged", || mebibytes(nodes.pid(0), "RssAnon:") < 22);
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

/// Sends a request that may have large metadata, and returns its status.
fn send_large(port: u16, call: &str, headers: &str, body: &Value) -> u16 {
    let (method, path) = call.split_once(' ').unwrap();
    let headers = format!("{headers}Quorate-Large-Meta: true\r\n");
    let body = if body.is_null() { String::new() } else { body.to_string() };
    http_with(port, method, &format!("/v1/cp/{path}"), &headers, &body).map_or(0, |it| it.status)
}

#[test]
#[ignore = "long: 200 clients touch values of the largest size"]
fn m8_batches_crowds_and_waiters_on_the_largest_values_stay_within_the_budget() {
    let mut nodes = Nodes::start(3, &["--memory", "256MiB"]);
    let ports = [0, 1, 2].map(|node| nodes.http_port(node));
    let value = |len: usize| json!({ "x": "x".repeat(len - 8) });
    for (name, len) in [("large", LARGE_META_LEN_MAX), ("long", META_LEN_MAX)] {
        let entry = json!({ "owner": "holder", "meta": value(len) });
        assert_eq!(send_large(ports[0], &format!("PUT names/{name}"), "", &entry), 201);
    }

    let client = |number: usize| {
        let port = ports[number % 3];
        let name = ["large", "long"][number / 5 % 2];
        let batch =
            |command: Value| json!({ "commands": vec![json!({ "register": command }); 1_000] });
        let lease = json!({ "lease": format!("l{number}"), "ttl_ms": 600_000 });
        send_large(port, "POST leases", "", &lease);

        let put = format!("PUT names/{name}");
        let takeover = json!({ "name": name, "owner": "holder", "takeover": true });
        let waiter = json!({ "owner": "holder", "lease": lease["lease"] });
        let (call, headers, body) = match number % 5 {
            0 => ("POST batch".into(), "", batch(json!({ "name": name, "owner": "o" }))),
            1 => ("POST batch?keep_meta=true".into(), "", batch(takeover)),
            2 => (format!("{put}?keep_meta=true"), "Quorate-Wait: 500\r\n", waiter),
            3 => (put, "", json!({ "owner": "o", "ttl_ms": 1_000 })),
            _ => (format!("GET names/{name}"), "", Value::Null),
        };
        [(); 5].map(|()| (number % 5, send_large(port, &call, headers, &body)))
    };
    let responses: BTreeSet<_> = std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..200).map(|number| scope.spawn(move || client(number))));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });

    // A server may reject a part of the crowd, but each kind of request has to reach the table.
    for kind in [200, 200, 409, 409, 200].into_iter().enumerate() {
        assert!(responses.contains(&kind), "{kind:?} is not among {responses:?}");
    }

    // A restart replays all of it.
    for node in 0..3 {
        for _ in 0..2 {
            let peak =
                mebibytes(nodes.pid(node), "VmHWM:") - mebibytes(nodes.pid(node), "RssFile:");
            assert!(peak < 240, "server {node} has used {peak} MiB");
            nodes.kill(node);
            nodes.restart(node);
            nodes.wait_ready(node);
        }
    }
    assert_eq!(send_large(ports[0], "GET names/large", "", &Value::Null), 200);
}
