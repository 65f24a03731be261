//! Seeded fault simulations with leases. Clients send keep-alives through any node, or stop. After
//! the heal all nodes agree on which leases are alive.

use std::collections::BTreeMap;

use quorate_api::{Action, LeaseId, NodeId, Outcome, Refusal};
use quorate_server::internals::gossip::{GossipFlaws, LeaseState, RankPolicy};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::simulation::{rough, seeds};
use super::world::{SimConfig, World};

struct Client {
    lease: LeaseId,
    ttl_ms: u64,
    /// When the last acknowledged keep-alive was sent.
    kept_ms: u64,
    /// Whether the client keeps its lease alive until the end.
    keeps_renewing: bool,
    lost: bool,
}

fn up(world: &World, rng: &mut StdRng) -> Option<NodeId> {
    let up = world.nodes.keys().copied().filter(|node| world.nodes[node].is_serving()).collect::<Vec<_>>();
    (!up.is_empty()).then(|| up[rng.random_range(0..up.len())])
}

fn act(world: &mut World, clients: &mut Vec<Client>, rng: &mut StdRng) {
    let Some(node) = up(world, rng) else { return };
    match rng.random_range(0..10) {
        0 if clients.len() < 12 => {
            let ttl_ms = rng.random_range(1_000..6_000);
            let sent_ms = world.now_ms;
            let lease = world.lease(node, ttl_ms);
            clients.push(Client { lease, ttl_ms, kept_ms: sent_ms, keeps_renewing: rng.random_bool(0.5), lost: false });
        }
        1..=3 if !clients.is_empty() => {
            let at = rng.random_range(0..clients.len());
            let name = format!("n{}", rng.random_range(0..6));
            world.register_with(node, &name, &format!("c{at}"), &clients[at].lease.clone());
        }
        4 if !clients.is_empty() && rng.random_bool(0.2) => {
            let at = rng.random_range(0..clients.len());
            let client = &mut clients[at];
            if let Outcome::Ended(_) =
                world.execute(node, Action::RevokeLease { lease: client.lease.clone(), by: None })
            {
                (client.keeps_renewing, client.lost) = (false, true);
            }
        }
        _ if !clients.is_empty() => {
            let at = rng.random_range(0..clients.len());
            keep(world, node, &mut clients[at]);
        }
        _ => {}
    }
}

fn keep(world: &mut World, node: NodeId, client: &mut Client) {
    let sent_ms = world.now_ms;
    match world.keep(node, &client.lease) {
        Ok(reply) => {
            client.kept_ms = sent_ms;
            // The digest is kept up to date change by change. Here it is made from scratch.
            let grants = &world.nodes[&node].map().grants;
            let bound = grants.bound_to(&client.lease).map(|id| grants.get(id).unwrap());
            let shown =
                bound.filter(|grant| grants.entry(&grant.holder).is_none_or(|entry| entry.holder == grant.holder));
            assert_eq!(reply.digest, shown.map(|grant| grant.token().text()).collect(), "seed {}", world.seed);
        }
        Err(Refusal::LeaseExpired) => client.lost = true,
        Err(_) => {}
    }
}

fn storm(seed: u64, kills: bool, kept_operations: usize, flaws: GossipFlaws) -> (World, Vec<Client>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = rng.random_range(2..=5);
    let config = SimConfig { kept_operations, ..rough(RankPolicy::Oldest, flaws) };
    let mut world = World::new(seed, size, config);
    let mut clients = Vec::new();
    for _ in 0..rng.random_range(3..7) {
        match rng.random_range(0..6) {
            0 | 1 => {
                let left = rng.random_range(1..(1u64 << size) - 1);
                let (a, b): (Vec<NodeId>, Vec<NodeId>) = (1..=size).partition(|node| left >> (node - 1) & 1 == 1);
                world.cut(&[&a, &b]);
            }
            2 => world.heal(),
            4 => {
                let alone = (1..=size).map(|node| [node]).collect::<Vec<_>>();
                world.cut_but_for(rng.random_range(1..=size), &alone.iter().map(|side| &side[..]).collect::<Vec<_>>());
            }
            3 if kills && world.nodes.len() > 1 => world.kill(rng.random_range(1..=size)),
            _ => {}
        }
        for _ in 0..rng.random_range(5..40) {
            world.run(rng.random_range(1..150));
            act(&mut world, &mut clients, &mut rng);
        }
        for node in 1..=size {
            if !world.nodes.contains_key(&node) && rng.random_bool(0.7) {
                world.restart(node);
            }
        }
    }
    for node in 1..=size {
        if !world.nodes.contains_key(&node) {
            world.restart(node);
        }
    }
    world.heal();
    let until_ms = world.now_ms + 25_000;
    while world.now_ms < until_ms {
        world.run(200);
        for client in clients.iter_mut().filter(|client| client.keeps_renewing && !client.lost) {
            if let Some(node) = up(&world, &mut rng) {
                keep(&mut world, node, client);
            }
        }
    }
    // Leave time to pull the operations that were lost.
    world.run(400);
    (world, clients)
}

fn verdict(seed: u64, kills: bool, kept_operations: usize) {
    let (mut world, clients) = storm(seed, kills, kept_operations, GossipFlaws::default());
    assert_eq!(world.has_one_owner_for_each_name(), Ok(()), "seed {seed}");
    for client in &clients {
        let due = world.now_ms - client.kept_ms;
        let lives = world.nodes.iter().map(|(node, core)| {
            let map = core.map();
            (*node, (map.timers.state(&client.lease), map.grants.bound_to(&client.lease).count()))
        });
        let lives = lives.collect::<BTreeMap<_, _>>();
        for (node, (lives, bound)) in &lives {
            let context = format!("seed {seed}: node {node}: {}, kept {due} ms ago of {}", client.lease, client.ttl_ms);
            if due < client.ttl_ms {
                let applied = world.nodes.values().map(|core| core.version().iter().map(|(_, last)| last).collect());
                let applied = applied.collect::<Vec<Vec<_>>>();
                assert_eq!(*lives, LeaseState::Live, "{context}; applied {applied:?}");
            } else if due > client.ttl_ms + 10_000 {
                assert_eq!((*lives, *bound), (LeaseState::Absent, 0), "{context}");
            }
        }
    }
    let live = clients.iter().filter(|client| client.keeps_renewing && !client.lost).count();
    let kept = clients.iter().filter(|client| world.now_ms - client.kept_ms < client.ttl_ms).count();
    assert!(kept <= live, "seed {seed}");
    // Keep-alives stop, and all messages get time to arrive.
    world.run(20_000);
    world.holds();
}

#[test]
fn after_any_storm_a_lease_lives_if_and_only_if_it_is_kept_alive() {
    for seed in seeds(0, 50) {
        verdict(seed, false, 10_000);
    }
}

#[test]
fn leases_survive_nodes_that_lose_their_state() {
    for seed in seeds(3_000, 40) {
        verdict(seed, true, 10_000);
    }
}

#[test]
fn leases_survive_a_very_short_operation_log() {
    for seed in seeds(4_000, 25) {
        // The simulation reads a node's new operations from its log, and a restart may replace all
        // leases at once.
        verdict(seed, true, 40);
    }
}

#[test]
fn a_node_that_forgets_an_undecided_conflict_is_convicted() {
    let flaws = GossipFlaws { forget_undecided: true, ..GossipFlaws::default() };
    let has_two_owners = |seed: &u64| storm(*seed, true, 10_000, flaws).0.has_one_owner_for_each_name().is_err();
    println!("found with seed {}", (0..2_000).find(has_two_owners).expect("no storm finds it"));
}
