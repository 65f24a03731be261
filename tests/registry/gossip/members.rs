//! Nodes that join or are removed: what a new node serves, and what a removed one leaves behind
//! (protocol A3, A13, C12).

use std::collections::BTreeSet;

use quorate_api::{Condition, EndTime, NodeId, Outcome};
use quorate_server::internals::gossip::{GossipFlaws, LeaseFlaw, Operation, RemoveReason};

use super::world::{SimConfig, World, granted, register, unregister};

fn calm(size: u64) -> World {
    World::new(1, size, SimConfig::default())
}

/// Notifies these nodes that they are the only members, and that all others were removed.
fn remain(world: &mut World, members: &[NodeId], retired: &[NodeId]) {
    let (members, retired) = (members.iter().copied().collect::<BTreeSet<_>>(), retired.iter().copied().collect());
    for node in members.clone() {
        world.with(node, |core, now, effects| core.set_members(&members, &retired, now, effects));
    }
}

#[test]
fn a13_a_new_node_serves_once_it_is_admitted_and_has_asked_its_peers() {
    let mut world = calm(3);
    granted(world.register(1, "x", "a"));
    world.kill(3);
    world.run(100);
    world.cut(&[&[1, 2], &[3]]);
    world.start(3, true);
    // Its peers may refuse it, and waiting does not make it a member.
    world.with(3, |core, _, _| [1, 2].into_iter().for_each(|peer| core.stop_waiting_for(peer)));
    world.run(10_000);
    assert!(!world.nodes[&3].is_serving(), "it would show an empty registry");
    // Once admitted, it first asks its peers for their state.
    world.heal();
    world.with(3, |core, now, effects| core.set_members(&[1, 2, 3].into(), &BTreeSet::new(), now, effects));
    assert!(!world.nodes[&3].is_serving());
    let mut waited = 0;
    while !world.nodes[&3].is_serving() {
        world.run(1);
        waited += 1;
    }
    assert!(waited <= 2_050, "{waited} ms");
    assert_eq!(world.owners("x"), vec![Some("a".to_owned()); 3]);
    // A node that finds no peer is alone, and waits no longer than any other.
    world.cut(&[&[1, 2], &[3]]);
    world.start(3, true);
    world.with(3, |core, now, effects| core.set_members(&[1, 2, 3].into(), &BTreeSet::new(), now, effects));
    world.run(1_900);
    assert!(!world.nodes[&3].is_serving());
    world.run(200);
    assert!(world.nodes[&3].is_serving());
}

#[test]
fn a3_entries_without_a_lease_are_removed_with_their_home() {
    removed_home(None).unwrap();
    removed_home(Some(LeaseFlaw::KeepsRetired)).expect_err("a planted flaw is seen");
}

/// Only entries with a lease outlive their removed home. This also holds for entries that arrive
/// later.
fn removed_home(flaw: Option<LeaseFlaw>) -> Result<(), String> {
    let flaws = GossipFlaws { leases: flaw, ..GossipFlaws::default() };
    let mut world = World::new(1, 4, SimConfig { flaws, ..SimConfig::default() });
    let lease = world.lease(1, 60_000);
    world.run(50);
    let plain = granted(world.register(4, "plain", "o"));
    granted(world.register_with(4, "leased", "o", &lease));
    granted(world.register(4, "taken", "o"));
    granted(world.register(1, "elsewhere", "o"));
    world.run(100);
    // Node 3 has operations that the others lack, and is cut off.
    world.cut(&[&[3, 4], &[1, 2]]);
    granted(world.register(4, "late", "o"));
    world.run(100);
    world.kill(4);
    world.run(6_000);
    assert_eq!(world.owner(1, "plain"), None, "hidden");
    granted(world.register(2, "taken", "next"));
    let grants_of_4 = |world: &World, node: NodeId| {
        let map = world.nodes[&node].map();
        let runs = map.grants.runs().iter().filter(|(run, _)| run.node == 4);
        runs.flat_map(|(_, granted)| granted.values()).map(|grant| grant.holder.clone()).collect::<Vec<_>>()
    };
    world.run(10_000);
    assert_eq!(grants_of_4(&world, 1).len(), 3, "a node that may return is waited for");
    remain(&mut world, &[1, 2, 3], &[4]);
    world.run(2_000);
    match grants_of_4(&world, 2).len() {
        1 => {}
        0 => panic!("what is bound to a lease lives by it"),
        more => return Err(format!("{more} grants stand for ever")),
    }
    assert_eq!(world.owners("leased")[0], Some("o".to_owned()));
    assert_eq!(world.owner(2, "taken").unwrap().holder_text(), "next");
    // Entries that arrive later are hidden, and then removed too.
    world.heal();
    for at in 0..30 {
        world.run(200);
        for node in 1..=2 {
            assert_eq!(world.owner(node, "late"), None, "{at}");
            assert_eq!(world.owner(node, "plain"), None, "{at}");
        }
        world.keep(1, &lease).unwrap();
    }
    for node in 1..=3 {
        assert_eq!(grants_of_4(&world, node).len(), 1);
        assert_eq!(world.losers(node), Vec::<String>::new(), "nobody has lost a conflict");
    }
    assert_eq!(world.owners("elsewhere"), vec![Some("o".to_owned()); 3]);
    let ended = world.execute(2, unregister("plain", Some(plain.token)));
    assert_eq!(ended, Outcome::Ended(EndTime::Before));
    granted(world.execute(3, register("plain", "again", Condition::Absent)));
    let given = |operation: &&Operation| matches!(operation, Operation::Remove { reason: RemoveReason::Given, .. });
    let removes = world.made.values().filter(given).collect::<Vec<_>>();
    assert!(removes.iter().all(|remove| matches!(remove.id().run.node, 1 | 3)), "by the lowest live node: {removes:?}");
    world.run(500);
    world.verdict()
}

#[test]
fn a_node_that_is_not_known_as_a_member_yet_loses_nothing() {
    let mut world = calm(3);
    world.run(50);
    // Node 1 has node 3's operations, but does not know yet that node 3 is a member.
    remain(&mut world, &[1, 2], &[]);
    granted(world.register(3, "x", "o"));
    let lease = world.lease(3, 2_000);
    granted(world.register_with(3, "y", "o", &lease));
    for _ in 0..40 {
        world.run(500);
        world.keep(3, &lease).unwrap();
    }
    assert_eq!(world.owner(3, "x").unwrap().holder_text(), "o");
    assert_eq!(world.owner(3, "y").unwrap().holder_text(), "o");
}
