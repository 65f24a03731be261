//! A seeded simulation of a cluster of cores. Messages are lost, duplicated and reordered, links
//! are cut, and nodes are paused, killed and restarted.
//!
//! The simulation records every operation, so it knows which entries must exist in the end.
//!
//! A test is a sequence of requests and faults, with calls of [`TestCluster::run`] in between. Time
//! passes only in `run`, and a request reaches the other nodes only then. These durations explain
//! most of the numbers in the tests:
//!
//! - By default, a message takes up to 5 ms, so 50 ms are ample to replicate a write.
//! - A node pings every 200 ms, and marks a peer as down after 1.5 s of silence (protocol A1).
//! - A lease's timer ends 0.5 s after the TTL on its own node (protocol A2).
//! - Other nodes hide the lease when that node has been silent for the TTL plus 1 s (protocol A1).
//! - Anti-entropy runs once a second, so a few seconds let the nodes converge after a heal.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{Action, ChangeSet, Condition, Entry, Meta, NodeId, Outcome, Query, Token};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::views::Watchers;
use crate::clock::{HybridClock, Now};
use crate::config::CoreConfig;
use crate::core::Core;
use crate::crdt::operation::{Defeat, Operation, RemoveReason};
use crate::crdt::rank::{Rank, RankPolicy};
use crate::crdt::version_vector::{Incarnation, OpId};
use crate::effects::{ArbiterResponse, Effect, Effects};
use crate::message::{BATCH_BYTES_MAX, Envelope, Message};

/// The settings of the network and the nodes. The default network loses and duplicates nothing.
#[derive(Clone, Debug)]
pub struct SimConfig {
    pub policy: RankPolicy,
    /// The fraction of messages that are lost.
    pub loss: f64,
    /// The fraction of messages that are duplicated.
    pub twice: f64,
    /// Each message is delayed by a random time between 1 ms and this.
    pub delay_ms_max: u64,
    /// The length of each node's operation log. A peer that lags further gets a state transfer.
    pub kept_operations: usize,
    /// The size of a page of a state, and of a batch of operations in the response to a pull.
    pub page_bytes: usize,
    /// The fraction of messages that wait at a broken link until it heals, as in a socket's buffer.
    pub blocked: f64,
    pub bugs: InjectedBugs,
}

impl Default for SimConfig {
    fn default() -> Self {
        Self {
            policy: RankPolicy::Oldest,
            loss: 0.0,
            twice: 0.0,
            delay_ms_max: 5,
            kept_operations: 10_000,
            page_bytes: BATCH_BYTES_MAX,
            blocked: 0.0,
            bugs: InjectedBugs::default(),
        }
    }
}

/// The latency and the bandwidth of every link. A message waits behind all earlier ones.
#[derive(Clone, Copy, Debug)]
pub struct LinkSpeed {
    pub round_trip_ms: u64,
    pub bytes_per_ms: u64,
}

enum SimEvent {
    Message {
        from: NodeId,
        to: NodeId,
        envelope: Box<Envelope>,
    },
    /// A node continues its unfinished work.
    Tick(NodeId),
}

/// A cluster of cores with a simulated network and clock.
///
/// The tests rely on these rules:
///
/// - All randomness derives from `seed`, and all maps are ordered, so that a seed reproduces a run.
/// - Every step of a core goes through [`TestCluster::with`], so that no message or event is
///   missed.
/// - `made` has the operations of dead processes too. They are read from a node's log after each
///   step, so the log must hold all operations of one step if a test compares with the model.
/// - Each process has an incarnation that no earlier process had, as after a real restart.
pub struct TestCluster {
    pub seed: u64,
    config: SimConfig,
    rng: StdRng,
    pub now_ms: u64,
    /// The number of events scheduled so far. It orders the events that are due at the same time.
    sequence: u64,

    /// The time that the network takes for a page of a state.
    pub page_ms: u64,
    /// The speed of all links. Without one, their bandwidth is unlimited.
    pub speed: Option<LinkSpeed>,
    /// The time at which each link will have sent its queued messages, by sender and receiver.
    idle_ms: BTreeMap<(NodeId, NodeId), u64>,
    /// If set, a new process waits for [`Core::open_to_clients`].
    pub starts_slowly: bool,

    /// The processes that exist, including paused ones. A killed node is absent.
    pub nodes: BTreeMap<NodeId, Core>,
    /// The number of members. Their ids count from 1.
    size: u64,

    /// The scheduled events, by their time and sequence number.
    due: BTreeMap<(u64, u64), SimEvent>,
    /// Each node's side of the partition. All nodes have the same side if there is no partition.
    side: BTreeMap<NodeId, usize>,
    /// A node that stays connected to all sides of a partition.
    bridge: Option<NodeId>,
    /// Single links that are cut in one direction: from, to.
    block_links: BTreeSet<(NodeId, NodeId)>,
    paused: BTreeSet<NodeId>,
    /// Messages that wait at a cut link or a paused node: from, to, and the message.
    blocked: Vec<(NodeId, NodeId, Box<Envelope>)>,

    /// The time at which each node's process started. Its monotonic clock counts from there.
    began_ms: BTreeMap<NodeId, u64>,
    /// The number of messages that were sent, and their bytes.
    pub sent: (usize, usize),
    /// The number of messages that were sent to or by a relay.
    pub relayed: usize,
    /// The nodes that have asked a peer what it has applied.
    pub askers: BTreeSet<NodeId>,
    /// The number of processes started so far, which is also the id of the latest incarnation.
    incarnations: u64,
    /// The error of each node's wall clock.
    skew_ms: BTreeMap<NodeId, i64>,

    /// Every operation ever made.
    pub made: BTreeMap<OpId, Operation>,
    /// The events that each node's current process has made for watchers.
    pub events: BTreeMap<NodeId, Vec<ChangeSet>>,
    /// If set, a watcher follows each process, and is compared with it after each step.
    pub watchers: Option<Watchers>,
    /// The id of the last pull, by its sender and receiver.
    pub pulls: BTreeMap<(NodeId, NodeId), u64>,
    /// The arbiters' responses that have not been passed to their inquiries yet.
    pub responses: BTreeMap<u64, ArbiterResponse>,
    /// Errors that were found during the run.
    pub wrong: Vec<String>,
}

/// The wall clock at the start of a simulation.
const EPOCH_MS: u64 = 1_700_000_000_000;

impl TestCluster {
    /// Starts a cluster, and runs it for three seconds so that the nodes connect and serve.
    pub fn new(seed: u64, size: u64, config: SimConfig) -> Self {
        let mut cluster = Self {
            seed,
            config,
            rng: StdRng::seed_from_u64(seed),
            now_ms: 0,
            sequence: 0,
            page_ms: 0,
            speed: None,
            idle_ms: BTreeMap::new(),
            starts_slowly: false,
            nodes: BTreeMap::new(),
            size,
            due: BTreeMap::new(),
            side: (1..=size).map(|node| (node, 0)).collect(),
            bridge: None,
            block_links: BTreeSet::new(),
            paused: BTreeSet::new(),
            blocked: Vec::new(),
            began_ms: BTreeMap::new(),
            sent: (0, 0),
            relayed: 0,
            askers: BTreeSet::new(),
            incarnations: 0,
            skew_ms: BTreeMap::new(),
            made: BTreeMap::new(),
            events: BTreeMap::new(),
            watchers: None,
            pulls: BTreeMap::new(),
            responses: BTreeMap::new(),
            wrong: Vec::new(),
        };

        for node in 1..=size {
            cluster.start(node, false);
        }
        cluster.run(3_000);

        cluster
    }

    /// Sets how far one node's wall clock is ahead of the true time.
    pub fn skew(&mut self, node: NodeId, by_ms: i64) {
        self.skew_ms.insert(node, by_ms);
    }

    /// Returns the time as a node's current process sees it.
    pub fn now(&self, node: NodeId) -> Now {
        let skew = self.skew_ms.get(&node).copied().unwrap_or(0);
        let wall_ms = (EPOCH_MS + self.now_ms).saturating_add_signed(skew);
        Now::from_ms(self.now_ms - self.began_ms[&node], wall_ms)
    }

    /// Starts a node as a new process without state.
    pub fn restart(&mut self, node: NodeId) {
        self.start(node, false);
    }

    /// Starts a node. With `is_joining`, the cluster has not admitted it yet.
    pub fn start(&mut self, node: NodeId, is_joining: bool) {
        self.incarnations += 1;
        self.paused.remove(&node);
        self.began_ms.insert(node, self.now_ms);

        // The messages that waited in the previous process's sockets are lost with it.
        self.blocked.retain(|(from, ..)| *from != node);

        let core_config = CoreConfig {
            incarnation: Incarnation { node, bits: self.incarnations },
            peers: (1..=self.size).filter(|peer| *peer != node).collect(),
            removed: BTreeSet::new(),
            is_joining,
            is_open_to_clients: !self.starts_slowly,
            policy: self.config.policy,
            kept_operations: self.config.kept_operations,
            kept_bytes: 64 << 20,
            page_bytes: self.config.page_bytes,
            seed: self.seed ^ self.incarnations,
            bugs: self.config.bugs,
        };

        let mut core = Core::new(core_config, HybridClock::default(), self.now(node));
        core.start_events();
        self.nodes.insert(node, core);
        self.events.insert(node, Vec::new());

        // The messages that waited for this node can now reach its new process.
        self.release_blocked();
    }

    /// Ends a process abruptly. Its state is lost, and its links are broken until it restarts.
    pub fn kill(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Pauses a process until [`TestCluster::resume`]. Its clock keeps running, and its messages
    /// queue up.
    pub fn pause(&mut self, node: NodeId) {
        self.paused.insert(node);
    }

    /// Resumes all paused processes, and delivers their queued messages in order.
    pub fn resume(&mut self) {
        self.paused.clear();
        for (from, to, envelope) in std::mem::take(&mut self.blocked) {
            self.schedule(1, SimEvent::Message { from, to, envelope });
        }
    }

    /// Pauses a process along with its monotonic clock, and resumes it.
    pub fn freeze(&mut self, node: NodeId, meanwhile: impl FnOnce(&mut Self)) {
        let from_ms = self.now_ms;
        self.pause(node);
        meanwhile(self);
        *self.began_ms.get_mut(&node).unwrap() += self.now_ms - from_ms;
        self.resume();
    }

    /// Returns the nodes that serve clients.
    pub fn serving(&self) -> Vec<NodeId> {
        (1..=self.size)
            .filter(|node| self.is_running(*node) && self.nodes[node].is_serving())
            .collect()
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) && !self.paused.contains(&node)
    }

    /// Stops dropping messages, after which every step of the protocol takes a bounded time.
    pub fn stop_losing(&mut self) {
        self.config.loss = 0.0;
    }

    /// Drops the messages from one node to another, and not those in the other direction.
    pub fn block_one_way(&mut self, from: NodeId, to: NodeId) {
        self.block_links.insert((from, to));
    }

    /// Cuts all links except those between nodes with consecutive ids.
    pub fn partition_to_chain(&mut self) {
        let links = (1..=self.size).flat_map(|from| (1..=self.size).map(move |to| (from, to)));
        self.block_links = links.filter(|(from, to)| from.abs_diff(*to) > 1).collect();
    }

    /// Cuts all links between nodes of different sides.
    pub fn partition(&mut self, sides: &[&[NodeId]]) {
        for (at, side) in sides.iter().enumerate() {
            for node in *side {
                self.side.insert(*node, at);
            }
        }
        self.release_blocked();
    }

    /// Cuts all links between nodes of different sides, except those of the bridge.
    pub fn partition_with_bridge(&mut self, bridge: NodeId, sides: &[&[NodeId]]) {
        self.bridge = Some(bridge);
        self.partition(sides);
    }

    /// Restores all links. Dead nodes stay dead, and paused nodes stay paused.
    pub fn heal(&mut self) {
        self.bridge = None;
        self.block_links.clear();
        self.side.values_mut().for_each(|side| *side = 0);
        self.release_blocked();
    }

    /// Returns whether a peer's messages reach a node.
    fn is_linked(&self, at: NodeId, peer: NodeId) -> bool {
        let are_both_up = self.nodes.contains_key(&at) && self.nodes.contains_key(&peer);
        if !are_both_up || self.block_links.contains(&(peer, at)) {
            return false;
        }

        let is_bridged = self.bridge == Some(at) || self.bridge == Some(peer);
        self.side[&at] == self.side[&peer] || is_bridged
    }

    /// Resends the waiting messages at random times within the next second, so that old messages
    /// arrive among new ones. A message whose link is still broken may wait again.
    fn release_blocked(&mut self) {
        for (from, to, envelope) in std::mem::take(&mut self.blocked) {
            let after_ms = self.rng.random_range(1..1_000);
            self.schedule(after_ms, SimEvent::Message { from, to, envelope });
        }
    }

    fn schedule(&mut self, after_ms: u64, event: SimEvent) {
        self.sequence += 1;
        self.due.insert((self.now_ms + after_ms, self.sequence), event);
    }

    /// Hands a message to the network, which may lose, duplicate and delay it. Partitions take
    /// effect only on delivery, so they also hit the messages that are already in flight.
    fn send(&mut self, from: NodeId, to: NodeId, envelope: Envelope) {
        // Tests observe what a node tries to send, whether or not the message arrives.
        let is_own_message = envelope.relay.is_none_or(|relay| relay.from == from);
        self.relayed += usize::from(envelope.relay.is_some());
        match envelope.message {
            Message::Pull { id, .. } => {
                self.pulls.insert((from, to), id);
            }
            Message::AskApplied { .. } if is_own_message => {
                self.askers.insert(from);
            }
            _ => {}
        }

        if self.rng.random_bool(self.config.loss) {
            return;
        }

        // Every message is encoded and decoded, as between processes.
        let bytes = envelope.encode();
        self.sent = (self.sent.0 + 1, self.sent.1 + bytes.len());
        let link_ms = self.occupy_link(from, to, bytes.len());
        let page_ms = if matches!(envelope.message, Message::State(_)) { self.page_ms } else { 0 };

        // Each copy gets a random delay of its own, which reorders the messages.
        let copies = if self.rng.random_bool(self.config.twice) { 2 } else { 1 };
        for _ in 0..copies {
            let after_ms = link_ms + page_ms + self.rng.random_range(1..=self.config.delay_ms_max);
            let envelope = Box::new(Envelope::decode(&bytes).expect("what was encoded"));
            self.schedule(after_ms, SimEvent::Message { from, to, envelope });
        }
    }

    /// Queues a message behind the earlier ones on its link, and returns the time until it arrives.
    fn occupy_link(&mut self, from: NodeId, to: NodeId, bytes: usize) -> u64 {
        let Some(speed) = self.speed else { return 0 };

        let idle_ms = self.idle_ms.entry((from, to)).or_default();
        *idle_ms = self.now_ms.max(*idle_ms) + bytes as u64 / speed.bytes_per_ms;
        *idle_ms - self.now_ms + speed.round_trip_ms / 2
    }

    /// Calls a node's core, and carries out its effects.
    pub fn with<T>(
        &mut self,
        node: NodeId,
        work: impl FnOnce(&mut Core, Now, &mut Effects) -> T,
    ) -> T {
        let now = self.now(node);
        let core = self.nodes.get_mut(&node).expect("the node is up");
        let mut effects = Effects::new();
        let result = core.step(now, &mut effects, work);

        let events = core.take_events();
        if let Some(watchers) = &mut self.watchers {
            watchers.follow(core, &events, &effects, now);
        }
        self.events.entry(node).or_default().extend(events);

        // The log is bounded, so new operations must be copied before later steps displace them.
        if effects.contains(&Effect::Changed) {
            self.record_operations(node);
        }

        for effect in effects {
            match effect {
                Effect::Send { to, relay, message } => {
                    self.send(node, to, Envelope { relay, message })
                }
                Effect::Unfinished => self.schedule(1, SimEvent::Tick(node)),
                Effect::Reserved { inquiry, response } => {
                    self.responses.insert(inquiry, response);
                }

                // A server wakes waiting requests with these effects. The tests poll instead.
                Effect::Changed
                | Effect::Confirmed
                | Effect::Certainty
                | Effect::Applied { .. } => {}
            }
        }
        result
    }

    /// Records the node's new operations, and checks those that resolve a conflict.
    fn record_operations(&mut self, node: NodeId) {
        let core = &self.nodes[&node];
        let own_incarnations =
            core.version().iter().filter(|(incarnation, _)| incarnation.node == node);

        for (incarnation, last) in own_incarnations {
            // Only the operations after the last recorded one are new.
            for number in (1..=last).rev() {
                let id = OpId { incarnation, number };
                if self.made.contains_key(&id) {
                    break;
                }
                let Some(operation) = core.kept_operation(id).cloned() else { break };

                if let Operation::Remove { reason: RemoveReason::Conflict(defeat), .. } = &operation
                    && let Err(error) = self.check_defeat(defeat)
                {
                    self.wrong.push(format!("{id}: {error}"));
                }
                self.made.insert(id, operation);
            }
        }
    }

    /// Checks that the better-ranked grant has won a conflict (protocol A4).
    fn check_defeat(&self, defeat: &Defeat) -> Result<(), &'static str> {
        let rank = |token| match self.made.get(&OpId::of(token)) {
            Some(Operation::Add(grant)) => Some(Rank::of(self.config.policy, grant)),
            _ => None,
        };
        let (Some(loser), Some(winner)) = (rank(&defeat.loser.1), rank(&defeat.winner.1)) else {
            return Err("a conflict refers to an unknown grant");
        };

        // The smaller rank is the better one.
        if loser < winner {
            return Err("the better-ranked grant was removed");
        }
        Ok(())
    }

    /// Advances time, one millisecond after the other.
    pub fn run(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.now_ms += 1;

            while let Some(entry) = self.due.first_entry()
                && entry.key().0 <= self.now_ms
            {
                let event = entry.remove();
                self.handle(event);
            }

            // Each node ticks every 50 ms. The offset keeps the nodes from ticking in lockstep.
            for node in 1..=self.size {
                if (self.now_ms + node * 7).is_multiple_of(50) && self.is_running(node) {
                    self.with(node, |core, now, effects| core.tick(now, effects));
                }
            }
        }
    }

    /// Waits up to a minute until all nodes have caught up. That can take long with tiny pages,
    /// because each lost message delays a whole transfer.
    pub fn run_until_all_have_caught_up(&mut self) {
        for _ in 0..60 {
            if !self.have_all_caught_up() {
                self.run(1_000);
            }
        }
    }

    /// Returns whether all processes serve, and have applied the same operations.
    pub fn have_all_caught_up(&self) -> bool {
        let cores = || self.nodes.values();
        cores().all(|core| core.is_serving() && !core.contacts().is_catching_up())
            && cores().zip(cores().skip(1)).all(|(a, b)| a.version() == b.version())
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::Message { from, to, envelope } => self.deliver(from, to, envelope),
            SimEvent::Tick(node) => {
                if self.is_running(node) {
                    self.with(node, |core, now, effects| core.tick(now, effects));
                }
            }
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, envelope: Box<Envelope>) {
        // A broken link loses the message, or holds it as a socket's buffer would.
        if !self.is_linked(to, from) {
            if self.config.blocked > 0.0 && self.rng.random_bool(self.config.blocked) {
                self.blocked.push((from, to, envelope));
            }
            return;
        }

        // A paused process loses nothing, and reads its messages when it resumes.
        if self.paused.contains(&to) {
            self.blocked.push((from, to, envelope));
            return;
        }

        self.with(to, |core, now, effects| core.receive(from, *envelope, now, effects));
    }

    pub fn is_buggy(&self) -> bool {
        !self.config.bugs.is_empty()
    }
}

pub fn register(name: &str, owner: &str, condition: Condition) -> Action {
    let name = name.parse().unwrap();
    let owner = owner.parse().unwrap();
    Action::Register { name, owner, meta: Meta::empty(), lease: None, condition }
}

pub fn unregister(name: &str, token: Option<Token>) -> Action {
    Action::Unregister { name: name.parse().unwrap(), token }
}

pub fn whereis(name: &str, token: Option<Token>) -> Query {
    Query::Whereis { name: name.parse().unwrap(), token }
}

/// Returns the granted entry, and panics on any other outcome.
pub fn granted(outcome: Outcome) -> Entry {
    match outcome {
        Outcome::Granted { entry, .. } => entry,
        other => panic!("{other:?}"),
    }
}
