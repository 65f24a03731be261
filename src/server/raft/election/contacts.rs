//! Records what this node has last heard from each peer, and when.
//!
//! Elections and failure detection ask how long a peer has been silent, but the messages arrive in
//! many different tasks. Each of those tasks reports to the shared [`Contacts`], with a `heard*`
//! method. There are three kinds of silence:
//!
//! | method             | time since                                        |
//! |--------------------|---------------------------------------------------|
//! | `silence`          | a peer sent anything at all                       |
//! | `follower_silence` | a peer acknowledged this node as its leader       |
//! | `leader_silence`   | the leader, whichever node that is, was heard     |
//!
//! `Contacts` also keeps what the messages report: who leads, the leader's commit index, and the
//! state of the followers' disks. A disk's *stall* is the time for which it has been full, or busy
//! with one write. Finally, it lets a candidate withdraw its pre-vote requests in favour of another
//! candidate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{MutexGuard, RwLock};
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::suspicion_timeout::SuspicionTimeout;
use super::timing::Timing;
use crate::raft::replication::message::LeaderReport;
use crate::raft::replication::staleness::StalenessTracker;
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::types::{LogId, Vote};

/// The time after which a leader considers a follower's disk to be hanging. It is shorter than
/// `DISK_TIMEOUT`, so that a leader does not resign when all disks begin to hang together.
const FOLLOWER_DISK_TIMEOUT: Duration = Duration::from_millis(2_500);

/// A node that has won an election, and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectedLeader {
    pub term: u64,
    pub node: NodeId,
}

/// One node's record of its peers' messages over the `cp` connections. Fields that end in `_ms`
/// count milliseconds since `started_at`.
///
/// - The term of the known leader never decreases, so a delayed message from a deposed leader
///   neither brings that leader back nor postpones an election.
/// - A peer that has never sent anything has been silent since `started_at`, so that a node which
///   has just started does not consider all others dead.
/// - A peer that has never acknowledged this node as its leader has been silent *as a follower*
///   forever, so that it does not count towards a majority.
pub struct Contacts {
    node: NodeId,
    started_at: Instant,
    /// The longest time between two frames that leaves the suspicion timeout as it is.
    punctual_ms: u64,
    suspicion_timeout: std::sync::Mutex<SuspicionTimeout>,
    /// The term whose leader has just failed a probe, or 0.
    suspected_term: AtomicU64,
    /// The time at which each peer last sent a frame. Only a peer's first frame needs the write
    /// lock.
    last_frame_ms: RwLock<BTreeMap<NodeId, AtomicU64>>,
    /// The leader with the highest term so far, perhaps this node.
    leader: watch::Sender<Option<ElectedLeader>>,
    /// The time at which a leader's message last arrived. Messages of leaders known to be deposed
    /// do not count.
    leader_heard_ms: AtomicU64,
    state: std::sync::Mutex<ContactState>,
}

/// The fields of [`Contacts`] that share one lock.
#[derive(Default)]
struct ContactState {
    /// The time at which the known leader became known, and the one before it.
    leader_since_ms: u64,
    former_leader: Option<NodeId>,
    /// The time at which each peer last accepted this node as its leader.
    followed_ms: BTreeMap<NodeId, u64>,
    /// The disk stall in each follower's last response to a heartbeat.
    stalls: BTreeMap<NodeId, Duration>,
    /// The disk capacity that each follower has reported.
    capacities: BTreeMap<NodeId, DiskCapacity>,
    /// The leader's summary of its majority and of all disks, which heartbeats carry. A leader
    /// keeps the report that it sends here, and a follower the last one that it has received.
    report: LeaderReport,
    /// The leader's recent commit indexes, which show how out of date this node's state may be.
    staleness: StalenessTracker,
    /// The number of times that this node has yielded, by granting a pre-vote to a candidate with
    /// higher priority.
    yield_count: u64,
}

impl Default for Contacts {
    fn default() -> Self {
        Self::new(0, Timing::default())
    }
}

impl Contacts {
    pub fn new(node: NodeId, timing: Timing) -> Self {
        let started_at = Instant::now();
        let suspicion_timeout = SuspicionTimeout::new(timing, started_at);
        Self {
            node,
            started_at,
            punctual_ms: suspicion_timeout.shortest().as_millis() as u64,
            suspicion_timeout: suspicion_timeout.into(),
            suspected_term: Default::default(),
            last_frame_ms: Default::default(),
            leader: Default::default(),
            leader_heard_ms: Default::default(),
            state: Default::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, ContactState> {
        self.state.lock().expect("no panic while held")
    }

    /// Records a frame from this peer.
    pub fn heard(&self, peer: NodeId) {
        let now = self.now_ms();
        if let Some(last) = self.last_frame_ms.read().expect("no panic while held").get(&peer) {
            let last_ms = last.swap(now, Ordering::Relaxed);
            if now > last_ms + self.punctual_ms {
                self.note_gap(peer, last_ms);
            }
            return;
        }

        self.last_frame_ms.write().expect("no panic while held").insert(peer, AtomicU64::new(now));
    }

    /// Records that a peer's frame was late, if the peer or this node led at its previous frame.
    /// Two followers have no reason to talk.
    #[cold]
    fn note_gap(&self, peer: NodeId, last_ms: u64) {
        let present = self.leader().map(|leader| leader.node);
        let state = self.state();
        let leader = if last_ms >= state.leader_since_ms { present } else { state.former_leader };
        if leader == Some(peer) || leader == Some(self.node) {
            self.suspicion_timeout().note_gap(self.elapsed_since(last_ms), Instant::now());
        }
    }

    pub(super) fn suspicion_timeout(&self) -> MutexGuard<'_, SuspicionTimeout> {
        self.suspicion_timeout.lock().expect("no panic while held")
    }

    pub(super) fn set_suspected_term(&self, term: Option<u64>) {
        self.suspected_term.store(term.unwrap_or(0), Ordering::Relaxed);
    }

    pub(super) fn suspects_leader_of(&self, term: u64) -> bool {
        self.suspected_term.load(Ordering::Relaxed) == term
    }

    /// Records a message from the leader with this vote. Returns false if a later leader is known.
    pub fn heard_leader(&self, vote: &Vote) -> bool {
        let leader =
            ElectedLeader { term: vote.leader_id().term, node: vote.leader_id().voted_for };
        if self.leader().is_some_and(|known| known.term > leader.term) {
            return false;
        }

        // Store the time first, so that waiters do not wake up to a leader that appears silent.
        self.leader_heard_ms.store(self.now_ms(), Ordering::Relaxed);
        self.record_leader(leader);
        true
    }

    /// Records a leader, unless a later one is known. Wakes the watchers only if the leader is new.
    pub(super) fn record_leader(&self, leader: ElectedLeader) {
        self.leader.send_if_modified(|known| {
            // Another task may have recorded a later leader since the caller's check.
            if known.is_some_and(|known| known.term > leader.term) {
                return false;
            }

            let is_new = *known != Some(leader);
            if is_new {
                let mut state = self.state();
                state.leader_since_ms = self.now_ms();
                state.former_leader = known.map(|former| former.node);
            }
            *known = Some(leader);
            is_new
        });
    }

    /// Returns the leader with the highest term so far.
    pub fn leader(&self) -> Option<ElectedLeader> {
        *self.leader.borrow()
    }

    /// Returns a channel that reports each change of [`leader`](Self::leader).
    pub(super) fn watch_leader(&self) -> watch::Receiver<Option<ElectedLeader>> {
        self.leader.subscribe()
    }

    /// Records that `committed` was the commit index of the leader of `term`, as of `age` ago.
    pub fn heard_commit(&self, term: u64, committed: Option<LogId>, age: Duration) {
        // A leader does not know the commit index until it has committed an entry of its own term.
        let Some(committed) = committed else { return };
        if committed.committed_leader_id().term != term {
            return;
        }

        // The age is `Duration::MAX` until a majority has responded to the leader.
        let Some(at) = Instant::now().checked_sub(age) else { return };
        self.state().staleness.record_commit_index(committed.index(), at);
    }

    /// Returns the last time at which this node is known to have lacked no committed entry, given
    /// that it has applied all entries before `next_index`. Discards the recorded commit indexes
    /// that are applied by now.
    pub(super) fn last_current_at(&self, next_index: u64) -> Option<Instant> {
        self.state().staleness.advance_to(next_index)
    }

    /// Records that a peer has acknowledged this node as its leader, with a vote or a response.
    pub fn heard_follower(&self, peer: NodeId) {
        let now = self.now_ms();
        self.state().followed_ms.insert(peer, now);
    }

    /// Records the disk stall that a follower has reported.
    pub fn heard_stall(&self, peer: NodeId, stall: Duration) {
        self.state().stalls.insert(peer, stall);
    }

    /// Records the capacity of a follower's disk.
    pub fn heard_capacity(&self, peer: NodeId, capacity: DiskCapacity) {
        self.state().capacities.insert(peer, capacity);
    }

    /// Returns the disk capacity that a follower has last reported. Without a report, it is
    /// unlimited.
    pub fn capacity(&self, peer: NodeId) -> DiskCapacity {
        self.state().capacities.get(&peer).copied().unwrap_or(DiskCapacity::UNLIMITED)
    }

    pub fn forget_capacities(&self) {
        self.state().capacities.clear();
    }

    fn disk_stall(&self, follower: NodeId) -> Duration {
        self.state().stalls.get(&follower).copied().unwrap_or_default()
    }

    /// Returns whether a follower's last response to a heartbeat reported a hanging disk.
    pub fn has_hanging_disk(&self, follower: NodeId) -> bool {
        self.disk_stall(follower) >= FOLLOWER_DISK_TIMEOUT
    }

    /// Returns the time since a peer last acknowledged this node as its leader.
    pub(super) fn follower_silence(&self, peer: NodeId) -> Duration {
        let followed_ms = self.state().followed_ms.get(&peer).copied();
        followed_ms.map_or(Duration::MAX, |then_ms| self.elapsed_since(then_ms))
    }

    /// Returns the peers that have acknowledged this node as their leader within this time.
    pub(super) fn followers_within(&self, time: Duration) -> BTreeSet<NodeId> {
        let state = self.state();
        let recent = state.followed_ms.iter().filter(|(_, ms)| self.elapsed_since(**ms) < time);
        recent.map(|(peer, _)| *peer).collect()
    }

    /// Returns the disk stalls of the followers that have responded within this time, and of those
    /// whose disk was full when they last responded.
    pub(super) fn follower_stalls(&self, within: Duration) -> BTreeMap<NodeId, Duration> {
        let mut stalls = self.state().stalls.clone();

        // A node that is restarted on a full disk runs without `cp`, and would look healthy.
        stalls.retain(|peer, _| {
            self.follower_silence(*peer) < within || self.capacity(*peer) == DiskCapacity::Full
        });
        stalls
    }

    /// Makes this node's pending pre-votes fail. With high latency, the requests of two candidates
    /// cross, so both would campaign and split the vote.
    pub fn yield_to_candidate(&self) {
        self.state().yield_count += 1;
    }

    /// Returns a number that changes whenever this node yields. A pre-vote fails if the number
    /// changes between its request and its response.
    pub fn yield_count(&self) -> u64 {
        self.state().yield_count
    }

    /// Returns the last report that this node has received from a leader, or has written as one.
    pub fn report(&self) -> LeaderReport {
        self.state().report.clone()
    }

    pub fn set_report(&self, report: LeaderReport) {
        self.state().report = report;
    }

    /// Returns the time since this peer's last frame, or since this node's start if there was none.
    pub fn silence(&self, peer: NodeId) -> Duration {
        let peers = self.last_frame_ms.read().expect("no panic while held");
        match peers.get(&peer) {
            Some(last_ms) => self.elapsed_since(last_ms.load(Ordering::Relaxed)),
            None => self.elapsed_since(0),
        }
    }

    /// Returns whether this node has ever heard from this peer.
    pub fn was_heard(&self, peer: NodeId) -> bool {
        self.last_frame_ms.read().expect("no panic while held").contains_key(&peer)
    }

    /// Returns the time since this node last heard from any leader.
    pub fn leader_silence(&self) -> Duration {
        self.elapsed_since(self.leader_heard_ms.load(Ordering::Relaxed))
    }

    fn elapsed_since(&self, then_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(then_ms))
    }

    fn now_ms(&self) -> u64 {
        Instant::now().saturating_duration_since(self.started_at).as_millis() as u64
    }
}
