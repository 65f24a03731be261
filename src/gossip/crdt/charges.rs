//! The memory used on this node by each credential, and by garbage (protocol M2).
//!
//! Garbage consists of hidden and ended leases and their grants. It is kept because peers may still
//! need it, and clients can neither see nor delete it.

use std::collections::BTreeMap;

use quorate_api::memory::{LeaseLedger, LeaseUsage};
use quorate_api::{CredentialName, LeaseId};

use super::lease_timers::LeaseState;
use super::operation::{CurrentGrant, Grant};

/// The approximate memory of a grant, excluding its strings.
const GRANT_BYTES: usize = 512;
/// The approximate memory of a group.
pub const GROUP_BYTES: usize = 1_024;
/// The approximate memory of a lease with its timers and its list of grants. The list counts even
/// while it is empty, because moving an entry to another lease is admitted as adding nothing.
pub const LEASE_BYTES: usize = 2_048;

/// Returns the approximate memory of a grant whose strings have this total length.
pub fn grant_bytes(text_len: usize) -> usize {
    // Add a quarter to the strings, because the allocator rounds sizes up.
    GRANT_BYTES + text_len * 5 / 4
}

/// The memory of all grants, groups and leases. Each byte is in exactly one of the public fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapCharges {
    pub unleased: usize,
    pub ledger: LeaseLedger,
    pub garbage: usize,
    /// The leases that have timers or grants.
    leases: BTreeMap<LeaseId, LeaseCharge>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LeaseCharge {
    state: LeaseState,
    credential: Option<CredentialName>,
    grant_bytes: usize,
}

impl LeaseCharge {
    const ABSENT: Self = Self { state: LeaseState::Absent, credential: None, grant_bytes: 0 };

    fn usage(&self) -> LeaseUsage {
        let bytes = if *self == Self::ABSENT { 0 } else { LEASE_BYTES + self.grant_bytes };
        LeaseUsage { leases: 1, bytes }
    }
}

impl MapCharges {
    pub fn total(&self) -> usize {
        self.unleased + self.ledger.bytes() + self.garbage
    }

    pub fn add_grant(&mut self, held: &CurrentGrant) {
        self.change_grant(held, |sum, bytes| *sum += bytes);
    }

    pub fn remove_grant(&mut self, held: &CurrentGrant) {
        self.change_grant(held, |sum, bytes| *sum -= bytes);
    }

    fn change_grant(&mut self, held: &CurrentGrant, change: fn(&mut usize, usize)) {
        let charged = grant_bytes(held.weight());
        self.change_bytes(held.grant.lease.as_ref(), |sum| change(sum, charged));
    }

    /// Moves the charge for a group from one grant to another. `None` means that the group did not
    /// exist before, or no longer exists.
    pub fn move_group(&mut self, from: Option<&Grant>, to: Option<&Grant>) {
        if from.map(|payer| &payer.lease) == to.map(|payer| &payer.lease) {
            return;
        }
        if let Some(payer) = from {
            self.change_bytes(payer.lease.as_ref(), |sum| *sum -= GROUP_BYTES);
        }
        if let Some(payer) = to {
            self.change_bytes(payer.lease.as_ref(), |sum| *sum += GROUP_BYTES);
        }
    }

    fn change_bytes(&mut self, lease: Option<&LeaseId>, change: impl FnOnce(&mut usize)) {
        match lease {
            None => change(&mut self.unleased),
            Some(lease) => self.change_lease(lease, |charge| change(&mut charge.grant_bytes)),
        }
    }

    pub fn set_lease(
        &mut self,
        lease: &LeaseId,
        state: LeaseState,
        credential: Option<CredentialName>,
    ) {
        self.change_lease(lease, |charge| {
            charge.state = state;
            charge.credential = credential;
        });
    }

    fn change_lease(&mut self, lease: &LeaseId, change: impl FnOnce(&mut LeaseCharge)) {
        let charge = self.leases.entry(lease.clone()).or_insert(LeaseCharge::ABSENT);
        let old = charge.clone();
        change(charge);
        match charge.state {
            LeaseState::Live => {
                self.ledger.replace(&charge.credential, LeaseUsage::default(), charge.usage())
            }
            LeaseState::Hidden | LeaseState::Absent => self.garbage += charge.usage().bytes,
        }
        match old.state {
            LeaseState::Live => {
                self.ledger.replace(&old.credential, old.usage(), LeaseUsage::default())
            }
            LeaseState::Hidden | LeaseState::Absent => self.garbage -= old.usage().bytes,
        }
        if *charge == LeaseCharge::ABSENT {
            self.leases.remove(lease);
        }
    }
}
