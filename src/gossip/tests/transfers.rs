//! Large transfers over links with a given latency and bandwidth.

use std::collections::BTreeSet;

use quorate_api::{Action, Condition, Meta};

use super::cluster::{LinkSpeed, SimConfig, TestCluster, granted};
use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::version_vector::Incarnation;
use crate::message::BATCH_BYTES_MAX;

/// The number of batches or pages in each transfer.
const BATCHES: usize = 32;
/// Small pages keep the tests quick. The size of a push cannot be configured.
const PAGE_BYTES: usize = 8_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Transfer {
    /// A restarted node pulls operations.
    Operations,
    /// A restarted node pulls the state.
    State,
    /// A node pulls a state of which it knows nearly everything, after a partition.
    Heal,
    /// A node makes more operations than one push can carry.
    Backlog,
}

/// Returns a cluster in which node 1 has just begun to send [`BATCHES`] batches to node 2.
fn begin(transfer: Transfer, speed: LinkSpeed) -> TestCluster {
    // The sizes are chosen so that each kind of transfer has about `BATCHES` batches or pages.
    let (names, meta_len, page_bytes) = match transfer {
        Transfer::Operations | Transfer::State => (4 * BATCHES, 1_900, PAGE_BYTES),
        Transfer::Heal => (4 * BATCHES, 0, 200),
        Transfer::Backlog => (8 * BATCHES, 16_000, BATCH_BYTES_MAX),
    };

    let has_log = matches!(transfer, Transfer::Operations | Transfer::Backlog);
    let kept_operations = if has_log { 10_000 } else { 20 };
    let config = SimConfig { kept_operations, page_bytes, delay_ms_max: 1, ..SimConfig::default() };
    let mut cluster = TestCluster::new(1, 2, config);

    let meta = format!("{{\"k\":\"{}\"}}", "x".repeat(meta_len)).parse::<Meta>().unwrap();
    let fill = |cluster: &mut TestCluster, node, prefix: &str, names: usize| {
        for number in 0..names {
            let name = format!("{prefix}{number}").parse().unwrap();
            let owner = "o".parse().unwrap();
            let meta = meta.clone();
            let condition = Condition::Free;
            granted(
                cluster
                    .execute(node, Action::Register { name, owner, meta, lease: None, condition }),
            );
        }
    };

    if transfer != Transfer::Backlog {
        // Node 1 would push its own operations to a restarted node.
        fill(&mut cluster, 2, "old", names);
        cluster.run_until_all_have_caught_up();
    }

    cluster.speed = Some(speed);

    // The nodes need many pongs to believe that the round trip has become longer.
    cluster.run(speed.round_trip_ms * 40);

    match transfer {
        Transfer::Operations | Transfer::State => cluster.restart(2),
        Transfer::Heal => {
            cluster.partition(&[&[1], &[2]]);
            cluster.run(2_000);
            fill(&mut cluster, 1, "new", kept_operations + 1);
            cluster.heal();
        }
        Transfer::Backlog => fill(&mut cluster, 1, "new", names),
    }

    cluster.sent = (0, 0);
    cluster
}

/// Makes five writes a second until node 2 has all earlier operations. Returns the time that this
/// took, and checks that no node loses contact meanwhile.
fn finish(cluster: &mut TestCluster) -> u64 {
    let began_ms = cluster.now_ms;
    let wanted = cluster.nodes[&1].version().clone();
    let mut had_contact = false;

    while !cluster.nodes[&2].version().covers_all(&wanted) {
        assert!(cluster.now_ms < began_ms + 60_000, "the transfer does not finish");
        granted(cluster.register(1, &format!("at-{}", cluster.now_ms), "o"));
        cluster.run(200);

        let has_contact =
            ![cluster.liveness(1, 2), cluster.liveness(2, 1)].contains(&Liveness::Down);
        assert!(has_contact || !had_contact, "the transfer has delayed the heartbeats");
        had_contact = has_contact;
    }
    cluster.now_ms - began_ms
}

#[test]
fn a_transfer_between_regions_takes_far_fewer_round_trips_than_it_has_batches() {
    for transfer in [Transfer::Operations, Transfer::State, Transfer::Heal, Transfer::Backlog] {
        for round_trip_ms in [140, 600] {
            let mut cluster = begin(transfer, LinkSpeed { round_trip_ms, bytes_per_ms: 100_000 });
            let round_trips = finish(&mut cluster) / round_trip_ms;
            assert!(round_trips <= 14, "{transfer:?} at {round_trip_ms} ms took {round_trips}");
        }
    }
}

#[test]
fn a_few_writes_do_not_cost_a_round_trip_for_each_page_of_a_state() {
    let config = SimConfig { kept_operations: 500, page_bytes: 100, ..SimConfig::default() };
    let mut cluster = TestCluster::new(1, 2, config);

    (0..600).for_each(|number| _ = granted(cluster.register(2, &format!("n{number}"), "o")));
    cluster.run_until_all_have_caught_up();
    cluster.speed = Some(LinkSpeed { round_trip_ms: 200, bytes_per_ms: 100_000 });
    cluster.run(8_000);

    cluster.restart(2);

    // The state has about 24 pages.
    let round_trips = finish(&mut cluster) / 200;
    assert!(round_trips < 32, "{round_trips}");
}

#[test]
fn a_pull_over_a_thin_link_sends_nothing_twice() {
    for transfer in [Transfer::Operations, Transfer::State] {
        for bytes_per_ms in [30, 100, 300] {
            let mut cluster = begin(transfer, LinkSpeed { round_trip_ms: 140, bytes_per_ms });
            finish(&mut cluster);
            let (_, bytes) = cluster.sent;

            // Allow 10% for heartbeats and for the writes during the transfer.
            let bytes_max = BATCHES * PAGE_BYTES * 11 / 10;
            assert!(bytes < bytes_max, "{transfer:?} at {bytes_per_ms} kB/s sent {bytes} bytes");
        }
    }
}

#[test]
fn a_backlog_on_a_thin_link_does_not_hold_up_the_heartbeats() {
    finish(&mut begin(Transfer::Backlog, LinkSpeed { round_trip_ms: 140, bytes_per_ms: 900 }));
}

/// Returns three distant nodes that have 1,500 operations, each of which is a batch of a pull.
fn distant_nodes() -> TestCluster {
    let config = SimConfig { page_bytes: 1, delay_ms_max: 1, ..SimConfig::default() };
    let mut cluster = TestCluster::new(1, 3, config);
    (0..1_500).for_each(|number| _ = granted(cluster.register(1, &format!("n{number}"), "o")));
    cluster.run_until_all_have_caught_up();
    cluster.speed = Some(LinkSpeed { round_trip_ms: 150, bytes_per_ms: 100_000 });
    cluster.run(6_000);
    cluster
}

/// Each response causes the next request, so no pong comes between the two to reset the route.
#[test]
fn a_stream_of_pushes_leaves_its_relay_once_the_direct_link_works() {
    let mut cluster = distant_nodes();
    let count_relayed = |cluster: &mut TestCluster, seconds: u64| {
        cluster.relayed = 0;
        for _ in 0..20 * seconds {
            granted(cluster.register(1, &format!("at-{}", cluster.now_ms), "o"));
            cluster.run(50);
        }
        cluster.relayed
    };

    cluster.partition_with_bridge(3, &[&[1], &[2]]);
    assert!(count_relayed(&mut cluster, 8) > 0);

    cluster.heal();
    count_relayed(&mut cluster, 1);
    assert_eq!(count_relayed(&mut cluster, 2), 0);
}

#[test]
fn a_restarted_node_fetches_the_state_over_the_link_that_needs_no_relay() {
    for (bridge, behind_it) in [(3, 1), (1, 3)] {
        let mut cluster = distant_nodes();
        cluster.partition_with_bridge(bridge, &[&[behind_it], &[2]]);
        cluster.restart(2);

        // A full window has 16 of the batches.
        let round_trips = finish(&mut cluster) / 150;
        assert!(round_trips < 120, "{round_trips} with node {bridge} as the bridge");
    }
}

#[test]
fn a_timeout_is_500_ms_or_two_round_trips_and_doubles_with_each_attempt_up_to_4_s() {
    for (round_trip_ms, timeouts_ms) in
        [(2, [500, 1_000, 2_000, 4_000, 4_000]), (400, [800, 1_600, 3_200, 4_000, 4_000])]
    {
        let me = Incarnation { node: 1, bits: 1 };
        let mut contacts = PeerContacts::new(me, &[2], BTreeSet::new(), 1, Now::from_ms(0, 0));
        contacts.peers.get_mut(&2).unwrap().window.on_pong(round_trip_ms);

        for timeout_ms in timeouts_ms {
            assert_eq!(contacts.response_timeout_ms(2), timeout_ms);
            contacts.note_timeout(2, Now::from_ms(0, 0));
        }

        contacts.note_response(2);
        assert_eq!(contacts.response_timeout_ms(2), timeouts_ms[0]);
    }
}

#[test]
fn a_pull_from_a_peer_that_has_gone_down_does_not_hold_up_the_next_pull() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());
    let leases = [2, 3].map(|node| cluster.lease(node, 60_000));
    cluster.kill(2);
    cluster.run(1_200);

    // A node pulls from one peer at a time, so the pull from node 3 has to wait.
    cluster.pulls.clear();
    for lease in &leases {
        cluster.with(1, |core, now, effects| core.look_for(lease, now, effects));
    }
    assert!(cluster.pulls.keys().eq(&[(1, 2)]));

    // This is less than the timeout of the first pull.
    cluster.run(350);
    assert_eq!(cluster.liveness(1, 2), Liveness::Down);
    assert!(cluster.pulls.contains_key(&(1, 3)));
}
