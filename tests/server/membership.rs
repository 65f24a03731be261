//! Membership changes with real processes, from an empty directory to permanent removal.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use quorate_api::Mode;
use quorate_client::Caller;
use quorate_referee::internals::checker::{Budget, names};
use quorate_referee::internals::systems::{Guarantees, RegistryClient};
use quorate_referee::internals::{Recorder, formats};
use quorate_referee::{CheckResult, Completion, Operation, Process, Side, SystemClient};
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
fn a_joining_node_serves_ap_only_once_it_is_admitted_and_has_the_whole_state() {
    let mut nodes = Nodes::start(3, &[]);
    let put = http(nodes.http_port(0), "PUT", "/v1/ap/names/before?w=3", r#"{"owner":"a"}"#).unwrap();
    assert_eq!(put.status, 201);
    // No node can admit it.
    nodes.kill(1);
    nodes.kill(2);
    let four = nodes.join(0, &[]);
    until("it lives", || http(nodes.http_port(four), "GET", "/livez", "").is_ok());
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        for (method, path, body) in [
            ("GET", "/readyz?mode=ap", ""),
            ("GET", "/v1/ap/names/before", ""),
            ("PUT", "/v1/ap/names/other", r#"{"owner":"a"}"#),
            ("POST", "/v1/ap/leases", r#"{"ttl_ms":5000}"#),
        ] {
            let answer = http(nodes.http_port(four), method, path, body).unwrap();
            assert_eq!((answer.status, answer.json()["code"].as_str()), (503, Some("starting")), "{method} {path}");
        }
        sleep(Duration::from_millis(100));
    }
    nodes.restart(1);
    nodes.restart(2);
    let path = "/v1/ap/names/before";
    until("it serves", || match http(nodes.http_port(four), "GET", path, "").unwrap() {
        answer if answer.status == 503 => false,
        answer => {
            assert_eq!(answer.status, 200, "its first answer: {answer:?}");
            true
        }
    });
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

/// Makes sequential calls to one node, on a few contended names.
fn work(
    nodes: &[Arc<Caller>],
    process: u64,
    members: &Mutex<Vec<usize>>,
    stop: &AtomicBool,
    recorder: &Recorder,
    done: &AtomicUsize,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut clients = nodes
        .iter()
        .map(|caller| RegistryClient::new(caller.clone(), Mode::Cp, Guarantees::default()))
        .collect::<Vec<_>>();
    let mut number = process;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        // A call with an unknown outcome may still take effect, so its process makes no more calls.
        let process = Process::Client(process + 100 * number);
        let name = format!("n{}", number % 7);
        let operation = match number % 5 {
            0 => Operation::Unregister { name, token: None, result: None },
            1 | 2 => Operation::Register { name, owner: format!("o{process:?}"), lease: None, result: None },
            _ => Operation::Whereis { name, result: None },
        };
        let at = {
            let members = members.lock().unwrap();
            members[(number % members.len() as u64) as usize]
        };
        let invoked = recorder.invoke(process, at as u64 + 1, Side::Whole, &operation);
        let completion = runtime.block_on(clients[at].call(&operation, Instant::now() + Duration::from_secs(1)));
        done.fetch_add(matches!(completion, Completion::Ok(_)).into(), Ordering::Relaxed);
        recorder.complete(invoked, completion);
        sleep(Duration::from_millis(2));
    }
}

#[test]
fn a_cluster_grows_from_3_to_5_and_shrinks_to_3_under_load_and_its_history_is_linearizable() {
    let mut nodes = Nodes::start(3, &[]);
    let (four, five) = (nodes.reserve(), nodes.reserve());
    let callers = (0..5).map(|at| {
        let url = format!("http://127.0.0.1:{}", nodes.http_port(at));
        Arc::new(Caller::new(&url).unwrap())
    });
    let callers = callers.collect::<Vec<_>>();
    let (recorder, stop) = (Recorder::start(), AtomicBool::new(false));
    let (members, done) = (Mutex::new(vec![0, 1, 2]), AtomicUsize::new(0));
    let more_calls = || {
        let before = done.load(Ordering::Relaxed);
        test_support::until("more calls have succeeded", || done.load(Ordering::Relaxed) > before + 300);
    };
    std::thread::scope(|scope| {
        for process in 1..=4 {
            let (callers, members, recorder, stop, done) = (&callers, &members, &recorder, &stop, &done);
            scope.spawn(move || work(callers, process, members, stop, recorder, done));
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            nodes.start_joiner(four, 0, &[]);
            nodes.start_joiner(five, 1, &[]);
            agree_on(&nodes, &[0, 1, 2, four, five], &[1, 2, 3, 4, 5]);
            *members.lock().unwrap() = vec![0, 1, 2, four, five];
            more_calls();
            // One node dies and is replaced by an existing one. Another, perhaps the leader, is
            // removed gracefully.
            nodes.kill(0);
            remove(&nodes, 2, 1);
            remove(&nodes, five, 2);
            nodes.wait_ended(1);
            *members.lock().unwrap() = vec![2, four, five];
            agree_on(&nodes, &[2, four, five], &[3, 4, 5]);
            more_calls();
        }));
        stop.store(true, Ordering::Relaxed);
        if let Err(why) = result {
            std::panic::resume_unwind(why);
        }
    });
    let events = recorder.take();
    let calls = formats::calls(&events).unwrap();
    assert!(calls.names.len() > 200, "only {} calls", calls.names.len());
    let verdict = names::check(&calls.names, &Budget::steps(5_000_000));
    assert!(matches!(verdict, CheckResult::Linearizable), "{verdict:?}");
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
