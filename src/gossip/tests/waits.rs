//! The facts from which a server decides how long a request waits for peers (protocol A8 and M7).

use super::cluster::{SimConfig, TestCluster, granted};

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
