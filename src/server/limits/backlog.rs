//! Limits the bytes that a leader has proposed and not applied yet (protocol C17).
//!
//! A request times out at its deadline, but its log entry remains. Heartbeats need no disk, so
//! without this limit a leader whose followers' disks hang would keep appending until it runs out
//! of memory.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::table::Reservation;

/// The size of the backlog. It fits the largest log command, or two group commits: one that is
/// being collected while the other is written.
pub const BACKLOG_BYTES_MAX: usize = 2 * 1024 * 1024;

/// One node's proposals whose outcome is not known yet.
pub struct Backlog(Arc<Semaphore>);

/// The space reserved for one proposal. It must be held until the entry is applied or discarded.
pub type BacklogPermit = OwnedSemaphorePermit;

/// The space reserved for one proposal in the backlog, and also in the table if that is nearly
/// full.
pub type ProposalPermit = (BacklogPermit, Option<Reservation>);

impl Default for Backlog {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)))
    }
}

impl Backlog {
    /// Reserves space for a proposal, if it is available now.
    pub fn try_reserve(&self, bytes: usize) -> Option<BacklogPermit> {
        self.0.clone().try_acquire_many_owned(weight(bytes)).ok()
    }

    /// Waits until there is space for a proposal. Proposals are served in order of arrival.
    pub async fn reserve(&self, bytes: usize) -> BacklogPermit {
        self.0
            .clone()
            .acquire_many_owned(weight(bytes))
            .await
            .expect("the semaphore is never closed")
    }
}

fn weight(bytes: usize) -> u32 {
    bytes.min(BACKLOG_BYTES_MAX) as u32
}
