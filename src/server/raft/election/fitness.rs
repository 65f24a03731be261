//! Which members work, and which voter should lead, by the table of links (protocol C18).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use quorate_api::{NodeId, quorum_of};

use super::leadership::DISK_TIMEOUT;
use super::machine::BetterLeader;
use crate::net::link_monitor::LinkMonitor;
use crate::net::link_table::LinkTable;
use crate::raft::registry::RaftRegistry;

/// The number of voters with which a voter can work, including itself. It is *fit to lead* if
/// `proven` is a quorum, and *unfit* if not even `possible` is. More is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reach {
    /// Counts all links that are not known to be broken.
    pub possible: usize,
    pub proven: usize,
}

impl Reach {
    fn of(node: NodeId, voters: &BTreeSet<NodeId>, table: &LinkTable) -> Self {
        Self {
            possible: voters.iter().filter(|voter| !table.is_broken(node, **voter)).count(),
            proven: voters.iter().filter(|voter| table.is_proven(node, **voter)).count(),
        }
    }
}

impl RaftRegistry {
    /// Measures the links to the members in this node's log, until Raft stops.
    pub async fn measure_links(self: Arc<Self>) {
        let mut monitor = LinkMonitor::new(self.links.clone());
        let mut changes = self.leadership.role_changes();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
            monitor
                .set_members(membership.nodes().map(|(id, it)| (*id, it.addr.clone())).collect());
        }
    }

    /// Returns whether this leader can count on a member: it responds, its disk does not hang, and
    /// no link between the two is broken.
    pub(crate) fn is_working(&self, node: NodeId) -> bool {
        self.silence(node) < self.timing.election_max * 2
            && self.disk_stall(node) < Some(DISK_TIMEOUT)
            && !self.is_cut_off(node)
    }

    /// Returns whether a link between this node and another is broken.
    pub(crate) fn is_cut_off(&self, node: NodeId) -> bool {
        self.links.table().is_broken(self.node, node)
    }

    /// Returns the reach of the voters, without those that no leader could count on.
    pub(crate) fn reaches(&self, voters: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Reach> {
        let may_work = |id: &NodeId| match self.is_cut_off(*id) {
            true => self.disk_stall(*id) < Some(DISK_TIMEOUT),
            false => self.is_working(*id),
        };
        let voters = BTreeSet::from_iter(voters.iter().copied().filter(may_work));
        let table = self.links.table();
        voters.iter().map(|id| (*id, Reach::of(*id, &voters, &table))).collect()
    }

    /// Returns the voter that would be the best next leader, among those that have caught up.
    pub(crate) fn best_successor(&self, reaches: &BTreeMap<NodeId, Reach>) -> Option<NodeId> {
        let others =
            reaches.keys().copied().filter(|id| *id != self.node && self.is_caught_up(*id));
        others.min_by_key(|id| (Reverse(reaches[id]), self.lag(*id), self.disk_stall(*id)))
    }

    /// Returns the best voter among those whose links are better than this leader's.
    pub(super) fn better_leader(
        &self,
        reaches: &BTreeMap<NodeId, Reach>,
        quorum: usize,
    ) -> Option<BetterLeader> {
        let own = reaches.get(&self.node)?.possible;
        let is_needed = own < quorum;
        let mut better = reaches.clone();
        better.retain(|_, reach| reach.proven >= quorum && reach.proven > own);
        if better.is_empty() && is_needed && self.leadership.replication_stall(self.node).is_some()
        {
            // Nobody is fit, but a voter that can send to a quorum would commit its own clients'
            // writes. This leader does not count, because it will not vote for a shorter log.
            let table = self.links.table();
            let others = || reaches.iter().filter(|(id, _)| **id != self.node);
            let receivers = |from| others().filter(|(to, _)| table.delivers(from, **to)).count();
            better.extend(others().filter(|(id, _)| receivers(**id) >= quorum));
        }

        let node = match self.best_successor(&better) {
            Some(node) => node,
            // The fit voters may be just those that this leader's entries do not reach.
            None if is_needed => better.into_keys().min_by_key(|id| self.lag(*id))?,
            None => return None,
        };
        Some(BetterLeader { node, is_needed })
    }

    /// Returns the fit voters if the last leader is alive but unfit, and otherwise none.
    pub(super) fn preferred_candidates(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let quorum = quorum_of(voters.len());
        let leader = self.contacts.leader();
        let table = self.links.table();
        let reach = |node| Reach::of(node, voters, &table);
        if !leader.is_some_and(|it| table.hears(it.node) && reach(it.node).possible < quorum) {
            return BTreeSet::new();
        }
        voters.iter().copied().filter(|id| reach(*id).proven >= quorum).collect()
    }
}
