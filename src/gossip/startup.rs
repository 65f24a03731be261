//! Decides when a new process has enough of its peers' state to serve requests (protocol A13).
//!
//! The registry is kept only in memory, so a restarted process is empty until it has
//! [pulled](crate::sync) the state of its peers. If it reported that it is ready before that, a
//! rolling restart could move on, and replace every copy of an entry with an empty process. But it
//! cannot wait forever either, because the peers may be dead, or may all be starting too.
//!
//! The process therefore asks each peer for its *phase*, which is starting or serving. It begins to
//! serve as soon as both of these hold:
//!
//! - It has the state of one serving peer, or no peer that may be serving has responded for 7 s.
//! - Every member has sent its state or has refused a connection, because each may have entries
//!   that the first one lacks. This wait ends after 2 s without progress, or 10 minutes in total.
//!
//! A process that has begun to serve never returns to starting.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::version_vector::VersionVector;
use crate::effects::Effects;
use crate::heartbeats::PING_PERIOD_MS;
use crate::message::Message;
use crate::replica::Replica;

/// The id of the quorum read with which a new process asks whether a peer has finished starting.
pub const STARTUP_READ: u64 = u64::MAX;
/// A new process stops waiting for the state of further peers after this long without progress.
const PROGRESS_TIMEOUT_MS: u64 = 2_000;
/// The longest wait for the state of further peers, even if one of them never stops sending.
const TOTAL_TIMEOUT_MS: u64 = 600_000;
/// The time that a peer gets to respond. It covers the handshakes between distant regions, or a
/// name lookup that turns to its second name server after 5 s.
const RESPONSE_TIMEOUT_MS: u64 = 7_000;

/// The progress of one process towards serving requests. `Peer::was_asked` belongs to it too, and
/// is true once the process no longer waits for that peer's state.
#[derive(Debug)]
pub struct Startup {
    /// The time at which the timeouts began to run. `None` while this node is joining, and so is
    /// not a member yet.
    began_ms: Option<u64>,
    /// The time at which a peer last sent part of its state.
    last_progress_ms: u64,
    /// The peers whose process is known to exist.
    peers: BTreeMap<NodeId, PeerPhase>,
    /// The time at which the peers are next asked for their phase.
    next_question_ms: u64,
    is_over: bool,
}

/// The phase of a peer's process, as far as a new process knows.
#[derive(Debug)]
enum PeerPhase {
    /// The peer has accepted a connection or has sent a ping, but has not reported its phase.
    Unknown,
    /// The peer is starting too, so its state may be incomplete.
    Starting,
    /// The peer has finished starting. It had these operations when it first said so.
    Serving { version: VersionVector, responded_ms: u64 },
}

impl Startup {
    /// Begins the startup. The only member of a cluster has nobody to wait for.
    pub fn new(has_peers: bool, is_joining: bool, now: Now) -> Self {
        Self {
            began_ms: if is_joining { None } else { Some(now.ms) },
            last_progress_ms: 0,
            peers: BTreeMap::new(),
            next_question_ms: 0,
            is_over: !has_peers && !is_joining,
        }
    }

    /// Returns whether the process has finished starting, and may serve requests.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Records that the peers know this node as a member. The first call starts the timeouts.
    pub fn admit(&mut self, contacts: &mut PeerContacts, now: Now) {
        if self.began_ms.is_some() {
            return;
        }
        self.began_ms = Some(now.ms);

        // Peers that rejected this node earlier may respond now.
        for peer in contacts.peers.values_mut() {
            if peer.liveness != Liveness::Alive {
                peer.was_asked = false;
            }
        }
    }

    /// Records that a peer has sent part of its state. Only a peer whose state is still
    /// awaited extends the timeout.
    pub fn note_progress(&mut self, from: NodeId, contacts: &PeerContacts, now: Now) {
        if contacts.peers.get(&from).is_some_and(|peer| !peer.was_asked) {
            self.last_progress_ms = now.ms;
        }
    }

    /// Stops waiting for a peer that has sent all of its state or has refused a connection. This
    /// may end the startup.
    pub fn stop_waiting_for(
        &mut self,
        node: NodeId,
        contacts: &mut PeerContacts,
        replica: &Replica,
        now_ms: u64,
    ) {
        if let Some(peer) = contacts.peers.get_mut(&node) {
            peer.was_asked = true;
        }
        self.update(contacts, replica, now_ms);
    }

    /// Records that a peer's process exists, so that it gets time to report its phase.
    pub fn note_process(&mut self, peer: NodeId) {
        self.peers.entry(peer).or_insert(PeerPhase::Unknown);
    }

    /// Records that a peer will not send its state.
    pub fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Asks a peer for its phase. There is no message for that, so two others are combined: every
    /// peer responds to a request for a report, but only a serving peer responds to a quorum read.
    pub fn ask_phase(&self, peer: NodeId, contacts: &PeerContacts, effects: &mut Effects) {
        if !self.is_over {
            let quorum_read = Message::AskApplied { read: Some(STARTUP_READ) };
            let report_request = Message::AskApplied { read: None };
            effects.push(contacts.post(peer, quorum_read));
            effects.push(contacts.post(peer, report_request));
        }
    }

    /// Asks all reachable peers for their phase, at most once in each ping period.
    pub fn ask_all(&mut self, contacts: &PeerContacts, now: Now, effects: &mut Effects) {
        if !self.is_over && now.ms >= self.next_question_ms {
            self.next_question_ms = now.ms + PING_PERIOD_MS;
            for peer in contacts.peers_in_reach() {
                self.ask_phase(peer, contacts, effects);
            }
        }
    }

    /// Records a peer's response to the quorum read, which proves that the peer is serving.
    pub fn note_serving(&mut self, peer: NodeId, reported: VersionVector, now: Now) {
        let version = match self.peers.remove(&peer) {
            // Keep the first vector, because this node might never catch up with the latest vector
            // of a busy peer. Replace it only if the peer has lost those operations in a restart.
            Some(PeerPhase::Serving { version, .. }) if reported.covers_all(&version) => version,
            Some(_) | None => reported,
        };
        self.peers.insert(peer, PeerPhase::Serving { version, responded_ms: now.ms });
    }

    /// Records a peer's report. The peer counts as starting until it responds to the quorum read.
    pub fn note_report(&mut self, peer: NodeId) {
        if !matches!(self.peers.get(&peer), Some(PeerPhase::Serving { .. })) {
            self.peers.insert(peer, PeerPhase::Starting);
        }
    }

    /// Ends the startup if this process need not wait any longer.
    pub fn update(&mut self, contacts: &PeerContacts, replica: &Replica, now_ms: u64) {
        if self.is_over {
            return;
        }
        let Some(began_ms) = self.began_ms else { return };

        // A peer that serves may have the last copy of the entries, so only its silence ends the
        // wait for the first state.
        if !self.has_serving_peers_state(&replica.map.version)
            && self.may_have_serving_peer(began_ms, now_ms)
        {
            return;
        }

        // The other peers are awaited only while their states keep arriving.
        let has_all_states = contacts.members().all(|(_, peer)| peer.was_asked);
        let has_timed_out = now_ms >= began_ms.max(self.last_progress_ms) + PROGRESS_TIMEOUT_MS
            || now_ms >= began_ms + TOTAL_TIMEOUT_MS;
        if has_all_states || has_timed_out {
            self.is_over = true;
            observe!(replica, Started);
        }
    }

    /// Returns whether `own` covers the state of some peer that has finished starting.
    fn has_serving_peers_state(&self, own: &VersionVector) -> bool {
        self.peers.values().any(|phase| match phase {
            PeerPhase::Serving { version, .. } => own.covers_all(version),
            PeerPhase::Unknown | PeerPhase::Starting => false,
        })
    }

    /// Returns whether some peer may have finished starting, and has not been silent for too long.
    fn may_have_serving_peer(&self, began_ms: u64, now_ms: u64) -> bool {
        self.peers.values().any(|phase| match phase {
            PeerPhase::Unknown => now_ms < began_ms + RESPONSE_TIMEOUT_MS,
            PeerPhase::Starting => false,
            PeerPhase::Serving { responded_ms, .. } => now_ms < responded_ms + RESPONSE_TIMEOUT_MS,
        })
    }
}
