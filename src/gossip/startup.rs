//! Decides when a new process has enough of its peers' state to serve requests (protocol A13).

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::PeerContacts;
use crate::crdt::version_vector::VersionVector;
use crate::effects::Effects;
use crate::heartbeats::PING_PERIOD_MS;
use crate::message::Message;

/// The id of the quorum read with which a new process asks whether a peer has finished starting.
pub const STARTUP_READ: u64 = u64::MAX;
/// A new process stops waiting for the state of further peers after this long without progress.
const PROGRESS_TIMEOUT_MS: u64 = 2_000;
/// The limit on that wait, so that a peer that never stops sending cannot block the start.
const PROGRESS_TIMEOUT_MS_MAX: u64 = 600_000;
/// The time that a peer gets to respond. It covers the handshakes between distant regions, or a
/// name lookup that turns to its second name server after 5 s.
const RESPONSE_TIMEOUT_MS: u64 = 7_000;

/// The start of one process. It ends permanently as soon as both of these hold:
///
/// - The process has the state of one peer that has finished starting, or no such peer responds.
///   Otherwise a rolling restart could replace every copy of an entry with an empty process.
/// - Every peer has sent its state or has refused a connection, or no state has arrived for a
///   while. A peer may have entries that the first one lacks.
#[derive(Debug)]
pub struct Startup {
    /// `None` until the peers know this node as a member.
    began_ms: Option<u64>,
    /// When a peer last sent part of its state.
    progress_ms: u64,
    /// The peers whose process is known to exist.
    peers: BTreeMap<NodeId, PeerPhase>,
    next_question_ms: u64,
    is_over: bool,
}

/// The phase of a peer's process, as far as a new process knows.
#[derive(Debug)]
enum PeerPhase {
    /// The peer has accepted a connection or has sent a ping, but has not reported its phase.
    Unknown,
    Starting,
    /// The peer has finished starting. It had these operations when it first said so.
    Serving {
        version: VersionVector,
        responded_ms: u64,
    },
}

impl Startup {
    pub fn new(has_peers: bool, is_joining: bool, now: Now) -> Self {
        Self {
            began_ms: (!is_joining).then_some(now.ms),
            progress_ms: 0,
            peers: BTreeMap::new(),
            next_question_ms: 0,
            is_over: !has_peers && !is_joining,
        }
    }

    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Records that the peers know this node as a member. Returns false if they did before.
    pub fn admit(&mut self, now: Now) -> bool {
        let is_new = self.began_ms.is_none();
        self.began_ms.get_or_insert(now.ms);
        is_new
    }

    pub fn note_progress(&mut self, now: Now) {
        self.progress_ms = now.ms;
    }

    /// Records that a peer's process exists.
    pub fn note_process(&mut self, peer: NodeId) {
        self.peers.entry(peer).or_insert(PeerPhase::Unknown);
    }

    /// Records that a peer will not send its state.
    pub fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Asks a peer for its phase. Only a peer that has finished starting responds to the first
    /// message, so a response to the second one alone means that the peer is still starting.
    pub fn ask(&self, peer: NodeId, contacts: &PeerContacts, effects: &mut Effects) {
        if !self.is_over {
            let questions = [Some(STARTUP_READ), None].map(|read| Message::AskApplied { read });
            effects.extend(questions.map(|question| contacts.post(peer, question)));
        }
    }

    /// Asks all reachable peers again, if it is time.
    pub fn ask_all(&mut self, contacts: &PeerContacts, now: Now, effects: &mut Effects) {
        if !self.is_over && now.ms >= self.next_question_ms {
            self.next_question_ms = now.ms + PING_PERIOD_MS;
            for peer in contacts.peers_in_reach() {
                self.ask(peer, contacts, effects);
            }
        }
    }

    /// Records the response of a peer that has finished starting.
    pub fn note_serving(&mut self, peer: NodeId, reported: VersionVector, now: Now) {
        let version = match self.peers.remove(&peer) {
            // Keep the first vector, which a busy peer cannot outrun, unless the peer has lost
            // those operations in a restart.
            Some(PeerPhase::Serving { version, .. }) if reported.covers_all(&version) => version,
            Some(_) | None => reported,
        };
        self.peers.insert(peer, PeerPhase::Serving { version, responded_ms: now.ms });
    }

    /// Records the response that a peer sends in any phase.
    pub fn note_response(&mut self, peer: NodeId) {
        if !matches!(self.peers.get(&peer), Some(PeerPhase::Serving { .. })) {
            self.peers.insert(peer, PeerPhase::Starting);
        }
    }

    /// Ends the start if this process, which has the operations `own`, need not wait any longer.
    pub fn update(&mut self, contacts: &PeerContacts, own: &VersionVector, now_ms: u64) {
        if self.is_over {
            return;
        }
        let Some(began_ms) = self.began_ms else { return };
        let has_state = self.peers.values().any(|phase| match phase {
            PeerPhase::Serving { version, .. } => own.covers_all(version),
            PeerPhase::Unknown | PeerPhase::Starting => false,
        });
        let expects_state = self.peers.values().any(|phase| match phase {
            PeerPhase::Unknown => now_ms < began_ms + RESPONSE_TIMEOUT_MS,
            PeerPhase::Starting => false,
            PeerPhase::Serving { responded_ms, .. } => now_ms < responded_ms + RESPONSE_TIMEOUT_MS,
        });

        let has_asked_all = contacts.members().all(|(_, peer)| peer.was_asked);
        let has_timed_out = now_ms >= began_ms.max(self.progress_ms) + PROGRESS_TIMEOUT_MS
            || now_ms >= began_ms + PROGRESS_TIMEOUT_MS_MAX;
        self.is_over = (has_state || !expects_state) && (has_asked_all || has_timed_out);
    }
}
