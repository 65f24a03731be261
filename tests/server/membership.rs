//! Membership changes with real processes, from an empty directory to permanent removal.

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use test_support::until;
use tokio::time::Instant;

use super::nodes::{Nodes, QUORATE, free_port, http, quorate, stderr};

/// Returns the roles of all nodes, as one node sees them.
fn roles(nodes: &Nodes, at: usize) -> Vec<(u64, String, String)> {
    let status = http(nodes.http_port(at), "GET", "/v1/cluster", "").unwrap().json();
    let text = |node: &serde_json::Value, field: &str| node[field].as_str().unwrap().to_owned();
    let all = status["nodes"].as_array().unwrap().iter();
    all.map(|node| (node["id"].as_u64().unwrap(), text(node, "role"), text(node, "state"))).collect()
}

/// Waits until every one of these nodes sees exactly these as voters, and all of them alive.
fn agree_on(nodes: &Nodes, at: &[usize], voters: &[u64]) {
    for observer in at {
        until(&format!("node {} does not see {voters:?}", observer + 1), || {
            let seen = roles(nodes, *observer);
            seen.iter().map(|(id, ..)| *id).eq(voters.iter().copied())
                && seen.iter().all(|(_, role, state)| role != "learner" && (state == "alive" || state == "me"))
        });
    }
}

/// Removes a node through another one. Retries while the result is unknown.
fn remove(nodes: &Nodes, through: usize, id: u64) {
    until(&format!("node {id} is not removed"), || {
        // The leader may just have been killed.
        let path = format!("/v1/cluster/nodes/{id}?timeout_ms=5000");
        let Ok(answer) = nodes.change(through, "DELETE", &path, "") else { return false };
        assert!(matches!(answer.status, 200 | 409 | 503 | 504), "{answer:?}");
        answer.status == 200
    });
}

#[test]
fn a_node_joins_both_registries_is_removed_for_good_and_never_returns() {
    let mut nodes = Nodes::start(3, &[]);
    for mode in ["cp", "ap"] {
        let path = format!("/v1/{mode}/names/before");
        assert_eq!(http(nodes.http_port(0), "PUT", &path, r#"{"owner":"a"}"#).unwrap().status, 201);
    }
    let four = nodes.join(1, &[]);
    nodes.wait_ready(four);
    let path = "/v1/ap/names/before";
    assert_eq!(http(nodes.http_port(four), "GET", path, "").unwrap().status, 200, "it was ready");
    agree_on(&nodes, &[0, 1, 2, four], &[1, 2, 3, 4]);
    for mode in ["cp", "ap"] {
        let path = format!("/v1/{mode}/names/before");
        until("the newcomer knows what was registered before", || {
            http(nodes.http_port(four), "GET", &path, "").unwrap().status == 200
        });
        let path = format!("/v1/{mode}/names/after");
        assert_eq!(http(nodes.http_port(four), "PUT", &path, r#"{"owner":"b"}"#).unwrap().status, 201);
        until("the others know what was registered at the newcomer", || {
            http(nodes.http_port(2), "GET", &path, "").unwrap().status == 200
        });
    }
    // The stored state wins: at the second start the node is already a member.
    nodes.kill(four);
    nodes.restart(four);
    nodes.wait_ready(four);

    remove(&nodes, 2, 4);
    let ended = nodes.wait_ended(four);
    assert_eq!(ended.code(), Some(4), "{}", nodes.log(four));
    assert!(nodes.log(four).contains("node 4 was removed from this cluster, which is final"), "{}", nodes.log(four));
    assert!(http(nodes.http_port(four), "GET", "/readyz", "").is_err());
    agree_on(&nodes, &[0, 1, 2], &[1, 2, 3]);
    for at in 0..four {
        assert!(!nodes.log(at).contains("ERROR"), "all went well: {}", nodes.log(at));
    }

    // Nor does it start again, on its own disk or on an empty one.
    nodes.restart(four);
    assert_eq!(nodes.wait_ended(four).code(), Some(4));
    assert!(nodes.log(four).contains("node 4 was removed from its cluster"), "{}", nodes.log(four));
    std::fs::remove_dir_all(nodes.data(four)).unwrap();
    nodes.restart(four);
    assert_eq!(nodes.wait_ended(four).code(), Some(4));
    assert_eq!(nodes.log(four).matches("quorate: ").count(), 3, "a line each time: {}", nodes.log(four));

    // Not even after all others were restarted.
    for at in 0..3 {
        nodes.kill(at);
    }
    for at in 0..3 {
        nodes.restart(at);
    }
    for at in 0..3 {
        nodes.wait_ready(at);
    }
    let again = r#"{"id":4,"peer":"127.0.0.1:9"}"#;
    let answer = nodes.change(1, "POST", "/v1/cluster/nodes", again).unwrap();
    assert_eq!((answer.status, answer.json()["code"].as_str()), (410, Some("node_removed")), "{answer:?}");
}

#[test]
fn a_node_that_was_away_when_it_was_removed_is_refused_by_every_node_with_one_line_on_both_sides() {
    let mut nodes = Nodes::start(3, &[]);
    nodes.kill(2);
    remove(&nodes, 0, 3);
    agree_on(&nodes, &[0, 1], &[1, 2]);
    nodes.restart(2);
    assert_eq!(nodes.wait_ended(2).code(), Some(4), "{}", nodes.log(2));
    let line = "node 3 was removed from this cluster, which is final";
    assert!(nodes.log(2).contains(line), "{}", nodes.log(2));
    assert!(nodes.log(0).contains(line) || nodes.log(1).contains(line), "{}{}", nodes.log(0), nodes.log(1));
    assert_eq!(nodes.log(0).matches("handshake refused").count().max(1), 1, "said once: {}", nodes.log(0));
}

#[test]
fn a_joining_node_is_ready_only_when_it_has_a_vote() {
    // Node 2 is added by hand, so that it stays a learner for as long as this test likes.
    let mut nodes = Nodes::start(1, &[]);
    let two = nodes.reserve();
    let (port, peer) = (nodes.http_port(two), format!("127.0.0.1:{}", nodes.ports[two].1));
    let identity = serde_json::json!({
        "cluster": http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json()["cluster"],
        "node": 2, "disk": 7, "founder": false, "joining": true,
    });
    let first = std::fs::read(nodes.data(0).join("identity.json")).unwrap();
    let mut stored = serde_json::from_slice::<serde_json::Value>(&first).unwrap();
    stored.as_object_mut().unwrap().extend(identity.as_object().unwrap().clone());
    std::fs::create_dir(nodes.data(two)).unwrap();
    std::fs::write(nodes.data(two).join("identity.json"), stored.to_string()).unwrap();
    // Nothing listens at the port of a reserved node, so its own calls to join fail.
    let nobody = nodes.reserve();
    nodes.start_joiner(two, nobody, &[]);
    let add = format!(r#"{{"id":2,"peer":"{peer}"}}"#);
    until("it is added", || nodes.change(0, "POST", "/v1/cluster/nodes", &add).unwrap().status == 201);
    until("it reads", || http(port, "GET", "/v1/cp/names", "").unwrap().status == 200);
    for path in ["/readyz", "/readyz?mode=cp"] {
        let answer = http(port, "GET", path, "").unwrap();
        assert!(answer.status == 503 && answer.body.contains("has no vote"), "{answer:?}");
    }
    until("it is promoted", || nodes.change(0, "POST", "/v1/cluster/nodes/2/promote", "").unwrap().status == 200);
    nodes.wait_ready(two);
    let learner = nodes.join(0, &["--learner"]);
    nodes.wait_ready(learner);
}

#[test]
fn a_removed_node_can_stay_idle_for_a_supervisor_that_would_restart_it() {
    let mut nodes = Nodes::start(1, &[]);
    let two = nodes.join(0, &["--idle-when-removed"]);
    nodes.wait_ready(two);
    remove(&nodes, 0, 2);
    for starts in 1..=2 {
        until("it says why", || nodes.log(two).matches("quorate: node 2 was removed").count() == starts);
        sleep(Duration::from_millis(300));
        assert!(!nodes.has_ended(two) && http(nodes.http_port(two), "GET", "/livez", "").is_err());
        nodes.kill(two);
        nodes.restart(two);
    }
}

#[test]
fn a_node_that_listens_on_all_addresses_advertises_the_host_that_its_peers_dial() {
    let mut nodes = Nodes::unstarted("localhost", vec![(free_port(), free_port())], &[]);
    nodes.http_host = "0.0.0.0";
    nodes.restart(0);
    nodes.wait_ready(0);
    let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
    assert_eq!(status["nodes"][0]["http"], format!("http://localhost:{}", nodes.http_port(0)));
}

#[test]
fn a_node_does_not_join_a_node_that_has_no_address() {
    let (dir, port) = (test_support::temporary(), free_port());
    let mut lone = Command::new(QUORATE);
    lone.args(["serve", "--exit-with-stdin", "--found-after-ms", "0", "--peer", "0.0.0.0:0", "--http"]);
    lone.arg(format!("0.0.0.0:{port}")).arg("--data").arg(dir.path().join("1"));
    let mut lone = lone.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until("it serves", || http(port, "GET", "/readyz", "").is_ok_and(|answer| answer.status == 200));
    assert!(http(port, "GET", "/v1/cluster", "").unwrap().json()["nodes"][0]["http"].is_null());
    let (data, url) = (dir.path().join("2"), format!("http://127.0.0.1:{port}"));
    let far = ["--id", "2", "--advertise-peer", "192.0.2.1:7501", "--join", &url];
    let done = quorate(&[&["serve", "--exit-with-stdin", "--data", data.to_str().unwrap()][..], &far].concat());
    assert!(stderr(&done).contains("start that node with --advertise-peer first"), "{}", stderr(&done));
    // This closes its standard input.
    lone.wait().unwrap();
}

#[test]
fn a_node_that_cannot_join_says_why_in_one_line() {
    let nodes = Nodes::start(1, &[]);
    let dir = test_support::temporary();
    let data = dir.path().to_str().unwrap();
    let url = format!("http://127.0.0.1:{}", nodes.http_port(0));
    let serve = |args: &[&str]| {
        let usual = ["serve", "--http", "127.0.0.1:0", "--data", data];
        quorate(&[&usual[..], args].concat())
    };
    let cases: &[(&[&str], i32, &str)] = &[
        (&["--id", "1", "--peer", "127.0.0.1:0", "--join", &url], 3, "node 1 is at 127.0.0.1"),
        (&["--id", "2", "--peer", "0.0.0.0:0", "--join", &url], 64, "add --advertise-peer"),
        (&["--id", "2", "--peer", "127.0.0.1:0", "--join", "http://127.0.0.1:1"], 3, "cannot join"),
        (&["--id", "2", "--peer", "127.0.0.1:0", "--join", "ftp://x"], 64, "is not http"),
        (&["--id", "2", "--join", &url, "--cluster", "2=127.0.0.1:1"], 64, "cannot be used with"),
        (&["--id", "2", "--learner"], 64, "--join"),
    ];
    for (args, code, wanted) in cases {
        let done = serve(args);
        assert_eq!(done.status.code(), Some(*code), "{args:?}: {}", stderr(&done));
        assert!(stderr(&done).contains(wanted), "{args:?}: {}", stderr(&done));
        let _ = std::fs::remove_dir_all(dir.path().join("raft"));
        let _ = std::fs::remove_file(dir.path().join("identity.json"));
    }
}

#[test]
fn a_stopped_or_killed_leader_is_replaced_at_once_and_names_are_resolved_at_each_dial() {
    // The nodes use host names, which are resolved again at each dial.
    let mut nodes = Nodes::named("localhost", 3, &["--election-timeout-ms", "5000"]);
    for at in 0..3 {
        nodes.wait_ready(at);
    }
    for kills in [false, true] {
        let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
        let leader = status["leader"].as_u64().unwrap() as usize - 1;
        let other = (leader + 1) % 3;
        let begun = Instant::now();
        if kills {
            nodes.kill(leader);
        } else {
            nodes.end(leader);
        }
        until("nobody leads", || {
            let answer =
                http(nodes.http_port(other), "PUT", "/v1/cp/names/after?timeout_ms=1000", r#"{"owner":"a"}"#).unwrap();
            matches!(answer.status, 200 | 201)
        });
        // An election by timeout alone would take five seconds at least.
        assert!(begun.elapsed() < Duration::from_millis(4_500), "took {:?}", begun.elapsed());
        nodes.restart(leader);
        nodes.wait_ready(leader);
    }
}

#[test]
fn a_running_node_that_is_removed_passes_on_all_that_it_has_acknowledged() {
    let mut nodes = Nodes::start(3, &[]);
    agree_on(&nodes, &[0, 1, 2], &[1, 2, 3]);
    let port = nodes.http_port(2);
    let writer = std::thread::spawn(move || {
        let paths = (0..).map(|number| format!("/v1/ap/names/n{number}"));
        paths.take_while(|path| http(port, "PUT", path, r#"{"owner":"a"}"#).is_ok_and(|put| put.status == 201)).last()
    });
    remove(&nodes, 0, 3);
    nodes.wait_ended(2);
    // A node's operations arrive in order.
    let last = writer.join().unwrap().unwrap();
    until(&format!("{last} is lost"), || http(nodes.http_port(0), "GET", &last, "").unwrap().status == 200);
}
