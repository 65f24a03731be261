//! This node's view of its peers (protocol A1, A5).
//!
//! Nodes do not agree on who is up. Each one pings the others, and moves every peer through this
//! cycle by itself:
//!
//! ```text
//!         responds               its operations have been fetched
//!   Down ──────────▶ CatchingUp ──────────────────────────────────▶ Alive
//!    ▲                   │                                            │
//!    └───────────────────┴────────────── silent for 1.5 s ────────────┘
//! ```
//!
//! A peer that restarts is a new process, or *incarnation*, and is catching up again. A peer that
//! is not down is *reachable*, or *in reach*. From these states, [`PeerContacts`] derives:
//!
//! - whether this node has a majority, and how stale its responses may be
//! - its *side* of a partition, which is the set of reachable nodes, for garbage collection
//! - how many nodes have applied a write
//! - the *arbiter* of a name, which is the node to ask before granting the name
//!
//! `contacts/pings.rs` gathers the evidence, and `contacts/routing.rs` picks the route to a peer.
//! `contacts/peer_clock.rs` checks this node's clock against those of its peers.

mod peer_clock;
mod pings;
mod routing;

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Name, NodeId, PeerState, Provenance};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::peer_clock::PeerClock;
use crate::certainty::Certainty;
use crate::clock::Now;
use crate::crdt::version_vector::{Fingerprint, Incarnation, VersionVector};
use crate::effects::{Effect, Effects};
use crate::heartbeats::{DOWN_AFTER_MS, HeartbeatTable};
use crate::message::{Message, SideId};
use crate::progress::PushProgress;
use crate::window::SendWindow;

/// Maximum number of incarnations accumulated in one peer's version vector.
const APPLIED_INCARNATIONS_MAX: usize = 100_000;
/// A peer that responds to pings is *stuck* if it has confirmed none of this node's pushes for a
/// round trip plus this time. That leaves a client with a TTL of 10 s time to move its lease.
const STUCK_AFTER_MS: u64 = 3_000;

/// The liveness of a process, as one node sees it (protocol A1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Liveness {
    /// The process has not responded for a while, or another incarnation has replaced it.
    #[default]
    Down,
    /// The process responds, but this node is still fetching the operations that it missed.
    CatchingUp,
    /// The process responds, and this node has caught up with it.
    Alive,
}

/// This node's record of a peer.
///
/// Invariants:
/// - A peer that is not down has an incarnation.
/// - A peer that returns or restarts is catching up before it is alive. Otherwise this node could
///   resolve a conflict in favour of a grant that the peer has removed (protocol A5).
/// - `applied` is cleared when another incarnation responds. State is kept only in memory, so a
///   restarted peer no longer counts as a copy of any write.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// False once the peer was removed from the cluster.
    pub is_member: bool,
    /// The peer's incarnation that responded most recently. `None` if none has responded yet.
    pub incarnation: Option<Incarnation>,
    pub liveness: Liveness,
    /// The send time of the last ping that the peer responded to directly.
    pub responded_ms: Option<u64>,
    /// The round-trip time of that ping. Requests to an arbiter use it instead of the slowly rising
    /// estimate in `window`, because their deadline must allow for a link that has just become
    /// slow.
    round_trip_ms: u64,
    /// True if the peer's last pong said that it is sure to have all live entries (protocol A15).
    says_sure: bool,
    /// The time at which the peer last stopped being alive or, if it never was, at which this
    /// process learnt of it.
    pub down_since_ms: u64,
    /// The time at which the peer last came back, restarted or went down.
    pub liveness_changed_ms: u64,
    /// The time at which the peer's port last began to refuse connections.
    refused_ms: Option<u64>,
    /// The operations that the peer is known to have applied, accumulated from its messages.
    pub applied: VersionVector,
    /// The peer's latest report. All reports are discarded when any peer comes or goes.
    pub report: Option<PeerReport>,
    /// The number of this process's last operation that was pushed to the peer or skipped.
    pub pushed: u64,
    /// The time by which the peer must confirm the pushes in flight, if there are any.
    pub push_due_ms: Option<u64>,
    /// The number of pushed batches that the peer has yet to confirm.
    pub unconfirmed: usize,
    /// True if the peer keeps up with this node's pushes.
    pub progress: PushProgress,
    /// The limit on how much this node sends to the peer without a confirmation.
    pub window: SendWindow,
    /// True if startup no longer waits for the peer, because this process has fetched the peer's
    /// state or knows that it cannot.
    pub was_asked: bool,
    /// True if the peer has sent a message that no correct node would send.
    pub has_sent_invalid: bool,
    clock: PeerClock,
    /// The number of consecutive pulls and pushes that timed out.
    timeouts: u32,
    /// The node that relays messages to the peer. `None` if they are sent directly.
    via: Option<NodeId>,
    /// The time until which requests may be relayed although the peer responds to pings directly.
    detour_until_ms: u64,
}

/// A peer's response to [`PeerContacts::ask_applied`].
#[derive(Clone, Debug)]
pub struct PeerReport {
    /// The operations that the peer had applied.
    pub version: VersionVector,
    /// The peer's own side of a partition.
    pub side: SideId,
    /// The time at which the report arrived.
    pub at_ms: u64,
}

/// A number of voters, and how many of them meet some condition.
struct VoterCount {
    matching: usize,
    total: usize,
}

/// A node's knowledge of its peers: which of them are alive, and what they have applied.
///
/// Invariants:
/// - A member goes down or comes back only by its heartbeats, and not when a connection closes or
///   opens. Peers and their leases are therefore judged by the same evidence (protocol A1).
/// - `side_epoch` changes before any operation can reach a peer that was down. Garbage collection
///   relies on that to know which leases cannot have crossed a partition (protocol A3).
pub struct PeerContacts {
    /// This process.
    me: Incarnation,
    pub(crate) peers: BTreeMap<NodeId, Peer>,
    /// Nodes that were permanently removed from the cluster.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Members without a vote. They are not part of any majority, so that a quorum of `cp` is
    /// always a majority of `ap`.
    pub(crate) learners: BTreeSet<NodeId>,
    /// The learners that have not finished joining. Their absence does not count as staleness.
    pub(crate) joining: BTreeSet<NodeId>,
    pub(crate) heartbeats: HeartbeatTable,
    pub(crate) certainty: Certainty,
    next_ping_ms: u64,
    /// A counter that increases at each contact with a peer that was down. It starts at a random
    /// value, so that a restart changes it too.
    side_epoch: u64,
    /// The source for the random choice of peers and relays.
    rng: StdRng,
}

impl Peer {
    pub fn new(now: Now) -> Self {
        Self { is_member: true, down_since_ms: now.ms, ..Self::default() }
    }

    fn responds_directly(&self, now: Now) -> bool {
        self.responded_ms.is_some_and(|responded_ms| now.ms < responded_ms + DOWN_AFTER_MS)
    }

    fn is_alive(&self) -> bool {
        self.liveness == Liveness::Alive
    }

    /// Returns whether this node's operations have stopped reaching the peer, as they do on a link
    /// that loses large packets. Such a peer keeps going down and coming back, as its connections
    /// are replaced, so only a confirmation clears it.
    fn is_stuck(&self, now: Now) -> bool {
        self.progress.has_waited(self.window.round_trip_ms() + STUCK_AFTER_MS, now)
    }

    /// Returns the peer's incarnation, unless the peer is down.
    fn reachable_incarnation(&self) -> Option<Incarnation> {
        if self.liveness == Liveness::Down {
            return None;
        }

        debug_assert!(self.incarnation.is_some(), "{:?} without an incarnation", self.liveness);
        self.incarnation
    }

    /// Records that this incarnation has begun to respond or, for `None`, that the peer is down.
    fn set_responding(&mut self, responding: Option<Incarnation>, now: Now) {
        // A new process begins without state.
        if responding.is_some() && responding != self.incarnation {
            self.incarnation = responding;
            self.applied = VersionVector::default();
            self.clock = PeerClock::default();
        }

        // A peer counts as alive only after this node has fetched its operations (protocol A5).
        self.liveness = if responding.is_some() { Liveness::CatchingUp } else { Liveness::Down };
        self.liveness_changed_ms = now.ms;
        self.push_due_ms = None;
        self.timeouts = 0;
    }

    /// Records the peer's own response to a ping that was sent at `sent_ms`.
    fn note_pong(&mut self, sent_ms: u64, is_sure: bool, now: Now) {
        // Two nodes have two connections. A peer whose pong is late is pinged over both, so its
        // pongs can arrive out of order.
        let round_trip_ms = now.ms - sent_ms;
        if self.responded_ms < Some(sent_ms) {
            self.responded_ms = Some(sent_ms);
            self.round_trip_ms = round_trip_ms;
        }

        // Pongs are never relayed, so the direct link works.
        self.via = None;
        self.says_sure = is_sure;
        self.window.on_pong(round_trip_ms);
    }
}

/// The state of a node's contacts at one moment, as far as its responses report it.
#[derive(Clone, Copy)]
pub(crate) struct ContactSummary {
    /// The number of other voters that are alive, and of all other voters.
    peers: (usize, usize),
    /// The time since which the longest absent peer has been down.
    absent_since_ms: Option<u64>,
    certainty: Certainty,
}

impl ContactSummary {
    /// Returns how current and complete the node's responses are.
    pub fn provenance(&self, now: Now) -> Provenance {
        let since_ms = self.absent_since_ms.unwrap_or(now.ms);
        Provenance {
            peers: Some(self.peers),
            is_sure: Some(self.certainty.is_sure(now)),
            staleness_ms: Some(now.ms.saturating_sub(since_ms)),
            acks: None,
            is_reserved: None,
            incarnation: None,
        }
    }
}

impl PeerContacts {
    pub(crate) fn new(
        me: Incarnation,
        members: &[NodeId],
        removed: BTreeSet<NodeId>,
        seed: u64,
        now: Now,
    ) -> Self {
        Self {
            me,
            peers: members.iter().map(|node| (*node, Peer::new(now))).collect(),
            removed,
            learners: BTreeSet::new(),
            joining: BTreeSet::new(),
            heartbeats: HeartbeatTable::default(),
            certainty: Certainty::new(now),
            next_ping_ms: 0,
            side_epoch: me.bits.rotate_left(32),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns the liveness of a node's current incarnation.
    pub(crate) fn liveness(&self, node: NodeId) -> Liveness {
        match self.peers.get(&node) {
            Some(peer) => peer.liveness,
            None if node == self.me.node => Liveness::Alive,
            None => Liveness::Down,
        }
    }

    /// Returns the liveness of one specific incarnation.
    pub(crate) fn liveness_of(&self, incarnation: Incarnation) -> Liveness {
        if self.last_incarnation(incarnation.node) == Some(incarnation) {
            self.liveness(incarnation.node)
        } else {
            Liveness::Down
        }
    }

    fn last_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        if node == self.me.node { Some(self.me) } else { self.peers.get(&node)?.incarnation }
    }

    /// Returns whether an incarnation is permanently gone, because its node was removed or has
    /// restarted.
    pub(crate) fn has_ended(&self, incarnation: Incarnation) -> bool {
        self.removed.contains(&incarnation.node)
            || self.last_incarnation(incarnation.node).is_some_and(|last| last != incarnation)
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.is_member).map(|(node, peer)| (*node, peer))
    }

    /// Returns the number of members, including this node.
    pub fn cluster_size(&self) -> usize {
        self.members().count() + 1
    }

    /// Returns the send time of the last ping that a peer responded to directly.
    pub fn responded_ms(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node)?.responded_ms
    }

    /// Returns how many of the other members are in this state.
    pub(crate) fn count(&self, liveness: Liveness) -> usize {
        self.members().filter(|(_, peer)| peer.liveness == liveness).count()
    }

    /// Returns the other members that have finished joining.
    pub(crate) fn joined_peers(&self) -> impl Iterator<Item = &Peer> {
        self.members().filter(|(node, _)| !self.joining.contains(node)).map(|(_, peer)| peer)
    }

    fn count_other_voters(&self, condition: impl Fn(&Peer) -> bool) -> VoterCount {
        let voters = || self.members().filter(|(node, _)| !self.learners.contains(node));
        VoterCount {
            matching: voters().filter(|(_, voter)| condition(voter)).count(),
            total: voters().count(),
        }
    }

    /// Returns whether more than half of the voters are alive, including this node if it is one.
    pub(crate) fn has_majority(&self) -> bool {
        self.is_majority(Peer::is_alive)
    }

    /// Returns whether this node and the peers that meet a condition are a majority of the voters.
    fn is_majority(&self, condition: impl Fn(&Peer) -> bool) -> bool {
        let others = self.count_other_voters(condition);
        let own_votes = if self.learners.contains(&self.me.node) { 0 } else { 1 };
        2 * (others.matching + own_votes) > others.total + own_votes
    }

    /// Returns what the provenance of a response depends on.
    pub(crate) fn summary(&self) -> ContactSummary {
        // This node may lack any write that a peer has accepted since contact with it was lost.
        let absent = self.joined_peers().filter(|peer| peer.liveness != Liveness::Alive);
        let voters = self.count_other_voters(Peer::is_alive);
        ContactSummary {
            peers: (voters.matching, voters.total),
            absent_since_ms: absent.map(|peer| peer.down_since_ms).min(),
            certainty: self.certainty,
        }
    }

    /// Returns the state of each other member. A member that has never responded is unknown.
    pub(crate) fn states(&self) -> BTreeMap<NodeId, PeerState> {
        let state = |peer: &Peer| match peer.liveness {
            Liveness::Alive => PeerState::Alive,
            Liveness::CatchingUp => PeerState::CatchingUp,
            Liveness::Down if peer.incarnation.is_some() => PeerState::Down,
            Liveness::Down => PeerState::Unknown,
        };
        self.members().map(|(node, peer)| (node, state(peer))).collect()
    }

    pub(crate) fn are_all_alive(&self) -> bool {
        self.members().all(|(_, peer)| peer.liveness == Liveness::Alive)
    }

    /// Returns whether this node is still fetching operations from a peer that has come back. Those
    /// operations may remove any entry that this node has.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.count(Liveness::CatchingUp) > 0
    }

    /// Returns the peers that are not down.
    pub fn peers_in_reach(&self) -> Vec<NodeId> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.liveness != Liveness::Down)
            .map(|(node, _)| *node)
            .collect()
    }

    pub(crate) fn random_peer_in_reach(&mut self) -> Option<NodeId> {
        let peers = self.peers_in_reach();
        if peers.is_empty() {
            return None;
        }
        Some(peers[self.rng.random_range(0..peers.len())])
    }

    /// Returns whether this node has the lowest id of all reachable nodes. That node performs the
    /// tasks that only one node needs to do.
    pub(crate) fn is_lowest_in_reach(&self) -> bool {
        self.peers_in_reach().first().is_none_or(|lowest| self.me.node < *lowest)
    }
}

/// Changes of liveness (protocol A1), and whether this node is sure (protocol A15).
impl PeerContacts {
    /// Brings the liveness of each peer up to date with the heartbeats. Returns the peers that have
    /// gone down, come back or restarted, beginning with those that need no relay.
    pub(crate) fn update_liveness(&mut self, now: Now) -> Vec<NodeId> {
        let mut changed = Vec::new();
        for (node, peer) in &mut self.peers {
            // A node that is no longer a member is down, even if it still responds.
            let responding =
                if peer.is_member { self.heartbeats.responding(*node, now) } else { None };
            if responding == peer.reachable_incarnation() {
                continue;
            }

            match peer.liveness {
                Liveness::Alive => peer.down_since_ms = now.ms,
                // The catch-up was interrupted. It may have delivered the start of a lease timer
                // but not its end, so that an expired lease would look live (protocol A2).
                Liveness::CatchingUp => self.heartbeats.await_all(),
                Liveness::Down => {}
            }
            peer.set_responding(responding, now);
            changed.push(*node);

            // A returning peer will learn of the leases created in its absence (protocol A3).
            if responding.is_some() {
                self.side_epoch = self.side_epoch.wrapping_add(1);
            }
        }

        // The reports were made for a set of reachable processes that no longer exists.
        if !changed.is_empty() {
            self.peers.values_mut().for_each(|peer| peer.report = None);
        }

        // The first pull fetches nearly everything, and is much slower through a relay.
        changed.sort_by_key(|node| !self.peers[node].responds_directly(now));
        changed
    }

    /// Brings this node's certainty up to date with its peers.
    pub(crate) fn update_certainty(&mut self, is_serving: bool, now: Now) {
        // Heartbeats are not enough. If the lease timers that start here reach no majority, those
        // leases expire everywhere else, so their holders have to move to another node.
        let has_majority = self.is_majority(|peer| peer.is_alive() && !peer.is_stuck(now));
        self.certainty.update(has_majority, is_serving, now);
    }

    /// Returns whether a peer reports that it is sure, or `None` if it does not respond to this
    /// node directly.
    pub fn is_peer_sure(&self, node: NodeId, now: Now) -> Option<bool> {
        let peer = self.peers.get(&node)?;
        if peer.responds_directly(now) { Some(peer.says_sure) } else { None }
    }
}

/// Sides of a partition (protocol A3).
impl PeerContacts {
    /// Records a message from a peer. If the peer was down, this starts a new side epoch, because
    /// our response may carry operations across the partition (protocol A3).
    pub(crate) fn note_contact(&mut self, node: NodeId) {
        if self.liveness(node) == Liveness::Down {
            self.side_epoch = self.side_epoch.wrapping_add(1);
        }
    }

    /// Returns the id of this node's side of a partition. While the id stays the same, this node
    /// has reached the same peers and has sent no operation to any other.
    pub(crate) fn side(&self) -> SideId {
        let mut nodes = BTreeSet::from_iter(self.peers_in_reach());
        nodes.insert(self.me.node);

        let mut hash = Fingerprint::default();
        for node in nodes {
            hash.add(&node.to_le_bytes());
        }
        SideId { nodes: hash.finish() as u64, epoch: self.side_epoch }
    }

    /// Returns the sides that the reachable peers have reported, followed by this node's own.
    /// Returns `None` if a report is missing, or the nodes disagree on which nodes are reachable.
    pub(crate) fn reported_sides(&self) -> Option<Vec<SideId>> {
        let own = self.side();

        let mut sides = Vec::new();
        for node in self.peers_in_reach() {
            let report = self.peers[&node].report.as_ref()?;
            if report.side.nodes != own.nodes {
                return None;
            }
            sides.push(report.side);
        }

        sides.push(own);
        Some(sides)
    }
}

/// The operations that the peers have applied (protocol A8).
impl PeerContacts {
    /// Asks all reachable peers which operations they have applied. `read` is the id of the quorum
    /// read that waits for the responses, or `None` if they are only to be recorded.
    pub fn ask_applied(&self, read: Option<u64>, effects: &mut Effects) {
        for peer in self.peers_in_reach() {
            effects.push(self.post(peer, Message::AskApplied { read }));
        }
    }

    /// Counts the copies of these operations, and returns `(holding, expected)`:
    ///
    /// - `holding` is the number of nodes that have them all, including this node.
    /// - `expected` adds the reachable peers that lack some, and so may have them soon.
    pub fn holders(&self, operations: &VersionVector) -> (usize, usize) {
        let mut holding = 1;
        let mut expected = 1;
        for peer in self.peers.values() {
            if peer.applied.covers_all(operations) {
                holding += 1;
                expected += 1;
            } else if peer.liveness != Liveness::Down {
                expected += 1;
            }
        }
        (holding, expected)
    }

    /// Returns whether some peer is worth waiting for: it has yet to confirm this process's
    /// operation with this number, but is alive and keeps up with the pushes.
    pub fn is_in_transit(&self, number: u64, now: Now) -> bool {
        self.peers.values().any(|peer| {
            peer.applied.get(self.me) < number
                && peer.liveness == Liveness::Alive
                && peer.progress.is_steady(peer.window.round_trip_ms(), now)
        })
    }

    /// Adds `version` to what a peer is known to have applied, and wakes the requests that wait for
    /// confirmations.
    pub(crate) fn set_applied(
        &mut self,
        node: NodeId,
        version: &VersionVector,
        effects: &mut Effects,
    ) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.applied.merge(version);

        // A faulty peer could make the vector grow forever by inventing incarnations.
        if peer.applied.len() > APPLIED_INCARNATIONS_MAX {
            peer.applied = version.clone();
        }

        effects.push(Effect::Confirmed);
    }
}

/// Arbiters (protocol A16). A name's arbiter reserves the name for one node at a time, so that two
/// nodes do not grant it simultaneously.
impl PeerContacts {
    /// Returns a name's arbiter among the reachable nodes, or `None` if it is this node.
    ///
    /// This is rendezvous hashing (Thaler and Ravishankar 1998), so a node that comes or goes
    /// affects only its own names. All releases must compute the same hash.
    pub(crate) fn arbiter(&self, name: &Name) -> Option<NodeId> {
        let mut candidates = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.liveness != Liveness::Down)
            .filter(|(node, peer)| !self.has_stopped(**node, peer))
            .map(|(node, _)| *node)
            .peekable();

        // A node that is alone is the arbiter of all names, and need not hash them.
        let is_alone = candidates.peek().is_none();
        if is_alone {
            return None;
        }

        let mut name_hash = Fingerprint::default();
        name_hash.add(name.as_str().as_bytes());
        let arbiter = candidates.chain([self.me.node]).max_by_key(|node| {
            let mut hash = name_hash;
            hash.add(&node.to_le_bytes());
            hash.finish()
        })?;

        if arbiter == self.me.node { None } else { Some(arbiter) }
    }

    /// Records that a peer's port has begun to refuse connections.
    pub(crate) fn note_refusal(&mut self, node: NodeId, now: Now) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.refused_ms = Some(now.ms);
        }
    }

    /// Returns whether a peer's process is gone, which a refused connection shows long before the
    /// heartbeats time out.
    ///
    /// A later heartbeat disproves the refusal. A firewall may reject only this node, which must
    /// then choose the same arbiter as the nodes that still reach the peer.
    fn has_stopped(&self, node: NodeId, peer: &Peer) -> bool {
        peer.refused_ms.is_some_and(|refused_ms| !self.has_heard_since(node, refused_ms))
    }

    /// Returns whether no peer has come or gone lately, or is catching up. Nodes notice such a
    /// change at different times, and may choose different arbiters for a name until all have.
    pub(crate) fn is_stable(&self, now: Now) -> bool {
        self.peers.values().all(|peer| {
            let changed_ms = peer.liveness_changed_ms.max(peer.refused_ms.unwrap_or(0));
            peer.liveness != Liveness::CatchingUp && now.ms >= changed_ms + DOWN_AFTER_MS
        })
    }

    /// Returns the longest round-trip time to a reachable peer.
    pub(crate) fn round_trip_ms(&self) -> u64 {
        let peers = self.peers.values().filter(|peer| peer.liveness != Liveness::Down);
        peers.map(|peer| peer.round_trip_ms).max().unwrap_or(0)
    }

    /// Returns whether a heartbeat proves that a peer was running at this time or later.
    pub(crate) fn has_heard_since(&self, node: NodeId, since_ms: u64) -> bool {
        self.last_incarnation(node)
            .is_some_and(|incarnation| self.heartbeats.was_heard_since(incarnation, since_ms))
    }
}
