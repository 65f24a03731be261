//! Real servers in both modes, through a network partition and a restart.
//!
//! This is the only test of `cargo test` that starts the program. It shows that the parts work
//! together, and `cargo test-system` has the thorough tests.

use serde_json::json;
use test_support::nodes::{HttpResponse, Nodes, free_port, http};
use test_support::until;

const SERVERS: [usize; 3] = [0, 1, 2];
const MINORITY: usize = 0;
const MAJORITY: usize = 1;

fn register(nodes: &Nodes, server: usize, path: &str, owner: &str) -> HttpResponse {
    http(nodes.http_port(server), "PUT", path, &json!({ "owner": owner }).to_string()).unwrap()
}

/// Returns the owner of a name, if the server can serve the lookup and finds the name.
fn owner(nodes: &Nodes, server: usize, path: &str) -> Option<String> {
    let response = http(nodes.http_port(server), "GET", path, "").unwrap();
    (response.status == 200).then(|| response.json()["owner"].as_str().unwrap().to_owned())
}

/// Waits until all servers report the same owner of a name, and returns that owner.
fn agreed_owner(nodes: &Nodes, path: &str) -> String {
    let mut agreed = None;
    until(&format!("all servers agree on {path}"), || {
        let [first, others @ ..] = SERVERS.map(|server| owner(nodes, server, path));
        agreed = first;
        agreed.is_some() && others.iter().all(|other| *other == agreed)
    });
    agreed.unwrap()
}

#[test]
fn cp_rejects_writes_in_a_minority_and_loses_nothing_when_all_servers_are_killed() {
    const NAME: &str = "/v1/cp/names/scheduler";
    let mut nodes = Nodes::start(SERVERS.len(), &["--enable-faults"]);

    nodes.isolate(MINORITY);
    // Until the server has noticed the partition, the outcome is `unknown`.
    until("the minority rejects a write", || {
        let response = register(&nodes, MINORITY, NAME, "alice");
        assert!(response.status >= 500, "{response:?}");
        response.json()["outcome"] == "not_applied"
    });
    // The majority may have to elect a leader first. Registering again is idempotent.
    until("the majority accepts a write", || {
        matches!(register(&nodes, MAJORITY, NAME, "bob").status, 200 | 201)
    });
    // A stale read would be "not found".
    let lookup = http(nodes.http_port(MINORITY), "GET", NAME, "").unwrap();
    assert!(lookup.status >= 500, "{lookup:?}");

    nodes.heal(MINORITY);
    assert_eq!(agreed_owner(&nodes, NAME), "bob");

    nodes.kill_all();
    SERVERS.into_iter().for_each(|server| nodes.restart(server));
    SERVERS.into_iter().for_each(|server| nodes.wait_ready(server));
    assert_eq!(agreed_owner(&nodes, NAME), "bob");
}

#[test]
fn ap_accepts_writes_on_both_sides_converges_and_refills_a_restarted_server() {
    const NAME: &str = "/v1/ap/names/scheduler";
    let mut nodes = Nodes::start(SERVERS.len(), &["--enable-faults"]);

    nodes.isolate(MINORITY);
    for (server, worker) in [(MINORITY, "alice"), (MAJORITY, "bob")] {
        let granted = register(&nodes, server, NAME, worker);
        assert_eq!(granted.status, 201, "{granted:?}");
    }
    assert_eq!(owner(&nodes, MINORITY, NAME).as_deref(), Some("alice"));
    assert_eq!(owner(&nodes, MAJORITY, NAME).as_deref(), Some("bob"));

    nodes.heal(MINORITY);
    let winner = agreed_owner(&nodes, NAME);

    nodes.kill(MINORITY);
    nodes.restart(MINORITY);
    nodes.wait_ready(MINORITY);
    assert_eq!(agreed_owner(&nodes, NAME), winner);
}

#[test]
fn only_a_debug_build_warns_that_it_is_slow() {
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    nodes.environment.push(("RUST_LOG", "warn".to_owned()));
    nodes.restart(0);
    nodes.wait_ready(0);
    assert!(nodes.end(0).success());
    let log = nodes.log(0);
    assert_eq!(log.contains("this is a debug build"), cfg!(debug_assertions), "{log}");
}
