//! A partition with a bridge node that reaches all sides: messages are relayed through it, and no
//! entry flickers.

use quorate_api::NodeId;
use quorate_server::internals::gossip::{GossipFlaws, LeaseFlaw};

use super::world::{SimConfig, World, granted};

const NODES: [NodeId; 5] = [1, 2, 3, 4, 5];

/// Keeps a two-second lease alive through every node in turn while a bridge forms and ends. Reports
/// when and where the lease's name went missing.
fn bridged(seed: u64, flaw: Option<LeaseFlaw>) -> Result<(), String> {
    let flaws = GossipFlaws { leases: flaw, ..GossipFlaws::default() };
    let mut world = World::new(seed, 5, SimConfig { flaws, ..SimConfig::default() });
    let period_ms = 400 + seed % 7 * 100;
    let lease = world.lease(1 + seed % 5, 2_000);
    world.run(50);
    granted(world.register_with(1 + seed / 5 % 5, "x", "o", &lease));
    world.run(50 + seed * 37 % 1_000);
    let through = |round: u64| 1 + (seed + round * (1 + seed % 3)) % 5;
    for round in 0..20 {
        match round {
            2 => world.cut_but_for(3, &[&[1, 2], &[3], &[4, 5]]),
            14 => world.heal(),
            _ => {}
        }
        let kept = world.keep(through(round), &lease);
        let begun = world.now_ms;
        if let Err(refusal) = kept {
            return Err(format!("seed {seed}: round {round} through {}: {refusal:?}", through(round)));
        }
        while world.now_ms < begun + period_ms {
            world.run(10);
            if let Some(node) = NODES.into_iter().find(|node| world.owner(*node, "x").is_none()) {
                let since = world.now_ms - begun;
                return Err(format!("seed {seed}: round {round} + {since} ms: hidden at {node}"));
            }
        }
    }
    world.run(3_000);
    match world.owners("x").iter().all(Option::is_none) {
        true => world.verdict(),
        false => Err(format!("seed {seed}: it lives on without being kept alive")),
    }
}

#[test]
fn a1_a_short_lease_does_not_flicker_while_a_bridge_forms() {
    let flickers = |flaw| (0..60).filter_map(|seed| bridged(seed, flaw).err()).collect::<Vec<_>>();
    assert_eq!(flickers(None), Vec::<String>::new());
    let flawed = flickers(Some(LeaseFlaw::GoesStraight));
    assert!(flawed.iter().any(|flicker| flicker.contains("hidden")), "a planted flaw is seen: {flawed:?}");
}

#[test]
fn a6_a_conflict_that_cannot_be_decided_over_a_bridge_is_decided_after_it() {
    for seed in 0..20 {
        let mut world = World::new(seed, 3, SimConfig::default());
        world.cut_but_for(3, &[&[1], &[2], &[3]]);
        world.run(2_000);
        world.restart(1);
        world.run(4_000 + seed * 17);
        // Both within the time that an operation takes over the bridge.
        let first = world.lease(1, 60_000);
        granted(world.register_with(1, "x", "first", &first));
        world.run(1);
        let second = world.lease(2, 60_000);
        granted(world.register_with(2, "x", "second", &second));
        world.run(5_000);
        world.heal();
        world.run(5_000);
        world.holds();
        assert_eq!(world.owners("x"), vec![Some("first".to_owned()); 3], "seed {seed}");
        assert_eq!(world.losers(2), ["second"]);
    }
}
