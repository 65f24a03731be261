//! Which members work, and the facts by which a leader ranks the voters (protocol C15 and C18).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_api::{NodeId, injected, quorum_of};

use super::leadership::DISK_TIMEOUT;
use super::ranking::{DiskGrade, Ranking, Voter};
use crate::net::link_monitor::LinkMonitor;
use crate::raft::registry::RaftRegistry;
use crate::raft::storage::disk_budget::DiskCapacity;

impl RaftRegistry {
    /// Measures the links to the members in this node's log, until Raft stops.
    pub async fn measure_links(self: Arc<Self>) {
        let mut monitor = LinkMonitor::new(self.transport.clone());

        // The first iteration must not wait for a change.
        let mut changes = self.leadership.role_changes();
        changes.mark_changed();

        while changes.changed().await.is_ok() {
            let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
            let addresses = membership.nodes().map(|(id, member)| (*id, member.addr.clone()));
            monitor.set_members(addresses.collect());
        }
    }

    /// Returns the voters of the last membership in this node's log, committed or not.
    pub(crate) fn latest_voters(&self) -> BTreeSet<NodeId> {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        membership.membership().voter_ids().collect()
    }

    /// Returns whether this leader can count on a member: it responds, its disk does not hang, and
    /// no link between the two is broken.
    pub(crate) fn is_working(&self, node: NodeId) -> bool {
        self.responds(node)
            && self.disk_stall(node).is_none_or(|stall| stall < DISK_TIMEOUT)
            && !self.is_cut_off(node)
    }

    fn responds(&self, node: NodeId) -> bool {
        self.silence(node) < self.timing.election_max * 2
    }

    /// Returns whether a link between this node and another is broken.
    pub(crate) fn is_cut_off(&self, node: NodeId) -> bool {
        self.transport.table().is_broken(self.node, node)
    }

    /// Times how the voters store this leader's entries. Call this at short intervals.
    pub(super) fn measure_disk_lags(&self, voters: &BTreeSet<NodeId>) {
        // A follower that is down or cut off lacks entries through no fault of its disk.
        let followers =
            voters.iter().copied().filter(|id| *id != self.node && self.is_working(*id));
        let mut stored_ends = BTreeMap::from_iter(followers.map(|id| (id, self.next_of(id))));
        stored_ends.insert(self.node, *self.log.durable().borrow());

        let last = self.log.last().map(|last| last.index());
        self.leadership.observe_disks(last, &stored_ends);
    }

    /// Returns this leader's ranking of the voters.
    pub(crate) fn ranking(&self, voters: &BTreeSet<NodeId>) -> Ranking {
        // A voter that is cut off from this leader may still work with the others.
        let may_run = |id: &NodeId| self.responds(*id) || self.is_cut_off(*id);
        let mut running = BTreeSet::from_iter(voters.iter().copied().filter(may_run));

        // A leader that is being removed is no voter, but it is still compared with the voters.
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
            missing_entries: self.lag(id),
        }
    }

    /// Grades a voter's disk by the worst of its problems (protocol C15).
    fn disk_grade(&self, id: NodeId) -> DiskGrade {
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

    /// Returns whether this node's disk hangs. The lag does not always show that, because it counts
    /// only committed entries, and a follower may need entries that only this disk has.
    fn own_disk_hangs(&self) -> bool {
        if injected!(self.bugs, ResignOnlyAfterCommit) {
            return false;
        }
        self.log.sync_times().stall() >= DISK_TIMEOUT
    }

    /// Returns the lag at which a disk counts as slow.
    ///
    /// The limit for a follower is half of the leader's. A disk that is close to the leader's limit
    /// would otherwise lose the leadership, look good under the successor, and win it back.
    fn disk_lag_max(&self, id: NodeId) -> Duration {
        if id == self.node {
            return self.timing.election_min * 2;
        }
        self.timing.election_min + self.pool.round_trip(id)
    }
}
