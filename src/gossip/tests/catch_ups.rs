//! One client sends two commands to different nodes, and the second overtakes the operation of the
//! first (protocol A17).

use quorate_api::{Action, Condition, Entry, Holder, LeaseId, NodeId, Outcome};
use test_kit::text;

use super::cluster::{LinkSpeed, SimConfig, TestCluster, granted, unregister};
use crate::catch_up::{catch_up_ms_max, must_catch_up};

const UP: &str = r#"{"state":"up"}"#;
const DRAINING: &str = r#"{"state":"draining"}"#;

fn join(meta: &str, lease: Option<&str>) -> Action {
    Action::Join { group: text("g"), member: text("m"), meta: text(meta), lease: lease.map(text) }
}

fn leave() -> Action {
    Action::Leave { group: text("g"), member: text("m"), token: None }
}

fn register(meta: &str, lease: Option<&str>) -> Action {
    Action::register(text("x"), text("o"), text(meta), lease.map(text))
}

fn create(lease: &str, ttl_ms: u64) -> Action {
    Action::CreateLease { lease: Some(text(lease)), ttl_ms, credential: None }
}

fn revoke(lease: &str) -> Action {
    Action::RevokeLease { lease: text(lease), by: None }
}

/// Returns two nodes that both have the leases `a` and `b`, and the results of these commands.
fn cluster_after(actions: &[Action]) -> TestCluster {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    for action in [create("a", 60_000), create("b", 60_000)].iter().chain(actions) {
        cluster.execute(1, action.clone());
    }
    cluster.run(50);
    cluster
}

/// Executes a command as a server does: after the operations in flight, if the core asks for that.
fn request(cluster: &mut TestCluster, node: NodeId, action: &Action) -> Outcome {
    if must_catch_up(&cluster.nodes[&node], action) {
        cluster.run(50);
    }
    cluster.execute(node, action.clone())
}

/// Sends a command to node 1, and another to `node`. Describes the response to the second command,
/// and what both nodes show in the end, without ids and times.
fn describe_pair(before: &[Action], first: &Action, node: NodeId, second: &Action) -> String {
    let mut cluster = cluster_after(before);
    request(&mut cluster, 1, first);
    let response = match request(&mut cluster, node, second) {
        Outcome::Granted { .. } => "granted".to_owned(),
        Outcome::Held { .. } => "held".to_owned(),
        Outcome::Rejected(_) => "rejected".to_owned(),
        other => format!("{other:?}"),
    };
    cluster.run(2_000);

    let holders = [Holder::Member(text("g"), text("m")), Holder::Owner(text("x"), text("o"))];
    let shown = [1, 2].map(|node| {
        let values = |entry: Entry| (entry.meta.as_str().to_owned(), entry.lease);
        let grants = &cluster.nodes[&node].map().grants;
        let entries = holders.each_ref().map(|holder| grants.entry(holder).map(values));
        let leases = ["a", "c"].map(|lease| cluster.lease_state(node, &text::<LeaseId>(lease)));
        (entries, leases)
    });
    format!("{response}, {shown:?}")
}

#[test]
fn a17_two_commands_have_the_same_result_through_two_nodes_as_through_one() {
    let mut cases = Vec::new();
    for (write, delete) in [(join as fn(_, _) -> _, leave()), (register, unregister("x", None))] {
        let changes = [
            delete.clone(),
            write(UP, None),
            write(UP, Some("a")),
            write(UP, Some("b")),
            write(DRAINING, Some("a")),
        ];

        // The entry exists, and any change follows any other, or the revocation of its lease.
        for first in changes.iter().chain([&revoke("a")]) {
            for second in &changes {
                cases.push((vec![write(UP, Some("a"))], first.clone(), second.clone()));
            }
        }
        cases.push((vec![], write(UP, None), delete));
    }
    for condition in [Condition::Absent, Condition::Takeover] {
        let again = register(DRAINING, None).with_condition(condition);
        cases.push((vec![register(UP, None)], unregister("x", None), again));
    }
    let update = register(DRAINING, None).with_condition(Condition::Present);
    cases.push((vec![], register(UP, None), update));
    cases.push((vec![], revoke("a"), create("a", 60_000)));
    cases.push((vec![], create("c", 60_000), revoke("c")));

    let mut wrong = Vec::new();
    for (before, first, second) in &cases {
        let [expected, found] = [1, 2].map(|node| describe_pair(before, first, node, second));
        if found != expected {
            wrong.push(format!("{first:?}, then {second:?}\n  {found}\n  instead of {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {} pairs:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
}

#[test]
fn a17_new_entries_releases_and_registrations_of_a_taken_name_stay_local() {
    let mut cluster = cluster_after(&[]);
    let stays_local = |cluster: &TestCluster, action: Action| {
        assert!(!must_catch_up(&cluster.nodes[&2], &action), "{action:?}");
    };

    stays_local(&cluster, create("c", 60_000));
    stays_local(&cluster, join(UP, Some("a")));
    for condition in [Condition::Free, Condition::Absent, Condition::Takeover] {
        stays_local(&cluster, register(UP, None).with_condition(condition));
    }

    // A node remembers a delete with a fencing token until the grant arrives.
    let token = granted(cluster.execute(1, register(UP, Some("a")))).token;
    stays_local(&cluster, unregister("x", Some(token)));

    cluster.run(50);
    stays_local(&cluster, unregister("x", Some(token)));
    stays_local(&cluster, revoke("a"));
    stays_local(&cluster, Action::register(text("x"), text("other"), text(UP), None));
}

#[test]
fn a17_a_command_stops_waiting_well_before_its_timeout_and_the_expiry_of_its_lease() {
    let mut cluster = cluster_after(&[]);
    cluster.speed = Some(LinkSpeed { round_trip_ms: 400, bytes_per_ms: 1_000_000 });
    cluster.run(5_000);
    cluster.execute(1, create("short", 1_000));

    let wait_ms = |lease, timeout_ms| {
        catch_up_ms_max(&cluster.nodes[&1], &[leave(), join(UP, Some(lease))], timeout_ms)
    };
    assert!((1_500..1_600).contains(&wait_ms("a", 10_000)), "three round trips and 300 ms");
    assert_eq!(wait_ms("a", 2_000), 1_000);
    assert_eq!(wait_ms("short", 2_000), 750);
}
