//! Seeded fault simulations ("storms") of the core: inject faults, heal, and check that all nodes
//! agree with the model.

use quorate_api::{Action, Answer, Condition, NodeId, Outcome, Token};
use quorate_server::internals::gossip::{GossipFlaws, RankPolicy};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::world::{SimConfig, World, register, unregister, whereis};

/// Runs random commands under random faults, then heals and waits.
fn storm(seed: u64, config: SimConfig, kills: bool) -> World {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = rng.random_range(2..=6);
    let mut world = World::new(seed, size, config);
    let mut tokens: Vec<(String, Token)> = Vec::new();
    for _ in 0..rng.random_range(3..8) {
        match rng.random_range(0..6) {
            0 | 1 => {
                let left = rng.random_range(1..(1u64 << size) - 1);
                let (a, b): (Vec<NodeId>, Vec<NodeId>) = (1..=size).partition(|node| left >> (node - 1) & 1 == 1);
                world.cut(&[&a, &b]);
            }
            2 => {
                let alone = (1..=size).map(|node| [node]).collect::<Vec<_>>();
                world.cut(&alone.iter().map(|side| &side[..]).collect::<Vec<_>>());
            }
            3 if rng.random_bool(0.5) => {
                let alone = (1..=size).map(|node| [node]).collect::<Vec<_>>();
                world.cut_but_for(rng.random_range(1..=size), &alone.iter().map(|side| &side[..]).collect::<Vec<_>>());
            }
            3 => world.heal(),
            4 if kills && world.nodes.len() > 1 => {
                let node = rng.random_range(1..=size);
                world.kill(node);
            }
            _ => {
                let node = rng.random_range(1..=size);
                world.skew(node, rng.random_range(-5_000..5_000));
            }
        }
        if kills {
            let node = rng.random_range(1..=size);
            if !world.nodes.contains_key(&node) {
                world.restart(node);
            }
        }
        for _ in 0..rng.random_range(5..40) {
            world.run(rng.random_range(1..200));
            let up = world.nodes.keys().copied().filter(|node| world.nodes[node].is_serving()).collect::<Vec<_>>();
            if let Some(node) = (!up.is_empty()).then(|| up[rng.random_range(0..up.len())]) {
                command(&mut world, node, &mut rng, &mut tokens);
            }
        }
    }
    for node in 1..=size {
        if !world.nodes.contains_key(&node) {
            world.restart(node);
        }
    }
    world.heal();
    world.run(15_000);
    world.run_until_all_have_caught_up();
    world
}

pub fn command(world: &mut World, node: NodeId, rng: &mut StdRng, tokens: &mut Vec<(String, Token)>) {
    let name = format!("n{}", rng.random_range(0..5));
    // Most owners belong to one node, and some are shared: the same owner twice is not a conflict.
    let owner = if rng.random_bool(0.2) { "roaming".to_owned() } else { format!("o{node}-{}", rng.random_range(0..2)) };
    let token = (!tokens.is_empty()).then(|| tokens[rng.random_range(0..tokens.len())].clone());
    let member = format!("m{}", rng.random_range(0..3)).parse().unwrap();
    let group = format!("g{}", rng.random_range(0..2)).parse().unwrap();
    let meta = format!("{{\"at\":{}}}", rng.random_range(0..3)).parse().unwrap();
    let action = match rng.random_range(0..12) {
        0..=3 => register(&name, &owner, Condition::Free),
        4 => {
            let (name, owner) = (name.parse().unwrap(), owner.parse().unwrap());
            Action::Register { name, owner, meta, lease: None, condition: Condition::Free }
        }
        5 => register(&name, &owner, Condition::Takeover),
        6 => unregister(&name, None),
        7 | 8 => match &token {
            Some((name, token)) => unregister(name, Some(*token)),
            None => unregister(&name, None),
        },
        9 => match &token {
            Some((name, token)) => register(name, &owner, Condition::Token(*token)),
            None => register(&name, &owner, Condition::Absent),
        },
        10 => Action::Join { group, member, meta, lease: None },
        _ => Action::Leave { group, member, token: None },
    };
    let key = match &action {
        Action::Register { name, .. } => Some(name.to_string()),
        _ => None,
    };
    if let (Outcome::Granted { entry, .. }, Some(name)) = (world.execute(node, action), key) {
        let shown = world.query(node, &whereis(&name, Some(entry.token)));
        assert!(matches!(shown, Answer::Entry(_)) || world.is_flawed(), "a node shows its own write: {shown:?}");
        tokens.push((name, entry.token));
    }
}

pub fn rough(policy: RankPolicy, flaws: GossipFlaws) -> SimConfig {
    SimConfig {
        policy,
        loss: 0.05,
        twice: 0.05,
        delay_ms_max: 60,
        kept_operations: 10_000,
        // Two or three keys: every state has many pages.
        page_bytes: 120,
        blocked: 0.5,
        flaws,
    }
}

/// Returns the seeds that a test tries: `usual` of them, or as many as QUORATE_SEEDS says. They
/// begin at QUORATE_FIRST_SEED, if it is set.
pub fn seeds(first: u64, usual: u64) -> std::ops::Range<u64> {
    let setting = |name, usual| std::env::var(name).map_or(usual, |number| number.parse().expect("a number"));
    let first = setting("QUORATE_FIRST_SEED", first);
    first..first + setting("QUORATE_SEEDS", usual)
}

#[test]
fn after_any_storm_all_nodes_agree_on_the_live_entries() {
    for seed in seeds(0, 150) {
        let policy = if seed % 3 == 0 { RankPolicy::Newest } else { RankPolicy::Oldest };
        storm(seed, rough(policy, GossipFlaws::default()), false).holds();
    }
}

#[test]
fn nodes_converge_with_a_very_short_operation_log() {
    for seed in seeds(1_000, 80) {
        let config = SimConfig { kept_operations: 12, ..rough(RankPolicy::Oldest, GossipFlaws::default()) };
        // The simulation reads a command's operations from the log. Twelve are enough for that, but
        // seldom for a peer.
        storm(seed, config, false).holds();
    }
}

#[test]
fn nodes_that_lose_their_state_take_it_back() {
    for seed in seeds(2_000, 100) {
        let kept_operations = if seed % 2 == 0 { 10_000 } else { 12 };
        storm(seed, SimConfig { kept_operations, ..rough(RankPolicy::Oldest, GossipFlaws::default()) }, true).holds();
    }
}

#[test]
fn one_seed_gives_one_run() {
    let run = || {
        let world = storm(7, rough(RankPolicy::Oldest, GossipFlaws::default()), true);
        world.nodes.iter().map(|(node, core)| (world.status(*node), core.version().clone())).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn a_node_that_never_resolves_is_convicted() {
    let flaws = GossipFlaws { never_resolve: true, ..GossipFlaws::default() };
    let convicted = (0..20).filter(|seed| storm(*seed, rough(RankPolicy::Oldest, flaws), false).verdict().is_err());
    assert!(convicted.count() > 10);
}

#[test]
fn a_state_transfer_without_a_version_vector_is_convicted() {
    let flaws = GossipFlaws { transfer_without_version: true, ..GossipFlaws::default() };
    let convicted = (0..20).filter_map(|seed| storm(seed, rough(RankPolicy::Oldest, flaws), false).verdict().err());
    let returned = convicted.filter(|wrong| wrong.contains("has ended")).count();
    assert!(returned > 10, "{returned}");
}

#[test]
fn a_state_of_pages_from_different_transfers_is_convicted() {
    let flaws = GossipFlaws { mix_pages: true, ..GossipFlaws::default() };
    let config = SimConfig { kept_operations: 12, ..rough(RankPolicy::Oldest, flaws) };
    let is_lost = |seed: &u64| storm(*seed, config.clone(), true).verdict().is_err_and(|why| why.contains("has lost"));
    println!("found with seed {}", (0..2_000).find(is_lost).expect("no storm finds it"));
}

#[test]
fn a_registration_at_a_hundred_nodes_costs_less_than_30_kb() {
    // A frame's own header, TCP with timestamps, and IP.
    const HEADERS: usize = 8 + 32 + 20;
    // A real run id takes ten bytes, and a simulated one takes one.
    const RUN: usize = 9;
    let mut world = World::new(1, 100, SimConfig::default());
    for node in 1..=100 {
        world.register(node, &format!("first-of-{node}"), "o");
    }
    world.run(1_000);
    world.sent = (0, 0);
    world.register(1, "service/billing/eu-west-1/000001", "10.0.0.1:8080");
    world.run(12);
    assert!(world.owners("service/billing/eu-west-1/000001").iter().all(Option::is_some));
    let (messages, bytes) = (world.sent.0, world.sent.1 + world.sent.0 * (HEADERS + RUN));
    println!("{messages} messages, {bytes} bytes");
    assert!(messages >= 2 * 99 && bytes < 30_000, "{messages} messages, {bytes} bytes");
}
