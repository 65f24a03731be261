//! Tests of when a node is sure that it knows all live entries (protocol A15).

use quorate_api::NodeId;

use super::lease_scenarios::bound_lease;
use super::world::{SimConfig, World, granted};

/// Returns a cluster in which every node is sure.
fn sure(size: u64) -> World {
    let mut world = World::new(1, size, SimConfig::default());
    assert!(!is_sure(&world, 1), "a new cluster cannot know who is yet to come back");
    world.run(7_500);
    assert!((1..=size).all(|node| is_sure(&world, node)));
    world
}

fn is_sure(world: &World, node: NodeId) -> bool {
    world.status(node).sure
}

/// Advances time, and checks every 10 ms that these nodes are sure, or that they are unsure.
#[track_caller]
fn stay(world: &mut World, ms: u64, nodes: &[NodeId], sure: bool) {
    for passed in (0..ms).step_by(10) {
        assert!(nodes.iter().all(|node| is_sure(world, *node) == sure), "after {passed} ms");
        world.run(10);
    }
}

#[test]
fn a15_a_single_node_is_sure_after_ten_seconds() {
    stay(&mut sure(1), 3_000, &[1], true);
}

#[test]
fn a15_a_partitioned_node_is_unsure_while_leases_that_failed_over_expire_there() {
    let mut world = sure(3);
    let lease = bound_lease(&mut world, 3_000, 1);
    world.run(50);
    world.cut(&[&[1], &[2, 3]]);
    world.run_keeping(1_750, 2, &lease);
    for _ in 0..12 {
        world.keep(2, &lease).unwrap();
        stay(&mut world, 500, &[1], false);
        stay(&mut world, 500, &[2, 3], true);
    }
    assert_eq!(world.owner(1, "x"), None);
    world.heal();
    for _ in 0..10 {
        world.keep(2, &lease).unwrap();
        stay(&mut world, 1_000, &[1], false);
    }
    world.run(300);
    assert!(is_sure(&world, 1) && world.owner(1, "x").is_some());
}

#[test]
fn a15_half_of_the_nodes_are_not_enough() {
    let mut world = sure(4);
    world.cut(&[&[1, 2], &[3, 4]]);
    world.run(1_600);
    stay(&mut world, 12_000, &[1, 2, 3, 4], false);
}

#[test]
fn a15_a_node_is_unsure_before_it_hides_even_the_shortest_lease() {
    for delay_ms in (0..200).step_by(45) {
        let mut world = sure(3);
        let lease = bound_lease(&mut world, 1_000, 1);
        world.run(50 + delay_ms);
        world.cut(&[&[1, 2], &[3]]);
        while is_sure(&world, 3) {
            world.keep(1, &lease).unwrap();
            world.run(1);
            assert!(world.owner(3, "x").is_some());
        }
    }
}

#[test]
fn a15_after_a_restart_of_all_nodes_the_first_registration_does_not_make_them_sure() {
    let mut world = sure(3);
    (1..=3).for_each(|node| world.restart(node));
    stay(&mut world, 1_000, &[1, 2, 3], false);
    granted(world.register(1, "first", "o"));
    stay(&mut world, 4_000, &[1, 2, 3], false);
    // The state of an unsure peer does not help a new process.
    world.restart(3);
    stay(&mut world, 5_000, &[1, 2, 3], false);
    stay(&mut world, 5_000, &[3], false);
    world.run(200);
    stay(&mut world, 100, &[1, 2, 3], true);
}

fn open_to_clients(world: &mut World, node: NodeId) {
    world.with(node, |core, _, _| core.open_to_clients());
}

#[test]
fn a15_the_ten_seconds_of_a_new_process_begin_when_clients_reach_it() {
    let mut world = sure(3);
    world.starts_slowly = true;
    (1..=3).for_each(|node| world.restart(node));
    stay(&mut world, 12_000, &[1, 2, 3], false);
    // A peer that no client has reached yet has no sure state to give.
    world.restart(3);
    world.run(1_000);
    (1..=3).for_each(|node| open_to_clients(&mut world, node));
    stay(&mut world, 10_000, &[1, 2, 3], false);
    stay(&mut world, 100, &[1, 2, 3], true);
}

#[test]
fn a15_after_a_slow_start_the_state_of_a_sure_peer_counts_unless_the_majority_was_lost_since() {
    for loses_majority in [false, true] {
        let mut world = sure(3);
        world.starts_slowly = true;
        world.restart(1);
        world.run(1_000);
        if loses_majority {
            world.cut(&[&[1], &[2], &[3]]);
        }
        world.run(3_000);
        world.heal();
        world.run(1_000);
        open_to_clients(&mut world, 1);
        stay(&mut world, 5_000, &[1], !loses_majority);
    }
}

#[test]
fn a15_in_a_rolling_restart_every_node_that_serves_is_sure_and_shows_every_lease() {
    for down_ms in [0, 2_000] {
        let mut world = sure(3);
        let lease = bound_lease(&mut world, 2_000, 1);
        world.run(50);
        for node in [1, 2, 3, 1, 2, 3] {
            world.kill(node);
            for passed_ms in (0..down_ms + 500).step_by(10) {
                if passed_ms == down_ms {
                    world.restart(node);
                }
                world.keep(node % 3 + 1, &lease).unwrap();
                world.run(10);
                for at in world.serving() {
                    assert!(
                        is_sure(&world, at) && world.owner(at, "x").is_some(),
                        "node {at}, {passed_ms} ms"
                    );
                }
            }
            assert_eq!(world.serving().len(), 3);
        }
    }
}

#[test]
fn a15_a_node_is_unsure_as_soon_as_it_wakes_from_a_long_pause_but_not_from_a_short_one() {
    let mut world = sure(3);
    world.pause(1);
    world.run(900);
    world.resume();
    stay(&mut world, 2_000, &[1, 2, 3], true);
    world.pause(1);
    stay(&mut world, 3_000, &[2, 3], true);
    world.resume();
    stay(&mut world, 10_000, &[1], false);
    world.run(200);
    assert!(is_sure(&world, 1));
}
