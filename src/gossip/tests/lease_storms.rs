//! Seeded fault simulations with leases. Clients renew through any node, or stop. A storm may end
//! with a node still dead, or with a bridge still in place.
//!
//! Checked throughout: an expired lease never wins a conflict or reappears. Checked at the end:
//! live leases are visible on all nodes, each owner is either visible or notified of its loss, and
//! the nodes match the model.

use std::collections::BTreeSet;

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{
    Action, Change, ChangeSet, Condition, Entry, Holder, KeepAlive, LeaseId, NodeId, Outcome,
    Query, QueryResult, Rejection,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::cluster::{SimConfig, TestCluster};
use super::simulation::{find_seed, lossy_config, partition_at_random, pick, restart_dead, seeds};
use crate::crdt::lease_timers::LeaseState;
use crate::crdt::rank::RankPolicy;
use crate::crdt::version_vector::{Incarnation, OpId};

const TTL_MS_MAX: u64 = 3_000;
/// A timer ends half a second after its deadline, and a peer that is partitioned at that moment
/// needs a second and a half to notice. The remainder allows for lost messages.
const EXPIRY_MARGIN_MS: u64 = 3_000;

/// A client with one lease, and what the checks know about that lease.
struct Client {
    lease: LeaseId,
    ttl_ms: u64,
    /// The node that the client talks to.
    node: NodeId,
    /// The time at which the last keep-alive was acknowledged.
    kept_ms: u64,
    is_renewing: bool,
    is_revoked: bool,
    /// The entries that the client believes it has.
    entries: Vec<Entry>,
    /// The nodes on which the lease was live at the last check.
    live_at: BTreeSet<NodeId>,
    /// The processes that have seen a timer of the lease. Other processes may receive one late,
    /// among the old operations of a node that they hear of but cannot pull from.
    known_at: BTreeSet<Incarnation>,
}

impl Client {
    /// Returns whether the lease has certainly expired, allowing for delays.
    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms > self.kept_ms + self.ttl_ms + EXPIRY_MARGIN_MS
    }

    /// Returns whether the lease must no longer become live on any node. A node that is partitioned
    /// just before a timer ends keeps that timer active for another TTL, and may pass it on.
    /// Revoked leases are exempt, because they stay live on nodes that the revocation has not
    /// reached.
    fn must_not_reappear(&self, now_ms: u64) -> bool {
        self.has_expired(now_ms.saturating_sub(self.ttl_ms)) && !self.is_revoked
    }
}

/// A cluster with its clients, and the violations found so far.
struct Storm {
    cluster: TestCluster,
    size: u64,
    rng: StdRng,
    clients: Vec<Client>,
    /// The fraction of keep-alives that go to a different node than the previous one.
    moves: f64,
    /// The conflict records that were checked.
    losers: BTreeSet<OpId>,
    violations: Vec<String>,
}

/// Clients.
impl Storm {
    /// Returns the indexes of the clients that still send keep-alives.
    fn renewing_clients(&self) -> Vec<usize> {
        (0..self.clients.len()).filter(|at| self.clients[*at].is_renewing).collect()
    }

    /// Lets a random client take a random action, or adds a client.
    fn act(&mut self) {
        let Some(node) = pick(&self.cluster.serving(), &mut self.rng) else { return };

        // The fewer clients renew, the likelier a new one is. With six of them, none is added.
        let renewing = self.renewing_clients();
        let Some(at) = pick(&renewing, &mut self.rng) else { return self.add_client(node) };
        if self.rng.random_range(0..6) >= renewing.len() {
            return self.add_client(node);
        }

        match self.rng.random_range(0..20) {
            // Every third client goes on for as long as its lease lives.
            _ if at % 3 == 0 => self.write(at),

            // The client dies, and its lease expires.
            0..=2 => self.clients[at].is_renewing = false,
            3 => {
                self.clients[at].is_renewing = false;
                self.clients[at].is_revoked = true;
                self.cluster.execute(
                    node,
                    Action::RevokeLease { lease: self.clients[at].lease.clone(), by: None },
                );
            }
            4 => {
                // A client that was stalled sends one more keep-alive.
                let at = self.rng.random_range(0..self.clients.len());
                self.keep(at, node);
            }
            _ => self.write(at),
        }
    }

    fn add_client(&mut self, node: NodeId) {
        let ttl_ms = self.rng.random_range(1_000..=TTL_MS_MAX);
        let lease = self.cluster.lease(node, ttl_ms);
        let kept_ms = self.cluster.now_ms;
        self.clients.push(Client {
            lease,
            ttl_ms,
            node,
            kept_ms,
            is_renewing: true,
            is_revoked: false,
            entries: Default::default(),
            live_at: Default::default(),
            known_at: Default::default(),
        });

        self.write(self.clients.len() - 1);
    }

    /// Registers a name or joins a group. If the client already has the entry, this changes its
    /// metadata.
    fn write(&mut self, at: usize) {
        let client = &mut self.clients[at];
        let rng = &mut self.rng;
        let who = format!("c{at}");
        let lease = Some(client.lease.clone());
        let meta = format!("{{\"at\":{}}}", rng.random_range(0..3)).parse().unwrap();
        let name = format!("n{}", rng.random_range(0..6)).parse().unwrap();

        let action = match rng.random_bool(0.8) {
            true => Action::Register {
                name,
                owner: who.parse().unwrap(),
                meta,
                lease,
                condition: Condition::Free,
            },
            false => Action::Join {
                group: "g".parse().unwrap(),
                member: who.parse().unwrap(),
                meta,
                lease,
            },
        };

        if self.cluster.serving().contains(&client.node)
            && let Outcome::Granted { entry, .. } = self.cluster.execute(client.node, action)
        {
            client.entries.push(entry);
        }
    }

    /// Sends a keep-alive. Returns the entries that the response does not report as lost, ended or
    /// unconfirmed.
    fn keep(&mut self, at: usize, node: NodeId) -> Vec<Entry> {
        let client = &mut self.clients[at];
        let tokens = client.entries.iter().map(|entry| entry.token).collect();
        let keep = KeepAlive { leases: vec![client.lease.clone()], tokens, ..KeepAlive::default() };
        client.node = node;

        let mut replies = self.cluster.with(node, |core, now, _| core.keep_alive(&keep, now));
        let reply = match replies.remove(0) {
            Ok(reply) => reply,
            Err(rejection) => {
                // A lease that this node does not know may still be live on another node.
                let may_be_live = rejection == Rejection::LeaseUnknown
                    && !client.has_expired(self.cluster.now_ms);
                client.is_renewing &= may_be_live;
                return Vec::new();
            }
        };
        client.kept_ms = self.cluster.now_ms;

        let lost = reply.lost.iter().map(|record| record.loser.token);
        let gone = lost.chain(reply.ended).collect::<Vec<_>>();
        client.entries.retain(|entry| !gone.contains(&entry.token));

        // The client keeps an unconfirmed entry, but cannot expect the nodes to show it.
        let is_confirmed = |entry: &&Entry| !reply.unconfirmed.contains(&entry.token);
        client.entries.iter().filter(is_confirmed).cloned().collect()
    }

    /// Advances time a little, and sends the keep-alives that are due.
    fn step(&mut self) {
        let served = self.cluster.serving();
        self.cluster.run(self.rng.random_range(1..150));
        self.check_expired_leases(&served);

        let serving = self.cluster.serving();
        for at in self.renewing_clients() {
            let client = &self.clients[at];
            if self.cluster.now_ms < client.kept_ms + client.ttl_ms / 3 {
                continue;
            }

            // A client fails over if its node does not serve, and sometimes moves without a reason.
            let stays = serving.contains(&client.node) && !self.rng.random_bool(self.moves);
            let node = if stays { Some(client.node) } else { pick(&serving, &mut self.rng) };
            if let Some(node) = node {
                self.keep(at, node);
            }
        }
    }

    /// Advances time by at least `ms`, and calls `after_step` after each step.
    fn run(&mut self, ms: u64, mut after_step: impl FnMut(&mut Self)) {
        let until_ms = self.cluster.now_ms + ms;
        while self.cluster.now_ms < until_ms {
            self.step();
            after_step(self);
        }
    }
}

/// Checks.
impl Storm {
    /// Checks the events and records of the last step. `served` lists the nodes that were serving
    /// before it.
    fn check_expired_leases(&mut self, served: &[NodeId]) {
        for node in Vec::from_iter(self.cluster.nodes.keys().copied()) {
            // A process that is still starting shows nothing to clients.
            let events = std::mem::take(self.cluster.events.get_mut(&node).unwrap());
            if served.contains(&node) {
                self.check_no_lease_reappears(node, &events);
            }
            self.check_no_expired_lease_wins(node);
        }

        self.record_lease_states();
    }

    /// Checks that no event brings back an entry of a lease that expired long ago (protocol A2).
    fn check_no_lease_reappears(&mut self, node: NodeId, events: &[ChangeSet]) {
        let now_ms = self.cluster.now_ms;
        let incarnation = self.cluster.nodes[&node].incarnation();

        for change in events.iter().flat_map(|event| &event.changes) {
            let (Change::Registered { entry, .. } | Change::Joined { entry }) = change else {
                continue;
            };
            let has_entry = |client: &&Client| entry.lease.as_ref() == Some(&client.lease);
            let client = self.clients.iter().find(has_entry).unwrap();

            let was_gone =
                client.known_at.contains(&incarnation) && !client.live_at.contains(&node);
            if was_gone && client.must_not_reappear(now_ms) {
                self.violations
                    .push(format!("{now_ms} ms: {} came back at node {node}", client.lease));
            }
        }
    }

    /// Checks that the winner of each new conflict record has not expired (protocol A5).
    fn check_no_expired_lease_wins(&mut self, node: NodeId) {
        let now_ms = self.cluster.now_ms;
        for record in self.cluster.nodes[&node].map().records.all().values() {
            // A record is checked only when it first appears, because its winner may expire later.
            if !self.losers.insert(record.loser()) {
                continue;
            }

            // An owner is named "c", followed by the index of its client.
            let at = record.defeat.winner.0.as_str()[1..].parse::<usize>().unwrap();
            let winner = &self.clients[at];
            if winner.has_expired(now_ms) {
                self.violations
                    .push(format!("{now_ms} ms: {} had expired and won a name", winner.lease));
            }
        }
    }

    /// Records where each lease is live and where it is known, for the checks of the next step.
    fn record_lease_states(&mut self) {
        for client in &mut self.clients {
            client.live_at.clear();
            for (node, core) in &self.cluster.nodes {
                if self.cluster.lease_state(*node, &client.lease) == LeaseState::Live {
                    client.live_at.insert(*node);
                }
                if !core.map().timers.of_lease(&client.lease).is_empty() {
                    client.known_at.insert(core.incarnation());
                }
            }
        }
    }

    /// Checks that each lease that was renewed within its TTL is live on all nodes.
    fn check_live_leases(&mut self) {
        for client in self.clients.iter().filter(|client| client.is_renewing) {
            let is_valid = self.cluster.now_ms < client.kept_ms + client.ttl_ms;
            let is_live =
                |node: &NodeId| self.cluster.lease_state(*node, &client.lease) == LeaseState::Live;

            if is_valid && !self.cluster.nodes.keys().all(is_live) {
                self.violations.push(format!(
                    "{} lives, and is shown only at {:?}",
                    client.lease, client.live_at
                ));
            }
        }
    }

    /// Checks that all nodes show each entry that a keep-alive confirms to its client.
    fn check_owners(&mut self) {
        for at in self.renewing_clients() {
            for Entry { holder, token, .. } in self.keep(at, self.clients[at].node) {
                let query = match holder.clone() {
                    Holder::Owner(name, _) => Query::Whereis { name, token: None },
                    Holder::Member(group, member) => {
                        Query::Membership { group, member, token: None }
                    }
                };

                let shows = |node: &NodeId| {
                    matches!(
                        self.cluster.query(*node, &query),
                        QueryResult::Entry(entry) if entry.holder == holder
                    )
                };
                if !self.cluster.nodes.keys().all(shows) {
                    self.violations
                        .push(format!("{holder:?} with {token} is neither shown nor notified"));
                }
            }
        }
    }

    /// Checks that no lease is left. While a node is dead, ended leases may stay in the map.
    fn check_nothing_is_left(&mut self) {
        for (node, core) in &self.cluster.nodes {
            let status = self.cluster.status(*node);
            let grants = &core.map().grants;
            let stored =
                grants.names().len() + grants.groups().len() + core.map().timers.leases().len();

            let shown = status.names + status.members + status.leases;
            let are_all_up = self.cluster.nodes.len() as u64 == self.size;
            if shown > 0 || (stored > 0 && are_all_up) {
                self.violations
                    .push(format!("node {node} keeps leases that nobody renews: {status:?}"));
            }
        }
    }
}

/// Faults.
impl Storm {
    /// Lets the clients work under random faults. Returns the bridge, if there is one at the end.
    fn inject_faults(&mut self, kills: bool) -> Option<NodeId> {
        let mut bridge = None;
        for _ in 0..self.rng.random_range(3..6) {
            let cluster = &mut self.cluster;
            let rng = &mut self.rng;
            if rng.random_bool(0.7) {
                bridge = partition_at_random(cluster, self.size, rng);
            }

            let node = rng.random_range(1..=self.size);

            // Dead nodes usually return while there is a bridge, so that their peers hear of the
            // new incarnation only indirectly.
            restart_dead(cluster, self.size, if bridge.is_some() { 0.8 } else { 0.2 }, rng);
            match rng.random_range(0..8) {
                0..=2 if kills && cluster.nodes.len() > 1 => cluster.kill(node),
                3 if kills => cluster.restart(node),
                4 => cluster.pause(node),
                _ => {}
            }

            let ms = rng.random_range(300..8_000);
            self.run(ms, |storm| {
                if storm.rng.random_bool(0.5) {
                    storm.act();
                }
            });
            self.cluster.resume();
        }
        bridge
    }

    /// Waits until the nodes have the same operations, while the clients renew.
    fn catch_up(&mut self) {
        for _ in 0..120 {
            if !self.cluster.have_all_caught_up() {
                self.run(500, |_| {});
            }
        }
    }
}

/// Runs a storm, and returns all violations.
fn storm(seed: u64, kills: bool, kept_operations: usize, bugs: InjectedBugs) -> Vec<String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = rng.random_range(2..=5);

    let cluster = TestCluster::new(
        seed,
        size,
        SimConfig { kept_operations, ..lossy_config(RankPolicy::Oldest, bugs) },
    );

    let moves = if rng.random_bool(0.5) { 0.02 } else { 0.3 };
    let mut storm = Storm {
        cluster,
        size,
        rng,
        clients: vec![],
        moves,
        losers: BTreeSet::new(),
        violations: vec![],
    };

    let bridge = storm.inject_faults(kills);

    // The storm ends, but some nodes may stay dead. A bridge stays in place if its node is alive.
    restart_dead(&mut storm.cluster, size, 0.5, &mut storm.rng);
    if kills && storm.cluster.nodes.len() > 2 && storm.rng.random_bool(0.4) {
        storm.cluster.kill(storm.rng.random_range(1..=size));
    }
    if bridge.is_none_or(|bridge| !storm.cluster.nodes.contains_key(&bridge)) {
        storm.cluster.heal();
    }
    storm.run(2_000, |_| {});

    // From here on no new timer begins, and the old ones end or are hidden.
    storm.moves = 0.0;
    storm.cluster.stop_losing();
    storm.catch_up();

    // Every lease that is renewed must be live everywhere, for longer than any TTL.
    storm.run(1_000, |_| {});
    storm.run(TTL_MS_MAX + 1_000, Storm::check_live_leases);

    // Each owner is either visible or notified, and the nodes match the model.
    storm.catch_up();
    storm.check_owners();
    storm.violations.extend(storm.cluster.verdict().err());

    // All clients stop, so everything must expire.
    storm.clients.iter_mut().for_each(|client| client.is_renewing = false);
    storm.run(TTL_MS_MAX + 3_000, |_| {});
    storm.check_nothing_is_left();
    storm.violations.extend(storm.cluster.verdict().err());

    storm.violations.dedup();
    storm.violations
}

fn assert_storms_hold(seeds: std::ops::Range<u64>, kills: bool, kept_operations: usize) {
    let storms =
        seeds.map(|seed| (seed, storm(seed, kills, kept_operations, InjectedBugs::default())));
    let failed = storms
        .filter_map(|(seed, violations)| Some(format!("seed {seed}: {}", violations.first()?)));
    assert_eq!(failed.take(10).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn after_any_storm_a_lease_lives_if_and_only_if_it_is_kept_alive() {
    assert_storms_hold(seeds(0, 25), false, 10_000);
}

#[test]
fn leases_survive_nodes_that_die_or_lose_their_state() {
    assert_storms_hold(seeds(3_000, 35), true, 10_000);
}

#[test]
fn leases_survive_a_very_short_operation_log() {
    // The simulation reads a node's new operations from its log, and one step may make dozens.
    assert_storms_hold(seeds(4_000, 20), true, 40);
}

/// Asserts that some storm detects these bugs, with a violation that contains `symptom`.
fn assert_detected(first_seed: u64, bugs: InjectedBugs, symptom: &str) {
    find_seed(first_seed, |seed| {
        storm(seed, true, 10_000, bugs).iter().any(|violation| violation.contains(symptom))
    });
}

#[test]
fn a_node_that_forgets_an_undecided_conflict_is_detected() {
    assert_detected(0, InjectedBug::ForgetUndecided.into(), "several owners");
}

#[test]
fn a_split_brain_that_persists_while_a_node_stays_dead_is_detected() {
    assert_detected(0, InjectedBug::DoubtAbsentHome.into(), "neither shown nor notified");
}

#[test]
fn a_previous_incarnation_whose_lease_wins_across_a_bridge_is_detected() {
    assert_detected(74, InjectedBug::KeepFormerIncarnation.into(), "had expired and won");
}

#[test]
fn a_restarted_process_whose_leases_stay_hidden_across_a_bridge_is_detected() {
    assert_detected(74, InjectedBug::KeepFormerIncarnation.into(), "lives, and is shown only");
}
