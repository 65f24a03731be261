//! Tracks how much of the table's memory each credential uses (protocol M2).
//!
//! Tenants share one table, and one tenant that leaks entries must not fill it for all. So each
//! live lease, its entries and its waiters are *charged* to the credential that created the lease:
//! their estimated bytes are added to its total. The leader reads these totals before it admits a
//! command. Entries without a lease are charged to no credential.
//!
//! ```text
//! web creates lease L          web pays for L
//! job is registered with L     web pays for L and job
//! job moves to a lease of db   web pays for L, and db pays for job
//! L expires                    web pays nothing
//! ```
//!
//! The totals are updated with each change. Snapshots do not store them, because they can be
//! recomputed from the rest of the table.

use quorate_api::memory::{
    LeaseLedger, LeaseUsage, SizedTable, TableAccount, TableUsage, text_len,
};
use quorate_api::{Change, CredentialName, EndReason, Entry, Holder, LeaseId, Meta, Name, Page};

use super::packed::PackedMap;
use super::{Lease, Table, Turn, Waiter};

/// The approximate size of each kind of row, without its strings.
const ENTRY_ROW_BYTES: usize = 24;
/// A binding is the record by which a lease lists one of its entries.
const BINDING_ROW_BYTES: usize = 36;
const LEASE_ROW_BYTES: usize = 36;
const GROUP_ROW_BYTES: usize = 9;

/// The tree's branches and the allocator's rounding add about a quarter to the size of the rows.
const ROW_BYTES_PER_OVERHEAD_BYTE: usize = 4;

/// The maximum factor by which an encoded command grows when it is stored in the table.
pub const GROWTH_FACTOR_MAX: usize = 8;

/// Adds the overhead of the tree's branches and of the allocator's rounding to a size of rows.
pub(super) fn with_overhead(row_bytes: usize) -> usize {
    row_bytes + row_bytes / ROW_BYTES_PER_OVERHEAD_BYTE
}

/// The bytes that are charged for the live leases and their entries.
///
/// Invariants between log commands:
/// - Each credential is charged for exactly its live leases and their entries. A lease that has
///   ended costs nothing, even if some of its entries still await deletion.
/// - The charges equal [`Table::recompute_charges`]. Otherwise a leader that was restored from a
///   snapshot would enforce other limits than one that has applied the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Charges {
    /// The bytes of the entries and waiters, by the number of their lease, unless they are zero.
    entry_bytes: PackedMap<u64, usize>,
    /// The number of leases and the bytes of each credential.
    ledger: LeaseLedger,
}

impl Charges {
    /// Charges a credential for a new lease, which has no entries yet.
    pub fn add_lease(&mut self, id: &LeaseId, credential: &Option<CredentialName>) {
        let bytes = Table::lease_bytes(Some(id), credential.as_ref());
        self.ledger.replace(credential, LeaseUsage::default(), LeaseUsage { leases: 1, bytes });
    }

    /// Removes the charge for a lease and its entries, even if later log commands release the
    /// entries.
    pub fn remove_lease(&mut self, number: u64, id: &LeaseId, credential: &Option<CredentialName>) {
        let entry_bytes = self.entry_bytes.remove(&number).unwrap_or(0);
        let bytes = Table::lease_bytes(Some(id), credential.as_ref()) + entry_bytes;
        self.ledger.replace(credential, LeaseUsage { leases: 1, bytes }, LeaseUsage::default());
    }

    /// Applies `adjust` to the bytes of a lease's entries, and charges the difference to the
    /// lease's credential.
    fn adjust_entry_bytes(
        &mut self,
        number: u64,
        credential: &Option<CredentialName>,
        adjust: impl Fn(usize) -> usize,
    ) {
        let old = self.entry_bytes.get(&number).unwrap_or(0);
        let new = adjust(old);

        // Zero is never stored, so that equal tables have equal charges whatever their history.
        if new == 0 {
            self.entry_bytes.remove(&number);
        } else {
            self.entry_bytes.insert(&number, &new);
        }

        self.ledger.replace(
            credential,
            LeaseUsage { leases: 0, bytes: old },
            LeaseUsage { leases: 0, bytes: new },
        );
    }
}

fn size_of_entry(entry: &Entry) -> usize {
    Table::entry_bytes(&entry.holder, &entry.meta, entry.lease.as_ref())
}

/// A waiter costs as much as the entry that it will become, so a grant needs no further room.
fn size_of_waiter(name: &Name, waiter: &Waiter) -> usize {
    let holder = Holder::Owner(name.clone(), waiter.owner.clone());
    Table::entry_bytes(&holder, &waiter.meta, Some(&waiter.lease))
}

impl Table {
    /// Applies `adjust` to the charge of a waiter's lease, and to the waiter's size.
    pub(super) fn charge_waiter(
        &mut self,
        name: &Name,
        waiter: &Waiter,
        adjust: fn(usize, usize) -> usize,
    ) {
        let lease = self.leases.get(&waiter.lease).expect("a waiter's lease is live");
        let adjust = |bytes| adjust(bytes, size_of_waiter(name, waiter));
        self.charges.adjust_entry_bytes(lease.number, &lease.credential, adjust);
    }

    /// Returns the size of the table, and the share of each credential.
    pub fn usage(&self) -> TableUsage {
        TableUsage { bytes: self.bytes(), garbage: 0, leases: self.charges.ledger.clone() }
    }

    /// Brings the charges up to date with a change that has just been made.
    pub(super) fn update_charges(&mut self, change: &Change) {
        let (old, new) = match change {
            Change::Registered { entry, previous } | Change::Updated { entry, previous } => {
                (previous.as_deref(), Some(entry))
            }
            Change::Joined { entry } => (None, Some(entry)),
            // `Given` means that a client has deleted this one entry.
            Change::Ended { entry, reason: EndReason::Given, .. }
            | Change::Left { entry, reason: EndReason::Given } => (Some(entry), None),
            // For any other reason, the entry's charge was removed together with its lease.
            Change::Ended { .. } | Change::Left { .. } => (None, None),
            Change::LeaseExpired { .. } | Change::Conflict { .. } => (None, None),
        };

        // The old and the new entry may have different leases, and so different credentials.
        if let Some(old) = old {
            self.adjust_lease_charge(old, |bytes| bytes - size_of_entry(old));
        }
        if let Some(new) = new {
            self.adjust_lease_charge(new, |bytes| bytes + size_of_entry(new));
        }
    }

    /// Applies `adjust` to the bytes that are charged to an entry's lease, if it has a live one.
    fn adjust_lease_charge(&mut self, entry: &Entry, adjust: impl Fn(usize) -> usize) {
        if let Some(id) = &entry.lease
            && let Some(lease) = self.leases.get(id)
        {
            self.charges.adjust_entry_bytes(lease.number, &lease.credential, adjust);
        }
    }

    /// Computes the charges from the leases and their entries. The table need not be valid.
    pub(super) fn recompute_charges(&self) -> Charges {
        let mut charges = Charges::default();
        for (id, Lease { number, credential, .. }) in self.leases.page(&Page::default()) {
            charges.add_lease(&id, &credential);

            // In a damaged table, many leases may have the same number and the same entries.
            // Those entries are counted only for the lease that the number refers to.
            if self.leases.id(number) == Some(id) {
                let entries =
                    self.leases.keys(number, None).filter_map(|key| self.entry_by_key(&key));
                let bytes = entries.map(|entry| size_of_entry(&entry)).sum();
                charges.adjust_entry_bytes(number, &credential, |_| bytes);
            }
        }

        for ((name, _), waiter) in self.queues.waiters.iter() {
            let Some(lease) = self.leases.get(&waiter.lease) else { continue };
            let add = |bytes| bytes + size_of_waiter(&name, &waiter);
            charges.adjust_entry_bytes(lease.number, &lease.credential, add);
        }
        charges
    }
}

impl SizedTable for Table {
    fn entry_bytes(holder: &Holder, meta: &Meta, lease: Option<&LeaseId>) -> usize {
        // Each member is charged for the row of its group, because it may be the only member.
        let (key_len, group_row) = match holder {
            Holder::Owner(name, _) => (name.as_str().len(), 0),
            Holder::Member(group, member) => (
                group.as_str().len() + member.as_str().len(),
                GROUP_ROW_BYTES + group.as_str().len(),
            ),
        };

        // The lease lists the entry under a second copy of its key.
        let binding = lease.map_or(0, |_| BINDING_ROW_BYTES + key_len);
        with_overhead(ENTRY_ROW_BYTES + text_len(holder, meta, lease) + binding + group_row)
    }

    fn lease_bytes(lease: Option<&LeaseId>, credential: Option<&CredentialName>) -> usize {
        let id_len = lease.map_or(0, |lease| lease.as_str().len());
        let credential_len = credential.map_or(0, |name| name.as_str().len());

        // The id is stored twice: as the key of the lease, and in the index by number.
        with_overhead(LEASE_ROW_BYTES + 2 * id_len + credential_len)
    }

    /// Returns 0, because `entry_bytes` already includes the row of the group.
    fn new_group_bytes(&self, _: &Holder) -> usize {
        0
    }

    fn replaced_entry(&self, holder: &Holder) -> Option<Entry> {
        self.entry_of(holder)
    }

    fn live_lease_account(&self, lease: &LeaseId) -> Option<TableAccount> {
        Some(TableAccount::Leases(self.leases.get(lease)?.credential))
    }
}

/// The table, for estimating the growth by a registration that waits under a lease. It does not
/// replace the entry of another owner, but only its own entry, or its own place in the queue.
pub struct WaiterSizes<'a>(pub &'a Table, pub &'a LeaseId);

impl SizedTable for WaiterSizes<'_> {
    fn entry_bytes(holder: &Holder, meta: &Meta, lease: Option<&LeaseId>) -> usize {
        Table::entry_bytes(holder, meta, lease)
    }

    fn lease_bytes(lease: Option<&LeaseId>, credential: Option<&CredentialName>) -> usize {
        Table::lease_bytes(lease, credential)
    }

    fn new_group_bytes(&self, holder: &Holder) -> usize {
        self.0.new_group_bytes(holder)
    }

    fn replaced_entry(&self, holder: &Holder) -> Option<Entry> {
        let Self(table, lease) = *self;
        let Holder::Owner(name, owner) = holder else { return None };
        match table.turn(name, owner, lease) {
            Turn::Granted(entry) => Some(entry),
            Turn::Queued { meta, .. } => {
                let holder = holder.clone();
                Some(Entry { holder, meta, lease: Some(lease.clone()), ..table.name(name)? })
            }
            Turn::Absent => None,
        }
    }

    fn live_lease_account(&self, lease: &LeaseId) -> Option<TableAccount> {
        self.0.live_lease_account(lease)
    }
}
