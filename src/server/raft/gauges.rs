//! Read-only views of a node's inner state, which the simulation compares with the truth. Only test
//! builds have them.

use super::handles::RaftHandles;
use super::node::RaftNode;
use super::storage::log::store::VoteProgress;
use super::table::Table;
use super::types::{LogEntry, Vote};

/// The values that are cheap enough to be read after each step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftGauges {
    /// The vote that is being saved, or else the stored one.
    pub latest_vote: Option<Vote>,
    /// The term for which lease timers run, and their number.
    pub lease_timers: Option<(u64, usize)>,
    /// The bytes that are reserved in the backlog (protocol C17).
    pub backlog_bytes: usize,
}

impl RaftNode {
    /// Reads the current values.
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

    /// Returns the name and the value of everything that is zero while no request is in progress.
    pub fn resources_in_use(&self) -> Vec<(&'static str, usize)> {
        let mut resources = self.registry.resources_in_use();
        let is_sending = self.snapshots.is_read();

        // Whoever writes a snapshot holds the only permit. If we get it, we drop it immediately.
        let is_writing = self.snapshots.try_reserve().is_none();

        resources.extend([
            ("snapshots that are being sent", usize::from(is_sending)),
            ("snapshots that are being written", usize::from(is_writing)),
        ]);
        resources
    }

    /// Returns a copy of the table whose sizes and charges have been counted from scratch. Decoding
    /// a table recounts them.
    pub fn recounted_table(&self) -> Table {
        let bytes = postcard::to_stdvec(&self.handles.view.now().table).expect("it is plain data");
        quorate_api::committed::decode(|| postcard::from_bytes(&bytes)).expect("it is a table")
    }
}
