//! Seeded fault simulations ("storms") of the core: inject faults, heal, and check that all nodes
//! agree with the model.

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{Action, Condition, NodeId, Outcome, QueryResult, Token};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::cluster::{SimConfig, TestCluster, register, unregister, whereis};
use crate::crdt::rank::RankPolicy;

/// Replaces the current network faults with a random one. Returns the bridge node, if there is one.
pub fn partition_at_random(
    cluster: &mut TestCluster,
    size: u64,
    rng: &mut StdRng,
) -> Option<NodeId> {
    let alone = (1..=size).map(|node| [node]).collect::<Vec<_>>();
    let alone = alone.iter().map(|side| &side[..]).collect::<Vec<_>>();

    cluster.heal();
    match rng.random_range(0..9) {
        0..=2 => {
            // The bits of this number choose the nodes of one side. Neither side is empty.
            let left = rng.random_range(1..(1u64 << size) - 1);
            let (a, b): (Vec<NodeId>, Vec<NodeId>) =
                (1..=size).partition(|node| left >> (node - 1) & 1 == 1);
            cluster.partition(&[&a, &b]);
        }
        3 => cluster.partition(&alone),
        4 | 5 => {
            let bridge = rng.random_range(1..=size);
            cluster.partition_with_bridge(bridge, &alone);
            return Some(bridge);
        }
        6 => (0..size).for_each(|_| {
            cluster.block_one_way(rng.random_range(1..=size), rng.random_range(1..=size))
        }),
        7 => cluster.partition_to_chain(),
        _ => {}
    }
    None
}

/// Restarts each dead node with this probability.
pub fn restart_dead(cluster: &mut TestCluster, size: u64, share: f64, rng: &mut StdRng) {
    for node in 1..=size {
        if !cluster.nodes.contains_key(&node) && rng.random_bool(share) {
            cluster.restart(node);
        }
    }
}

pub fn pick<T: Clone>(items: &[T], rng: &mut StdRng) -> Option<T> {
    (!items.is_empty()).then(|| items[rng.random_range(0..items.len())].clone())
}

/// Runs random commands under random faults, then heals and waits. Dead nodes may stay dead.
fn storm(seed: u64, config: SimConfig, kills: bool) -> TestCluster {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = rng.random_range(2..=5);
    let mut cluster = TestCluster::new(seed, size, config);
    let mut tokens: Vec<(String, Token)> = Vec::new();

    // Each round changes the faults, and then sends up to 39 commands.
    for _ in 0..rng.random_range(3..8) {
        if rng.random_bool(0.7) {
            partition_at_random(&mut cluster, size, &mut rng);
        }

        let node = rng.random_range(1..=size);
        match rng.random_range(0..6) {
            0 | 1 if kills && cluster.nodes.len() > 1 => cluster.kill(node),
            2 => cluster.pause(node),
            3 => cluster.skew(node, rng.random_range(-5_000..5_000)),
            _ => {}
        }
        if kills {
            restart_dead(&mut cluster, size, 0.3, &mut rng);
        }

        for _ in 0..rng.random_range(5..40) {
            cluster.run(rng.random_range(1..200));
            if let Some(node) = pick(&cluster.serving(), &mut rng) {
                command(&mut cluster, node, &mut rng, &mut tokens);
            }
        }
        cluster.resume();
    }

    // The nodes must converge even if some of the dead ones never return.
    restart_dead(&mut cluster, size, 0.5, &mut rng);
    cluster.heal();

    // Wait once for the operations, and once more for the conflicts that they cause.
    for ms in [3_000, 1_000] {
        cluster.run(ms);
        cluster.run_until_all_have_caught_up();
    }
    cluster
}

/// Executes a random command at a node, and adds the fencing token of a granted name to `tokens`.
pub fn command(
    cluster: &mut TestCluster,
    node: NodeId,
    rng: &mut StdRng,
    tokens: &mut Vec<(String, Token)>,
) {
    let name = format!("n{}", rng.random_range(0..5));

    // Most owners belong to one node, and some are shared: the same owner twice is not a conflict.
    let owner = if rng.random_bool(0.2) {
        "roaming".to_owned()
    } else {
        format!("o{node}-{}", rng.random_range(0..2))
    };
    let token = pick(tokens, rng);
    let member = format!("m{}", rng.random_range(0..3)).parse().unwrap();
    let group = format!("g{}", rng.random_range(0..2)).parse().unwrap();
    let meta = format!("{{\"at\":{}}}", rng.random_range(0..3)).parse().unwrap();

    // There are only a few keys, so that the sides of a partition write the same ones.
    let action = match rng.random_range(0..12) {
        0..=3 => register(&name, &owner, Condition::Free),
        4 => {
            let name = name.parse().unwrap();
            let owner = owner.parse().unwrap();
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

    if let (Outcome::Granted { entry, .. }, Some(name)) = (cluster.execute(node, action), key) {
        let shown = cluster.query(node, &whereis(&name, Some(entry.token)));
        assert!(
            matches!(shown, QueryResult::Entry(_)) || cluster.is_buggy(),
            "a node shows its own write: {shown:?}"
        );
        tokens.push((name, entry.token));
    }
}

/// Returns a network that loses, duplicates, reorders and holds back messages.
pub fn lossy_config(policy: RankPolicy, bugs: InjectedBugs) -> SimConfig {
    SimConfig {
        policy,
        loss: 0.05,
        twice: 0.05,
        delay_ms_max: 60,
        kept_operations: 10_000,
        // Two or three keys: every state has many pages.
        page_bytes: 120,
        blocked: 0.5,
        bugs,
    }
}

/// Returns the seeds that a test tries: `usual` of them, or as many as QUORATE_SEEDS says. They
/// begin at QUORATE_FIRST_SEED, if it is set.
pub fn seeds(first: u64, usual: u64) -> std::ops::Range<u64> {
    let setting =
        |name, usual| std::env::var(name).map_or(usual, |number| number.parse().expect("a number"));
    let first = setting("QUORATE_FIRST_SEED", first);
    first..first + setting("QUORATE_SEEDS", usual)
}

/// Searches for a storm that detects an injected bug. `first` is the seed that detected it last
/// time. If a protocol change makes the search slow, update `first` to the printed seed.
pub fn find_seed(first: u64, finds: impl Fn(u64) -> bool) {
    let seed = (first..first + 1_000)
        .find(|seed| finds(*seed))
        .expect("no storm detects the injected bug");
    println!("found with seed {seed}");
}

#[test]
fn after_any_storm_all_nodes_agree_on_the_live_entries() {
    for seed in seeds(0, 50) {
        let policy = if seed % 3 == 0 { RankPolicy::Newest } else { RankPolicy::Oldest };
        storm(seed, lossy_config(policy, InjectedBugs::default()), false).holds();
    }
}

#[test]
fn nodes_converge_with_a_very_short_operation_log() {
    for seed in seeds(1_000, 30) {
        let config = SimConfig {
            kept_operations: 12,
            ..lossy_config(RankPolicy::Oldest, InjectedBugs::default())
        };

        // The simulation reads a command's operations from the log. Twelve are enough for that, but
        // seldom for a peer.
        storm(seed, config, false).holds();
    }
}

#[test]
fn nodes_that_lose_their_state_recover_it_from_peers() {
    for seed in seeds(2_000, 50) {
        let kept_operations = if seed % 2 == 0 { 10_000 } else { 12 };
        storm(
            seed,
            SimConfig {
                kept_operations,
                ..lossy_config(RankPolicy::Oldest, InjectedBugs::default())
            },
            true,
        )
        .holds();
    }
}

#[test]
fn one_seed_gives_one_run() {
    let run = || {
        let cluster = storm(7, lossy_config(RankPolicy::Oldest, InjectedBugs::default()), true);
        cluster
            .nodes
            .iter()
            .map(|(node, core)| (cluster.status(*node), core.version().clone()))
            .collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn a_node_that_never_resolves_conflicts_is_detected() {
    let bugs = InjectedBug::NeverResolve.into();
    let detected = (0..10).filter(|seed| {
        storm(*seed, lossy_config(RankPolicy::Oldest, bugs), false).verdict().is_err()
    });
    assert!(detected.count() > 5);
}

#[test]
fn a_state_transfer_without_a_version_vector_is_detected() {
    let bugs = InjectedBug::ForgetContext.into();
    let detected = (0..10).filter_map(|seed| {
        storm(seed, lossy_config(RankPolicy::Oldest, bugs), false).verdict().err()
    });
    let returned = detected.filter(|wrong| wrong.contains("has ended")).count();
    assert!(returned > 5, "{returned}");
}

#[test]
fn mixing_pages_from_different_state_transfers_is_detected() {
    let bugs = InjectedBug::MixPages.into();
    let config =
        SimConfig { kept_operations: 12, twice: 0.3, ..lossy_config(RankPolicy::Oldest, bugs) };
    find_seed(51, |seed| {
        storm(seed, config.clone(), true).verdict().is_err_and(|reason| reason.contains("has lost"))
    });
}

/// Returns a cluster in which each node has made a lease and a name.
fn in_use(size: u64) -> TestCluster {
    let mut cluster = TestCluster::new(1, size, SimConfig::default());
    for node in 1..=size {
        let lease = cluster.lease(node, 60_000);
        cluster.register_with(node, &format!("first-of-{node}"), "o", &lease);
    }
    cluster.run(1_000);
    cluster
}

/// Advances time by a second, then returns and resets the numbers of messages and bytes sent. The
/// bytes include the overhead that a real network would add.
fn traffic(cluster: &mut TestCluster, incarnations_in_message: u64) -> (usize, usize) {
    // A frame's own header, TCP with timestamps, and IP.
    const HEADERS: usize = 8 + 32 + 20;

    // A real incarnation id takes ten bytes, whereas a simulated one takes one.
    const INCARNATION: usize = 9;

    cluster.run(1_000);
    let (messages, bytes) = std::mem::take(&mut cluster.sent);
    (messages, bytes + messages * (HEADERS + INCARNATION * incarnations_in_message as usize))
}

#[test]
fn a_registration_at_fifteen_nodes_costs_less_than_5_kb() {
    // The cost of a registration is the difference between two runs with the same seed.
    let [idle, busy] = [false, true].map(|registers| {
        let mut cluster = in_use(15);
        cluster.sent = (0, 0);
        if registers {
            cluster.register(1, "service/billing/eu-west-1/000001", "10.0.0.1:8080");
        }

        let sent = traffic(&mut cluster, 1);
        assert!(
            cluster
                .owners("service/billing/eu-west-1/000001")
                .iter()
                .all(|owner| owner.is_some() == registers)
        );
        sent
    });

    // Each of the 14 peers needs at least a push and a confirmation.
    let messages = busy.0 - idle.0;
    let bytes = busy.1 - idle.1;
    println!("{messages} messages, {bytes} bytes");
    assert!(messages >= 2 * 14 && bytes < 5_000, "{messages} messages, {bytes} bytes");
}

#[test]
fn an_idle_node_sends_less_than_5_kb_a_second_in_a_cluster_of_five_and_30_kb_in_one_of_fifteen() {
    for (size, bytes_max) in [(5, 5_000), (15, 30_000)] {
        let mut cluster = in_use(size);
        cluster.sent = (0, 0);

        // A ping contains one incarnation id. Its pong contains that id, and one for each node.
        let bytes = traffic(&mut cluster, (size + 2).div_ceil(2)).1 / size as usize;
        println!("{size} nodes: {bytes} bytes a second");
        assert!(bytes < bytes_max, "{size} nodes: {bytes} bytes a second");
    }
}
