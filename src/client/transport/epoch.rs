//! Keeps the abandoned attempts of a lease's writes from undoing its later writes (protocol C6).
//!
//! Every attempt under an [`OwnLease`] carries the lease's current epoch, and raises that epoch
//! unless it gets a definite result. The servers of `cp` reject an attempt once they have seen a
//! higher epoch. Those of `ap` do not, so there the epoch only tells the repair what to look for.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use quorate_api::{Action, LeaseEpoch, LeaseId, Mode, Provenance};

/// A lease that this client keeps alive.
///
/// Both numbers only grow, and the epoch is higher than that of every abandoned attempt. A write
/// that has reached the table with the current epoch therefore shuts out all of those attempts.
#[derive(Debug)]
pub(crate) struct OwnLease {
    pub id: LeaseId,
    /// The latest revision at which the lease is known to have been alive. It is 0, and no epoch is
    /// sent, until a server shows that its cluster enforces epochs.
    incarnation: AtomicU64,
    epoch: AtomicU64,
}

impl OwnLease {
    pub fn new(id: LeaseId) -> Self {
        Self { id, incarnation: AtomicU64::new(0), epoch: AtomicU64::new(0) }
    }

    /// Takes the incarnation from a response that has created or renewed the lease.
    pub fn confirm(&self, provenance: &Provenance) {
        self.incarnation.fetch_max(provenance.incarnation.unwrap_or(0), SeqCst);
    }

    /// Returns whether a server has shown that its cluster has version 4.
    pub fn has_incarnation(&self) -> bool {
        self.incarnation.load(SeqCst) > 0
    }

    /// Returns a number that grows whenever an attempt is abandoned.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(SeqCst)
    }

    /// Returns whether an action under this lease may be sent again after an abandoned attempt.
    pub fn may_resend(&self, mode: Mode, action: &Action) -> bool {
        // `ap` repairs the effect of a late attempt instead. A late revocation needs neither,
        // because no later lease gets the same random id.
        let is_protected = self.has_incarnation()
            || mode == Mode::Ap
            || matches!(action, Action::RevokeLease { .. });
        action.retry_is_safe() || (is_protected && action.retry_is_safe_under(&self.id))
    }

    pub fn begin_attempt(&self) -> LeaseAttempt<'_> {
        LeaseAttempt { lease: self, epoch: self.epoch(), is_settled: false }
    }
}

/// An attempt that may be on its way. Unless it is settled, it counts as abandoned when it is
/// dropped, which also covers a caller that cancels its write.
pub(crate) struct LeaseAttempt<'a> {
    lease: &'a OwnLease,
    epoch: u64,
    /// True once the attempt is known to have no later effect.
    pub is_settled: bool,
}

impl LeaseAttempt<'_> {
    /// Returns the epoch to send, if the cluster enforces epochs.
    pub fn header(&self) -> Option<LeaseEpoch> {
        match self.lease.incarnation.load(SeqCst) {
            0 => None,
            incarnation => {
                Some(LeaseEpoch { lease: self.lease.id.clone(), incarnation, epoch: self.epoch })
            }
        }
    }

    /// Adopts the epoch with which the table has rejected this attempt. Another write, or an
    /// earlier process, has raised it. Returns false unless it is higher than the attempt's.
    pub fn adopt(&mut self, epoch: u64) -> bool {
        self.lease.epoch.fetch_max(epoch, SeqCst);
        self.is_settled = epoch > self.epoch;
        self.is_settled
    }
}

impl Drop for LeaseAttempt<'_> {
    fn drop(&mut self) {
        if !self.is_settled {
            self.lease.epoch.fetch_max(self.epoch.saturating_add(1), SeqCst);
        }
    }
}
