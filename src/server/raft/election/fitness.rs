//! Judges the health of the members (protocol C15 and C18).
//!
//! Before a leader promotes a learner or hands over to a voter, it has to know that the member can
//! do the job. [`MemberHealth`] has three tests, each stricter than the one before:
//!
//! | test           | the member                                                          |
//! |----------------|---------------------------------------------------------------------|
//! | `is_working`   | responds, has a disk that does not hang, and is not cut off         |
//! | `is_caught_up` | also lacks at most 1,000 entries and 8 MiB of the log               |
//! | `may_vote`     | also knows the membership, and has reached every working voter      |
//!
//! It also collects the facts about disks and links from which a [`Ranking`] picks the best leader.
//! The facts about links come from probes between all members, which [`measure_links`] keeps
//! running. A link is *proven* if its latest probe has succeeded, and *broken* if it has failed.
//! Until then, it is neither. Three terms describe trouble with a disk:
//!
//! - A *stall* is the time for which a disk has been unable to take entries, because it is busy
//!   with one write or is full. Each node times its own, and followers report theirs to the leader.
//! - A disk *hangs* once its stall has lasted for seconds (see [`DISK_TIMEOUT`]).
//! - A disk's *lag* is the time by which it stores entries later than the other voters' disks. The
//!   leader measures it (see `disk_lag.rs`). A disk that lags is slow, but may never hang.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{NodeId, injected, quorum_of};

use super::contacts::Contacts;
use super::leadership::{KnownLeader, Leadership};
use super::ranking::{DiskGrade, Ranking, Voter};
use super::timing::{DISK_TIMEOUT, Timing};
use crate::net::link_monitor::LinkMonitor;
use crate::net::transport::PeerTransport;
use crate::raft::handles::RaftHandles;
use crate::raft::replication::pool::PeerPool;
use crate::raft::state_machine::Raft;
use crate::raft::storage::disk_budget::{DiskBudget, DiskCapacity};
use crate::raft::storage::log::store::LogStore;
use crate::raft::types::Membership;

/// Maximum number of entries by which a node may lag to become a voter or the leader. Any quorum
/// that needs the node would have to wait for it to catch up.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// The same limit in bytes, because one entry may be a batch of a thousand commands.
const LAG_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// One node's judgement of the members: whether they work, have caught up, and could lead.
///
/// Elections, membership changes and the node's status all ask this type, so that they cannot
/// disagree. It caches nothing. Only a leader knows how much of the log the other members have.
pub struct MemberHealth {
    node: NodeId,
    raft: Raft,
    leadership: Arc<Leadership>,
    log: LogStore,
    disk: DiskBudget,
    transport: PeerTransport,
    pool: Arc<PeerPool>,
    contacts: Arc<Contacts>,
    timing: Timing,
    bugs: InjectedBugs,
}

/// This node's knowledge of each member.
impl MemberHealth {
    pub fn new(handles: &RaftHandles) -> Self {
        Self {
            node: handles.node,
            raft: handles.raft.clone(),
            leadership: handles.leadership.clone(),
            log: handles.log.clone(),
            disk: handles.disk.clone(),
            transport: handles.transport.clone(),
            pool: handles.pool.clone(),
            contacts: handles.contacts.clone(),
            timing: handles.timing,
            bugs: handles.bugs,
        }
    }

    /// Returns the node from whose point of view the members are judged.
    pub fn this_node(&self) -> NodeId {
        self.node
    }

    /// Returns whether this leader can count on a member: it responds, its disk does not hang, and
    /// no link between the two is broken.
    pub fn is_working(&self, node: NodeId) -> bool {
        self.responds(node)
            && self.disk_stall(node).is_none_or(|stall| stall < DISK_TIMEOUT)
            && !self.is_cut_off(node)
    }

    fn responds(&self, node: NodeId) -> bool {
        self.silence(node) < self.timing.election_max * 2
    }

    /// Returns whether a link between this node and another is broken.
    pub fn is_cut_off(&self, node: NodeId) -> bool {
        self.transport.table().is_broken(self.node, node)
    }

    /// Returns how long this node has heard nothing from a member.
    pub fn silence(&self, node: NodeId) -> Duration {
        if node == self.node { Duration::ZERO } else { self.contacts.silence(node) }
    }

    /// Returns the stall of a node's disk, if it is unusually long. Followers can call this too.
    pub fn disk_stall(&self, node: NodeId) -> Option<Duration> {
        if node == self.node {
            let stall = self.log.stall();
            return (stall >= self.timing.election_max).then_some(stall);
        }

        // The leader collects all stalls in a report, and sends that with its heartbeats. Without a
        // leader, the last report is out of date.
        if self.leadership.leader() == KnownLeader::Nobody {
            return None;
        }
        self.contacts.report().stalls_ms.get(&node).copied().map(Duration::from_millis)
    }

    /// Returns the index of the first entry that a node lacks, as far as this leader knows.
    fn stored_end(&self, node: NodeId) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return 0 };
        let Some(Some(matched)) = replication.get(&node) else { return 0 };
        matched.index() + 1
    }

    /// Returns how many entries a node lacks, as far as this leader knows. This is unrelated to the
    /// lag of its disk, which is a time.
    pub fn missing_entries(&self, node: NodeId) -> u64 {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        last.map_or(0, |last| last + 1).saturating_sub(self.stored_end(node))
    }

    /// Returns whether a member works, and lacks so little of the log that it may vote or lead.
    pub fn is_caught_up(&self, node: NodeId) -> bool {
        // Just after this node has started, even a peer that has never responded appears reachable.
        if !self.contacts.was_heard(node) || !self.is_working(node) {
            return false;
        }

        self.missing_entries(node) <= LAG_ENTRIES_MAX
            && self
                .log
                .bytes_from(self.stored_end(node))
                .is_some_and(|bytes| bytes <= LAG_BYTES_MAX)
    }

    /// Returns whether a learner has shown that it can do a voter's work (protocol T10).
    pub fn may_vote(&self, learner: NodeId, membership: &Membership) -> bool {
        // The learner must have stored the membership entry. In a short log, it could lack that
        // entry and still count as caught up.
        let stored_end = self.stored_end(learner);
        let knows_members = membership.stored.log_id().is_some_and(|id| id.index() < stored_end);
        if !knows_members || !self.is_caught_up(learner) {
            return false;
        }

        let mut working = membership.voters().into_iter().filter(|id| self.is_working(*id));
        working.all(|voter| self.transport.table().is_proven(learner, voter))
    }
}

/// Ranking the voters.
impl MemberHealth {
    /// Takes the measurements that a leader needs for its ranking. Call this at short intervals.
    pub(super) fn measure_voters(&self, is_new_leader: bool) {
        let voters = self.leadership.latest_voters();

        // The old leader may have died. Its links to the other voters would still count as proven,
        // and could make a voter look better than it is, so have all links probed again.
        if is_new_leader && voters.iter().any(|id| self.is_cut_off(*id)) {
            self.transport.begin_round();
        }

        self.measure_disk_lags(&voters);
    }

    /// Times how the voters store this leader's entries.
    fn measure_disk_lags(&self, voters: &BTreeSet<NodeId>) {
        // A follower that is down or cut off lacks entries through no fault of its disk.
        let followers =
            voters.iter().copied().filter(|id| *id != self.node && self.is_working(*id));
        let mut stored_ends = BTreeMap::from_iter(followers.map(|id| (id, self.stored_end(id))));
        stored_ends.insert(self.node, *self.log.durable().borrow());

        let last = self.log.last().map(|last| last.index());
        self.leadership.sample_disk_lags(last, &stored_ends);
    }

    /// Returns the best of the other voters that have caught up (protocol C18).
    pub fn choose_successor(&self, membership: &Membership) -> Option<NodeId> {
        self.ranking(&membership.voters()).successor()
    }

    /// Returns this leader's ranking of the voters.
    pub(super) fn ranking(&self, voters: &BTreeSet<NodeId>) -> Ranking {
        // A voter that is cut off from this leader may still work with the others.
        let may_be_running = |id: &NodeId| self.responds(*id) || self.is_cut_off(*id);
        let mut running = BTreeSet::from_iter(voters.iter().copied().filter(may_be_running));

        // A leader that is being removed is not a voter, but is still compared with the voters.
        running.insert(self.node);

        let described = running.iter().map(|id| (*id, self.describe_voter(*id, &running, voters)));
        Ranking { leader: self.node, quorum: quorum_of(voters.len()), voters: described.collect() }
    }

    /// Collects the facts about one voter. Only the voters that may be running count as its peers.
    fn describe_voter(
        &self,
        id: NodeId,
        running: &BTreeSet<NodeId>,
        voters: &BTreeSet<NodeId>,
    ) -> Voter {
        let table = self.transport.table();
        let peers = running.intersection(voters).copied();
        let proven_peers =
            BTreeSet::from_iter(peers.clone().filter(|peer| table.is_proven(id, *peer)));
        let possible_peers = BTreeSet::from_iter(peers.filter(|peer| !table.is_broken(id, *peer)));
        debug_assert!(
            proven_peers.len() <= possible_peers.len(),
            "voter {id} is proven to reach {proven_peers:?}, but can reach only {possible_peers:?}"
        );

        // `is_caught_up` borrows the table again.
        drop(table);

        Voter {
            disk: self.disk_grade(id),
            proven_peers,
            possible_peers,
            is_caught_up: id == self.node || self.is_caught_up(id),
            missing_entries: self.missing_entries(id),
        }
    }

    /// Grades a voter's disk by the worst of its problems (protocol C15).
    fn disk_grade(&self, id: NodeId) -> DiskGrade {
        // Only the leader grades disks, so it uses the followers' own responses, and not the report
        // that `disk_stall` reads. A follower's disk counts as hanging sooner than the leader's, so
        // that the leader stays when all disks begin to hang together.
        let (hangs, capacity) = if id == self.node {
            (self.own_disk_hangs(), self.disk.state().capacity)
        } else {
            (self.contacts.has_hanging_disk(id), self.contacts.capacity(id))
        };

        if hangs || capacity == DiskCapacity::Full {
            DiskGrade::Stalled
        } else if !capacity.fits_snapshot() {
            DiskGrade::ShortOfSpace
        } else if self.leadership.disk_lag(id) >= self.disk_lag_max(id) {
            DiskGrade::Slow
        } else {
            DiskGrade::Good
        }
    }

    /// Returns whether this leader's disk hangs.
    ///
    /// The lag does not always reveal that. Suppose that a follower needs old entries, which the
    /// leader can only read from its hanging disk. If the quorum needs that follower, nothing
    /// commits. The lag is measured on committed entries, so it does not grow.
    fn own_disk_hangs(&self) -> bool {
        if injected!(self.bugs, ResignOnlyAfterCommit) {
            return false;
        }

        // Unlike `log.stall()`, this leaves out a full disk, which `disk_grade` checks separately.
        let busy_for = self.log.sync_times().stall();
        busy_for >= DISK_TIMEOUT
    }

    /// Returns the lag at which a disk counts as slow.
    ///
    /// The leader gets two election timeouts, and a follower only one. With equal limits, a disk
    /// close to the limit would lose the leadership, look good under the successor, and win it
    /// back.
    fn disk_lag_max(&self, id: NodeId) -> Duration {
        if id == self.node {
            return self.timing.election_min * 2;
        }

        // A follower's lag includes the time for the entry to reach it, and for its response to
        // return. That is not the fault of its disk.
        self.timing.election_min + self.pool.round_trip(id)
    }
}

/// Measures the links to the members in this node's log, until Raft stops.
pub async fn measure_links(raft: Raft, leadership: Arc<Leadership>, transport: PeerTransport) {
    let mut monitor = LinkMonitor::new(transport);

    // The first iteration must not wait for a change.
    let mut changes = leadership.role_changes();
    changes.mark_changed();

    while changes.changed().await.is_ok() {
        let membership = raft.server_metrics().borrow_watched().membership_config.clone();
        let addresses = membership.nodes().map(|(id, member)| (*id, member.addr.clone()));
        monitor.set_members(addresses.collect());
    }
}
