//! Raft's safety, checked from inside all nodes after every step (Ongaro 2014, figure 3.2).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorate_api::NodeId;
use quorate_server::internals::raft::{LogId, RaftInsight};
use quorate_table::Table;

/// The Raft state that has been observed on all nodes so far.
#[derive(Default)]
pub struct RaftSafety {
    /// Turns the checks off, for tests in which an id does not identify one node.
    pub is_disabled: bool,
    /// The leader of each term.
    pub leaders: BTreeMap<u64, NodeId>,
    /// For each observed applied index: the first node that was seen there, and its state.
    applied: BTreeMap<u64, (NodeId, RaftInsight)>,
    /// The same tables by their revision.
    pub tables: BTreeMap<u64, Table>,
    /// The last entry that each member has applied, in any of its processes.
    last_applied: BTreeMap<NodeId, LogId>,
    /// The last observed state of each member's current process.
    seen: BTreeMap<NodeId, (Option<LogId>, u64)>,
    snapshots_sent: u64,
}

/// The rarer paths that a run has reached.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    /// The number of leaders after the first.
    pub elections: u64,
    pub snapshots_sent: u64,
    /// The number of members that have applied an entry, including the initial members.
    pub members: u64,
}

impl RaftSafety {
    pub fn note_start(&mut self, member: NodeId) {
        self.seen.remove(&member);
    }

    /// Returns the voters as of the highest index that any member has applied.
    pub fn latest_voters(&self) -> Vec<NodeId> {
        let Some((_, insight)) = self.applied.values().next_back() else { return Vec::new() };
        insight.membership.stored.voter_ids().collect()
    }

    pub fn observe(&mut self, member: NodeId, insight: &RaftInsight) -> Result<(), String> {
        if self.is_disabled {
            return Ok(());
        }
        let RaftInsight { leads, last, applied, snapshots_sent, .. } = *insight;
        let (applied_before, sent_before) =
            self.seen.insert(member, (applied, snapshots_sent)).unwrap_or_default();
        self.snapshots_sent += snapshots_sent - sent_before;
        if let Some(term) = leads {
            self.check_leader(member, term, last)?;
        }
        if applied < applied_before {
            return Err(format!(
                "server {member} has gone back from {applied_before:?} to {applied:?}"
            ));
        }
        if applied != applied_before
            && let Some(applied) = applied
        {
            self.check_state(member, applied, insight)?;
            // A snapshot is in the table a moment before the log is purged up to it.
            if Some(applied) <= last {
                self.last_applied
                    .entry(member)
                    .and_modify(|known| *known = applied.max(*known))
                    .or_insert(applied);
            }
        }
        match self.last_applied.get(&member) {
            Some(committed) if last.is_none_or(|last| last.index() < committed.index()) => {
                Err(format!(
                    "server {member} has applied {committed}, and now its log ends at {last:?}"
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Allows a member to restart with a shorter log, because its disk was replaced.
    pub fn forget(&mut self, member: NodeId) {
        self.last_applied.remove(&member);
    }

    fn check_leader(
        &mut self,
        member: NodeId,
        term: u64,
        last: Option<LogId>,
    ) -> Result<(), String> {
        match self.leaders.entry(term) {
            Entry::Occupied(known) if *known.get() == member => return Ok(()),
            Entry::Occupied(known) => {
                return Err(format!("nodes {} and {member} both lead term {term}", known.get()));
            }
            Entry::Vacant(new) => new.insert(member),
        };
        // A node that learns late that it has won may lack entries that a later leader committed.
        let committed = self.applied.values().next_back().and_then(|(_, state)| state.applied);
        let is_latest = self.leaders.last_key_value().is_some_and(|(latest, _)| *latest == term);
        if is_latest && last.map(|last| last.index()) < committed.map(|committed| committed.index())
        {
            return Err(format!(
                "node {member} leads term {term} with a log up to {last:?}, short of {committed:?}"
            ));
        }
        Ok(())
    }

    fn check_state(
        &mut self,
        member: NodeId,
        at: LogId,
        state: &RaftInsight,
    ) -> Result<(), String> {
        let Some((other, known)) = self.applied.get(&at.index()) else {
            self.tables.insert(state.table.revision(), state.table.clone());
            self.applied.insert(at.index(), (member, state.clone()));
            return Ok(());
        };
        let parts = [
            ("log entries", known.applied == state.applied),
            ("tables", known.table == state.table),
            ("members or removed nodes", known.membership == state.membership),
        ];
        match parts.into_iter().find(|(_, is_equal)| !is_equal) {
            Some((part, _)) => Err(format!("nodes {other} and {member} have other {part} at {at}")),
            None => Ok(()),
        }
    }

    pub fn coverage(&self) -> Coverage {
        let elections = (self.leaders.len() as u64).saturating_sub(1);
        let members = self.last_applied.len() as u64;
        Coverage { elections, snapshots_sent: self.snapshots_sent, members }
    }
}
