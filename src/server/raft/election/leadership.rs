//! Tracks who leads, and whether this node is in contact with a majority.
//!
//! openraft's own view is not enough for that. It blocks while it saves a vote, and a partitioned
//! leader keeps its role. [`Leadership`] therefore combines openraft's metrics with the messages
//! that [`Contacts`] has recorded. It has four jobs, each in its own `impl` block:
//!
//! 1. It says who leads, so that requests go to the right node.
//! 2. It says whether a majority is in reach, and how much disk space that majority has.
//! 3. On a leader, it measures how well the followers keep up.
//! 4. It tells requests how stale this node's state is, and lets them wait for a new leader.
//!
//! The tests for a majority differ in how strict they are:
//!
//! | method                    | counts                           | decides whether     |
//! |---------------------------|----------------------------------|---------------------|
//! | `has_quorum`              | any message, or hearing a leader | requests wait       |
//! | `is_followed_by_majority` | acknowledgements of this leader  | writes are appended |
//! | `working_quorum_silence`  | the same, with a working disk    | leases expire       |
//!
//! This file also defines the election timeouts, in [`Timing`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use quorate_api::NodeId;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::contacts::{Contacts, ElectedLeader};
use super::disk_lag::DiskLag;
use super::timing::{DISK_TIMEOUT, Timing};
use crate::raft::replication::message::LeaderReport;
use crate::raft::replication::progress::ReplicationProgress;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::types::TypeConfig;

type ServerMetrics = openraft::alias::WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;
type Metrics = openraft::alias::WatchReceiverOf<TypeConfig, openraft::RaftMetrics<TypeConfig>>;

/// The interval at which a waiter checks for changes that no channel reports, such as a leader's
/// silence.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownLeader {
    ThisNode,
    Other(NodeId),
    /// No leader is known, or the leader has been silent so long that it may not lead any more.
    Nobody,
}

/// Returns a channel that reports changes of openraft's server metrics, except for the time of the
/// last contact with the leader. That time would wake every receiver at each of a leader's
/// requests.
pub fn watch_role(raft: &Raft) -> watch::Receiver<()> {
    let mut metrics = raft.server_metrics();
    let mut known = read_role(&mut metrics);
    let (sender, changes) = watch::channel(());

    // The task ends when openraft stops, which closes the returned channel.
    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let latest = read_role(&mut metrics);
            if latest != known {
                known = latest;
                sender.send_replace(());
            }
        }
    });
    changes
}

/// Returns the latest metrics without the time of the last contact, and marks them as seen.
fn read_role(metrics: &mut ServerMetrics) -> RaftServerMetrics<TypeConfig> {
    RaftServerMetrics { last_leader_contact: None, ..metrics.borrow_and_update().clone() }
}

/// One node's knowledge of the leader, and of its own contact with a majority.
///
/// - A follower identifies the leader by its messages instead of asking openraft. openraft blocks
///   while it saves a vote, so a node whose disk hangs would never learn who leads.
/// - This node counts as the leader only while openraft says so, and no other leader of the same
///   or a later term has been heard.
/// - After [`stop`](Self::stop), [`leader`](Self::leader) and [`has_quorum`](Self::has_quorum)
///   report no leader and no quorum, whatever openraft's last metrics say.
/// - During joint consensus, a quorum needs a majority of both sets of voters.
pub struct Leadership {
    node: NodeId,
    /// openraft's role, vote and membership.
    server_metrics: ServerMetrics,
    /// openraft's log indexes.
    metrics: Metrics,
    role_changes: watch::Receiver<()>,
    /// The state that this node has applied.
    view: StateView,
    contacts: Arc<Contacts>,
    timing: Timing,
    /// True if Raft has stopped while the node keeps running.
    has_stopped: AtomicBool,
    /// The time for which each follower has made no progress, while this node leads.
    replication: std::sync::Mutex<ReplicationProgress>,
    /// The lags of the voters' disks in the present leadership of this node.
    disk_lags: std::sync::Mutex<BTreeMap<NodeId, DiskLag>>,
    /// Held by the one waiter that polls for changes on behalf of all others.
    polling: Mutex<()>,
    /// Wakes the other waiters when the polling one has seen a change.
    changed: Notify,
}

impl Leadership {
    pub fn new(
        node: NodeId,
        raft: &Raft,
        view: StateView,
        contacts: Arc<Contacts>,
        timing: Timing,
    ) -> Self {
        Self {
            node,
            server_metrics: raft.server_metrics(),
            metrics: raft.metrics(),
            role_changes: watch_role(raft),
            view,
            contacts,
            timing,
            has_stopped: AtomicBool::new(false),
            replication: Default::default(),
            disk_lags: Default::default(),
            polling: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Returns a channel that reports each later change of this node's role, its vote or the
    /// membership. It closes when openraft stops.
    pub fn role_changes(&self) -> watch::Receiver<()> {
        let mut changes = self.role_changes.clone();
        changes.mark_unchanged();
        changes
    }

    /// Returns the current term if openraft considers this node to be the leader.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.server_metrics.borrow_watched();
        (metrics.state == ServerState::Leader).then(|| metrics.vote.leader_id().term)
    }

    /// Records that Raft has stopped. From now on, this node reports no leader and no quorum.
    pub fn stop(&self) {
        self.has_stopped.store(true, Ordering::Relaxed);
    }

    fn has_stopped(&self) -> bool {
        self.has_stopped.load(Ordering::Relaxed)
    }

    /// Returns the last leader that this node knows, unless an election has begun since. Unlike
    /// [`leader`](Self::leader), this includes a leader that has fallen silent.
    pub fn latest(&self) -> Option<ElectedLeader> {
        let metrics = self.server_metrics.borrow_watched();
        let term = metrics.vote.leader_id().term;
        let heard = self.contacts.leader();
        if self.has_stopped() {
            return None;
        }

        // Another leader's message counts even if openraft has not processed it yet, and still
        // considers this node to be the leader.
        if let Some(leader) = heard
            && leader.node != self.node
            && leader.term >= term
        {
            return Some(leader);
        }

        let leads =
            metrics.state == ServerState::Leader && metrics.current_leader == Some(self.node);
        leads.then_some(ElectedLeader { term, node: self.node })
    }

    /// Returns the node to which requests for the leader should go.
    pub fn leader(&self) -> KnownLeader {
        let (leader, _term) = self.current();
        leader
    }

    /// Returns the leader and its term, which is 0 for [`KnownLeader::Nobody`]. If two calls return
    /// the same leader and term, this node has learned of no other leader in between.
    pub fn current(&self) -> (KnownLeader, u64) {
        let Some(ElectedLeader { term, node }) = self.latest() else {
            return (KnownLeader::Nobody, 0);
        };
        if node == self.node {
            return (KnownLeader::ThisNode, term);
        }

        // The network could buffer requests to an unreachable leader, and deliver them long after
        // they timed out. It is better to wait for another leader.
        if self.contacts.leader_silence() >= self.timing.election_max {
            return (KnownLeader::Nobody, 0);
        }
        (KnownLeader::Other(node), term)
    }

    /// Returns whether the leader of `term` has just failed a probe.
    pub fn suspects_leader_of(&self, term: u64) -> bool {
        self.contacts.suspects_leader_of(term)
    }

    /// Waits until this node knows a leader of a later term than `term`.
    pub async fn wait_until_replaced(&self, term: u64) {
        let mut leaders = self.contacts.watch_leader();
        let is_later = |leader: &Option<ElectedLeader>| leader.is_some_and(|new| new.term > term);
        if leaders.wait_for(is_later).await.is_err() {
            pending().await
        }
    }
}

/// Contact with a quorum.
impl Leadership {
    /// Returns whether this node has heard from a majority, or from a leader, within twice
    /// `election_max`.
    pub fn has_quorum(&self) -> bool {
        if self.has_stopped() {
            return false;
        }

        // Followers do not talk to each other, so a follower relies on its leader's majority.
        let silence_max = self.timing.election_max * 2;
        if self.contacts.leader_silence() < silence_max && self.leader() != KnownLeader::ThisNode {
            return true;
        }

        self.majority_silence(|peer| self.contacts.silence(peer)) < silence_max
    }

    /// Returns whether a majority has recently acknowledged this node as its leader. Other traffic
    /// does not count, because it includes vote requests from peers that no longer follow.
    pub fn is_followed_by_majority(&self) -> bool {
        let silence = self.majority_silence(|peer| self.contacts.follower_silence(peer));
        silence < self.timing.election_max
    }

    /// Returns the leader that this node follows, or this node if a majority follows it.
    pub fn working_leader(&self) -> Option<NodeId> {
        match self.leader() {
            KnownLeader::ThisNode => self.is_followed_by_majority().then_some(self.node),
            KnownLeader::Other(leader) => Some(leader),
            KnownLeader::Nobody => None,
        }
    }

    /// Returns the time within which a majority was heard, given the silence of each peer. This
    /// node counts as heard just now.
    fn majority_silence(&self, silence: impl Fn(NodeId) -> Duration) -> Duration {
        // A shorter silence is better, so the order is reversed.
        let recency = |id| Reverse(if id == self.node { Duration::ZERO } else { silence(id) });
        match self.quorum_value(recency) {
            Some(Reverse(silence)) => silence,
            None => Duration::ZERO,
        }
    }

    /// Returns the time since a quorum with working disks last acknowledged this node as its
    /// leader. `own_stall` is the time for which this node's disk has been busy with one write.
    pub fn working_quorum_silence(&self, own_stall: Duration) -> Duration {
        // A leader applies only the entries on its own disk, so no quorum can do without that disk.
        if own_stall >= DISK_TIMEOUT {
            return Duration::MAX;
        }

        self.majority_silence(|peer| {
            if self.contacts.has_hanging_disk(peer) {
                return Duration::MAX;
            }
            self.contacts.follower_silence(peer)
        })
    }

    /// Returns the capacity of a follower's disk. Returns `None` if the follower is silent, or if
    /// its disk hangs although it is not full.
    pub fn follower_capacity(&self, peer: NodeId) -> Option<DiskCapacity> {
        let capacity = self.contacts.capacity(peer);
        if self.contacts.follower_silence(peer) >= self.timing.election_max {
            return None;
        }

        // A full disk looks like a hanging one, because it stores nothing. Report it as full.
        if capacity != DiskCapacity::Full && self.contacts.has_hanging_disk(peer) {
            return None;
        }
        Some(capacity)
    }

    /// Returns the disk capacity that a quorum of voters has, given this node's capacity `own`.
    /// Returns `None` if too few voters have a working disk.
    pub fn quorum_capacity(&self, own: DiskCapacity) -> Option<DiskCapacity> {
        let capacity_of = |id| if id == self.node { Some(own) } else { self.follower_capacity(id) };
        self.quorum_value(capacity_of).flatten()
    }

    /// Returns the greatest value that a majority of the voters reaches or exceeds, or `None`
    /// without voters. For five voters with the values 9, 7, 4, 2 and 1, that is 4.
    fn quorum_value<T: Ord + Copy>(&self, value: impl Fn(NodeId) -> T) -> Option<T> {
        // In descending order, the middle value and those before it form the smallest majority.
        let majority_value = |voters: &BTreeSet<NodeId>| {
            let mut values = voters.iter().map(|id| value(*id)).collect::<Vec<_>>();
            values.sort_unstable_by_key(|value| Reverse(*value));
            values.get(voters.len() / 2).copied()
        };

        // Joint consensus has two sets of voters, and needs a majority of each.
        let membership = self.server_metrics.borrow_watched().membership_config.clone();
        membership.membership().get_joint_config().iter().filter_map(majority_value).min()
    }
}

/// A leader's measurements of its followers.
impl Leadership {
    /// Samples the progress of replication. Call this at short intervals.
    pub fn sample_replication(&self) {
        let metrics = self.metrics.borrow_watched().clone();
        let indexes = metrics.replication.into_iter().flatten().map(|(node, matched)| {
            // The leader's own progress is what it has committed.
            let reached = if node == self.node { metrics.cluster_committed } else { matched };
            (node, reached.map(|id| id.index()))
        });

        let mut replication = self.replication.lock().expect("no panic while held");
        replication.observe(metrics.last_log_index, indexes.collect());
    }

    /// Returns how long a follower has stored none of the pending entries, or this leader has
    /// committed none, if that is unusually long.
    pub fn replication_stall(&self, node: NodeId) -> Option<Duration> {
        let stall = self.replication.lock().expect("no panic while held").stall(node);
        let leads = self.leader() == KnownLeader::ThisNode;
        (leads && stall >= self.timing.election_limit()).then_some(stall)
    }

    /// Updates the [`DiskLag`] of each voter in `stored_ends`, which gives the first index that the
    /// voter's disk lacks. `last` is the last log index. The lags of all other nodes are forgotten.
    pub(super) fn sample_disk_lags(&self, last: Option<u64>, stored_ends: &BTreeMap<NodeId, u64>) {
        let committed = self.metrics.borrow_watched().cluster_committed.map(|id| id.index());

        let mut lags = self.disk_lags.lock().expect("no panic while held");
        lags.retain(|node, _| stored_ends.contains_key(node));
        for (node, stored_end) in stored_ends {
            lags.entry(*node).or_default().observe(last, committed, *stored_end, Instant::now());
        }
    }

    pub(super) fn forget_disk_lags(&self) {
        self.disk_lags.lock().expect("no panic while held").clear();
    }

    pub(super) fn disk_lag(&self, node: NodeId) -> Duration {
        let lags = self.disk_lags.lock().expect("no panic while held");
        lags.get(&node).map_or(Duration::ZERO, DiskLag::lag)
    }

    /// Writes the report for the next heartbeats, if this node leads.
    pub fn prepare_heartbeat(&self, own_stall: Duration) {
        let (KnownLeader::ThisNode, term) = self.current() else { return };

        // A leader receives no heartbeats, so it records itself as the latest leader.
        self.contacts.record_leader(ElectedLeader { term, node: self.node });

        // Followers learn about each other's disks only from this report (protocol C14).
        let follower_stalls = self.contacts.follower_stalls(self.timing.election_max * 2);
        let stalls_ms = follower_stalls
            .into_iter()
            .chain([(self.node, own_stall)])
            .filter(|(_, stall)| *stall >= self.timing.election_max)
            .map(|(node, stall)| (node, stall.as_millis() as u64))
            .collect();
        self.contacts
            .set_report(LeaderReport { has_majority: self.is_followed_by_majority(), stalls_ms });
    }
}

/// The facts that requests need to know, and to wait for.
impl Leadership {
    /// Returns the time since this node's state last included every committed entry, as far as the
    /// node can prove. Returns `None` if it has not caught up with a leader since it started.
    pub fn staleness(&self) -> Option<Duration> {
        // A follower records commit indexes as they arrive, and a leader records its own here. That
        // index is known to be current as of a majority's last response.
        if let (KnownLeader::ThisNode, term) = self.current() {
            let committed = self.metrics.borrow_watched().cluster_committed;
            let age = self.majority_silence(|peer| self.contacts.follower_silence(peer));
            self.contacts.heard_commit(term, committed, age);
        }

        let current_at = self.contacts.last_current_at(self.view.now().next_index())?;
        Some(current_at.elapsed())
    }

    /// Returns the voters of the last membership in this node's log, committed or not.
    pub fn latest_voters(&self) -> BTreeSet<NodeId> {
        let membership = self.server_metrics.borrow_watched().membership_config.clone();
        membership.membership().voter_ids().collect()
    }

    /// Returns the address of a member, or none for other nodes.
    pub fn address(&self, node: NodeId) -> Option<String> {
        let membership = self.server_metrics.borrow_watched().membership_config.clone();
        membership.membership().get_node(&node).map(|node| node.addr.clone())
    }

    /// Waits before a request is retried, after its attempt at the leader `tried` has failed.
    /// Returns when the leader or the contact with a quorum changes, when `tried` is worth another
    /// attempt, or at `until`.
    ///
    /// Thousands of requests may wait here, just when an election needs the CPU. Only one of them
    /// polls for changes, and it wakes the others.
    pub async fn wait_before_retry(&self, tried: KnownLeader, until: Instant) {
        // Subscribe before the first check, so that no change is missed.
        let changed = self.changed.notified();
        let had_quorum = self.has_quorum();

        // A leader that has rejected a request may accept it soon, without any change that this
        // node can see, so the wait is cut short.
        let until = match tried {
            KnownLeader::Nobody => until,
            // A new leader may write as soon as a majority has responded to it once.
            KnownLeader::ThisNode if self.is_followed_by_majority() => {
                until.min(Instant::now() + POLL_PERIOD)
            }
            KnownLeader::ThisNode | KnownLeader::Other(_) => {
                until.min(Instant::now() + self.timing.heartbeat)
            }
        };

        tokio::select! {
            () = changed => {}
            () = self.poll_for_change(tried, had_quorum) => {}
            () = sleep_until(until) => {}
        }
    }

    /// Waits to become the polling waiter, and wakes all others once the leader or the contact with
    /// a quorum has changed. If this future is dropped, the next waiter takes over.
    async fn poll_for_change(&self, leader: KnownLeader, had_quorum: bool) {
        let _polling = self.polling.lock().await;

        let mut role_changes = self.role_changes();
        let mut leaders = self.contacts.watch_leader();
        while (self.leader(), self.has_quorum()) == (leader, had_quorum) {
            tokio::select! {
                Ok(()) = role_changes.changed() => {}
                Ok(()) = leaders.changed() => {}
                () = sleep(POLL_PERIOD) => {}
            }
        }

        self.changed.notify_waiters();
    }
}
