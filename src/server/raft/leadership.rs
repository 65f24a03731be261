//! Tracks the leader and this node's contact with a majority, and starts an election when the
//! leader's process ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use quorate_api::NodeId;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout_at};

use super::state_machine::Raft;
use super::types::{TypeConfig, Vote};
use crate::net::clock::Clock;
use crate::net::links::{DialError, Links, Purpose};

pub type ServerMetrics = openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;

/// When a leader counts as lost. With a wider `election_min..election_max`, two candidates at once
/// are rarer; with shorter times, a new leader comes sooner, and a slow one is replaced needlessly
/// more often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self { heartbeat: ms(100), election_min: ms(400), election_max: ms(800) }
    }
}

/// The leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownLeader {
    ThisNode,
    Other(NodeId),
    /// No leader is known, or the leader has been silent so long that it may not lead any more.
    Nobody,
}

/// One node's knowledge of the leader.
pub struct Leadership {
    node: NodeId,
    metrics: ServerMetrics,
    contacts: Arc<Contacts>,
    timing: Timing,
    /// Whether Raft has stopped, although the node has not. Its last metrics do not say so.
    has_stopped: AtomicBool,
    /// Held by the one waiting call that watches for all others.
    looking: Mutex<()>,
    changed: Notify,
}

impl Leadership {
    pub fn new(node: NodeId, raft: &Raft, contacts: Arc<Contacts>, timing: Timing) -> Self {
        let (has_stopped, looking, changed) = (AtomicBool::new(false), Mutex::default(), Notify::new());
        Self { node, metrics: raft.server_metrics(), contacts, timing, has_stopped, looking, changed }
    }

    /// Notes that Raft has stopped: from now on this node knows no leader and no majority.
    pub fn stop(&self) {
        self.has_stopped.store(true, Ordering::Relaxed);
    }

    fn has_stopped(&self) -> bool {
        self.has_stopped.load(Ordering::Relaxed)
    }

    pub fn leader(&self) -> KnownLeader {
        if self.has_stopped() {
            return KnownLeader::Nobody;
        }
        let metrics = self.metrics.borrow_watched();
        match metrics.current_leader {
            Some(leader) if leader == self.node && metrics.state == ServerState::Leader => KnownLeader::ThisNode,
            // The network would keep requests to an unreachable leader and deliver them when nobody
            // expects them any more. It is better to wait for another leader.
            Some(leader) if leader != self.node && self.contacts.leader_silence() < self.timing.election_max => {
                KnownLeader::Other(leader)
            }
            Some(_) | None => KnownLeader::Nobody,
        }
    }

    /// Returns the leader and the term. If both are the same later, nobody else has led meanwhile.
    pub fn current(&self) -> (KnownLeader, u64) {
        let term = self.metrics.borrow_watched().vote.leader_id().term;
        (self.leader(), term)
    }

    /// Returns whether this node, directly or through a leader, has reached a majority within two
    /// election timeouts.
    pub fn has_quorum(&self) -> bool {
        if self.has_stopped() {
            return false;
        }
        let window = self.timing.election_max * 2;
        let membership = self.metrics.borrow_watched().membership_config.clone();
        if self.contacts.leader_silence() < window && self.metrics.borrow_watched().state != ServerState::Leader {
            return true;
        }
        membership.membership().get_joint_config().iter().all(|voters| {
            let near = voters.iter().filter(|id| **id == self.node || self.contacts.silence(**id) < window).count();
            near * 2 > voters.len()
        })
    }

    /// Returns how old this node's state may be: the time since it last heard the leader.
    pub fn staleness(&self) -> Duration {
        if self.has_stopped() || self.metrics.borrow_watched().state != ServerState::Leader {
            return self.contacts.leader_silence();
        }
        // A leader's state is as new as the last answer of a majority.
        let membership = self.metrics.borrow_watched().membership_config.clone();
        let quorum_silence = |voters: &BTreeSet<NodeId>| {
            let mut silences = voters
                .iter()
                .map(|id| if *id == self.node { Duration::ZERO } else { self.contacts.silence(*id) })
                .collect::<Vec<_>>();
            silences.sort_unstable();
            silences.get(voters.len() / 2).copied().unwrap_or_default()
        };
        membership.membership().get_joint_config().iter().map(quorum_silence).max().unwrap_or_default()
    }

    /// Returns the address of a member, or none for other nodes.
    pub fn address(&self, node: NodeId) -> Option<String> {
        let membership = self.metrics.borrow_watched().membership_config.clone();
        membership.membership().get_node(&node).map(|node| node.addr.clone())
    }

    /// Waits until there is another leader than `tried`, or `tried` is worth another attempt, or
    /// until `until`. One of the waiting calls watches for all: there may be thousands, just when
    /// an election needs the processor.
    pub async fn wait(&self, tried: KnownLeader, until: Instant) {
        const POLL_PERIOD: Duration = Duration::from_millis(20);
        // Subscribes before the first look, so that no change is missed.
        let changed = self.changed.notified();
        let before = (tried, self.has_quorum());
        let until = match tried {
            KnownLeader::Nobody => until,
            // A new leader may write as soon as a majority has answered it once.
            KnownLeader::ThisNode if self.staleness() < self.timing.election_max => {
                until.min(Instant::now() + POLL_PERIOD)
            }
            KnownLeader::ThisNode | KnownLeader::Other(_) => until.min(Instant::now() + self.timing.heartbeat),
        };
        let look = async {
            let _looking = self.looking.lock().await;
            let mut metrics = self.metrics.clone();
            metrics.borrow_and_update();
            while (self.leader(), self.has_quorum()) == before {
                tokio::select! {
                    Ok(()) = metrics.changed() => {}
                    () = sleep(POLL_PERIOD) => {}
                }
            }
            self.changed.notify_waiters();
        };
        tokio::select! {
            () = changed => {}
            () = look => {}
            () = sleep_until(until) => {}
        }
    }
}

/// When each peer was last heard over the links of `cp`. A peer that was never heard counts from
/// the creation of this value.
pub struct Contacts {
    clock: Arc<dyn Clock>,
    began: Instant,
    peers: RwLock<BTreeMap<NodeId, AtomicU64>>,
    leader: AtomicU64,
}

impl Contacts {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let began = clock.now();
        Self { clock, began, peers: RwLock::default(), leader: AtomicU64::new(0) }
    }

    /// Notes a frame from this peer.
    pub fn heard(&self, peer: NodeId) {
        let now = self.now_ms();
        if let Some(last) = self.peers.read().expect("no panic while held").get(&peer) {
            last.store(now, Ordering::Relaxed);
            return;
        }
        self.peers.write().expect("no panic while held").insert(peer, AtomicU64::new(now));
    }

    /// Notes that a leader's AppendEntries request was accepted.
    pub fn heard_leader(&self) {
        self.leader.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Returns how long this peer has been silent.
    pub fn silence(&self, peer: NodeId) -> Duration {
        let peers = self.peers.read().expect("no panic while held");
        self.since(peers.get(&peer).map_or(0, |last| last.load(Ordering::Relaxed)))
    }

    /// Returns whether this peer was ever heard.
    pub fn was_heard(&self, peer: NodeId) -> bool {
        self.peers.read().expect("no panic while held").contains_key(&peer)
    }

    /// Returns how long every leader has been silent.
    pub fn leader_silence(&self) -> Duration {
        self.since(self.leader.load(Ordering::Relaxed))
    }

    fn since(&self, then_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(then_ms))
    }

    fn now_ms(&self) -> u64 {
        self.clock.now().saturating_duration_since(self.began).as_millis() as u64
    }
}

/// Whether this node hears a leader. Watchers need to know, because a node that is cut off has no
/// events either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderStatus {
    /// Whether this node reaches a majority that has a leader.
    pub has_quorum: bool,
    /// Whether no leader was heard for two election timeouts.
    pub is_stalled: bool,
    /// How many times this node has stalled so far, the present time included.
    pub stalls: u64,
}

/// The leader status as one watcher has seen it.
pub struct LeaderStatusReader {
    leader_status: watch::Receiver<LeaderStatus>,
    reported_stalls: u64,
    owes_recovery: bool,
}

/// A change of the leader status that a watcher needs to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusChange {
    /// No leader has been heard for two election timeouts.
    Stalled,
    /// The stall that was reported is over.
    Recovered,
}

impl LeaderStatusReader {
    /// A new watcher is also notified of a stall that has already begun.
    pub fn new(leader_status: watch::Receiver<LeaderStatus>) -> Self {
        let now = *leader_status.borrow();
        Self { leader_status, reported_stalls: now.stalls - u64::from(now.is_stalled), owes_recovery: false }
    }

    pub fn has_quorum(&self) -> bool {
        self.leader_status.borrow().has_quorum
    }

    /// Returns a change that was not reported yet. A stall that ended before it could be reported
    /// is not reported.
    pub fn take_change(&mut self) -> Option<StatusChange> {
        let now = *self.leader_status.borrow_and_update();
        if now.is_stalled && now.stalls > self.reported_stalls {
            self.reported_stalls = now.stalls;
            self.owes_recovery = true;
            return Some(StatusChange::Stalled);
        }
        if !now.is_stalled && self.owes_recovery {
            self.owes_recovery = false;
            return Some(StatusChange::Recovered);
        }
        None
    }

    /// Returns when the status may have changed, or false when the node has stopped. Cancelling
    /// loses nothing.
    pub async fn changed(&mut self) -> bool {
        self.leader_status.changed().await.is_ok()
    }
}

/// Keeps the leader status up to date until the task is cancelled.
pub async fn update_leader_status(
    leadership: Arc<Leadership>,
    timing: Timing,
    leader_status: watch::Sender<LeaderStatus>,
) {
    let mut ticks = interval(timing.election_min / 2);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let is_stalled = leadership.staleness() >= timing.election_max * 2;
        let has_quorum = !is_stalled && leadership.has_quorum();
        leader_status.send_if_modified(|status| {
            let stalls = status.stalls + u64::from(is_stalled && !status.is_stalled);
            let now = LeaderStatus { has_quorum, is_stalled, stalls };
            std::mem::replace(status, now) != now
        });
    }
}

/// Pause before a port that neither refuses nor answers is dialled again: its process may be
/// ending.
const DIAL_AGAIN: Duration = Duration::from_millis(5);

/// One run of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProcess {
    pub node: NodeId,
    pub run: u64,
}

/// Finds out that the leader is gone, and starts an election before openraft would (protocol C13).
pub struct FailureDetector {
    pub node: NodeId,
    pub raft: Raft,
    pub links: Links,
    pub leadership: Arc<Leadership>,
    pub timing: Timing,
}

impl FailureDetector {
    /// Checks each leader that closes a connection or falls silent. Runs until the node stops.
    pub async fn run(self, mut disconnected: watch::Receiver<Option<PeerProcess>>) {
        // A leader is checked only at the beginning of its silence.
        let suspect = self.timing.election_min * 3 / 2..self.timing.election_min * 5 / 2;
        loop {
            let pause = suspect.start.saturating_sub(self.silence()).max(self.timing.heartbeat);
            let closed = match timeout_at(Instant::now() + pause, disconnected.changed()).await {
                Ok(Ok(())) => *disconnected.borrow_and_update(),
                Ok(Err(_)) => return,
                Err(_) => None,
            };
            let vote = self.raft.server_metrics().borrow_watched().vote;
            let leader = vote.leader_id().voted_for;
            let run = closed.filter(|closed| closed.node == leader).map(|closed| closed.run);
            let is_suspect = leader != self.node && (run.is_some() || suspect.contains(&self.silence()));
            if vote.is_committed() && is_suspect && self.is_gone(leader, run).await {
                tracing::info!(leader, "the leader does not answer: an election begins");
                self.replace(leader, vote).await;
            }
        }
    }

    fn silence(&self) -> Duration {
        self.leadership.contacts.leader_silence()
    }

    /// Returns whether nobody answers at the leader's port, or another run than this one does. A
    /// leader that is only busy still shakes hands.
    async fn is_gone(&self, leader: NodeId, run: Option<u64>) -> bool {
        let Some(address) = self.leadership.address(leader) else { return false };
        let until = Instant::now() + self.timing.election_min;
        loop {
            match timeout_at(until, self.links.dial(leader, &address, Purpose::Probe)).await {
                Ok(Ok(link)) => return run.is_some_and(|run| link.peer_run != run),
                Ok(Err(DialError::Unreachable(e))) if e.kind() == std::io::ErrorKind::ConnectionRefused => return true,
                Ok(Err(DialError::Unreachable(_))) => sleep(DIAL_AGAIN).await,
                Ok(Err(DialError::Refused(_))) => return false,
                Err(_) => return self.silence() >= self.timing.election_max,
            }
        }
    }

    /// Stands for election until there is a new leader, for one election timeout at most.
    async fn replace(&self, leader: NodeId, old: Vote) {
        // After the leader's last message openraft refuses its vote for a while, unless the leader
        // hands over. This message names the leader itself as its successor, and so only ends that
        // time.
        let hand_over = TransferLeaderRequest::new(old, leader, None);
        let is_over = self.silence() >= self.timing.election_max;
        if !is_over && !matches!(self.raft.handle_transfer_leader(hand_over).await, Ok(Ok(()))) {
            return;
        }
        let until = Instant::now() + self.timing.election_max;
        let (mut pause, mut seen) = (self.election_delay(leader), old);
        while Instant::now() + pause < until {
            sleep(pause).await;
            // Not from the metrics: they show a vote only after it is on disk.
            let Ok(vote) = self.raft.with_raft_state(|state| *state.vote_ref()).await else { return };
            if (vote.is_committed() && vote != old) || (is_over && self.silence() < self.timing.election_max) {
                return;
            }
            // A new vote means that an election is under way, which another one would only disturb.
            if vote == seen {
                // With a pre-vote: if this node is wrong, the others refuse, and nothing changes.
                let _ = self.raft.trigger().elect(true).await;
            }
            seen = vote;
            pause = self.timing.heartbeat.mul_f64(1.0 + rand::random::<f64>());
        }
    }

    /// Returns how long this node lets those with lower ids go first: candidates that begin
    /// together split the votes.
    fn election_delay(&self, leader: NodeId) -> Duration {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let before = membership.membership().voter_ids().filter(|id| *id < self.node && *id != leader).count();
        self.timing.heartbeat / 4 * before as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stalled(is_stalled: bool, stalls: u64) -> LeaderStatus {
        LeaderStatus { has_quorum: !is_stalled, is_stalled, stalls }
    }

    #[test]
    fn each_stall_and_its_end_are_reported_once() {
        let (sender, leader_status) = watch::channel(LeaderStatus::default());
        let mut reader = LeaderStatusReader::new(leader_status.clone());
        assert_eq!(reader.take_change(), None);
        sender.send_replace(stalled(true, 1));
        assert_eq!(reader.take_change(), Some(StatusChange::Stalled));
        assert_eq!(reader.take_change(), None);
        // A new watcher has to know as well.
        assert_eq!(LeaderStatusReader::new(leader_status.clone()).take_change(), Some(StatusChange::Stalled));
        sender.send_replace(stalled(false, 1));
        assert_eq!(LeaderStatusReader::new(leader_status).take_change(), None);
        assert_eq!(reader.take_change(), Some(StatusChange::Recovered));
        assert_eq!(reader.take_change(), None);
        // Over and back again between two looks: the second stall is reported.
        sender.send_replace(stalled(true, 3));
        assert_eq!(reader.take_change(), Some(StatusChange::Stalled));
    }
}
