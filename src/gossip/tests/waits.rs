//! The facts from which a server decides how long a request waits for peers (protocol A8, A17 and
//! M7).

use quorate_api::{Action, DeleteOutcome, Meta, Outcome};
use test_kit::text;

use super::cluster::{SimConfig, TestCluster, granted, unregister};

/// Returns a cluster with a round trip of 2 ms.
fn fast_cluster(size: u64) -> TestCluster {
    TestCluster::new(1, size, SimConfig { delay_ms_max: 1, ..SimConfig::default() })
}

#[test]
fn a8_a_write_counts_the_nodes_that_have_it_and_waits_only_for_reachable_ones() {
    let mut cluster = fast_cluster(4);
    cluster.pause(4);
    granted(cluster.register(1, "x", "o"));
    let write = cluster.nodes[&1].version().clone();
    let holders = |cluster: &TestCluster| cluster.nodes[&1].contacts().holders(&write);

    // The counts are the nodes that have the write, and those that have it or may get it soon.
    assert_eq!(holders(&cluster), (1, 4));

    cluster.run(2);
    assert_eq!(holders(&cluster), (3, 4));

    // Both nodes are down, but node 3 has confirmed the write before.
    cluster.pause(3);
    cluster.run(2_000);
    assert_eq!(holders(&cluster), (3, 3));
}

#[test]
fn m7_a_write_is_in_transit_until_each_peer_has_confirmed_it_or_has_stalled() {
    let mut cluster = fast_cluster(3);
    let mut time_in_transit_ms = |name: &str, paused: &[u64]| {
        paused.iter().for_each(|node| cluster.pause(*node));
        granted(cluster.register(1, name, "o"));
        let core = &cluster.nodes[&1];
        let number = core.version().get(core.incarnation());

        let began_ms = cluster.now_ms;
        while cluster.nodes[&1].contacts().is_in_transit(number, cluster.now(1)) {
            assert!(cluster.now_ms < began_ms + 1_000, "{name} stays in transit");
            cluster.run(1);
        }
        cluster.now_ms - began_ms
    };

    assert_eq!(time_in_transit_ms("first", &[]), 2);

    // A peer that confirms nothing has stalled after a round trip plus 300 ms.
    assert_eq!(time_in_transit_ms("second", &[3]), 2 + 300);

    // A peer that has stalled does not hold up further writes.
    assert_eq!(time_in_transit_ms("third", &[]), 2);
}

#[test]
fn a17_a_delete_has_to_catch_up_exactly_if_it_would_be_rejected_for_lack_of_its_target() {
    let mut cluster = fast_cluster(2);
    for has_arrived in [true, false] {
        let lease = cluster.lease(1, 60_000);
        let token = granted(cluster.register(1, "by-token", "o")).token;
        granted(cluster.register(1, "by-name", "o"));
        let join =
            Action::Join { group: text("g"), member: text("m"), meta: Meta::empty(), lease: None };
        granted(cluster.execute(1, join));
        if has_arrived {
            cluster.run(10);
        }

        // A delete with a fencing token does not need its target, because the node remembers the
        // removal.
        for (delete, needs_target) in [
            (unregister("by-name", None), true),
            (unregister("by-token", Some(token)), false),
            (Action::Leave { group: text("g"), member: text("m"), token: None }, true),
            (Action::RevokeLease { lease, by: None }, true),
        ] {
            let finds_nothing = cluster.nodes[&2].changes_nothing(&delete);
            assert_eq!(finds_nothing, needs_target && !has_arrived, "{delete:?}");

            let outcome = cluster.execute(2, delete);
            assert_eq!(outcome == Outcome::Ended(DeleteOutcome::Now), !finds_nothing);
        }
        cluster.run(10);
    }
}
