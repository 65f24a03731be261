//! Membership changes with real processes, from an empty directory to permanent removal.

use std::thread::sleep;
use std::time::Duration;

use test_support::nodes::{Nodes, free_port, http, quorate, stderr};
use test_support::until;
use tokio::time::Instant;

/// Returns the roles of all nodes, as one node sees them.
fn roles(nodes: &Nodes, at: usize) -> Vec<(u64, String, String)> {
    let status = http(nodes.http_port(at), "GET", "/v1/cluster", "").unwrap().json();
    let text = |node: &serde_json::Value, field: &str| node[field].as_str().unwrap().to_owned();
    let all = status["nodes"].as_array().unwrap().iter();
    all.map(|node| (node["id"].as_u64().unwrap(), text(node, "role"), text(node, "state")))
        .collect()
}

/// Waits until every node in `at` sees exactly these voters, and sees all of them as alive.
fn agree_on(nodes: &Nodes, at: &[usize], voters: &[u64]) {
    for observer in at {
        until(&format!("server {} does not see {voters:?}", observer + 1), || {
            let seen = roles(nodes, *observer);
            seen.iter().map(|(id, ..)| *id).eq(voters.iter().copied())
                && seen.iter().all(|(_, role, state)| {
                    role != "learner" && (state == "alive" || state == "me")
                })
        });
    }
}

/// Removes a node through another one. Retries while the result is unknown.
fn remove(nodes: &Nodes, through: usize, id: u64) {
    until(&format!("server {id} is not removed"), || {
        // The leader may just have been killed.
        let path = format!("/v1/cluster/nodes/{id}?timeout_ms=5000");
        let Ok(response) = nodes.change(through, "DELETE", &path, "") else { return false };
        assert!(matches!(response.status, 200 | 409 | 503 | 504), "{response:?}");
        response.status == 200
    });
}

#[test]
fn a_node_joins_both_registries_and_its_removal_is_permanent() {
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
        assert_eq!(
            http(nodes.http_port(four), "PUT", &path, r#"{"owner":"b"}"#).unwrap().status,
            201
        );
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
    assert!(
        nodes.log(four).contains("server 4 was removed from this cluster permanently"),
        "{}",
        nodes.log(four)
    );
    assert!(http(nodes.http_port(four), "GET", "/readyz", "").is_err());
    agree_on(&nodes, &[0, 1, 2], &[1, 2, 3]);
    for at in 0..four {
        assert!(!nodes.log(at).contains("ERROR"), "all went well: {}", nodes.log(at));
    }

    // The removed node cannot restart. With an empty disk, it joins as a new node of the same name.
    nodes.restart(four);
    assert_eq!(nodes.wait_ended(four).code(), Some(4));
    assert!(
        nodes.log(four).contains("server 4 was removed from its cluster"),
        "{}",
        nodes.log(four)
    );
    std::fs::remove_dir_all(nodes.data(four)).unwrap();
    nodes.restart(four);
    nodes.wait_ready(four);
    agree_on(&nodes, &[0, 1, 2, four], &[1, 2, 3, 5]);
}

#[test]
fn a_node_removed_while_down_is_rejected_by_every_node_and_both_sides_log_it() {
    let mut nodes = Nodes::start(3, &[]);
    nodes.kill(2);
    remove(&nodes, 0, 3);
    agree_on(&nodes, &[0, 1], &[1, 2]);
    nodes.restart(2);
    assert_eq!(nodes.wait_ended(2).code(), Some(4), "{}", nodes.log(2));
    let line = "server 3 was removed from this cluster permanently";
    assert!(nodes.log(2).contains(line), "{}", nodes.log(2));
    assert!(
        nodes.log(0).contains(line) || nodes.log(1).contains(line),
        "{}{}",
        nodes.log(0),
        nodes.log(1)
    );
    assert_eq!(
        nodes.log(0).matches("handshake rejected").count().max(1),
        1,
        "said once: {}",
        nodes.log(0)
    );
}

#[test]
fn a_learner_is_ready_without_a_vote_and_gets_one_only_from_an_admin() {
    let mut nodes = Nodes::start(1, &[]);
    let learner = nodes.join(0, &["--learner"]);
    let voter = nodes.join(0, &[]);
    [learner, voter].into_iter().for_each(|at| nodes.wait_ready(at));
    assert_eq!(
        roles(&nodes, 0).into_iter().map(|(_, role, _)| role).collect::<Vec<_>>(),
        ["leader", "learner", "voter"]
    );
    let endpoint = format!("http://127.0.0.1:{}", nodes.http_port(0));
    let promote = |name| quorate(&["cluster", "promote", name, "--endpoints", &endpoint]);
    assert!(
        stderr(&promote("nobody"))
            .contains("there is no server nobody; the members are node-1, node-2, node-3")
    );
    until("it is promoted", || promote("node-2").status.success());
    agree_on(&nodes, &[0], &[1, 2, 3]);
}

#[test]
fn a_node_that_the_leader_cannot_dial_is_not_added_and_says_why() {
    let mut nodes = Nodes::start(1, &[]);
    let two = nodes.join(0, &["--advertise-peer", &format!("127.0.0.1:{}", free_port())]);
    until("it says why", || nodes.log(two).contains("the leader does not reach server node-2 at"));
    assert_eq!(roles(&nodes, 0).len(), 1);
}

#[test]
fn a_removed_node_can_stay_idle_for_a_supervisor_that_would_restart_it() {
    let mut nodes = Nodes::start(1, &[]);
    let two = nodes.join(0, &["--idle-when-removed"]);
    nodes.wait_ready(two);
    remove(&nodes, 0, 2);
    for starts in 1..=2 {
        until("it says why", || {
            nodes.log(two).matches("quorate: server 2 was removed").count() == starts
        });
        sleep(Duration::from_millis(300));
        assert!(!nodes.has_ended(two) && http(nodes.http_port(two), "GET", "/livez", "").is_err());
        nodes.kill(two);
        nodes.restart(two);
    }
}

#[test]
fn a_node_that_listens_on_all_addresses_advertises_the_host_that_its_peers_dial() {
    let mut nodes =
        Nodes::unstarted("localhost", (0..2).map(|_| (free_port(), free_port())).collect(), &[]);
    nodes.http_host = "0.0.0.0";
    (0..2).for_each(|at| nodes.restart(at));
    nodes.wait_ready(0);
    let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
    assert_eq!(status["nodes"][0]["http"], format!("http://localhost:{}", nodes.http_port(0)));
}

#[test]
fn a_stopped_or_killed_leader_is_replaced_immediately_and_each_dial_resolves_names() {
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
            let response = http(
                nodes.http_port(other),
                "PUT",
                "/v1/cp/names/after?timeout_ms=1000",
                r#"{"owner":"a"}"#,
            )
            .unwrap();
            matches!(response.status, 200 | 201)
        });
        // An election by timeout alone would take five seconds at least.
        assert!(begun.elapsed() < Duration::from_millis(4_500), "took {:?}", begun.elapsed());
        nodes.restart(leader);
        nodes.wait_ready(leader);
    }
}

#[test]
fn a_removed_node_replicates_all_its_acknowledged_writes_before_it_exits() {
    let mut nodes = Nodes::start(3, &[]);
    agree_on(&nodes, &[0, 1, 2], &[1, 2, 3]);
    let port = nodes.http_port(2);
    let writer = std::thread::spawn(move || {
        let paths = (0..).map(|number| format!("/v1/ap/names/n{number}"));
        paths
            .take_while(|path| {
                http(port, "PUT", path, r#"{"owner":"a"}"#).is_ok_and(|put| put.status == 201)
            })
            .last()
    });
    remove(&nodes, 0, 3);
    nodes.wait_ended(2);
    // A node's operations arrive in order.
    let last = writer.join().unwrap().unwrap();
    until(&format!("{last} is lost"), || {
        http(nodes.http_port(0), "GET", &last, "").unwrap().status == 200
    });
}
