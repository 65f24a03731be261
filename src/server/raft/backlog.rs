//! Limits the bytes that a leader has proposed and not applied yet (protocol C17).
//!
//! A request ends at its deadline, but its log entry stays. Heartbeats need no disk, so a leader
//! whose followers' disks hang would otherwise go on appending until its memory is used up.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::log::cache::ENTRY_OVERHEAD_BYTES;
use super::types::{Proposal, STEP_LEN_MAX};
use crate::room::Reservation;

/// The longest step fits, and so do two group commits: one is gathered while the other is written.
pub const BACKLOG_BYTES_MAX: usize = STEP_LEN_MAX;

/// The proposals of one node whose outcome is open.
pub struct Backlog(Arc<Semaphore>);

/// The room of one proposal, which has to be kept until its entry is applied or discarded.
pub type BacklogPermit = OwnedSemaphorePermit;

/// The room of one proposal in the backlog and, if that is scarce, in the table.
pub type ProposalPermit = (BacklogPermit, Option<Reservation>);

impl Default for Backlog {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)))
    }
}

impl Backlog {
    /// Returns room for a proposal, if there is some now.
    pub fn try_reserve(&self, proposal: &Proposal) -> Option<BacklogPermit> {
        self.0.clone().try_acquire_many_owned(weight(proposal)).ok()
    }

    /// Waits until there is room for a proposal. Proposals get their room in order of arrival.
    pub async fn reserve(&self, proposal: &Proposal) -> BacklogPermit {
        self.0
            .clone()
            .acquire_many_owned(weight(proposal))
            .await
            .expect("the semaphore is never closed")
    }
}

fn weight(proposal: &Proposal) -> u32 {
    (proposal.bytes().len() + ENTRY_OVERHEAD_BYTES).min(BACKLOG_BYTES_MAX) as u32
}
