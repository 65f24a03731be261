//! A partition with a bridge node that reaches all sides: messages are relayed through it, and no
//! entry flickers.

use quorate_api::NodeId;
use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};

use super::cluster::{SimConfig, TestCluster, granted};

const NODES: [NodeId; 5] = [1, 2, 3, 4, 5];

/// Keeps a two-second lease alive through every node in turn while a bridge forms and ends. Reports
/// when and where the lease's name went missing.
fn bridged(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let bugs = InjectedBugs::from_iter(bug);
    let mut cluster = TestCluster::new(seed, 5, SimConfig { bugs, ..SimConfig::default() });

    // The seed varies the interval of the keep-alives, the nodes involved, and the moment at which
    // the partition falls between two heartbeats.
    let period_ms = 400 + seed % 7 * 100;
    let lease = cluster.lease(1 + seed % 5, 2_000);
    cluster.run(50);
    granted(cluster.register_with(1 + seed / 5 % 5, "x", "o", &lease));
    cluster.run(50 + seed * 37 % 1_000);

    let through = |round: u64| 1 + (seed + round * (1 + seed % 3)) % 5;
    for round in 0..20 {
        match round {
            2 => cluster.partition_with_bridge(3, &[&[1, 2], &[3], &[4, 5]]),
            14 => cluster.heal(),
            _ => {}
        }

        let kept = cluster.keep(through(round), &lease);
        let begun = cluster.now_ms;
        if let Err(rejection) = kept {
            return Err(format!(
                "seed {seed}: round {round} through {}: {rejection:?}",
                through(round)
            ));
        }

        // Until the next keep-alive, every node must show the name at all times.
        while cluster.now_ms < begun + period_ms {
            cluster.run(10);
            if let Some(node) = NODES.into_iter().find(|node| cluster.owner(*node, "x").is_none()) {
                let since = cluster.now_ms - begun;
                return Err(format!("seed {seed}: round {round} + {since} ms: hidden at {node}"));
            }
        }
    }

    // The lease must still expire when the keep-alives stop.
    cluster.run(3_000);
    if cluster.owners("x").iter().any(Option::is_some) {
        return Err(format!("seed {seed}: it lives on without being kept alive"));
    }
    cluster.verdict()
}

#[test]
fn a1_a_short_lease_does_not_flicker_while_a_bridge_forms() {
    let flickers = |bug| (0..10).filter_map(|seed| bridged(seed, bug).err()).collect::<Vec<_>>();
    assert_eq!(flickers(None), Vec::<String>::new());

    let buggy = flickers(Some(InjectedBug::DropRelayed));
    assert!(
        buggy.iter().any(|flicker| flicker.contains("hidden")),
        "the injected bug is detected: {buggy:?}"
    );
}

/// Returns three nodes, of which 1 and 2 reach each other only through 3.
fn bridge_of_three(seed: u64, bug: Option<InjectedBug>) -> TestCluster {
    let bugs = InjectedBugs::from_iter(bug);
    let mut cluster = TestCluster::new(seed, 3, SimConfig { bugs, ..SimConfig::default() });
    cluster.partition_with_bridge(3, &[&[1], &[2], &[3]]);
    cluster.run(2_000 + seed * 17);
    cluster
}

#[test]
fn a6_a_conflict_with_a_restarted_peer_is_decided_across_a_bridge() {
    for seed in 0..10 {
        let mut cluster = bridge_of_three(seed, None);
        cluster.restart(1);
        cluster.run(3_000);

        // Both registrations happen before an operation can cross the bridge.
        let first = cluster.lease(1, 60_000);
        granted(cluster.register_with(1, "x", "first", &first));
        cluster.run(1);
        let second = cluster.lease(2, 60_000);
        granted(cluster.register_with(2, "x", "second", &second));
        cluster.run(1_000);

        cluster.holds();
        assert_eq!(cluster.owners("x"), vec![Some("first".to_owned()); 3], "seed {seed}");
        assert_eq!(cluster.losers(2), ["second"]);
    }
}

#[test]
fn a5_the_lease_of_a_previous_incarnation_wins_no_conflict_across_a_bridge() {
    let losers = |seed, bug| {
        let mut cluster = bridge_of_three(seed, bug);

        let lease = cluster.lease(1, 2_000);
        granted(cluster.register_with(1, "x", "old", &lease));
        cluster.run(100);

        // The lease expires while node 1 is dead, and another owner gets the name.
        cluster.kill(1);
        cluster.run(4_000);
        granted(cluster.register(2, "x", "new"));

        // The new process is slow to start, and so does not end its former timers yet.
        cluster.start(1, true);
        cluster.run(4_000);
        cluster.losers(2)
    };

    assert!((0..5).all(|seed| losers(seed, None).is_empty()));

    assert!(
        (0..5).any(|seed| losers(seed, Some(InjectedBug::KeepFormerIncarnation)) == ["new"]),
        "the injected bug is detected"
    );
}

#[test]
fn a1_the_leases_of_a_restarted_peer_are_shown_across_a_bridge_after_a_full_partition() {
    let owners = |bug| {
        let mut cluster = bridge_of_three(1, bug);
        cluster.restart(1);
        cluster.run(3_000);
        let lease = cluster.lease(1, 2_000);
        granted(cluster.register_with(1, "x", "o", &lease));

        // Node 1 becomes the bridge, but has no link to node 2. Node 2 is thus alone, and hides the
        // lease.
        cluster.partition_with_bridge(1, &[&[1], &[2], &[3]]);
        [(1, 2), (2, 1)].into_iter().for_each(|(from, to)| cluster.block_one_way(from, to));
        cluster.run_keeping(4_000, 1, &lease);
        assert_eq!(cluster.owner(2, "x"), None);

        // Node 3 is the bridge again, so node 2 hears of node 1 only indirectly.
        cluster.partition_with_bridge(3, &[&[1], &[2], &[3]]);
        cluster.run_keeping(2_000, 1, &lease);
        cluster.owners("x")
    };

    assert_eq!(owners(None), vec![Some("o".to_owned()); 3]);
    assert_eq!(
        owners(Some(InjectedBug::KeepFormerIncarnation))[1],
        None,
        "the injected bug is detected"
    );
}
