//! Keeps the abandoned attempts of a lease's writes from undoing its later writes (protocol C6).
//!
//! Every attempt under an [`OwnLease`] carries the lease's current epoch, and raises that epoch
//! unless it gets a definite result. The servers of `cp` reject an attempt once they have seen a
//! higher epoch. Those of `ap` do not, so there the epoch only tells the repair what to look for.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use quorate_api::{Action, LeaseEpoch, LeaseId, Mode, Provenance};

use crate::error::{Cause, Causes, Error};

/// A lease that this client keeps alive.
///
/// Both numbers only grow, and the epoch is higher than that of every abandoned attempt. A write
/// that has reached the table with the current epoch therefore shuts out all of those attempts.
#[derive(Debug)]
pub(crate) struct OwnLease {
    pub id: LeaseId,
    /// The latest revision at which the lease is known to have been alive. It is 0, and no epoch is
    /// sent, in `ap` and for a previous lease that is only revoked.
    incarnation: AtomicU64,
    epoch: AtomicU64,
    /// True if the holder has stopped because the lease could not be renewed. Each later write says
    /// so, and the history does not call it a release (protocol C23).
    is_expired: AtomicBool,
}

impl OwnLease {
    pub fn new(id: LeaseId) -> Self {
        Self::alive_at(id, 0)
    }

    /// Returns a lease of `cp` that was alive at this revision.
    pub fn alive_at(id: LeaseId, revision: u64) -> Self {
        let incarnation = AtomicU64::new(revision);
        Self { id, incarnation, epoch: AtomicU64::new(0), is_expired: AtomicBool::new(false) }
    }

    /// Returns the lease that a response has created or renewed. Fails in a `cp` cluster that would
    /// ignore the lease's epochs, because a late attempt could then undo a later write.
    pub fn confirmed(id: LeaseId, mode: Mode, provenance: &Provenance) -> Result<Self, Error> {
        if mode == Mode::Cp && provenance.incarnation.is_none() {
            return Err(Error::NotApplied(Causes::of("the cluster", Cause::Outdated)));
        }

        let lease = Self::new(id);
        lease.confirm(provenance);
        Ok(lease)
    }

    /// Takes the incarnation from a response that has created or renewed the lease.
    pub fn confirm(&self, provenance: &Provenance) {
        self.incarnation.fetch_max(provenance.incarnation.unwrap_or(0), SeqCst);
    }

    /// Returns a number that grows whenever an attempt is abandoned.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(SeqCst)
    }

    pub fn raise_epoch(&self) {
        self.epoch.fetch_add(1, SeqCst);
    }

    pub fn mark_expired(&self) {
        self.is_expired.store(true, SeqCst);
    }

    pub fn is_expired(&self) -> bool {
        self.is_expired.load(SeqCst)
    }

    /// Returns whether an action under this lease may be sent again after an abandoned attempt.
    pub fn may_resend(&self, action: &Action) -> bool {
        // In `cp`, the epoch shuts out a late attempt, and `ap` repairs its effect. A late
        // revocation needs neither, because no later lease gets the same random id.
        action.retry_is_safe_under(&self.id)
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
    /// Returns the epoch to send, if the lease has an incarnation.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c6_only_a_lease_in_cp_needs_an_incarnation() {
        let confirm = |mode, incarnation| {
            let provenance = Provenance { incarnation, ..Provenance::default() };
            OwnLease::confirmed("a".parse().unwrap(), mode, &provenance)
        };
        assert_eq!(confirm(Mode::Ap, None).unwrap().begin_attempt().header(), None);
        assert!(confirm(Mode::Cp, Some(7)).unwrap().begin_attempt().header().is_some());

        // A campaign has to fail with the advice, instead of waiting forever.
        let error = confirm(Mode::Cp, None).unwrap_err();
        assert!(!error.is_transient());
        assert!(error.to_string().contains("`quorate cluster upgrade`"), "{error}");
    }
}
