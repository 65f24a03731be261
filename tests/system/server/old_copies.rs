//! Nodes that are started from an older copy of their directory (protocol T9), with real processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use test_support::nodes::{Nodes, free_port, http, quorate, stderr};
use test_support::until;

const OLDER_COPY: &str = "runs on an older copy of its data directory";

/// Takes a point-in-time copy of a node's directory, like a volume snapshot.
fn copy(nodes: &mut Nodes, at: usize) -> PathBuf {
    let to = nodes.dir.path().join("copy");
    let pid = (!nodes.has_ended(at)).then(|| nodes.pid(at).to_string());
    let signal = |name: &str| {
        pid.iter().for_each(|pid| {
            assert!(Command::new("kill").arg(name).arg(pid).status().unwrap().success())
        })
    };
    signal("-STOP");
    assert!(Command::new("cp").arg("-a").arg(nodes.data(at)).arg(&to).status().unwrap().success());
    signal("-CONT");
    to
}

fn put_back(nodes: &mut Nodes, at: usize, copy: &Path) {
    nodes.kill(at);
    fs::remove_dir_all(nodes.data(at)).unwrap();
    fs::rename(copy, nodes.data(at)).unwrap();
}

fn status(nodes: &Nodes, at: usize) -> Value {
    let response = http(nodes.http_port(at), "GET", "/v1/cluster", "");
    response.map_or(Value::Null, |response| response.json())
}

/// Returns the leader and the two followers.
fn roles(nodes: &Nodes) -> [usize; 3] {
    let leader = status(nodes, 0)["leader"].as_u64().unwrap() as usize - 1;
    [leader, (leader + 1) % 3, (leader + 2) % 3]
}

fn identity(nodes: &Nodes, at: usize) -> Value {
    serde_json::from_slice(&fs::read(nodes.data(at).join("identity.json")).unwrap()).unwrap()
}

/// Waits until a peer has stored the id of a node's current start.
fn wait_heard(nodes: &Nodes, by: usize, of: usize) {
    let starts = fs::read(nodes.data(of).join("starts")).unwrap();
    let start = u64::from_le_bytes(*starts.last_chunk().unwrap());
    until("the start is stored", || {
        identity(nodes, by)["last_starts"][(of + 1).to_string()] == start
    });
}

fn register(nodes: &Nodes, at: usize, name: &str, owner: &str) -> u16 {
    let body = format!(r#"{{"owner":"{owner}"}}"#);
    http(nodes.http_port(at), "PUT", &format!("/v1/cp/names/{name}"), &body)
        .map_or(0, |response| response.status)
}

fn wait_registered(nodes: &Nodes, at: usize, name: &str, owner: &str) {
    until("it is registered", || matches!(register(nodes, at, name, owner), 200 | 201));
}

/// Waits until two nodes report and log that they reject each other.
fn wait_rejected(nodes: &Nodes, one: usize, other: usize, reason: &str) {
    for (at, peer) in [(one, other), (other, one)] {
        until(&format!("node {} says {reason:?} of server {}", at + 1, peer + 1), || {
            let is_shown = status(nodes, at)["nodes"][peer]["refused"]
                .as_str()
                .is_some_and(|line| line.contains(reason));
            is_shown && nodes.log(at).contains(reason)
        });
    }
}

fn wait_unready(nodes: &Nodes, at: usize, reason: &str) {
    until(&format!("/readyz says {reason:?}"), || {
        let response = http(nodes.http_port(at), "GET", "/readyz?mode=cp&timeout_ms=300", "");
        response.is_ok_and(|response| response.status == 503 && response.body.contains(reason))
    });
}

/// Starts and kills a node repeatedly, as in a crash loop.
fn crash_loop(nodes: &mut Nodes, at: usize, starts: u64) {
    let len = |nodes: &Nodes| fs::metadata(nodes.data(at).join("starts")).unwrap().len();
    for _ in 0..starts {
        let before = len(nodes);
        nodes.restart(at);
        until("it has started", || len(nodes) > before);
        nodes.kill(at);
    }
}

#[test]
fn t9_a_copy_from_before_the_last_start_elects_no_leader_and_the_advice_works() {
    let mut nodes = Nodes::start(3, &[]);
    let [a, b, c] = [0, 1, 2];
    nodes.kill(b);
    let old = copy(&mut nodes, b);
    nodes.restart(b);
    nodes.wait_ready(b);
    wait_heard(&nodes, c, b);
    nodes.kill(c);
    wait_registered(&nodes, a, "lock", "alice");
    nodes.kill_all();
    put_back(&mut nodes, b, &old);
    // Start the copy more often than the original directory was ever started.
    crash_loop(&mut nodes, b, 10);
    nodes.restart(b);
    nodes.restart(c);
    wait_rejected(&nodes, b, c, &format!("server 2 {OLDER_COPY}"));
    wait_unready(&nodes, b, OLDER_COPY);
    for at in [b, c] {
        assert_eq!(register(&nodes, at, "lock", "bob"), 503);
    }
    nodes.restart(a);
    until("alice has the name", || register(&nodes, c, "lock", "bob") == 409);
    assert!(!nodes.has_ended(b));
    wait_rejected(&nodes, b, c, "with --replace");

    let endpoint = format!("http://127.0.0.1:{}", nodes.http_port(c));
    let shown = quorate(&["cluster", "--endpoints", &endpoint]);
    assert!(String::from_utf8_lossy(&shown.stdout).contains(OLDER_COPY), "{shown:?}");
    let removed = quorate(&["cluster", "remove", "2", "--yes", "--endpoints", &endpoint]);
    assert_eq!(removed.status.code(), Some(0), "{}", stderr(&removed));
    let new = nodes.join(c, &[]);
    nodes.wait_ready(new);
    assert_eq!(register(&nodes, new, "lock", "bob"), 409);
}

#[test]
fn t9_a_node_does_not_follow_a_leader_that_lacks_committed_writes() {
    let mut nodes = Nodes::start(3, &[]);
    let [a, b, c] = roles(&nodes);
    let old = copy(&mut nodes, b);
    nodes.kill(c);
    wait_registered(&nodes, a, "lock", "alice");
    nodes.kill(b);
    nodes.end(a);
    put_back(&mut nodes, b, &old);
    // Neither node can detect the copy, because it contains the last start that its peer saw.
    nodes.restart(b);
    nodes.restart(c);
    wait_registered(&nodes, b, "lock", "bob");
    nodes.restart(a);
    let reason = format!("was elected without writes that server {} knows to be committed", a + 1);
    wait_unready(&nodes, a, &reason);
    assert!(nodes.log(a).contains(&reason), "{}", nodes.log(a));
    until("the leader says so too", || [b, c].iter().any(|at| nodes.log(*at).contains(&reason)));
    assert_eq!(
        http(nodes.http_port(a), "GET", "/v1/cp/names/lock?timeout_ms=500", "").unwrap().status
            / 100,
        5
    );

    // Follow the suggested recovery steps.
    nodes.kill_all();
    let mut revived = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    let from = nodes.data(a);
    let data = revived.data(0);
    let done = quorate(&[
        "restore",
        "--wait=0s",
        "--from",
        from.to_str().unwrap(),
        "--data",
        data.to_str().unwrap(),
        "--name",
        "node-1",
    ]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    revived.restart(0);
    revived.wait_ready(0);
    assert_eq!(
        http(revived.http_port(0), "GET", "/v1/cp/names/lock", "").unwrap().json()["owner"],
        "alice"
    );
}

#[test]
fn t9_neither_a_crash_loop_nor_a_second_process_gets_an_honest_node_rejected() {
    let mut nodes = Nodes::start(3, &[]);
    nodes.kill(2);
    nodes.kill(1);
    crash_loop(&mut nodes, 1, 10);
    let old = copy(&mut nodes, 1);
    nodes.restart(1);
    nodes.restart(2);
    (0..3).for_each(|at| nodes.wait_ready(at));
    assert!(
        (0..3).all(|at| !nodes.log(at).contains("rejected") && !nodes.log(at).contains("refused")),
        "{}",
        nodes.log(0)
    );
    wait_heard(&nodes, 0, 1);
    wait_heard(&nodes, 2, 1);

    // A second process, at other ports: on the same directory, and then on a copy.
    let mut twin = Nodes::unstarted("127.0.0.1", nodes.ports.clone(), &[]);
    twin.ports[1] = (free_port(), free_port());
    std::os::unix::fs::symlink(nodes.data(1), twin.data(1)).unwrap();
    twin.restart(1);
    assert_eq!(twin.wait_ended(1).code(), Some(3));
    assert!(twin.log(1).contains("is in use by another process"), "{}", twin.log(1));
    put_back(&mut twin, 1, &old);
    twin.restart(1);
    assert!(!twin.wait_ended(1).success());
    assert!(twin.log(1).contains("server 2 is still running at"), "{}", twin.log(1));
    until("the rejection is over", || {
        [0, 2].iter().all(|at| status(&nodes, *at)["nodes"][1]["refused"].is_null())
    });
    // Node 3 repeats its handshake, and then needs node 2 for a quorum.
    nodes.kill(0);
    nodes.kill(2);
    nodes.restart(2);
    wait_registered(&nodes, 1, "lock", "alice");
}
