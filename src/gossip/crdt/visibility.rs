//! Decides which grants (registrations) this node shows to clients.
//!
//! Two nodes with the same grants can show different entries. A grant counts only while its lease
//! is live, and during a partition a lease can be live on one side and hidden on the other:
//!
//! | the grant's lease | the grant is | because                                            |
//! |-------------------|--------------|----------------------------------------------------|
//! | none, or live     | active       | nothing suggests that its client is gone           |
//! | hidden            | hidden       | the nodes that run the lease's timers are silent   |
//! | absent            | neither      | the lease has ended, or has not arrived here yet   |
//!
//! Of the active grants of a name, the node shows the one with the best [`Rank`]. This view is
//! local, and is never sent to other nodes.

use quorate_api::LeaseId;

use super::lease_timers::LeaseState;
use super::operation::{CurrentGrant, Grant};
use super::rank::{Rank, RankPolicy};

/// The state of each lease on this node, and the policy that chooses among active grants.
///
/// The states are a copy of what the timers imply, so that a lookup need not examine any timers.
/// The map updates the copy after every change to a lease's timers. An absent lease is never
/// stored, so ended leases take no memory here.
#[derive(Clone, Debug, Default)]
pub struct Visibility {
    pub policy: RankPolicy,
    #[cfg(any(test, feature = "injected-bugs"))]
    pub bug: Option<super::injected_bugs::RankBug>,
    /// The leases that have timers. This map is a tree, because a standard hash map moves all its
    /// entries when it grows, which would block the node.
    leases: imbl::HashMap<LeaseId, LeaseState>,
    /// The number of live leases among them.
    live_count: usize,
}

impl Visibility {
    pub fn new(policy: RankPolicy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Returns whether a grant is active, which means that it has no lease or its lease is live.
    pub fn is_active(&self, grant: &Grant) -> bool {
        grant.lease.as_ref().is_none_or(|lease| self.lease(lease) == LeaseState::Live)
    }

    /// Returns whether a grant is inactive here, but may be active on the other side of a
    /// partition.
    pub fn is_hidden(&self, grant: &Grant) -> bool {
        grant.lease.as_ref().is_some_and(|lease| self.lease(lease) == LeaseState::Hidden)
    }

    /// Returns the state of a lease. A lease that this node has never heard of is absent.
    pub fn lease(&self, lease: &LeaseId) -> LeaseState {
        self.leases.get(lease).copied().unwrap_or(LeaseState::Absent)
    }

    /// Returns the number of leases that are live or hidden.
    pub(super) fn lease_count(&self) -> usize {
        self.leases.len()
    }

    pub fn live_count(&self) -> usize {
        self.live_count
    }

    pub(super) fn set_lease(&mut self, lease: &LeaseId, state: LeaseState) {
        let former = match state {
            LeaseState::Live | LeaseState::Hidden => self.leases.insert(lease.clone(), state),
            LeaseState::Absent => self.leases.remove(lease),
        };

        if state == LeaseState::Live {
            self.live_count += 1;
        }
        if former == Some(LeaseState::Live) {
            self.live_count -= 1;
        }
    }

    /// Returns the best-ranked of several grants (protocol A4).
    pub(super) fn best<'a>(
        &self,
        grants: impl Iterator<Item = &'a CurrentGrant>,
    ) -> Option<&'a CurrentGrant> {
        #[cfg(any(test, feature = "injected-bugs"))]
        if let Some(bug) = self.bug {
            return bug.best(self.policy, grants);
        }

        grants.min_by_key(|current| Rank::of(self.policy, &current.grant))
    }
}
