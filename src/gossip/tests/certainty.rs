//! Tests of when a node is sure that it knows all live entries (protocol A15).

use quorate_api::NodeId;

use super::cluster::{SimConfig, TestCluster, granted};
use super::lease_scenarios::bound_lease;

/// Returns a cluster in which every node is sure.
fn sure(size: u64) -> TestCluster {
    let mut cluster = TestCluster::new(1, size, SimConfig::default());
    assert!(!is_sure(&cluster, 1), "a new cluster cannot know who is yet to come back");

    // The cluster has already run for 3 s, so this completes the 10 s of a new process.
    cluster.run(7_500);
    assert!((1..=size).all(|node| is_sure(&cluster, node)));
    cluster
}

fn is_sure(cluster: &TestCluster, node: NodeId) -> bool {
    cluster.status(node).sure
}

/// Advances time, and checks every 10 ms that these nodes are sure, or that they are unsure.
#[track_caller]
fn stay(cluster: &mut TestCluster, ms: u64, nodes: &[NodeId], sure: bool) {
    for passed in (0..ms).step_by(10) {
        assert!(nodes.iter().all(|node| is_sure(cluster, *node) == sure), "after {passed} ms");
        cluster.run(10);
    }
}

#[test]
fn a15_a_single_node_is_sure_after_ten_seconds() {
    stay(&mut sure(1), 3_000, &[1], true);
}

#[test]
fn a15_a_partitioned_node_is_unsure_while_leases_that_failed_over_expire_there() {
    let mut cluster = sure(3);
    let lease = bound_lease(&mut cluster, 3_000, 1);
    cluster.run(50);

    // Node 1 is isolated, and the holder fails over to node 2. Node 1 notices within 1.5 s.
    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run_keeping(1_750, 2, &lease);

    // The lease expires on node 1, whose missing entry must not pass for the truth.
    for _ in 0..12 {
        cluster.keep(2, &lease).unwrap();
        stay(&mut cluster, 500, &[1], false);
        stay(&mut cluster, 500, &[2, 3], true);
    }
    assert_eq!(cluster.owner(1, "x"), None);

    // Node 1 stays unsure for ten more seconds after it has regained its majority.
    cluster.heal();
    for _ in 0..10 {
        cluster.keep(2, &lease).unwrap();
        stay(&mut cluster, 1_000, &[1], false);
    }
    cluster.run(300);
    assert!(is_sure(&cluster, 1) && cluster.owner(1, "x").is_some());
}

#[test]
fn a15_half_of_the_nodes_are_not_enough() {
    let mut cluster = sure(4);
    cluster.partition(&[&[1, 2], &[3, 4]]);

    // Both sides need 1.5 s to mark the other side as down.
    cluster.run(1_600);
    stay(&mut cluster, 12_000, &[1, 2, 3, 4], false);
}

#[test]
fn a15_a_node_is_unsure_before_it_hides_even_the_shortest_lease() {
    // The delay moves the partition through the 200 ms between two pings.
    for delay_ms in (0..200).step_by(45) {
        let mut cluster = sure(3);
        let lease = bound_lease(&mut cluster, 1_000, 1);
        cluster.run(50 + delay_ms);

        // For as long as node 3 claims to be sure, it must show the entry.
        cluster.partition(&[&[1, 2], &[3]]);
        while is_sure(&cluster, 3) {
            cluster.keep(1, &lease).unwrap();
            cluster.run(1);
            assert!(cluster.owner(3, "x").is_some());
        }
    }
}

#[test]
fn a15_after_a_restart_of_all_nodes_the_first_registration_does_not_make_them_sure() {
    let mut cluster = sure(3);

    (1..=3).for_each(|node| cluster.restart(node));
    stay(&mut cluster, 1_000, &[1, 2, 3], false);
    granted(cluster.register(1, "first", "o"));
    stay(&mut cluster, 4_000, &[1, 2, 3], false);

    // The state of an unsure peer does not help a new process.
    cluster.restart(3);
    stay(&mut cluster, 5_000, &[1, 2, 3], false);

    // Nodes 1 and 2 have served for ten seconds by now, but node 3 needs five more.
    stay(&mut cluster, 5_000, &[3], false);
    cluster.run(200);
    stay(&mut cluster, 100, &[1, 2, 3], true);
}

fn open_to_clients(cluster: &mut TestCluster, node: NodeId) {
    cluster.with(node, |core, _, _| core.open_to_clients());
}

#[test]
fn a15_the_ten_seconds_of_a_new_process_begin_when_clients_reach_it() {
    let mut cluster = sure(3);

    // Without clients, the nodes stay unsure beyond the usual ten seconds.
    cluster.starts_slowly = true;
    (1..=3).for_each(|node| cluster.restart(node));
    stay(&mut cluster, 12_000, &[1, 2, 3], false);

    // A peer that no client has reached yet has no sure state to give.
    cluster.restart(3);
    cluster.run(1_000);

    (1..=3).for_each(|node| open_to_clients(&mut cluster, node));
    stay(&mut cluster, 10_000, &[1, 2, 3], false);
    stay(&mut cluster, 100, &[1, 2, 3], true);
}

#[test]
fn a15_after_a_slow_start_the_state_of_a_sure_peer_counts_unless_the_majority_was_lost_since() {
    for loses_majority in [false, true] {
        let mut cluster = sure(3);

        // Node 1 gets the state of a sure peer, but is not open to clients yet.
        cluster.starts_slowly = true;
        cluster.restart(1);
        cluster.run(1_000);

        if loses_majority {
            cluster.partition(&[&[1], &[2], &[3]]);
        }
        cluster.run(3_000);
        cluster.heal();
        cluster.run(1_000);

        open_to_clients(&mut cluster, 1);
        stay(&mut cluster, 5_000, &[1], !loses_majority);
    }
}

#[test]
fn a15_in_a_rolling_restart_every_node_that_serves_is_sure_and_shows_every_lease() {
    for down_ms in [0, 2_000] {
        let mut cluster = sure(3);
        let lease = bound_lease(&mut cluster, 2_000, 1);
        cluster.run(50);

        // The holder renews at the next node, while each node in turn is restarted.
        for node in [1, 2, 3, 1, 2, 3] {
            cluster.kill(node);
            for passed_ms in (0..down_ms + 500).step_by(10) {
                if passed_ms == down_ms {
                    cluster.restart(node);
                }
                cluster.keep(node % 3 + 1, &lease).unwrap();
                cluster.run(10);

                for at in cluster.serving() {
                    assert!(
                        is_sure(&cluster, at) && cluster.owner(at, "x").is_some(),
                        "node {at}, {passed_ms} ms"
                    );
                }
            }

            assert_eq!(cluster.serving().len(), 3);
        }
    }
}

#[test]
fn a15_a_node_is_unsure_as_soon_as_it_wakes_from_a_long_pause_but_not_from_a_short_one() {
    let mut cluster = sure(3);

    // A node does not notice a pause of less than a second.
    cluster.pause(1);
    cluster.run(900);
    cluster.resume();
    stay(&mut cluster, 2_000, &[1, 2, 3], true);

    // After a longer pause, it is unsure for ten seconds. The other two keep their majority.
    cluster.pause(1);
    stay(&mut cluster, 3_000, &[2, 3], true);
    cluster.resume();
    stay(&mut cluster, 10_000, &[1], false);
    cluster.run(200);
    assert!(is_sure(&cluster, 1));
}
