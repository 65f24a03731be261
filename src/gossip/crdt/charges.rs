//! Memory accounting for the map (protocol M2).
//!
//! Tenants share a node's memory, and one that leaks must not use up the shares of the others. So
//! the map estimates the bytes of each grant, group and lease, and *charges* them to an account.
//! Writes are admitted or rejected according to these accounts:
//!
//! | data                                    | account                |
//! |-----------------------------------------|------------------------|
//! | a live lease, one timer, and its grants | the lease's credential |
//! | a grant without a lease                 | `unleased`             |
//! | a hidden or ended lease, and its grants | `garbage`              |
//! | the further timers of a lease           | `garbage`              |
//!
//! A group is charged to the same account as its first grant. Garbage is kept because peers may
//! still need it, and clients cannot delete it.
//!
//! `src/gossip/tests/charges.rs` compares the estimates with the measured memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::memory::{LeaseLedger, LeaseUsage};
use quorate_api::{CredentialName, LeaseId};

use super::lease_timers::{LeaseState, LeaseTimer, terms_of};
use super::operation::{CurrentGrant, Grant};

/// The approximate memory of a grant, excluding its strings.
const GRANT_BYTES: usize = 512;
/// The approximate memory of a group.
pub const GROUP_BYTES: usize = 1_024;
/// The approximate memory of a lease, excluding its timers. It includes the lease's index of grants
/// even before that exists, so that moving an entry to another lease never needs more memory.
const LEASE_BYTES: usize = 608;
/// The approximate memory for listing a lease in the index of its credential.
const CREDENTIAL_BYTES: usize = 64;
/// The approximate memory of a timer, excluding its strings.
const TIMER_BYTES: usize = 256;
/// The length that is assumed for a lease id that the node has yet to choose.
const GENERATED_ID_LEN: usize = 32;

/// Returns the approximate memory of a grant whose strings have this total length.
pub fn grant_bytes(text_len: usize) -> usize {
    GRANT_BYTES + string_bytes(text_len)
}

/// Returns the approximate memory of a lease with one timer. The id is `None` if the node will
/// choose it.
pub fn lease_bytes(lease: Option<&LeaseId>, credential: Option<&CredentialName>) -> usize {
    let index_bytes = if credential.is_some() { CREDENTIAL_BYTES } else { 0 };
    LEASE_BYTES + index_bytes + timer_bytes(lease, credential)
}

fn timer_bytes(lease: Option<&LeaseId>, credential: Option<&CredentialName>) -> usize {
    let id_len = lease.map_or(GENERATED_ID_LEN, |lease| lease.as_str().len());
    let credential_len = credential.map_or(0, |name| name.as_str().len());
    TIMER_BYTES + string_bytes(id_len + credential_len)
}

/// Returns the approximate memory of strings: a quarter more than their total length, because the
/// allocator rounds sizes up.
fn string_bytes(len: usize) -> usize {
    len + len / 4
}

/// The memory of all grants, groups and leases.
///
/// Invariants:
/// - Each byte is in exactly one of the public fields, so their sum is the size of the map.
/// - A credential is charged only for its live leases and their grants. It can free that memory,
///   whereas it could do nothing about garbage.
/// - The charges equal those computed from scratch, regardless of the order of changes. Each change
///   subtracts exactly what was added before, or an error would stay until the process restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapCharges {
    /// The bytes of grants without a lease, and of the groups that are charged to these grants.
    pub unleased: usize,
    /// The bytes of live leases and their grants, by credential.
    pub ledger: LeaseLedger,
    /// The bytes that no credential is charged for.
    pub garbage: usize,
    /// The leases that have timers or grants.
    leases: BTreeMap<LeaseId, LeaseCharge>,
}

/// Everything that determines how much memory a lease takes, and who is charged for it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LeaseCharge {
    state: LeaseState,
    credential: Option<CredentialName>,
    /// The number of timers. Each node that has received a recent keep-alive runs one.
    timers: u32,
    /// The bytes of the lease's grants, and of the groups that are charged to these grants.
    grant_bytes: usize,
}

impl LeaseCharge {
    /// A lease with neither timers nor grants, which is not stored and takes no memory.
    const ABSENT: Self =
        Self { state: LeaseState::Absent, credential: None, timers: 0, grant_bytes: 0 };

    /// Returns what the lease's credential is charged, and the bytes that are garbage.
    fn usage_and_garbage(&self, lease: &LeaseId) -> (LeaseUsage, usize) {
        if *self == Self::ABSENT {
            return (LeaseUsage::default(), 0);
        }

        let credential = self.credential.as_ref();
        let bytes = lease_bytes(Some(lease), credential) + self.grant_bytes;

        // A keep-alive can start a timer, and is never rejected for lack of memory. If the
        // credential were charged for that timer, it could exceed its share at the expense of other
        // tenants.
        let spare_timers = self.timers.saturating_sub(1) as usize;
        let spare_bytes = spare_timers * timer_bytes(Some(lease), credential);

        match self.state {
            LeaseState::Live => (LeaseUsage { leases: 1, bytes }, spare_bytes),
            LeaseState::Hidden | LeaseState::Absent => (LeaseUsage::default(), bytes + spare_bytes),
        }
    }
}

impl MapCharges {
    pub fn total(&self) -> usize {
        self.unleased + self.ledger.bytes() + self.garbage
    }

    pub fn add_grant(&mut self, current: &CurrentGrant) {
        let bytes = grant_bytes(current.weight());
        self.change_bytes(current.grant.lease.as_ref(), |sum| *sum += bytes);
    }

    /// Removes the charge for a grant, which must have the metadata with which it was added.
    pub fn remove_grant(&mut self, current: &CurrentGrant) {
        let bytes = grant_bytes(current.weight());
        self.change_bytes(current.grant.lease.as_ref(), |sum| *sum -= bytes);
    }

    /// Moves the charge for a group from one grant to another. `None` means that the group did not
    /// exist before, or no longer exists.
    pub fn move_group(&mut self, from: Option<&Grant>, to: Option<&Grant>) {
        // Charges are kept by lease, so nothing moves between two grants of the same lease.
        if from.map(|grant| &grant.lease) == to.map(|grant| &grant.lease) {
            return;
        }

        if let Some(grant) = from {
            self.change_bytes(grant.lease.as_ref(), |sum| *sum -= GROUP_BYTES);
        }
        if let Some(grant) = to {
            self.change_bytes(grant.lease.as_ref(), |sum| *sum += GROUP_BYTES);
        }
    }

    /// Changes the bytes of a lease's grants, or of the grants that have no lease.
    fn change_bytes(&mut self, lease: Option<&LeaseId>, change: impl FnOnce(&mut usize)) {
        match lease {
            None => change(&mut self.unleased),
            Some(lease) => self.change_lease(lease, |charge| change(&mut charge.grant_bytes)),
        }
    }

    /// Updates the charge for a lease after its timers or its state have changed. Returns the
    /// credential that was charged before.
    pub fn set_lease(
        &mut self,
        lease: &LeaseId,
        state: LeaseState,
        timers: &[Arc<LeaseTimer>],
    ) -> Option<CredentialName> {
        debug_assert_eq!(
            state == LeaseState::Absent,
            timers.is_empty(),
            "{lease:?} is {state:?} with the timers {timers:?}"
        );

        let mut former = None;
        self.change_lease(lease, |charge| {
            former = charge.credential.take();
            charge.state = state;
            charge.credential = terms_of(timers).and_then(|terms| terms.credential.clone());
            charge.timers = timers.len() as u32;
        });
        former
    }

    /// Changes what is known of a lease, and moves its bytes between the accounts accordingly.
    fn change_lease(&mut self, lease: &LeaseId, change: impl FnOnce(&mut LeaseCharge)) {
        let new = self.leases.entry(lease.clone()).or_insert(LeaseCharge::ABSENT);
        let old = new.clone();
        change(new);

        let (old_usage, old_garbage) = old.usage_and_garbage(lease);
        let (new_usage, new_garbage) = new.usage_and_garbage(lease);
        self.garbage = self.garbage + new_garbage - old_garbage;

        // The lease may have passed to another credential, so the ledger gets two separate changes.
        if new.state == LeaseState::Live {
            self.ledger.replace(&new.credential, LeaseUsage::default(), new_usage);
        }
        if old.state == LeaseState::Live {
            self.ledger.replace(&old.credential, old_usage, LeaseUsage::default());
        }

        if *new == LeaseCharge::ABSENT {
            self.leases.remove(lease);
        }
    }
}
