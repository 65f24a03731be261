//! Read-only views of a node's inner state, which the simulation compares with the truth. Only test
//! builds have them.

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
        let registry = &self.registry;
        let latest_vote = match registry.log.vote_progress() {
            VoteProgress::Saving(vote) => Some(vote),
            VoteProgress::Unchanged | VoteProgress::Saved { .. } => registry.log.stored_vote(),
        };
        let lease_timers = registry.leases.clock().timers(|timers| (timers.term(), timers.count()));
        let (backlog_bytes, _large_bytes) = registry.admission.backlog_bytes();

        RaftGauges { latest_vote, lease_timers, backlog_bytes }
    }

    /// Returns the log entries from this index on, as far as they are in memory.
    pub fn cached_entries(&self, first: u64) -> Vec<LogEntry> {
        self.registry.log.cached_entries(first)
    }

    /// Returns the name and the value of everything that is zero while no request is in progress.
    pub fn resources_in_use(&self) -> Vec<(&'static str, usize)> {
        let registry = &self.registry;
        let (backlog_bytes, large_bytes) = registry.admission.backlog_bytes();
        vec![
            ("bytes of the backlog", backlog_bytes),
            ("bytes of the backlog for large commands", large_bytes),
            ("bytes reserved in the table", registry.admission.reserved_bytes()),
            ("permits for forwarded commands", registry.admission.forwarded_permits()),
            ("queued proposals", registry.proposer.queued()),
            ("queued keep-alives", registry.leases.queued()),
            ("queued reads", registry.reads.queued()),
            ("requests and permits of the forwarder", registry.router.queued()),
            ("snapshots that are being sent", self.snapshots.is_read().into()),
            ("snapshots that are being written", self.snapshots.try_reserve().is_none().into()),
        ]
    }

    /// Returns a copy of the table whose sizes and charges have been counted from scratch. Decoding
    /// a table recounts them.
    pub fn recounted_table(&self) -> Table {
        let bytes = postcard::to_stdvec(&self.registry.view.now().table).expect("it is plain data");
        quorate_api::committed::decode(|| postcard::from_bytes(&bytes)).expect("it is a table")
    }
}
