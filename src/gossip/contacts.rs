//! This node's view of each peer (protocol A1, A5): whether it is alive, its version vector,
//! and the route to it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Name, NodeId, PeerState, Provenance};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::certainty::Certainty;
use crate::clock::Now;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::version_vector::{Fingerprint, Incarnation, VersionVector};
use crate::effects::{Effect, Effects};
use crate::heartbeats::{DOWN_AFTER_MS, HeartbeatTable, PING_PERIOD_MS};
use crate::message::{Heartbeat, Message, Ping, Relay, SideId};
use crate::progress::PushProgress;
use crate::window::SendWindow;

/// The initial response timeout, unless two round trips take longer. It doubles after each timeout,
/// to allow for slow networks.
const RESPONSE_TIMEOUT_MS: u64 = 500;
const RESPONSE_TIMEOUT_MS_MAX: u64 = 4_000;
/// Maximum number of incarnations accumulated in one peer's version vector.
const APPLIED_INCARNATIONS_MAX: usize = 100_000;
/// Maximum number of nodes that are asked in parallel to relay a message.
const RELAYS_MAX: usize = 3;

/// The liveness of a process, as one node sees it (protocol A1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Liveness {
    /// The process has not responded for a while, or another incarnation has replaced it.
    #[default]
    Down,
    /// The process responds, but this node has not applied all of its state yet.
    CatchingUp,
    Alive,
}

/// This node's record of a peer.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// False once the peer was removed from the cluster.
    pub is_member: bool,
    /// The peer's incarnation that responded most recently, and its liveness.
    pub incarnation: Option<Incarnation>,
    pub liveness: Liveness,
    /// The send time of the last ping that the peer responded to directly.
    pub responded_ms: Option<u64>,
    /// The round-trip time of that ping. Reservations do not use the window's slowly rising
    /// estimate, because they must allow for a link that has just become slow.
    round_trip_ms: u64,
    /// True if the peer was sure in its last pong.
    says_sure: bool,
    /// When contact was lost or, if there has never been any, when this process learnt of the peer.
    pub down_since_ms: u64,
    /// When contact was last restored or lost.
    pub returned_ms: u64,
    /// When the peer's port last began to refuse connections.
    refused_ms: Option<u64>,
    /// The version vector that the peer has reported.
    pub applied: VersionVector,
    pub report: Option<PeerReport>,
    /// The number of this process's last operation that was pushed to the peer or skipped.
    pub pushed: u64,
    /// The deadline for the confirmation of the pushes in flight, and their number.
    pub push_due_ms: Option<u64>,
    pub unconfirmed: usize,
    pub progress: PushProgress,
    pub window: SendWindow,
    /// True if this process has fetched the peer's state, or knows that it cannot.
    pub was_asked: bool,
    /// True if the peer has sent a message that no correct node would send.
    pub has_sent_invalid: bool,
    /// The number of consecutive pulls and pushes that timed out.
    timeouts: u32,
    /// The node that relays messages to the peer.
    via: Option<NodeId>,
}

/// A peer's latest report of the operations that it has applied.
#[derive(Clone, Debug)]
pub struct PeerReport {
    pub version: VersionVector,
    pub side: SideId,
    pub at_ms: u64,
}

/// A node's knowledge of its peers: which of them are alive, and what they have applied.
pub struct PeerContacts {
    /// This process.
    me: Incarnation,
    pub(crate) peers: BTreeMap<NodeId, Peer>,
    /// Nodes that were permanently removed from the cluster.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Members without a vote. They are not part of any majority, so that a quorum of `cp` is
    /// always a majority of `ap`.
    pub(crate) learners: BTreeSet<NodeId>,
    /// The learners that have not finished joining. Their absence makes no response stale.
    pub(crate) joining: BTreeSet<NodeId>,
    pub(crate) heartbeats: HeartbeatTable,
    pub(crate) certainty: Certainty,
    next_ping_ms: u64,
    side_epoch: u64,
    rng: StdRng,
}

impl Peer {
    pub fn new(now: Now) -> Self {
        Self { is_member: true, down_since_ms: now.ms, ..Self::default() }
    }

    fn responds_directly(&self, now: Now) -> bool {
        self.responded_ms.is_some_and(|responded_ms| now.ms < responded_ms + DOWN_AFTER_MS)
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

    /// Returns how many of the other voters are alive, and their number.
    pub(crate) fn alive_share(&self) -> (usize, usize) {
        let count = |(alive, all), peer: &Peer| {
            (alive + usize::from(peer.liveness == Liveness::Alive), all + 1)
        };
        let voters = self.members().filter(|(node, _)| !self.learners.contains(node));
        voters.map(|(_, peer)| peer).fold((0, 0), count)
    }

    /// Returns whether more than half of the voters are alive.
    pub(crate) fn has_majority(&self) -> bool {
        let (alive, all) = self.alive_share();
        let own = usize::from(!self.learners.contains(&self.me.node));
        2 * (alive + own) > all + own
    }

    /// Returns how current and complete this node's responses are.
    pub(crate) fn provenance(&self, now: Now) -> Provenance {
        let absent = self.joined_peers().filter(|peer| peer.liveness != Liveness::Alive);
        let absent_since = absent.map(|peer| peer.down_since_ms).min();
        Provenance {
            peers: Some(self.alive_share()),
            is_sure: Some(self.certainty.is_sure(now)),
            staleness_ms: Some(absent_since.map_or(0, |since_ms| now.ms.saturating_sub(since_ms))),
            acks: None,
            is_reserved: None,
        }
    }

    /// Returns the state of each other member.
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

    /// Returns whether this node is still fetching operations, which may remove visible or hidden
    /// entries.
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
        (!peers.is_empty()).then(|| peers[self.rng.random_range(0..peers.len())])
    }

    /// Returns whether this node has the lowest id of all reachable nodes. That node performs the
    /// tasks that only one node needs to do.
    pub(crate) fn is_lowest_in_reach(&self) -> bool {
        self.peers_in_reach().first().is_none_or(|lowest| self.me.node < *lowest)
    }

    /// Brings the liveness of each peer up to date with the heartbeats. Returns the peers that have
    /// gone down, come back or restarted.
    pub(crate) fn update_liveness(&mut self, now: Now) -> Vec<NodeId> {
        let mut changed = Vec::new();
        for (node, peer) in &mut self.peers {
            let responding =
                if peer.is_member { self.heartbeats.responding(*node, now) } else { None };
            let known = if peer.liveness == Liveness::Down { None } else { peer.incarnation };
            if responding == known {
                continue;
            }
            match peer.liveness {
                Liveness::Alive => peer.down_since_ms = now.ms,
                // The catch-up was interrupted. It may have delivered the start of a timer that
                // ended long ago, but not yet its end.
                Liveness::CatchingUp => self.heartbeats.await_all(),
                Liveness::Down => {}
            }
            if responding.is_some()
                && std::mem::replace(&mut peer.incarnation, responding) != responding
            {
                // A new process begins without state.
                peer.applied = VersionVector::default();
            }
            peer.liveness =
                if responding.is_some() { Liveness::CatchingUp } else { Liveness::Down };
            peer.returned_ms = now.ms;
            peer.push_due_ms = None;
            peer.timeouts = 0;
            self.side_epoch = self.side_epoch.wrapping_add(responding.is_some().into());
            changed.push(*node);
        }
        if !changed.is_empty() {
            self.peers.values_mut().for_each(|peer| peer.report = None);
        }
        changed
    }

    /// Brings this node's certainty up to date with its peers.
    pub(crate) fn update_certainty(&mut self, is_serving: bool, now: Now) {
        self.certainty.update(self.has_majority(), is_serving, now);
    }

    /// Returns whether a peer reports that it is sure, or `None` if it does not respond to this
    /// node directly.
    pub fn is_peer_sure(&self, node: NodeId, now: Now) -> Option<bool> {
        self.peers.get(&node).filter(|peer| peer.responds_directly(now)).map(|peer| peer.says_sure)
    }

    /// Records a message from a peer. If the peer was down, this starts a new side epoch, because
    /// our response may carry operations across the partition (protocol A3).
    pub(crate) fn note_contact(&mut self, node: NodeId) {
        self.side_epoch =
            self.side_epoch.wrapping_add((self.liveness(node) == Liveness::Down).into());
    }

    pub(crate) fn side(&self) -> SideId {
        let mut hash = Fingerprint::default();
        let nodes =
            self.peers_in_reach().into_iter().chain([self.me.node]).collect::<BTreeSet<_>>();
        nodes.iter().for_each(|node| hash.add(&node.to_le_bytes()));
        SideId { nodes: hash.finish() as u64, epoch: self.side_epoch }
    }

    /// Returns the sides that the reachable nodes report, if all of them agree on the set of
    /// reachable nodes.
    pub(crate) fn reported_sides(&self) -> Option<Vec<SideId>> {
        let own = self.side();
        let of = |node| {
            Some(self.peers[&node].report.as_ref()?.side).filter(|side| side.nodes == own.nodes)
        };
        self.peers_in_reach().into_iter().map(of).chain([Some(own)]).collect()
    }

    /// Asks all reachable peers for their version vectors. `read` is the id of a quorum read.
    pub fn ask_applied(&self, read: Option<u64>, effects: &mut Effects) {
        effects.extend(
            self.peers_in_reach()
                .into_iter()
                .map(|peer| self.post(peer, Message::AskApplied { read })),
        );
    }

    /// Returns how many nodes, including this one, have all of these operations, and how many
    /// either have them or are reachable and so may have them soon.
    pub fn holders(&self, operations: &VersionVector) -> (usize, usize) {
        let holds = |peer: &Peer| peer.applied.covers_all(operations);
        let holding = self.peers.values().filter(|peer| holds(peer)).count();
        let expected = self
            .peers
            .values()
            .filter(|peer| holds(peer) || peer.liveness != Liveness::Down)
            .count();
        (1 + holding, 1 + expected)
    }

    /// Returns whether this process's operation with this number is still on its way to some peer
    /// that is making steady progress.
    pub fn is_in_transit(&self, number: u64, now: Now) -> bool {
        let lacks = |peer: &&Peer| peer.applied.get(self.me) < number;
        self.peers.values().filter(lacks).any(|peer| {
            peer.liveness == Liveness::Alive
                && peer.progress.is_steady(peer.window.round_trip_ms(), now)
        })
    }

    /// Notes what a peer has applied.
    pub(crate) fn set_applied(
        &mut self,
        node: NodeId,
        version: &VersionVector,
        effects: &mut Effects,
    ) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.applied.merge(version);
            // Incarnations that only this peer has ever mentioned must not accumulate.
            if peer.applied.len() > APPLIED_INCARNATIONS_MAX {
                peer.applied = version.clone();
            }
            effects.push(Effect::Confirmed);
        }
    }
}

/// Arbiters (protocol A16).
impl PeerContacts {
    /// Returns a name's arbiter among the reachable nodes, or `None` if it is this node.
    ///
    /// This is rendezvous hashing (Thaler and Ravishankar 1998), so a node that comes or goes
    /// affects only its own names. All releases must compute the same hash.
    pub(crate) fn arbiter(&self, name: &Name) -> Option<NodeId> {
        let is_candidate = |(node, peer): &(&NodeId, &Peer)| {
            peer.liveness != Liveness::Down && !self.has_stopped(**node, peer)
        };
        let mut peers = self.peers.iter().filter(is_candidate).peekable();
        peers.peek()?;
        let mut of_name = Fingerprint::default();
        of_name.add(name.as_str().as_bytes());
        let weight = |node: &NodeId| {
            let mut hash = of_name;
            hash.add(&node.to_le_bytes());
            hash.finish()
        };
        let arbiter = peers.map(|(node, _)| *node).chain([self.me.node]).max_by_key(weight);
        arbiter.filter(|arbiter| *arbiter != self.me.node)
    }

    /// Records that a peer's port has begun to refuse connections.
    pub(crate) fn note_refusal(&mut self, node: NodeId, now: Now) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.refused_ms = Some(now.ms);
        }
    }

    /// Returns whether a peer's process is gone, which a refused connection shows long before the
    /// heartbeats time out. A later heartbeat disproves that, because a firewall can refuse the
    /// connections of one node while the others keep asking the peer.
    fn has_stopped(&self, node: NodeId, peer: &Peer) -> bool {
        peer.refused_ms.is_some_and(|refused_ms| !self.has_heard_since(node, refused_ms))
    }

    /// Returns whether no peer has come or gone lately. Otherwise another node may not have noticed
    /// the change yet, and may be asking another arbiter.
    pub(crate) fn is_stable(&self, now: Now) -> bool {
        self.peers.values().all(|peer| {
            let changed_ms = peer.returned_ms.max(peer.refused_ms.unwrap_or(0));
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
        self.last_incarnation(node).is_some_and(|of| self.heartbeats.was_heard_since(of, since_ms))
    }
}

/// Routing.
impl PeerContacts {
    /// Returns the effect that sends a message, either directly or through a relay node.
    pub(crate) fn post(&self, to: NodeId, message: Message) -> Effect {
        match self.peers.get(&to).and_then(|peer| peer.via) {
            None => Effect::Send { to, relay: None, message },
            Some(via) => self.post_by(via, to, message),
        }
    }

    fn post_by(&self, via: NodeId, to: NodeId, message: Message) -> Effect {
        Effect::Send { to: via, relay: Some(Relay { from: self.me.node, to }), message }
    }

    /// Sends a message. If the last request to the peer timed out, also sends copies through some
    /// relay nodes. The response reveals which route works.
    pub(crate) fn post_by_any_route(
        &mut self,
        to: NodeId,
        message: Message,
        effects: &mut Effects,
    ) {
        if self.peers.get(&to).is_some_and(|peer| peer.timeouts > 0) {
            let can_relay = |(node, peer): &(&NodeId, &Peer)| {
                **node != to && peer.liveness == Liveness::Alive && peer.via.is_none()
            };
            let mut relays =
                self.peers.iter().filter(can_relay).map(|(node, _)| *node).collect::<Vec<_>>();
            while relays.len() > RELAYS_MAX {
                relays.swap_remove(self.rng.random_range(0..relays.len()));
            }
            effects.extend(relays.into_iter().map(|via| self.post_by(via, to, message.clone())));
        }
        effects.push(self.post(to, message));
    }

    /// Records the route of a peer's message, so that responses take the same route back.
    pub(crate) fn set_route(&mut self, node: NodeId, via: Option<NodeId>) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.via = via;
        }
    }

    /// Returns the timeout for the peer's next response.
    pub(crate) fn response_timeout_ms(&self, node: NodeId) -> u64 {
        let Some(peer) = self.peers.get(&node) else { return RESPONSE_TIMEOUT_MS };
        let initial_ms = RESPONSE_TIMEOUT_MS.max(2 * peer.window.round_trip_ms());
        (initial_ms << peer.timeouts.min(3)).min(RESPONSE_TIMEOUT_MS_MAX)
    }

    pub(crate) fn has_responded(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.timeouts = 0;
        }
    }

    /// Records that a response timed out. The peer may be reachable only through other nodes.
    pub(crate) fn has_not_responded(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.timeouts += 1;
            peer.window.on_timeout();
            peer.via = None;
        }
    }
}

/// Pings and pongs. They are never relayed, because their purpose is to find out which links work.
impl PeerContacts {
    /// Pings all members, if it is time.
    pub(crate) fn ping_all(&mut self, now: Now, effects: &mut Effects) {
        if now.ms >= self.next_ping_ms {
            self.next_ping_ms = now.ms - now.ms % PING_PERIOD_MS + PING_PERIOD_MS;
            effects.extend(self.members().map(|(node, _)| self.ping(node, now)));
        }
    }

    pub(crate) fn ping(&self, to: NodeId, now: Now) -> Effect {
        Effect::Send {
            to,
            relay: None,
            message: Message::Ping(Ping { incarnation: self.me.bits, sent_ms: now.ms }),
        }
    }

    /// Responds to a ping with heartbeats for this process, and for all others that respond to it
    /// or have lease timers.
    pub(crate) fn pong(&self, to: NodeId, ping: Ping, map: &ReplicatedMap, now: Now) -> Effect {
        let others = self.heartbeats.incarnations().filter_map(|incarnation| {
            let age_ms = self.heartbeats.silence_ms(incarnation, now)?;
            let peer = self
                .peers
                .get(&incarnation.node)
                .filter(|peer| peer.incarnation == Some(incarnation));
            let is_direct = peer.is_some_and(|peer| peer.responds_directly(now));
            let last = self.heartbeats.last(incarnation);
            (is_direct || map.timers.has_incarnation(incarnation)).then_some(Heartbeat {
                incarnation,
                age_ms,
                is_direct,
                last,
            })
        });
        let own = Heartbeat {
            incarnation: self.me,
            age_ms: 0,
            is_direct: true,
            last: map.version.get(self.me),
        };
        let heartbeats = std::iter::once(own)
            .chain(others.filter(|other| other.incarnation != self.me))
            .collect();
        let is_sure = self.certainty.is_sure(now);
        Effect::Send { to, relay: None, message: Message::Pong { ping, is_sure, heartbeats } }
    }

    /// Handles a pong. Its sender becomes the relay for peers that it hears and this node does not.
    pub(crate) fn on_pong(
        &mut self,
        from: NodeId,
        ping: Ping,
        is_sure: bool,
        heartbeats: &[Heartbeat],
        now: Now,
    ) {
        // A ping from this node's previous incarnation was timed by a different clock.
        if ping.incarnation != self.me.bits || ping.sent_ms > now.ms {
            return;
        }
        self.heartbeats.add(from, ping.sent_ms, heartbeats, now);
        for node in heartbeats
            .iter()
            .filter(|heartbeat| heartbeat.is_direct)
            .map(|heartbeat| heartbeat.incarnation.node)
        {
            match self.peers.get_mut(&node) {
                Some(peer) if node == from => {
                    if peer.responded_ms < Some(ping.sent_ms) {
                        peer.responded_ms = Some(ping.sent_ms);
                        peer.round_trip_ms = now.ms - ping.sent_ms;
                    }
                    peer.via = None;
                    peer.says_sure = is_sure;
                    peer.window.on_pong(now.ms - ping.sent_ms);
                }
                Some(peer) if !peer.responds_directly(now) => peer.via = Some(from),
                Some(_) | None => {}
            }
        }
    }
}
