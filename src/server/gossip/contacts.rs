//! This node's contacts (protocol A1, A5). For each peer: whether it is reachable, its heartbeats,
//! its version vector, and the route of messages.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::clock::Now;
use super::crdt::lease_timers::TimerTable;
use super::crdt::version_vector::{Fingerprint, Run, VersionVector};
use super::effects::{Effect, Effects};
use super::message::{Heartbeat, Message, Relay, SideId};

/// An answer that takes longer is given up. Doubled each time, for slow networks.
const ANSWER_TIMEOUT_MS: u64 = 500;
const ANSWER_TIMEOUT_MS_MAX: u64 = 4_000;
/// Runs of one peer's version vector that are remembered, at most.
const APPLIED_RUNS_MAX: usize = 100_000;
/// Peers that are remembered, at most. Nodes that only others name are left out beyond it.
const PEERS_MAX: usize = 10_000;
/// Nodes that are asked at once to relay a message.
const HELPERS_MAX: usize = 3;

/// Half of [`SILENCE_MS`], so that one lost heartbeat ends no lease early.
const HEARTBEAT_PERIOD_MS: u64 = 500;
/// How much longer than its ttl a lease counts whose node is not heard any more.
const SILENCE_MS: i64 = 1_000;
/// Heartbeats in one message, at most. If there are more, a random part is sent.
const HEARTBEATS_MAX: usize = 64;
/// Processes whose heartbeats are remembered, at most.
const HEARD_MAX: usize = 100_000;
/// Peers that get heartbeats at once, at most.
const HEARTBEAT_PEERS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Contact {
    #[default]
    Down,
    /// The peer is heard again, but this node has not caught up with it yet.
    Returning,
    Reachable,
}

/// This node's record of a peer.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// Whether the peer is a member. If not, only its operations are known, from others.
    pub is_member: bool,
    pub contact: Contact,
    /// When contact was lost; for a peer never heard of, when this process learnt of it.
    pub down_since_ms: u64,
    /// When contact returned.
    pub returned_ms: u64,
    /// The version vector that the peer has reported.
    pub applied: VersionVector,
    pub report: Option<PeerReport>,
    /// The process that answers there now.
    pub run: Option<u64>,
    /// Whether a connection to the peer is open.
    pub is_linked: bool,
    /// The last operation of this process that was pushed to the peer, or need not be.
    pub pushed: u64,
    /// When the push that is under way has to be confirmed.
    pub push_due_ms: Option<u64>,
    /// Whether this process has asked the peer for its state, or knows that it cannot.
    pub was_asked: bool,
    /// Whether the peer has sent a message that cannot be true.
    pub has_lied: bool,
    /// How many pulls and pushes in a row the peer has not answered.
    unanswered: u32,
    /// The node that relays messages to the peer.
    via: Option<NodeId>,
}

/// A peer's last answer to the question what it has applied.
#[derive(Clone, Debug)]
pub struct PeerReport {
    pub version: VersionVector,
    pub side: SideId,
    pub at_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Heard {
    count: u64,
    /// Negative if it was before this process began.
    at_ms: i64,
}

pub struct PeerContacts {
    /// This process.
    me: Run,
    pub peers: BTreeMap<NodeId, Peer>,
    /// Nodes that were removed from the cluster for good.
    pub removed: BTreeSet<NodeId>,
    /// When each process was last heard of, by whichever way.
    heard: BTreeMap<Run, Heard>,
    next_heartbeat_ms: u64,
    side_epoch: u64,
    rng: StdRng,
}

impl Peer {
    pub fn new(is_member: bool, now: Now) -> Self {
        Self { is_member, down_since_ms: now.ms, returned_ms: now.ms, ..Self::default() }
    }

    /// Notes which process answers at the peer.
    pub fn set_run(&mut self, run: u64) {
        if self.run.replace(run).is_some_and(|former| former != run) {
            // A new process begins without state.
            self.applied = VersionVector::default();
        }
    }
}

impl PeerContacts {
    pub fn new(me: Run, members: &[NodeId], removed: BTreeSet<NodeId>, seed: u64, now: Now) -> Self {
        Self {
            me,
            peers: members.iter().map(|node| (*node, Peer::new(true, now))).collect(),
            removed,
            heard: BTreeMap::new(),
            next_heartbeat_ms: 0,
            side_epoch: me.bits.rotate_left(32),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    pub fn contact(&self, node: NodeId) -> Option<Contact> {
        self.peers.get(&node).map(|peer| peer.contact)
    }

    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.is_member).map(|(node, peer)| (*node, peer))
    }

    /// Returns the peers that the failure detector has not given up.
    pub fn live_peers(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.contact != Contact::Down).map(|(node, _)| *node).collect()
    }

    /// Returns any of the live peers.
    pub fn random_live_peer(&mut self) -> Option<NodeId> {
        let live = self.live_peers();
        (!live.is_empty()).then(|| live[self.rng.random_range(0..live.len())])
    }

    /// Returns whether the node is this one, or a peer that this node has caught up with.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.me.node || self.contact(node) == Some(Contact::Reachable)
    }

    pub fn are_all_reachable(&self) -> bool {
        self.members().all(|(_, peer)| peer.contact == Contact::Reachable)
    }

    pub fn is_away(&self, node: NodeId) -> bool {
        node != self.me.node && self.contact(node).is_none_or(|contact| contact == Contact::Down)
    }

    /// Returns whether a peer is heard again whose operations are not all here yet.
    pub fn is_catching_up(&self) -> bool {
        self.peers.values().any(|peer| peer.contact == Contact::Returning)
    }

    /// Returns whether this node acts where any one live node has to.
    pub fn is_lowest_live(&self) -> bool {
        self.live_peers().first().is_none_or(|lowest| self.me.node < *lowest)
    }

    /// Returns whether this very process answers, and this node has caught up with it.
    pub fn is_present(&self, run: Run) -> bool {
        let Some(peer) = self.peers.get(&run.node) else { return run == self.me };
        self.is_reachable(run.node) && peer.run == Some(run.bits)
    }

    /// Returns whether a run's node was removed, or has answered as another process.
    pub fn has_ended(&self, run: Run) -> bool {
        let peers_run = self.peers.get(&run.node).and_then(|peer| peer.run);
        let current = if run.node == self.me.node { Some(self.me.bits) } else { peers_run };
        self.removed.contains(&run.node) || current.is_some_and(|bits| bits != run.bits)
    }

    /// Notes that a peer is heard, and so may be sent anything.
    pub fn meet(&mut self, node: NodeId) {
        self.side_epoch = self.side_epoch.wrapping_add(self.is_away(node).into());
    }

    pub fn side(&self) -> SideId {
        let mut hash = Fingerprint::default();
        let nodes = self.live_peers().into_iter().chain([self.me.node]).collect::<BTreeSet<_>>();
        nodes.iter().for_each(|node| hash.add(&node.to_le_bytes()));
        SideId { nodes: hash.finish() as u64, epoch: self.side_epoch }
    }

    /// Returns the sides of all live nodes, if they have all reported the same nodes.
    pub fn reported_sides(&self) -> Option<Vec<SideId>> {
        let own = self.side();
        let of = |node| Some(self.peers[&node].report.as_ref()?.side).filter(|side| side.nodes == own.nodes);
        self.live_peers().into_iter().map(of).chain([Some(own)]).collect()
    }

    /// Asks all live peers what they have applied.
    pub fn ask_applied(&self, effects: &mut Effects) {
        effects.extend(self.live_peers().into_iter().map(|peer| self.post(peer, Message::AskApplied)));
    }

    /// Counts how many nodes, this one included, have all of these operations; and how many may
    /// soon.
    pub fn holders(&self, operations: &VersionVector) -> (usize, usize) {
        let holds = |peer: &Peer| peer.applied.covers_all(operations);
        let holding = self.peers.values().filter(|peer| holds(peer)).count();
        let hoped = self.peers.values().filter(|peer| holds(peer) || peer.contact != Contact::Down).count();
        (1 + holding, 1 + hoped)
    }

    /// Notes what a peer has applied.
    pub fn set_applied(&mut self, node: NodeId, version: &VersionVector, effects: &mut Effects) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.applied.merge(version);
            // Runs that nobody but this peer has named must not pile up.
            if peer.applied.len() > APPLIED_RUNS_MAX {
                peer.applied = version.clone();
            }
            effects.push(Effect::Confirmed);
        }
    }

    /// Remembers a node whose operations are known, even if it is no member as far as this node
    /// knows.
    pub fn add_home(&mut self, node: NodeId, now: Now) {
        if node != self.me.node && !self.peers.contains_key(&node) && self.peers.len() < PEERS_MAX {
            self.peers.insert(node, Peer::new(false, now));
        }
    }

    /// Marks all peers as unreachable, because this process was paused for longer than their
    /// timeout. They may have declared it dead and continued without it.
    pub fn distrust_all(&mut self, now: Now) {
        for peer in self.peers.values_mut().filter(|peer| peer.contact == Contact::Reachable) {
            peer.contact = Contact::Returning;
            peer.down_since_ms = now.ms;
            peer.returned_ms = now.ms;
        }
    }
}

/// Ways to a peer.
impl PeerContacts {
    /// Returns a message on its way: straight to the peer, or by way of a node that both reach.
    pub fn post(&self, to: NodeId, message: Message) -> Effect {
        match self.peers.get(&to).and_then(|peer| peer.via) {
            None => Effect::Send { to, relay: None, message },
            Some(via) => self.post_by(via, to, message),
        }
    }

    fn post_by(&self, via: NodeId, to: NodeId, message: Message) -> Effect {
        Effect::Send { to: via, relay: Some(Relay { from: self.me.node, to }), message }
    }

    /// Posts a message. If the peer may not hear this node, some others get it to relay as well,
    /// and the answer shows which way is open.
    pub fn post_by_any_way(&mut self, to: NodeId, message: Message, effects: &mut Effects) {
        let may_be_deaf = |peer: &Peer| peer.unanswered > 0 || (!peer.is_linked && peer.via.is_none());
        if self.peers.get(&to).is_some_and(may_be_deaf) {
            let is_helper = |(node, peer): &(&NodeId, &Peer)| {
                **node != to && peer.contact == Contact::Reachable && peer.via.is_none()
            };
            let mut helpers = self.peers.iter().filter(is_helper).map(|(node, _)| *node).collect::<Vec<_>>();
            while helpers.len() > HELPERS_MAX {
                helpers.swap_remove(self.rng.random_range(0..helpers.len()));
            }
            effects.extend(helpers.into_iter().map(|via| self.post_by(via, to, message.clone())));
        }
        effects.push(self.post(to, message));
    }

    /// Notes the way that a peer's message took: answers go back the same way.
    pub fn set_way(&mut self, node: NodeId, via: Option<NodeId>) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.via = via;
        }
    }

    /// Returns how long the peer's next answer may take.
    pub fn answer_timeout_ms(&self, node: NodeId) -> u64 {
        let unanswered = self.peers.get(&node).map_or(0, |peer| peer.unanswered);
        (ANSWER_TIMEOUT_MS << unanswered.min(3)).min(ANSWER_TIMEOUT_MS_MAX)
    }

    pub fn has_answered(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.unanswered = 0;
        }
    }

    /// Notes that an answer did not come in time: the peer may only be heard by way of others.
    pub fn has_not_answered(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.unanswered += 1;
            peer.via = None;
        }
    }
}

/// Heartbeats. Every process counts its own, and passes on what it has heard of others: a count
/// that rises is a sign of life, even if it comes by way of a third node.
impl PeerContacts {
    /// Returns the heartbeats of all processes that have lease timers, this one's own first.
    pub fn heartbeats(&self, now: Now) -> Vec<Heartbeat> {
        let own = Heartbeat { run: self.me, count: now.ms, age_ms: 0 };
        let others = self.heard.iter().map(|(run, Heard { count, at_ms })| {
            let age_ms = now.ms.saturating_sub_signed(*at_ms);
            Heartbeat { run: *run, count: *count, age_ms }
        });
        std::iter::once(own).chain(others).collect()
    }

    /// Takes heartbeats in that a peer has sent or passed on.
    pub fn on_heartbeats(&mut self, heartbeats: &[Heartbeat], now: Now) {
        for Heartbeat { run, count, age_ms } in heartbeats.iter().filter(|heartbeat| heartbeat.run != self.me) {
            if self.heard.len() >= HEARD_MAX && !self.heard.contains_key(run) {
                continue;
            }
            let at_ms = (now.ms as i64).saturating_sub_unsigned(*age_ms);
            let heard = self.heard.entry(*run).or_insert(Heard { count: *count, at_ms });
            // A count that does not rise says nothing, or the dead would live on by hearsay.
            if *count > heard.count {
                *heard = Heard { count: *count, at_ms: heard.at_ms.max(at_ms) };
            }
        }
    }

    /// Notes that a process has spoken for itself.
    pub fn has_spoken(&mut self, run: Run, now: Now) {
        self.heard.entry(run).or_insert(Heard { count: 0, at_ms: 0 }).at_ms = now.ms as i64;
    }

    /// Sends this process's heartbeat with those of others, if it is time and there are lease
    /// timers.
    pub fn send_heartbeats(&mut self, timers: &TimerTable, now: Now, effects: &mut Effects) {
        if now.ms < self.next_heartbeat_ms {
            return;
        }
        self.next_heartbeat_ms = now.ms + HEARTBEAT_PERIOD_MS;
        self.heard.retain(|run, _| timers.has_run(*run));
        if timers.leases().is_empty() {
            return;
        }
        let mut heartbeats = self.heartbeats(now);
        if heartbeats.len() > HEARTBEATS_MAX {
            let from = self.rng.random_range(1..heartbeats.len());
            heartbeats[1..].rotate_left(from - 1);
            heartbeats.truncate(HEARTBEATS_MAX);
        }
        let mut peers = self.live_peers();
        while peers.len() > HEARTBEAT_PEERS_MAX {
            peers.swap_remove(self.rng.random_range(0..peers.len()));
        }
        let message = |peer| self.post(peer, Message::Heartbeats { heartbeats: heartbeats.clone() });
        effects.extend(peers.into_iter().map(message));
    }

    /// Returns how much of its ttl a lease has used up if its process is not heard any more:
    /// negative at first. None: the process was never heard.
    pub fn silence_ms(&self, run: Run, now: Now) -> Option<i64> {
        self.heard.get(&run).map(|heard| (now.ms as i64 - SILENCE_MS).saturating_sub(heard.at_ms))
    }
}
