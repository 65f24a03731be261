//! Tests of whether a peer's process counts as alive (protocol A1): after a kill, a pause, and with
//! few links left.

use quorate_api::Rejection;

use super::cluster::{SimConfig, TestCluster, granted};
use super::lease_scenarios::{bound_lease, differs_within};
use crate::contacts::Liveness;
use crate::message::{Message, OperationsPage};

fn healthy_cluster(size: u64) -> TestCluster {
    TestCluster::new(1, size, SimConfig::default())
}

#[test]
fn a1_a_dead_process_is_down_within_the_timeout_however_many_peers_pass_its_heartbeat_on() {
    let mut cluster = healthy_cluster(5);

    // A peer is down after 1.5 s of silence. Its last pong may be 200 ms older than its death.
    cluster.kill(5);
    cluster.run(1_200);
    assert!((1..=4).all(|node| cluster.liveness(node, 5) == Liveness::Alive));

    cluster.run(350);
    assert!((1..=4).all(|node| cluster.liveness(node, 5) == Liveness::Down));
}

#[test]
fn a1_a_node_that_was_paused_revives_no_lease_and_catches_up_before_it_counts_a_peer() {
    let mut cluster = healthy_cluster(3);
    let lease = bound_lease(&mut cluster, 2_000, 1);
    cluster.run(50);

    // The lease expires during the pause, and another owner gets the name.
    cluster.pause(1);
    cluster.run(4_000);
    granted(cluster.register(2, "x", "next"));
    cluster.resume();

    // This keep-alive has waited in the socket.
    assert_eq!(cluster.keep(1, &lease), Err(Rejection::LeaseUnknown));
    assert_eq!((cluster.liveness(1, 2), cluster.owner(1, "x")), (Liveness::Down, None));

    assert_eq!(differs_within(&mut cluster, 3_000, &[2], "x", Some("next")), None);
    assert_eq!((cluster.liveness(1, 2), cluster.losers(1)), (Liveness::Alive, vec![]));
    cluster.holds();
}

#[test]
fn a1_pongs_that_have_waited_for_a_paused_node_do_not_make_a_dead_process_alive() {
    let mut cluster = healthy_cluster(2);

    // Node 1 sends a ping just before its pause, so that a pong is waiting when it resumes.
    cluster.with(1, |core, now, effects| core.connected(2, now, effects));
    cluster.pause(1);
    cluster.run(4_000);
    cluster.resume();

    // Node 2 is paused instead of killed, so that its old messages are delivered.
    cluster.pause(2);
    for _ in 0..100 {
        cluster.run(10);
        assert_eq!(cluster.liveness(1, 2), Liveness::Down);
    }
}

#[test]
fn a2_a_lease_that_moves_away_from_a_paused_node_never_goes_missing() {
    let mut cluster = healthy_cluster(3);
    let lease = bound_lease(&mut cluster, 2_000, 1);
    cluster.run(50);

    cluster.pause(1);
    for round in 0..8 {
        if round == 5 {
            cluster.resume();
        }
        cluster.keep(2, &lease).unwrap();

        assert_eq!(differs_within(&mut cluster, 1_000, &[2, 3], "x", Some("o")), None);
    }
    assert_eq!(cluster.owners("x"), vec![Some("o".to_owned()); 3]);
}

#[test]
fn a1_a_link_that_works_in_one_direction_is_bypassed() {
    for (from, to) in [(1, 2), (2, 1)] {
        let mut cluster = healthy_cluster(3);
        let lease = bound_lease(&mut cluster, 1_000, 1);

        cluster.block_one_way(from, to);
        cluster.run_keeping(1_000, 1, &lease);
        for _ in 0..20 {
            cluster.keep(1, &lease).unwrap();
            assert_eq!(differs_within(&mut cluster, 250, &[1, 2, 3], "x", Some("o")), None);
            assert_eq!(
                (cluster.liveness(1, 2), cluster.liveness(2, 1)),
                (Liveness::Alive, Liveness::Alive)
            );
        }

        // A write crosses the broken direction quickly too, by way of node 3.
        granted(cluster.register(from, "y", "o"));
        cluster.run(50);
        assert!(cluster.owner(to, "y").is_some());
    }
}

#[test]
fn a1_a_node_that_only_sends_or_only_receives_is_down_and_knows_it() {
    for links in [[(1, 2), (1, 3)], [(2, 1), (3, 1)]] {
        let mut cluster = healthy_cluster(3);

        links.into_iter().for_each(|(from, to)| cluster.block_one_way(from, to));
        cluster.run(2_000);
        assert_eq!(
            [cluster.liveness(1, 2), cluster.liveness(1, 3), cluster.liveness(2, 1)],
            [Liveness::Down; 3]
        );
    }
}

#[test]
fn a1_a_heartbeat_that_overtakes_the_end_of_a_timer_does_not_bring_its_lease_back() {
    let mut cluster = healthy_cluster(4);
    bound_lease(&mut cluster, 2_000, 1);

    // Heartbeats are passed on beyond one hop only for a process that has timers.
    cluster.lease(1, 60_000);
    cluster.run(50);

    // The short lease expires while node 1 is isolated.
    cluster.partition_to_chain();
    cluster.partition(&[&[1], &[2, 3, 4]]);
    cluster.run(4_000);

    // Only the chain remains.
    cluster.partition(&[&[1, 2, 3, 4]]);

    // Node 4 hears of node 1 with the next pongs, and gets its operations only by anti-entropy.
    assert_eq!(differs_within(&mut cluster, 3_000, &[1, 2, 3, 4], "x", None), None);
}

#[test]
fn a1_the_ends_of_a_chain_of_four_get_each_others_entries_and_their_expiry() {
    let mut cluster = healthy_cluster(4);

    // A peer is alive if it responds through at most one other node.
    cluster.partition_to_chain();
    cluster.run(3_000);
    assert_eq!((cluster.liveness(1, 3), cluster.liveness(1, 4)), (Liveness::Alive, Liveness::Down));

    let lease = bound_lease(&mut cluster, 2_000, 1);
    cluster.run_keeping(5_000, 1, &lease);
    assert_eq!(cluster.owners("x"), vec![Some("o".to_owned()); 4]);

    cluster.run(8_000);
    assert_eq!(cluster.owners("x"), vec![None; 4]);
}

#[test]
fn a5_a_catch_up_is_incomplete_if_only_the_last_batch_of_a_window_has_arrived() {
    let mut cluster = healthy_cluster(2);
    cluster.partition(&[&[1], &[2]]);
    cluster.run(2_000);
    cluster.heal();
    while cluster.liveness(2, 1) != Liveness::CatchingUp {
        cluster.run(1);
    }

    // Node 2 gets a made-up response to its pull. The last batch has a newer version vector, but
    // the batch with the new operation is lost.
    let first = cluster.nodes[&1].version().clone();
    granted(cluster.register(1, "x", "o"));
    let last = cluster.nodes[&1].version().clone();
    for (version, more) in [(first, true), (last, false)] {
        let id = cluster.pulls[&(2, 1)];
        let page = OperationsPage { id, version, operations: vec![], more, is_sure: true, hlc: 0 };
        let response = Message::Operations(page).straight();
        cluster.with(2, |core, now, effects| core.receive(1, response, now, effects));
    }
    assert_eq!(cluster.liveness(2, 1), Liveness::CatchingUp);

    // The real responses complete the catch-up.
    cluster.run(200);
    assert_eq!(cluster.liveness(2, 1), Liveness::Alive);
}
