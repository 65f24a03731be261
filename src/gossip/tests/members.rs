//! Nodes that join or are removed: what a new node serves, and what a removed one leaves behind
//! (protocol A3, A13, C12).

use std::collections::BTreeSet;

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{DeleteOutcome, NodeId, Outcome};

use super::cluster::{SimConfig, TestCluster, granted, unregister};
use crate::crdt::lease_timers::LeaseState;

fn healthy_cluster(size: u64) -> TestCluster {
    TestCluster::new(1, size, SimConfig::default())
}

/// Notifies these nodes that they are the only members, and that all others were removed.
fn remain(cluster: &mut TestCluster, members: &[NodeId], removed: &[NodeId]) {
    let members = members.iter().copied().collect::<BTreeSet<_>>();
    let removed = removed.iter().copied().collect();
    for node in members.clone() {
        cluster.with(node, |core, now, effects| core.set_members(&members, &removed, now, effects));
    }
}

#[test]
fn a13_a_new_node_serves_once_it_is_admitted_and_has_asked_its_peers() {
    let mut cluster = healthy_cluster(3);
    granted(cluster.register(1, "x", "a"));
    cluster.kill(3);
    cluster.run(100);

    // Node 3 starts as a new node that the cluster has not admitted.
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.start(3, true);

    // Its peers may reject it, and waiting does not make it a member.
    cluster.with(3, |core, _, _| [1, 2].into_iter().for_each(|peer| core.stop_waiting_for(peer)));
    cluster.run(10_000);
    assert!(!cluster.nodes[&3].is_serving(), "it would show an empty registry");

    // Once admitted, it first asks its peers for their state.
    cluster.heal();
    cluster.with(3, |core, now, effects| {
        core.set_members(&[1, 2, 3].into(), &BTreeSet::new(), now, effects)
    });
    assert!(!cluster.nodes[&3].is_serving());

    // A node waits at most two seconds for peers that make no progress.
    let mut waited = 0;
    while !cluster.nodes[&3].is_serving() {
        cluster.run(1);
        waited += 1;
    }
    assert!(waited <= 2_050, "{waited} ms");
    assert_eq!(cluster.owners("x"), vec![Some("a".to_owned()); 3]);

    // A node that finds no peer is alone, and waits no longer than any other.
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.start(3, true);
    cluster.with(3, |core, now, effects| {
        core.set_members(&[1, 2, 3].into(), &BTreeSet::new(), now, effects)
    });

    cluster.run(1_900);
    assert!(!cluster.nodes[&3].is_serving());
    cluster.run(200);
    assert!(cluster.nodes[&3].is_serving());
}

#[test]
fn a3_removing_a_node_deletes_only_the_leases_that_nobody_keeps_alive() {
    removed_home(None).unwrap();
    removed_home(Some(InjectedBug::KeepRemoved)).expect_err("the injected bug is detected");
}

/// Node 4 is removed. Some of its operations reach nodes 1 and 2 only after that.
fn removed_home(bug: Option<InjectedBug>) -> Result<(), String> {
    let bugs = InjectedBugs::from_iter(bug);
    let mut cluster = TestCluster::new(1, 4, SimConfig { bugs, ..SimConfig::default() });

    // Node 4 has two leases, of which one will move to node 1, and an entry without a lease.
    let moved = cluster.lease(4, 3_000);
    let abandoned = cluster.lease(4, 3_000);
    let plain = granted(cluster.register(4, "plain", "o"));
    granted(cluster.register_with(4, "moved", "o", &moved));
    granted(cluster.register_with(4, "abandoned", "o", &abandoned));
    cluster.run(100);

    // Only node 3 learns of this lease before node 4 dies.
    cluster.partition(&[&[3, 4], &[1, 2]]);
    let late = cluster.lease(4, 3_000);
    granted(cluster.register_with(4, "late", "o", &late));
    cluster.run(100);
    cluster.kill(4);
    cluster.run_keeping(6_000, 1, &moved);
    assert_eq!(
        cluster.lease_state(1, &abandoned),
        LeaseState::Hidden,
        "a node that may return is waited for"
    );

    // Node 4 is removed, and only then does the heal bring its last operations to nodes 1 and 2.
    remain(&mut cluster, &[1, 2, 3], &[4]);
    cluster.run_keeping(1_000, 1, &moved);
    cluster.heal();
    cluster.run_keeping(4_000, 1, &moved);

    for (node, core) in &cluster.nodes {
        let names = core.map().grants.names().keys().map(|name| name.as_str()).collect::<Vec<_>>();
        if names != ["moved", "plain"] {
            return Err(format!("node {node} keeps {names:?}"));
        }
    }
    for name in ["moved", "plain"] {
        assert_eq!(cluster.owners(name), vec![Some("o".to_owned()); 3]);
    }

    // The removed node's fencing tokens are still valid.
    assert_eq!(
        cluster.execute(2, unregister("plain", Some(plain.token))),
        Outcome::Ended(DeleteOutcome::Now)
    );
    cluster.run(500);
    cluster.verdict()
}

#[test]
fn a_node_that_is_not_known_as_a_member_yet_loses_nothing() {
    let mut cluster = healthy_cluster(3);
    cluster.run(50);

    // Node 1 has node 3's operations, but does not know yet that node 3 is a member.
    remain(&mut cluster, &[1, 2], &[]);
    granted(cluster.register(3, "x", "o"));
    let lease = cluster.lease(3, 2_000);
    granted(cluster.register_with(3, "y", "o", &lease));

    for _ in 0..40 {
        cluster.run(500);
        cluster.keep(3, &lease).unwrap();
    }

    assert_eq!(cluster.owner(3, "x").unwrap().holder_text(), "o");
    assert_eq!(cluster.owner(3, "y").unwrap().holder_text(), "o");
}
