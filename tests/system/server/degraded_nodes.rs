//! A healthy majority keeps the cluster available. The tests use real processes, with a leader
//! whose disk hangs (protocol C15) and with large responses.

use std::thread::scope;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use test_support::nodes::{HttpResponse, Nodes, http, quorate, stderr};
use test_support::until;

const FAULTS: [&str; 1] = ["--enable-faults"];
const OWNER: &str = r#"{"owner":"a"}"#;
const KEEP_ALIVE: &str = "/v1/cp/leases/l/keepalive?timeout_ms=9000";

fn call(nodes: &Nodes, at: usize, method: &str, path: &str, body: &str) -> HttpResponse {
    http(nodes.http_port(at), method, path, body).unwrap()
}

fn set_faults(nodes: &Nodes, at: usize, faults: Value) {
    let response = call(nodes, at, "PUT", "/v1/faults", &faults.to_string());
    assert_eq!(response.status, 200, "{response:?}");
}

fn hang_disk(nodes: &Nodes, at: usize) {
    set_faults(nodes, at, json!({"disk": {"hang": true}}));
}

fn status(nodes: &Nodes, at: usize) -> Value {
    call(nodes, at, "GET", "/v1/cluster", "").json()
}

/// Waits until a node knows a leader other than `but`, and returns its index.
fn leader(nodes: &Nodes, at: usize, but: Option<usize>) -> usize {
    let mut leader = None;
    until("there is a leader", || {
        leader = status(nodes, at)["leader"].as_u64().map(|id| id as usize - 1);
        leader.is_some() && leader != but
    });
    leader.unwrap()
}

fn register(nodes: &Nodes, at: usize, name: &str, timeout_ms: u64) -> HttpResponse {
    call(nodes, at, "PUT", &format!("/v1/cp/names/{name}?timeout_ms={timeout_ms}"), OWNER)
}

/// Repeats a registration until it is acknowledged.
fn write(nodes: &Nodes, at: usize, name: &str) {
    until("a write is acknowledged", || {
        matches!(register(nodes, at, name, 9_000).status, 200 | 201)
    });
}

fn create_lease(nodes: &Nodes) {
    let body = r#"{"ttl_ms":60000,"lease":"l"}"#;
    until("the lease exists", || {
        matches!(call(nodes, 0, "POST", "/v1/cp/leases", body).status, 200 | 201)
    });
}

/// Runs `quorate cluster` at a node, and returns what it printed.
fn cluster_command(nodes: &Nodes, at: usize, args: &[&str]) -> String {
    let server = format!("http://127.0.0.1:{}", nodes.http_port(at));
    let output = quorate(&[&["cluster"], args, &["--endpoints", &server]].concat());
    assert!(output.status.success(), "{}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn c15_a_leader_whose_disk_hangs_resigns_and_still_forwards_writes_and_keep_alives() {
    let nodes = Nodes::start(3, &FAULTS);
    create_lease(&nodes);
    let ill = leader(&nodes, 0, None);
    let well = (ill + 1) % 3;
    hang_disk(&nodes, ill);
    // The first write triggers the fault. Its outcome may be unknown, but it must return quickly.
    let began = Instant::now();
    assert!(matches!(register(&nodes, well, "first", 9_000).status, 201 | 504));
    for at in [well, ill] {
        assert_eq!(call(&nodes, at, "POST", KEEP_ALIVE, "").status, 200);
        write(&nodes, at, &format!("through-{at}"));
    }
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert_ne!(leader(&nodes, ill, Some(ill)), ill);

    until("the disk is reported", || {
        nodes.log(well).contains(&format!("the disk of server {} hangs", ill + 1))
    });
    for at in 0..3 {
        assert!(cluster_command(&nodes, at, &["status"]).contains("disk stalled for"));
    }
    for path in ["/readyz?mode=cp", "/v1/cp/names/first"] {
        let response = call(&nodes, ill, "GET", path, "");
        assert!(
            response.status == 500 && response.body.contains("disk hangs"),
            "{path}: {response:?}"
        );
    }
    assert_eq!(call(&nodes, ill, "PUT", "/v1/ap/names/x", OWNER).status, 201);
    let to_ill = nodes.change(
        well,
        "POST",
        "/v1/cluster/transfer-leader",
        &json!({"to": ill + 1}).to_string(),
    );
    assert_eq!(to_ill.unwrap().json()["code"], "cannot_lead");

    set_faults(&nodes, ill, json!({}));
    let path = format!("/v1/cp/names/through-{ill}");
    until("the server has caught up", || call(&nodes, ill, "GET", &path, "").status == 200);
    until("the disk is not reported any more", || {
        !cluster_command(&nodes, well, &["status"]).contains("stalled")
    });
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_on_request_and_is_removed_and_stopped() {
    for command in ["transfer", "remove"] {
        // The election timeout is so long that the leader does not resign automatically.
        let mut nodes = Nodes::start(3, &["--enable-faults", "--election-timeout-ms", "20000"]);
        let ill = leader(&nodes, 0, None);
        let well = (ill + 1) % 3;
        let id = (ill + 1).to_string();
        write(&nodes, well, "before");
        hang_disk(&nodes, ill);
        assert_eq!(register(&nodes, well, "stuck", 300).status, 504);
        match command {
            "transfer" => cluster_command(&nodes, well, &["transfer"]),
            _ => cluster_command(&nodes, well, &["remove", &id]),
        };
        write(&nodes, well, "after");
        assert_ne!(leader(&nodes, well, None), ill);
        if command == "transfer" {
            assert!(nodes.end(ill).success());
        }
    }
}

#[test]
fn rejected_batches_with_large_metadata_do_not_make_other_writes_unknown() {
    let nodes = Nodes::start(3, &["--election-timeout-ms", "3000"]);
    let through = (leader(&nodes, 0, None) + 1) % 3;
    let long = json!({"owner": "a", "meta": {"fill": "x".repeat(16_000)}}).to_string();
    assert_eq!(call(&nodes, through, "PUT", "/v1/cp/names/t?timeout_ms=9000", &long).status, 201);
    // One forwarded request can hold many short batches, or a few long ones.
    for (batches, len) in [(8, 1_000), (48, 64)] {
        let batch =
            json!({"commands": vec![json!({"register": {"name": "t", "owner": "b"}}); len]})
                .to_string();
        scope(|threads| {
            let nodes = &nodes;
            let batch = &batch;
            for at in 0..batches {
                threads.spawn(move || {
                    let response =
                        call(nodes, through, "POST", "/v1/cp/batch?timeout_ms=9000", batch);
                    assert!(matches!(response.status, 200 | 429), "{}", response.body);
                });
                if at % 2 == 1 {
                    threads.spawn(move || {
                        let response =
                            register(nodes, through, &format!("plain-{len}-{at}"), 9_000);
                        assert_eq!(response.status, 201, "{response:?}");
                    });
                }
            }
        });
    }
}
