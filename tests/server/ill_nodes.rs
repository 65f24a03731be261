//! A healthy majority is enough: real processes with disks that hang or are slow, a frozen leader,
//! and long round trips (protocol C13 to C15).

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use test_support::until;

use super::nodes::{Answer, Nodes, http, quorate, stderr};

const FAULTS: [&str; 1] = ["--enable-faults"];
const OWNER: &str = r#"{"owner":"a"}"#;
const KEEP_ALIVE: &str = "/v1/cp/leases/l/keepalive?timeout_ms=9000";

fn call(nodes: &Nodes, at: usize, method: &str, path: &str, body: &str) -> Answer {
    http(nodes.http_port(at), method, path, body).unwrap()
}

fn set_faults(nodes: &Nodes, at: usize, faults: Value) {
    let answer = call(nodes, at, "PUT", "/v1/faults", &faults.to_string());
    assert_eq!(answer.status, 200, "{answer:?}");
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

fn register(nodes: &Nodes, at: usize, name: &str, timeout_ms: u64) -> Answer {
    call(nodes, at, "PUT", &format!("/v1/cp/names/{name}?timeout_ms={timeout_ms}"), OWNER)
}

/// Repeats a registration until it is acknowledged.
fn write(nodes: &Nodes, at: usize, name: &str) {
    until("a write is acknowledged", || matches!(register(nodes, at, name, 9_000).status, 200 | 201));
}

fn create_lease(nodes: &Nodes) {
    let body = r#"{"ttl_ms":60000,"lease":"l"}"#;
    until("the lease exists", || matches!(call(nodes, 0, "POST", "/v1/cp/leases", body).status, 200 | 201));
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
    // The first write finds the fault. Its outcome may be unknown, but it does not wait for long.
    let began = Instant::now();
    assert!(matches!(register(&nodes, well, "first", 9_000).status, 201 | 504));
    for at in [well, ill] {
        assert_eq!(call(&nodes, at, "POST", KEEP_ALIVE, "").status, 200);
        write(&nodes, at, &format!("through-{at}"));
    }
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert_ne!(leader(&nodes, ill, Some(ill)), ill);

    until("the disk is reported", || nodes.log(well).contains(&format!("the disk of node {} hangs", ill + 1)));
    for at in 0..3 {
        assert!(cluster_command(&nodes, at, &["status"]).contains("disk stalled for"));
    }
    for path in ["/readyz?mode=cp", "/v1/cp/names/first"] {
        let answer = call(&nodes, ill, "GET", path, "");
        assert!(answer.status == 500 && answer.body.contains("disk hangs"), "{path}: {answer:?}");
    }
    assert_eq!(call(&nodes, ill, "PUT", "/v1/ap/names/x", OWNER).status, 201);
    let to_ill = nodes.change(well, "POST", "/v1/cluster/transfer-leader", &json!({"to": ill + 1}).to_string());
    assert_eq!(to_ill.unwrap().json()["code"], "cannot_lead");

    set_faults(&nodes, ill, json!({}));
    let path = format!("/v1/cp/names/through-{ill}");
    until("the node has caught up", || call(&nodes, ill, "GET", &path, "").status == 200);
    until("the disk is not reported any more", || !cluster_command(&nodes, well, &["status"]).contains("stalled"));
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_on_request_and_is_removed_and_stopped() {
    for command in ["transfer", "remove"] {
        // So long that the leader does not resign by itself.
        let mut nodes = Nodes::start(3, &["--enable-faults", "--election-timeout-ms", "20000"]);
        let ill = leader(&nodes, 0, None);
        let (well, id) = ((ill + 1) % 3, (ill + 1).to_string());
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
fn c13_with_syncs_of_a_second_a_leader_is_elected_and_stays_and_acknowledges_writes() {
    let mut nodes = Nodes::start(3, &FAULTS);
    let old = leader(&nodes, 0, None);
    write(&nodes, old, "before");
    (0..3).for_each(|at| set_faults(&nodes, at, json!({"disk": {"sync_delay_ms": 1_000}})));
    nodes.kill(old);
    let through = (old + 1) % 3;
    write(&nodes, through, "after");
    let term = status(&nodes, through)["term"].clone();
    for at in [through, (old + 2) % 3] {
        let answer = register(&nodes, at, &format!("through-{at}"), 9_000);
        assert_eq!(answer.status, 201, "{answer:?}");
    }
    assert_eq!(status(&nodes, through)["term"], term);
}

#[test]
fn c15_the_lead_does_not_circle_when_all_disks_are_slow() {
    let nodes = Nodes::start(3, &FAULTS);
    write(&nodes, 0, "before");
    let term = status(&nodes, 0)["term"].clone();
    (0..3).for_each(|at| set_faults(&nodes, at, json!({"disk": {"sync_delay_ms": 1_000}})));
    scope(|threads| {
        for at in 0..3 {
            let nodes = &nodes;
            threads.spawn(move || {
                // Each write comes in the middle of another one's sync.
                sleep(Duration::from_millis(300 * at as u64));
                for round in 0..2 {
                    let answer = register(nodes, at, &format!("n{at}-{round}"), 9_000);
                    assert_eq!(answer.status, 201, "{answer:?}");
                }
            });
        }
    });
    assert_eq!(status(&nodes, 0)["term"], term);
}

#[test]
fn c14_at_a_round_trip_of_250_ms_a_leader_stays_and_serves_and_is_replaced() {
    let mut nodes = Nodes::start(3, &FAULTS);
    create_lease(&nodes);
    let (old, term) = (leader(&nodes, 0, None), status(&nodes, 0)["term"].clone());
    for at in 0..3 {
        let peers =
            (1..=3).filter(|id| *id != at + 1).map(|id| (id.to_string(), json!({"outgoing": {"delay_ms": 125}})));
        set_faults(&nodes, at, json!({"peers": peers.collect::<serde_json::Map<_, _>>()}));
    }
    for at in 0..3 {
        assert_eq!(register(&nodes, at, &format!("n{at}"), 9_000).status, 201);
        assert_eq!(call(&nodes, at, "GET", &format!("/v1/cp/names/n{at}?timeout_ms=9000"), "").status, 200);
        assert_eq!(call(&nodes, at, "POST", KEEP_ALIVE, "").status, 200);
    }
    assert_eq!(status(&nodes, 0)["term"], term);
    nodes.kill(old);
    write(&nodes, (old + 1) % 3, "after");
}

#[test]
fn c3_forwarded_calls_do_not_wait_for_a_frozen_leader_once_the_next_one_is_known() {
    let nodes = Nodes::start(3, &[]);
    create_lease(&nodes);
    let old = leader(&nodes, 0, None);
    let through = (old + 1) % 3;
    // The connection to the leader is open then.
    write(&nodes, through, "before");
    kill_process(Pid::from_raw(nodes.pid(old) as i32).unwrap(), Signal::STOP).unwrap();
    let began = Instant::now();
    scope(|threads| {
        let calls = [
            ("POST", KEEP_ALIVE),
            ("GET", "/v1/cp/leases/l?timeout_ms=9000"),
            ("GET", "/v1/cp/names/before?timeout_ms=9000"),
        ];
        for (method, path) in calls {
            let nodes = &nodes;
            threads.spawn(move || assert_eq!(call(nodes, through, method, path, "").status, 200, "{path}"));
        }
        // 201 if the node had given the leader up before the call arrived.
        let command = register(&nodes, through, "after", 9_000);
        assert!(command.status == 201 || command.json()["outcome"] == "unknown", "{command:?}");
    });
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
}

#[test]
fn refused_batches_with_long_metas_do_not_make_other_writes_unknown() {
    let nodes = Nodes::start(3, &["--election-timeout-ms", "3000"]);
    let through = (leader(&nodes, 0, None) + 1) % 3;
    let long = json!({"owner": "a", "meta": {"fill": "x".repeat(16_000)}}).to_string();
    assert_eq!(call(&nodes, through, "PUT", "/v1/cp/names/t?timeout_ms=9000", &long).status, 201);
    // Many short batches fit into one request to the leader, and few long ones.
    for (batches, len) in [(8, 1_000), (48, 64)] {
        let batch = json!({"commands": vec![json!({"register": {"name": "t", "owner": "b"}}); len]}).to_string();
        scope(|threads| {
            let (nodes, batch) = (&nodes, &batch);
            for at in 0..batches {
                threads.spawn(move || {
                    let answer = call(nodes, through, "POST", "/v1/cp/batch?timeout_ms=9000", batch);
                    assert!(matches!(answer.status, 200 | 429), "{}", answer.body);
                });
                if at % 2 == 1 {
                    threads.spawn(move || {
                        let answer = register(nodes, through, &format!("plain-{len}-{at}"), 9_000);
                        assert_eq!(answer.status, 201, "{answer:?}");
                    });
                }
            }
        });
    }
}

/// Returns the staleness that a node reports with a stale read of the name `x`, if it answers.
fn staleness(nodes: &Nodes, at: usize) -> Option<Duration> {
    let answer = http(nodes.http_port(at), "GET", "/v1/cp/names/x?consistency=stale", "").ok()?;
    let ms = answer.head.lines().find_map(|line| line.strip_prefix("quorate-staleness-ms: "))?;
    Some(Duration::from_millis(ms.parse().unwrap()))
}

#[test]
fn c8_a_node_that_was_restarted_alone_does_not_call_its_state_fresh() {
    let mut nodes = Nodes::start(3, &[]);
    write(&nodes, 0, "x");
    until("the state is fresh", || staleness(&nodes, 0).is_some_and(|age| age < Duration::from_secs(1)));
    // The followers first, so that node 1 ends with nothing in its log that is not committed.
    nodes.kill(1);
    nodes.kill(2);
    let cut_off = Instant::now();
    nodes.end(0);
    nodes.restart(0);
    until("the node answers", || staleness(&nodes, 0).is_some());
    assert!(cut_off.elapsed() <= staleness(&nodes, 0).unwrap());
    nodes.restart(1);
    until("the state is fresh again", || staleness(&nodes, 0).is_some_and(|age| age < Duration::from_secs(1)));
}

#[test]
fn c8_a_follower_that_hears_the_leader_and_applies_nothing_does_not_call_its_state_fresh() {
    let nodes = Nodes::start(3, &FAULTS);
    let well = leader(&nodes, 0, None);
    let ill = (well + 1) % 3;
    write(&nodes, well, "x");
    hang_disk(&nodes, ill);
    write(&nodes, well, "y");
    until("the state is stale", || staleness(&nodes, ill).is_some_and(|age| age > Duration::from_secs(2)));
    // It does hear the leader.
    write(&nodes, ill, "z");
}
