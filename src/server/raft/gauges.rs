//! Read-only views of a node's inner state. The simulation reads them to check rules that no client
//! can observe, for example that a finished request has released everything that it held. Only test
//! builds have this module.

use quorate_table::Table;

use super::handles::RaftHandles;
use super::node::RaftNode;
use super::storage::log::store::VoteProgress;
use super::types::{LogEntry, Vote};

/// The values that are cheap enough to be read after each step of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftGauges {
    /// The vote that is being saved, or else the stored one.
    pub latest_vote: Option<Vote>,
    /// The term for which lease timers run, and how many timers there are.
    pub lease_timers: Option<(u64, usize)>,
    /// The bytes that the leader has reserved for admitted commands in progress (protocol C17).
    pub backlog_bytes: usize,
}

impl RaftNode {
    pub fn gauges(&self) -> RaftGauges {
        let RaftHandles { log, lease_clock, .. } = &self.handles;
        let latest_vote = match log.vote_progress() {
            VoteProgress::Saving(vote) => Some(vote),
            VoteProgress::Unchanged | VoteProgress::Saved { .. } => log.stored_vote(),
        };
        let lease_timers = lease_clock.timers(|timers| (timers.term(), timers.count()));
        let backlog_bytes = self.registry.backlog_bytes();

        RaftGauges { latest_vote, lease_timers, backlog_bytes }
    }

    /// Returns the log entries from this index on, as far as they are in memory.
    pub fn cached_entries(&self, first: u64) -> Vec<LogEntry> {
        self.handles.log.cached_entries(first)
    }

    /// Returns named counts of the resources that are held. All must be zero while the node is
    /// idle.
    pub fn resources_in_use(&self) -> Vec<(&'static str, usize)> {
        let mut resources = self.registry.resources_in_use();
        let is_sending = self.snapshots.is_being_read();

        // Whoever writes a snapshot holds the only permit. If we get it, we drop it immediately.
        let is_writing = self.snapshots.try_reserve().is_none();

        resources.extend([
            ("snapshots that are being sent", usize::from(is_sending)),
            ("snapshots that are being written", usize::from(is_writing)),
        ]);
        resources
    }

    /// Returns a copy of the table that was rebuilt from its rows. That recomputes the sizes and
    /// the memory use of each credential, so a difference from the original shows a bug in their
    /// incremental updates.
    pub fn recounted_table(&self) -> Table {
        let table = &self.handles.view.now().table;
        table.rebuilt(table.revision(), Some)
    }
}
