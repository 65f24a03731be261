//! A restart neither revives an expired lease nor ends a live one (protocol A5 and A13).

use quorate_api::Rejection;

use super::cluster::{SimConfig, TestCluster};
use super::lease_scenarios::{bound, bound_lease, differs_within, healthy_cluster, timers};
use crate::contacts::Liveness;

#[test]
fn a13_a_restart_does_not_revive_an_expired_lease() {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 2_000, 2);
    cluster.run(1_000);

    cluster.kill(1);
    cluster.run(6_000);
    assert_eq!(cluster.owners("x"), [None, None], "the lease has expired");

    cluster.restart(1);
    assert_eq!(differs_within(&mut cluster, 4_000, &[1, 2, 3], "x", None), None);
    assert_eq!(cluster.keep(2, &lease), Err(Rejection::LeaseExpired));
    assert_eq!((timers(&cluster, 2, &lease), bound(&cluster, 2, &lease)), (vec![], 0));
    cluster.holds();
}

#[test]
fn a13_a_node_in_a_crash_loop_keeps_no_lease_alive() {
    let mut cluster = healthy_cluster(3, None);
    bound_lease(&mut cluster, 3_000, 1);

    for restarts in 1..10 {
        cluster.run(700);
        cluster.restart(1);

        // The first incarnation died at the first restart, and its timer stays active for four
        // seconds.
        assert_eq!(
            cluster.owner(2, "x").is_some(),
            (restarts - 1) * 700 < 3_800,
            "restart {restarts}"
        );
    }
}

#[test]
fn a13_leases_survive_a_restart_within_their_ttl() {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 5_000, 1);
    cluster.run(1_000);
    cluster.keep(1, &lease).unwrap();

    cluster.kill(1);
    cluster.run(300);
    cluster.restart(1);
    assert_eq!(differs_within(&mut cluster, 3_000, &[2, 3], "x", Some("o")), None);
    assert_eq!(cluster.owners("x"), vec![Some("o".to_owned()); 3]);

    // Each node in turn takes over the lease, including the restarted one.
    for through in [1, 2, 3] {
        assert!(cluster.keep(through, &lease).is_ok());
        assert_eq!(differs_within(&mut cluster, 4_000, &[1, 2, 3], "x", Some("o")), None);
    }
    assert_eq!(timers(&cluster, 2, &lease), [3], "node 3 received the last keep-alive");

    cluster.run(6_000);
    assert_eq!(cluster.owners("x"), [None, None, None]);
    cluster.holds();
}

#[test]
fn a5_the_empty_state_of_a_new_process_does_not_count_as_a_catch_up_with_the_former_one() {
    let mut cluster = healthy_cluster(3, None);
    bound_lease(&mut cluster, 2_000, 1);
    cluster.run(50);

    // Node 2 hides the lease, and misses the end of its timer.
    cluster.partition(&[&[1, 3], &[2]]);
    cluster.run(4_000);
    cluster.events.get_mut(&2).unwrap().clear();

    // Node 1 loses its state, and node 2 can reach it only through node 3.
    cluster.restart(1);
    cluster.partition_with_bridge(3, &[&[1], &[2], &[3]]);

    // Until its next ping, node 3 still reports that the previous incarnation responds.
    cluster.with(2, |core, now, effects| core.connected(3, now, effects));
    cluster.run(2_000);

    // An event would mean that the expired lease has reappeared.
    assert_eq!((&cluster.events[&2], cluster.liveness(2, 1)), (&vec![], Liveness::Alive));
}

#[test]
fn a13_a_new_process_that_serves_before_it_has_caught_up_shows_no_expired_lease() {
    // With tiny batches, the start of the timer arrives well before its end.
    let mut cluster = TestCluster::new(1, 2, SimConfig { page_bytes: 1, ..SimConfig::default() });
    cluster.kill(2);
    bound_lease(&mut cluster, 1_000, 1);
    cluster.run(3_000);

    // Node 2 is made to serve in the middle of its catch-up.
    cluster.restart(2);
    assert!((0..500).any(|_| {
        cluster.run(1);
        cluster.liveness(2, 1) == Liveness::CatchingUp
    }));
    cluster.with(2, |core, now, effects| {
        core.stop_waiting_for(1);
        core.tick(now, effects);
    });

    // An event would mean that it has shown the expired lease.
    cluster.run(1_000);
    assert_eq!((&cluster.events[&2], cluster.liveness(2, 1)), (&vec![], Liveness::Alive));
}
