//! The events that watchers get (protocol A10), in scenarios and in seeded fault simulations.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{Action, Change, ChangeSet, Condition, Filter, LeaseId, NodeId, Outcome, Token};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_kit::text;
use test_kit::view::kind;

use super::cluster::{SimConfig, TestCluster, granted, register, unregister};
use super::simulation::{lossy_config, seeds};
use super::views::{Watchers, listed};
use crate::crdt::operation::Operation;
use crate::crdt::rank::RankPolicy;
use crate::crdt::version_vector::OpId;
use crate::{Core, CoreConfig, Effects, EntryScan, HybridClock, Incarnation, Now};

/// Clients that contend for a few keys, so that both sides of a partition write the same keys.
struct Clients {
    rng: StdRng,
    /// The leases that are kept alive, each with its node.
    leases: Vec<(LeaseId, NodeId)>,
    /// The name and fencing token of each granted registration.
    tokens: Vec<(String, Token)>,
}

impl Clients {
    /// Takes one random action at a node.
    fn act(&mut self, cluster: &mut TestCluster, node: NodeId) {
        let rng = &mut self.rng;
        let name = format!("n{}", rng.random_range(0..3));
        let owner = text(&format!("o{}", rng.random_range(0..3)));
        let group = text("g");
        let member = text(&format!("m{}", rng.random_range(0..3)));
        let meta = text(&format!("{{\"at\":{}}}", rng.random_range(0..3)));
        let lease = match self.leases.choose(rng) {
            Some((lease, _)) if rng.random_bool(0.8) => Some(lease.clone()),
            _ => None,
        };
        let token = self.tokens.iter().rfind(|(key, _)| *key == name).map(|(_, token)| *token);

        let action = match (rng.random_range(0..20), lease) {
            (0..=1, _) if self.leases.len() < 4 => {
                let lease = cluster.lease(node, rng.random_range(1_000..3_000));
                self.leases.push((lease, node));
                return;
            }

            // A lease is revoked, or is no longer renewed and expires.
            (2, Some(lease)) if rng.random_bool(0.5) => Action::RevokeLease { lease, by: None },
            (2, Some(lease)) => {
                self.leases.retain(|(kept, _)| *kept != lease);
                return;
            }

            // A lease is renewed at this node from now on.
            (3, Some(lease)) => {
                for (kept, at) in &mut self.leases {
                    if *kept == lease {
                        *at = node;
                    }
                }
                return;
            }

            (4, _) => unregister(&name, token.filter(|_| rng.random())),
            (5, _) => Action::Leave { group, member, token: None },
            (6..=11, lease) => Action::Join { group, member, meta, lease },
            (dice, lease) => {
                let condition = match (dice, token) {
                    (12, _) => Condition::Takeover,
                    (13, Some(token)) => Condition::Token(token),
                    _ => Condition::Free,
                };
                Action::register(text(&name), owner, meta, lease).with_condition(condition)
            }
        };

        let is_registration = matches!(action, Action::Register { .. });
        if let Outcome::Granted { entry, .. } = cluster.execute(node, action)
            && is_registration
        {
            self.tokens.push((name, entry.token));
        }
    }

    /// Sends requests for about three seconds.
    fn run(&mut self, cluster: &mut TestCluster) {
        for _ in 0..self.rng.random_range(5..40) {
            cluster.run(self.rng.random_range(1..250));

            let up = cluster
                .nodes
                .keys()
                .copied()
                .filter(|node| cluster.nodes[node].is_serving())
                .collect::<Vec<_>>();

            // The leases are renewed, and a client gives up on a lease whose keep-alive fails.
            self.leases
                .retain(|(lease, node)| up.contains(node) && cluster.keep(*node, lease).is_ok());
            if let Some(node) = up.choose(&mut self.rng) {
                self.act(cluster, *node);
            }
        }
    }
}

/// Runs requests under partitions, bridges and restarts. With odd seeds, peers catch up by state
/// transfer.
fn watched_storm(seed: u64, bugs: InjectedBugs) -> Watchers {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = rng.random_range(2..=4);
    let policy = if seed.is_multiple_of(3) { RankPolicy::Newest } else { RankPolicy::Oldest };
    let kept_operations = if seed.is_multiple_of(2) { 10_000 } else { 12 };

    let mut cluster =
        TestCluster::new(seed, size, SimConfig { kept_operations, ..lossy_config(policy, bugs) });
    cluster.watchers = Some(Watchers::default());
    let mut clients =
        Clients { rng: StdRng::seed_from_u64(!seed), leases: Vec::new(), tokens: Vec::new() };

    for _ in 0..8 {
        clients.run(&mut cluster);
        let node = rng.random_range(1..=size);

        // The bits of this number choose the nodes of one side. Neither side is empty.
        let left = rng.random_range(1..(1u64 << size) - 1);
        let (a, b): (Vec<NodeId>, Vec<NodeId>) =
            (1..=size).partition(|node| left >> (node - 1) & 1 == 1);
        match rng.random_range(0..9) {
            0..=2 => cluster.partition(&[&a, &b]),
            3 => cluster.partition_with_bridge(node, &[&a, &b]),
            4 => cluster.kill(node),
            5 => {
                let dead = (1..=size).find(|node| !cluster.nodes.contains_key(node));
                cluster.restart(dead.unwrap_or(node));
            }
            _ => cluster.heal(),
        }
    }

    cluster.heal();
    cluster.run(8_000);
    cluster.watchers.take().unwrap()
}

#[test]
fn a10_after_every_step_of_a_storm_a_watcher_has_what_its_node_shows() {
    let mut kinds = BTreeSet::new();
    for seed in seeds(0, 20) {
        let watchers = watched_storm(seed, InjectedBugs::default());
        assert_eq!(watchers.wrong, None, "seed {seed}");
        kinds.extend(watchers.kinds);
    }

    // A kind of change that never occurs would not have been checked.
    let ends = ["given", "lease_expired", "lease_revoked"]
        .map(|reason| [format!("ended {reason}"), format!("left {reason}")]);
    let others = ["registered", "registered with previous", "updated", "joined", "lease_expired"];
    let others = others.into_iter().chain(["conflict", "ended conflict"]).map(str::to_owned);
    assert_eq!(
        kinds,
        ends.into_iter().flatten().chain(others).collect(),
        "the storms have every kind of change"
    );
}

/// Returns the error of the first storm that detects these bugs.
fn first_error(bugs: InjectedBugs) -> String {
    let (seed, wrong) = (0..30)
        .find_map(|seed| Some((seed, watched_storm(seed, bugs).wrong?)))
        .expect("no storm detects the injected bug");
    println!("found with seed {seed}: {wrong}");
    wrong
}

#[test]
fn a_watcher_that_keeps_a_departed_member_forever_is_detected() {
    let wrong = first_error(InjectedBug::LeaveOnce.into());
    assert!(wrong.contains("Member") && wrong.ends_with("its node shows None"), "{wrong}");
}

#[test]
fn a10_a_core_makes_events_only_once_it_is_watched_but_every_change_moves_its_position() {
    let now = Now::from_ms(0, 1);
    let config = CoreConfig::new(Incarnation { node: 1, bits: 1 }, Vec::new());
    let mut core = Core::new(config, HybridClock::default(), now);
    for (name, is_watched) in [("unwatched", false), ("watched", true)] {
        if is_watched {
            core.start_events();
        }

        // A server starts the events only if the core says that it makes none yet.
        assert_eq!(core.makes_events(), is_watched);

        let before = core.position().next;
        let action = register(name, "o", Condition::Free);
        core.step(now, &mut Effects::new(), |core, now, _| core.execute(None, &action, now));
        assert_eq!(core.take_events().len(), usize::from(is_watched));
        assert_eq!(core.position().next, before + 1);
    }
}

/// Returns a quiet cluster with watchers.
fn watched(size: u64, bugs: InjectedBugs) -> TestCluster {
    let mut cluster = TestCluster::new(1, size, SimConfig { bugs, ..SimConfig::default() });
    cluster.watchers = Some(Watchers::default());
    cluster
}

/// Returns the kinds of a node's events, after checking that the watchers have found no error.
fn kinds_at(cluster: &TestCluster, node: NodeId) -> Vec<String> {
    assert_eq!(cluster.watchers.as_ref().unwrap().wrong, None);
    cluster.events[&node].iter().flat_map(|event| &event.changes).map(kind).collect()
}

fn join(member: &str, meta: &str, lease: &LeaseId) -> Action {
    Action::Join {
        group: text("g"),
        member: text(member),
        meta: text(meta),
        lease: Some(lease.clone()),
    }
}

#[test]
fn a10_a_member_whose_lease_expires_on_one_side_and_whose_meta_changes_on_the_other_leaves_once() {
    let mut cluster = watched(2, InjectedBugs::default());
    let lease = cluster.lease(1, 3_000);
    granted(cluster.execute(1, join("bob", "{}", &lease)));
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    assert!(matches!(cluster.execute(2, join("bob", r#"{"a":1}"#, &lease)), Outcome::Held { .. }));
    cluster.run(5_000);

    cluster.heal();
    cluster.run(10_000);

    assert_eq!(kinds_at(&cluster, 1), ["joined", "lease_expired", "left lease_expired"]);
    assert_eq!(kinds_at(&cluster, 2), ["joined", "updated", "lease_expired", "left lease_expired"]);
}

#[test]
fn an_entry_that_ends_with_its_lease_has_one_end_event() {
    let mut cluster = watched(3, InjectedBugs::default());
    let lease = cluster.lease(1, 1_000);
    let token = granted(cluster.register_with(1, "x", "a", &lease)).token;
    let id = cluster.grant(token).id;

    // The lease expires, and garbage collection later removes the grant.
    cluster.run(20_000);
    let removes = |operation: &Operation| {
        matches!(
            operation,
            Operation::Remove { grants, .. } if grants.contains(&id)
        )
    };
    assert!(cluster.made.values().any(removes), "it was removed after its lease had ended");

    for node in 1..=3 {
        assert_eq!(
            kinds_at(&cluster, node),
            ["registered", "lease_expired", "ended lease_expired"],
            "node {node}"
        );
    }
}

/// The reason matters, because a client keeps an expired entry for as long as its server is unsure.
#[test]
fn a10_an_entry_that_a_peers_state_lacks_is_not_reported_as_expired() {
    // Node 1 keeps too few operations for node 2, which therefore gets a state.
    let config = SimConfig { kept_operations: 1, ..SimConfig::default() };
    let mut cluster = TestCluster::new(1, 2, config);
    cluster.watchers = Some(Watchers::default());
    let lease = cluster.lease(2, 60_000);
    granted(cluster.register_with(2, "leased", "o", &lease));
    granted(cluster.register(2, "permanent", "o"));
    cluster.run_until_all_have_caught_up();

    cluster.partition(&[&[1], &[2]]);
    for name in ["leased", "permanent"] {
        cluster.execute(1, unregister(name, None));
    }

    // The creation of a lease displaces the last removal from the log, and causes no event.
    cluster.lease(1, 60_000);
    cluster.run(2_000);
    cluster.heal();
    cluster.run_until_all_have_caught_up();
    assert_eq!(kinds_at(&cluster, 2), ["registered", "registered", "ended given", "ended given"]);
}

#[test]
fn removing_a_loser_without_a_conflict_record_is_detected() {
    let records = |bugs| {
        let mut cluster = watched(2, bugs);

        cluster.partition(&[&[1], &[2]]);
        cluster.register(1, "x", "a");
        cluster.run(100);
        cluster.register(2, "x", "b");
        cluster.run(3_000);
        cluster.heal();
        cluster.run(3_000);

        assert_eq!(cluster.owners("x"), vec![Some("a".to_owned()); 2], "it is resolved");
        kinds_at(&cluster, 1).iter().filter(|kind| *kind == "conflict").count()
    };

    assert_eq!(records(InjectedBugs::default()), 1);
    assert_eq!(records(InjectedBug::ForgetRecords.into()), 0);
}

/// Lists are ahead of the events while a large lease is being recounted. If the lease reappears in
/// the meantime, the members that were not recounted get no events at all.
#[test]
fn a10_a_list_that_is_ahead_of_the_events_has_no_position_for_a_watch() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    let lease = cluster.lease(1, 2_000);

    // One step recounts only a part of these members.
    for at in 0..2_500 {
        granted(cluster.execute(1, join(&format!("m{at}"), "{}", &lease)));
    }
    cluster.run(500);
    cluster.partition(&[&[1], &[2]]);

    // `list` records a list of node 2 with its position, if the list has one.
    let mut lists = Vec::new();
    let mut list = |cluster: &TestCluster| {
        let core = &cluster.nodes[&2];

        // A position follows the tilde of a revision.
        if let Some((_, position)) = core.revision().to_string().split_once('~') {
            let next = OpId::parse(position).unwrap().number as usize;
            lists.push((listed(core, cluster.now(2)), next));
        }
    };

    // Take lists before, during and after the recount in which node 2 hides the lease.
    list(&cluster);
    while !cluster.nodes[&2].map().grants.is_recounting() {
        cluster.keep(1, &lease).unwrap();
        cluster.run(1);
    }
    list(&cluster);
    cluster.run(100);
    list(&cluster);

    cluster.heal();
    cluster.keep(1, &lease).unwrap();
    cluster.run(1_000);

    // Each list with a position, plus the events from there on, must give the final state.
    let shown = listed(&cluster.nodes[&2], cluster.now(2));
    assert!(shown.0.len() == 2_500 && lists.len() >= 2);
    for (mut view, next) in lists {
        let changes = cluster.events[&2][next..].iter().flat_map(|event| &event.changes);
        changes.for_each(|change| view.apply(change).unwrap());
        view.compare(&shown).unwrap();
    }
}

#[test]
fn a10_a_filtered_watch_gets_the_expiry_of_a_lease_only_with_an_entry_of_that_lease() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    let [mine, _] = ["mine", "other"].map(|name| {
        let lease = cluster.lease(1, 1_000);
        granted(cluster.register_with(1, name, "o", &lease));
        lease
    });

    cluster.run(50);
    cluster.kill(1);
    cluster.run(3_000);
    let both = Arc::new(cluster.events[&2].last().unwrap().clone());
    assert_eq!(both.changes.len(), 4, "both leases are hidden in one step: {both:?}");

    let part = |names: &[&str]| {
        Filter { names: names.iter().map(|name| text(name)).collect(), ..Filter::default() }
            .apply(&both)
    };

    let changes = part(&["mine"]).unwrap().changes.clone();
    assert!(matches!(
        &changes[..],
        [Change::LeaseExpired { lease }, Change::Ended { .. }] if *lease == mine
    ));

    assert!(Arc::ptr_eq(&part(&["mine", "other"]).unwrap(), &both));
    assert_eq!(part(&["neither"]), None);
}

#[test]
fn a10_a_scan_pages_through_groups_and_omits_the_changes_that_its_pages_reflect() {
    let mut cluster = TestCluster::new(1, 1, SimConfig::default());
    cluster.run(2_000);

    // A page has at most 500 entries, so these 1,200 members need three pages.
    let mut members = Vec::new();
    for group in ["a", "b"] {
        for member in 100..700 {
            let join = Action::Join {
                group: text(group),
                member: text(&member.to_string()),
                meta: text("{}"),
                lease: None,
            };
            members.push(granted(cluster.execute(1, join)));
        }
    }

    // One event happens after each page.
    let map = cluster.nodes[&1].map();
    let mut scan =
        EntryScan::new(&Filter { group_prefixes: vec![String::new()], ..Filter::default() });
    let pages = Vec::from_iter((0..).map_while(|next| scan.page(map, next)));
    assert_eq!(pages.len(), 3);
    assert!(
        pages.iter().flatten().map(|entry| entry.token).eq(members.iter().map(|entry| entry.token))
    );

    let changes = members.into_iter().map(|entry| Change::Joined { entry }).collect();
    let event = ChangeSet { revision: map.revision(), changes };

    // An event is needed only for the entries of the pages that were read before it.
    assert_eq!(scan.rest(0, &event).unwrap().changes[..], event.changes[..500]);
    assert_eq!(scan.rest(1, &event).unwrap().changes[..], event.changes[..1_000]);
    assert!(scan.rest(2, &event).is_none());
}
