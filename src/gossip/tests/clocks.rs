//! Clocks that stand still or jump ahead (protocol A1, "Timestamps").

use quorate_api::{Action, Query, QueryResult};
use test_kit::text;

use super::cluster::{SimConfig, TestCluster, granted};
use super::lease_scenarios::{bound_lease, differs_within, healthy_cluster};

#[test]
fn a1_a_pause_that_stops_the_clock_revives_no_lease() {
    // The messages to a paused machine either wait or are lost. The timer is its own, or that of a
    // node that dies meanwhile.
    for (frozen, loses_messages) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut cluster = healthy_cluster(5, None);
        let lease = bound_lease(&mut cluster, 5_000, 1);
        cluster.run_keeping(2_000, 1, &lease);

        cluster.freeze(frozen, |cluster| {
            if loses_messages {
                cluster.partition(&[&[], &[frozen]]);
            }
            if frozen != 1 {
                cluster.kill(1);
            }
            cluster.run(8_000);
            granted(cluster.register(2, "x", "successor"));
            cluster.run(100);
            cluster.heal();
        });

        let lost = differs_within(&mut cluster, 10_000, &[2, 4, 5], "x", Some("successor"));
        assert_eq!(lost, None, "node {frozen}, loses messages: {loses_messages}");
        assert_eq!(cluster.owner(frozen, "x").unwrap().holder_text(), "successor");
    }
}

#[test]
fn a1_a_lease_loses_no_more_than_the_pause_of_its_own_node() {
    let mut cluster = healthy_cluster(3, None);
    bound_lease(&mut cluster, 20_000, 1);
    for node in 1..=3 {
        cluster.freeze(node, |cluster| cluster.run(3_000));
        cluster.run(2_000);
    }

    assert_eq!(differs_within(&mut cluster, 5_000, &[1, 2, 3], "x", Some("o")), None);
    cluster.run(1_500);
    assert_eq!(cluster.owners("x"), [None, None, None]);
}

#[test]
fn a1_late_pings_are_not_taken_for_a_pause() {
    for seed in 0..20 {
        let config = SimConfig { blocked: 0.5, loss: 0.1, delay_ms_max: 300, ..Default::default() };
        let mut cluster = TestCluster::new(seed, 3, config);
        cluster.run(5_000);
        bound_lease(&mut cluster, 30_000, 1);
        for _ in 0..3 {
            cluster.partition(&[&[2, 3], &[1]]);
            cluster.run(5_000);
            cluster.heal();
            cluster.run(5_000);
        }
        assert!(cluster.owner(1, "x").is_some(), "seed {seed}");
    }
}

#[test]
fn a_clock_that_is_ahead_does_not_let_a_write_beat_a_later_one() {
    let join = |state: &str| {
        let meta = text(&format!(r#"{{"state":"{state}"}}"#));
        Action::Join { group: text("g"), member: text("m"), meta, lease: None }
    };
    for restarts in [false, true] {
        let mut cluster = healthy_cluster(3, None);
        cluster.execute(2, join("up"));
        cluster.skew(1, 60_000);
        if restarts {
            cluster.restart(1);
        }
        cluster.run(if restarts { 1_000 } else { 60 });

        // The second write comes before node 2 has received the first.
        cluster.partition(&[&[1], &[2, 3]]);
        cluster.execute(1, join("draining"));
        cluster.run(10);
        cluster.execute(2, join("down"));
        cluster.heal();
        cluster.run(3_000);

        let query = Query::Membership { group: text("g"), member: text("m"), token: None };
        let QueryResult::Entry(entry) = cluster.query(3, &query) else { panic!("no member") };
        assert_eq!(entry.meta.as_str(), r#"{"state":"down"}"#, "restarts: {restarts}");
    }
}
