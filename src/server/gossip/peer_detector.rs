//! The failure detector: SWIM with suspicion (Das, Gupta, Motivala 2002) by foca, over datagrams.
//!
//! Foca waits for a member that was given up to speak first. Here every peer that is not alive gets
//! an announcement twice a second, so that a healed network is noticed at once.

use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use bytes::Bytes;
use foca::{
    AccumulatingRuntime, Config, Foca, Member, NoCustomBroadcast, OwnedNotification, PostcardCodec, State, Timer,
};
use quorate_api::{NodeId, PeerState};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

/// How soon a silent peer is noticed: with `n` peers after about `n` probe periods at most, and
/// then the time of suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTiming {
    /// One peer is probed in each period. More than twice the timeout, for then a probe goes by way
    /// of others.
    pub period: Duration,
    /// How long an answer may take before other nodes are asked to probe the peer.
    pub timeout: Duration,
    /// How long a suspected peer has to speak up. Longer than a process may stall.
    pub suspicion: Duration,
    /// How often peers that are not alive get an announcement.
    pub announce: Duration,
}

impl Default for ProbeTiming {
    fn default() -> Self {
        Self {
            period: Duration::from_millis(200),
            timeout: Duration::from_millis(80),
            suspicion: Duration::from_millis(700),
            announce: Duration::from_millis(500),
        }
    }
}

/// A down member is forgotten after this long: even a node whose clock was set back can return.
const FORGET_DOWN_AFTER: Duration = Duration::from_secs(60);

/// A node and its process, as foca tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Id {
    node: NodeId,
    /// Rises with each restart, and each time the node was given up and speaks up again.
    renewal: u64,
}

impl foca::Identity for Id {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { renewal: self.renewal.saturating_add(1), ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.renewal > adversary.renewal
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DetectorEvent {
    Send {
        to: NodeId,
        addr: String,
        payload: Bytes,
    },
    /// The peer is alive, perhaps as a new process.
    Up(NodeId),
    Down(NodeId),
}

/// The failure detector of one node. Times are in milliseconds from any beginning.
pub struct PeerDetector {
    foca: Foca<Id, PostcardCodec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Id>,
    peers: BTreeMap<NodeId, String>,
    timers: BTreeMap<(u64, u64), Timer<Id>>,
    timers_set: u64,
    announce_ms: u64,
    next_announce_ms: u64,
}

impl PeerDetector {
    /// `renewal` has to be greater than that of the node's former processes.
    pub fn new(
        node: NodeId,
        renewal: u64,
        peers: BTreeMap<NodeId, String>,
        timing: ProbeTiming,
        packet_len_max: usize,
        seed: u64,
    ) -> Self {
        let helpers = NonZeroUsize::new(3).expect("three");
        let config = Config {
            probe_period: timing.period,
            probe_rtt: timing.timeout,
            num_indirect_probes: helpers,
            max_transmissions: NonZeroU8::new(8).expect("eight"),
            suspect_to_down_after: timing.suspicion,
            remove_down_after: Some(FORGET_DOWN_AFTER),
            max_packet_size: NonZeroUsize::new(packet_len_max).expect("packets hold something"),
            notify_down_members: true,
            periodic_announce: None,
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(foca::PeriodicParams { frequency: Duration::from_millis(200), num_members: helpers }),
        };
        let id = Id { node, renewal };
        Self {
            foca: Foca::new(id, config, StdRng::seed_from_u64(seed), PostcardCodec),
            runtime: AccumulatingRuntime::new(),
            peers,
            timers: BTreeMap::new(),
            timers_set: 0,
            announce_ms: timing.announce.as_millis() as u64,
            next_announce_ms: 0,
        }
    }

    /// Returns whether the node is a peer of this one.
    pub fn has_peer(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Takes a peer's datagram in. A malformed one changes nothing.
    pub fn receive(&mut self, payload: &[u8], now_ms: u64, events: &mut Vec<DetectorEvent>) {
        if let Err(error) = self.foca.handle_data(payload, &mut self.runtime) {
            tracing::debug!("a datagram came to nothing: {error}");
        }
        self.drain(now_ms, events);
    }

    /// Returns when [`tick`](Self::tick) is due next.
    pub fn next_due_ms(&self) -> u64 {
        let timer = self.timers.first_key_value().map(|((due, _), _)| *due);
        timer.map_or(self.next_announce_ms, |due| due.min(self.next_announce_ms))
    }

    /// Does what is due.
    pub fn tick(&mut self, now_ms: u64, events: &mut Vec<DetectorEvent>) {
        let later = self.timers.split_off(&(now_ms + 1, 0));
        let mut due = std::mem::replace(&mut self.timers, later).into_values().collect::<Vec<_>>();
        // After a pause many are due at once, and foca wants them in its own order.
        due.sort();
        for timer in due {
            if let Err(error) = self.foca.handle_timer(timer, &mut self.runtime) {
                tracing::debug!("a probe came to nothing: {error}");
            }
        }
        if now_ms >= self.next_announce_ms {
            // When others have given this node up, foca takes a new identity and stops probing
            // until a live peer speaks. If all peers die first, this starts it again.
            if let Err(error) = self.foca.apply_many(std::iter::empty(), false, &mut self.runtime) {
                tracing::debug!("probing was not resumed: {error}");
            }
            self.announce(now_ms);
        }
        self.drain(now_ms, events);
    }

    /// Makes these the peers of this node. Others are given up at once.
    pub fn set_peers(&mut self, peers: BTreeMap<NodeId, String>, now_ms: u64, events: &mut Vec<DetectorEvent>) {
        let former = std::mem::replace(&mut self.peers, peers);
        let gone = |node: &NodeId| former.contains_key(node) && !self.peers.contains_key(node);
        let gone = self
            .foca
            .iter_membership_state()
            .filter(|member| gone(&member.id().node) && member.state() != State::Down)
            .map(|member| Member::new(*member.id(), member.incarnation(), State::Down))
            .collect::<Vec<_>>();
        if let Err(error) = self.foca.apply_many(gone.into_iter(), true, &mut self.runtime) {
            tracing::debug!("a removed node was not given up: {error}");
        }
        let heard = self.foca.iter_members().map(|member| member.id().node);
        let new = heard.filter(|node| self.peers.contains_key(node) && !former.contains_key(node));
        events.extend(new.map(DetectorEvent::Up));
        self.announce(now_ms);
        self.drain(now_ms, events);
    }

    /// Notifies the peers that this node is leaving.
    pub fn leave(&mut self, now_ms: u64, events: &mut Vec<DetectorEvent>) {
        if let Err(error) = self.foca.leave_cluster(&mut self.runtime) {
            tracing::debug!("no farewell: {error}");
        }
        self.drain(now_ms, events);
    }

    /// Returns the state of each peer, and of this node.
    pub fn states(&self) -> BTreeMap<NodeId, PeerState> {
        let mut states = self.peers.keys().map(|node| (*node, PeerState::Unknown)).collect::<BTreeMap<_, _>>();
        for member in self.foca.iter_membership_state() {
            let state = match member.state() {
                State::Alive => PeerState::Alive,
                State::Suspect => PeerState::Suspect,
                State::Down => PeerState::Down,
            };
            if let Some(known) = states.get_mut(&member.id().node) {
                *known = state;
            }
        }
        states.insert(self.foca.identity().node, PeerState::Me);
        states
    }

    /// Sends an announcement to every peer that is not alive.
    fn announce(&mut self, now_ms: u64) {
        self.next_announce_ms = now_ms + self.announce_ms;
        let alive = self.foca.iter_members().map(|member| member.id().node).collect::<Vec<_>>();
        for node in self.peers.keys().filter(|node| !alive.contains(node)) {
            // The renewal does not matter for an announcement.
            let to = Id { node: *node, renewal: 0 };
            if let Err(error) = self.foca.announce(to, &mut self.runtime) {
                tracing::debug!(peer = node, "no announcement: {error}");
            }
        }
    }

    fn drain(&mut self, now_ms: u64, events: &mut Vec<DetectorEvent>) {
        let mut rejoined = false;
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(id) => events.push(DetectorEvent::Up(id.node)),
                OwnedNotification::MemberDown(id) => events.push(DetectorEvent::Down(id.node)),
                // The process or its identity is new. The peer may be down all the same.
                OwnedNotification::Rename(_, id) => {
                    if self.foca.iter_members().any(|member| *member.id() == id) {
                        events.push(DetectorEvent::Up(id.node));
                    }
                }
                OwnedNotification::Rejoin(_) => rejoined = true,
                OwnedNotification::Active | OwnedNotification::Idle | OwnedNotification::Defunct => {}
            }
        }
        if rejoined {
            // The others gave this node up. They listen to its new identity once they have heard
            // it.
            self.announce(now_ms);
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.timers_set += 1;
            self.timers.insert((now_ms + after.as_millis() as u64, self.timers_set), timer);
        }
        while let Some((to, payload)) = self.runtime.to_send() {
            // Members that this node does not know yet are left to others.
            if let Some(addr) = self.peers.get(&to.node) {
                events.push(DetectorEvent::Send { to: to.node, addr: addr.clone(), payload });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: NodeId, suspicion_ms: u64) -> PeerDetector {
        let timing = ProbeTiming { suspicion: Duration::from_millis(suspicion_ms), ..ProbeTiming::default() };
        let peers = [1, 2].map(|node| (node, String::new())).into();
        PeerDetector::new(id, 1, peers, timing, 1_400, id)
    }

    /// Returns the datagrams among these events.
    fn datagrams(events: Vec<DetectorEvent>) -> impl Iterator<Item = Bytes> {
        events.into_iter().filter_map(|event| match event {
            DetectorEvent::Send { payload, .. } => Some(payload),
            DetectorEvent::Up(_) | DetectorEvent::Down(_) => None,
        })
    }

    fn tick(node: &mut PeerDetector, now_ms: u64) -> Vec<Bytes> {
        let mut events = Vec::new();
        node.tick(now_ms, &mut events);
        datagrams(events).collect()
    }

    fn receive(node: &mut PeerDetector, payload: &Bytes, now_ms: u64) -> Vec<Bytes> {
        let mut events = Vec::new();
        node.receive(payload, now_ms, &mut events);
        datagrams(events).collect()
    }

    #[test]
    fn a_peer_that_dies_right_after_declaring_this_node_down_is_noticed() {
        let (mut one, mut two) = (node(1, 10_000), node(2, 700));
        for now in (0..2_000).step_by(10) {
            let mut to_two = tick(&mut one, now);
            let mut to_one = tick(&mut two, now);
            while !to_two.is_empty() || !to_one.is_empty() {
                let answers = to_two.iter().flat_map(|payload| receive(&mut two, payload, now)).collect::<Vec<_>>();
                to_two = to_one.iter().flat_map(|payload| receive(&mut one, payload, now)).collect();
                to_one = answers;
            }
        }
        assert_eq!([one.states()[&2], two.states()[&1]], [PeerState::Alive; 2]);

        // Cut off from each other, node 2 gives node 1 up first.
        for now in (2_000..6_000).step_by(10) {
            tick(&mut one, now);
            tick(&mut two, now);
        }
        assert_eq!([one.states()[&2], two.states()[&1]], [PeerState::Suspect, PeerState::Down]);

        // Node 2 says so to node 1, and dies.
        let hears = |now| {
            let answers =
                tick(&mut one, now).iter().flat_map(|payload| receive(&mut two, payload, now)).collect::<Vec<_>>();
            answers.iter().for_each(|answer| drop(receive(&mut one, answer, now)));
            one.foca.identity().renewal > 1
        };
        assert!((6_000..7_000).any(hears));
        for now in (7_000..30_000).step_by(10) {
            tick(&mut one, now);
        }
        assert_eq!(one.states()[&2], PeerState::Down);
    }
}
