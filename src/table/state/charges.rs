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
//! Nobody can reject an expiry, so it must not make any account grow. If a lease has an heir, its
//! names therefore count as entries without a lease from the start. The credential pays only for
//! what the inheritance frees.
//!
//! The totals are updated with each change. Snapshots do not store them, because they can be
//! recomputed from the rest of the table.

use quorate_api::memory::{LeaseLedger, LeaseUsage, TableUsage};
use quorate_api::{Change, EndReason, Entry, Holder, LeaseId, Name, Page};
use serde::{Deserialize, Serialize};

use super::lingering::owner_suffix;
use super::packed::PackedMap;
use super::shared::meta_bytes;
use super::{Lease, Table, Waiter};

/// The usual size of each kind of row, without its strings.
const ENTRY_ROW_BYTES: usize = 37;
/// A binding is the record by which a lease lists one of its entries.
const BINDING_ROW_BYTES: usize = 42;
const LEASE_ROW_BYTES: usize = 54;
const GROUP_ROW_BYTES: usize = 11;

/// The tree's branches and the allocator's rounding add about a quarter to the size of the rows.
const ROW_BYTES_PER_OVERHEAD_BYTE: usize = 4;

/// Adds the overhead of the tree's branches and of the allocator's rounding to a size of rows.
pub(super) fn with_overhead(row_bytes: usize) -> usize {
    row_bytes + row_bytes / ROW_BYTES_PER_OVERHEAD_BYTE
}

/// Returns the estimated bytes of a registration or membership.
pub fn entry_bytes(holder: &Holder, meta_len: usize, lease: Option<&LeaseId>) -> usize {
    // Each member is charged for the row of its group, because it may be the only member.
    let (key_len, other_len) = match holder {
        Holder::Owner(name, owner) => (name.as_str().len(), owner.as_str().len()),
        Holder::Member(group, member) => {
            let group_len = group.as_str().len();
            (group_len + 1 + member.as_str().len(), GROUP_ROW_BYTES + group_len)
        }
    };

    let binding = lease.map_or(0, |lease| binding_bytes(key_len, lease));
    with_overhead(row_bytes(key_len, meta_len) + other_len + binding)
}

/// Returns the bytes of a name without a lease, whose owner has this length.
pub(super) fn unleased_name_bytes(name: &Name, meta_len: usize, owner_len: usize) -> usize {
    with_overhead(row_bytes(name.as_str().len(), meta_len) + owner_len)
}

/// Returns what a lease adds to an entry, which it lists under a second copy of the key.
fn binding_bytes(key_len: usize, lease: &LeaseId) -> usize {
    BINDING_ROW_BYTES + key_len + lease.as_str().len()
}

fn row_bytes(key_len: usize, meta_len: usize) -> usize {
    ENTRY_ROW_BYTES + key_len + meta_bytes(meta_len, key_len)
}

/// The sums over some entries and waiters of one lease. They are the same for any heir, so that a
/// change of the terms need not read the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holdings {
    pub bytes: usize,
    /// The number of names and waiters.
    pub names: usize,
    /// The part of `bytes` that remains when those pass to an heir.
    pub inherited: usize,
}

impl Holdings {
    pub fn of_entry(holder: &Holder, meta_len: usize, lease: &LeaseId) -> Self {
        let bytes = entry_bytes(holder, meta_len, Some(lease));
        let Holder::Owner(name, owner) = holder else { return Self { bytes, ..Self::default() } };
        let replaced_len = owner.as_str().len() - owner_suffix(owner, lease).len();
        let freed = with_overhead(binding_bytes(name.as_str().len(), lease) + replaced_len);
        Self { bytes, names: 1, inherited: bytes - freed }
    }

    /// Returns the holdings of a waiter. They include those of the entry that it will become, so a
    /// grant needs no further room. The index of the tickets has a second copy of the owner.
    pub fn of_waiter(holder: &Holder, meta_len: usize, lease: &LeaseId) -> Self {
        let Holder::Owner(_, owner) = holder else { unreachable!("only names have queues") };
        let entry = Self::of_entry(holder, meta_len, lease);
        Self { bytes: entry.bytes + with_overhead(owner.as_str().len()), ..entry }
    }

    fn combine(self, other: Self, operation: fn(usize, usize) -> usize) -> Self {
        Self {
            bytes: operation(self.bytes, other.bytes),
            names: operation(self.names, other.names),
            inherited: operation(self.inherited, other.inherited),
        }
    }
}

/// The bytes of one lease with its holdings, by who pays for them.
#[derive(Clone, Copy, Default)]
pub(super) struct LeaseCost {
    pub own: LeaseUsage,
    /// The bytes that will pass to the heir.
    pub inherited: usize,
    /// The bytes that the heir's name will add to the owners.
    pub promised: usize,
}

impl LeaseCost {
    pub fn of(id_len: usize, lease: &Lease, holdings: Holdings) -> Self {
        let asker = lease.yielded_to.as_ref().and_then(|asker| asker.credential.as_ref());
        let credential_len: usize =
            lease.credential.iter().chain(asker).map(|name| name.as_str().len()).sum();
        let (heir_len, inherited) = match lease.heir() {
            Some(heir) => (heir.as_str().len(), holdings.inherited),
            None => (0, 0),
        };

        // The id is stored twice: as the key of the lease, and in the index by number.
        let row = with_overhead(LEASE_ROW_BYTES + 2 * id_len + credential_len + heir_len);
        let own = LeaseUsage { leases: 1, bytes: row + holdings.bytes - inherited };
        Self { own, inherited, promised: holdings.names * with_overhead(heir_len) }
    }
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
    /// The holdings by the number of their lease, unless they are empty.
    holdings: PackedMap<u64, Holdings>,
    /// The number of leases and the bytes of each credential.
    ledger: LeaseLedger,
    /// The sum of [`LeaseCost::promised`].
    promised: usize,
}

impl Charges {
    pub fn cost(&self, id: &LeaseId, lease: &Lease) -> LeaseCost {
        LeaseCost::of(
            id.as_str().len(),
            lease,
            self.holdings.get(&lease.number).unwrap_or_default(),
        )
    }

    /// Charges a credential for a new lease, which has no entries yet.
    pub fn add_lease(&mut self, id: &LeaseId, lease: &Lease) {
        let cost = LeaseCost::of(id.as_str().len(), lease, Holdings::default());
        self.book(lease, LeaseCost::default(), cost);
    }

    /// Moves the charges of a lease that has got new terms, or was asked to yield.
    pub fn change_lease(&mut self, id: &LeaseId, old: &Lease, new: &Lease) {
        self.book(new, self.cost(id, old), self.cost(id, new));
    }

    /// Removes the charge for a lease and its entries, even if later log commands release the
    /// entries.
    pub fn remove_lease(&mut self, id: &LeaseId, lease: &Lease) {
        let holdings = self.holdings.remove(&lease.number).unwrap_or_default();
        self.book(lease, LeaseCost::of(id.as_str().len(), lease, holdings), LeaseCost::default());
    }

    /// Adds a part to the holdings of a lease, or subtracts it.
    fn adjust(
        &mut self,
        id: &LeaseId,
        lease: &Lease,
        part: Holdings,
        operation: fn(usize, usize) -> usize,
    ) {
        let old = self.holdings.get(&lease.number).unwrap_or_default();
        let new = old.combine(part, operation);

        // Zero is never stored, so that equal tables have equal charges whatever their history.
        if new.bytes == 0 {
            self.holdings.remove(&lease.number);
        } else {
            self.holdings.insert(&lease.number, &new);
        }

        let [old, new] = [old, new].map(|it| LeaseCost::of(id.as_str().len(), lease, it));
        self.book(lease, old, new);
    }

    fn book(&mut self, lease: &Lease, old: LeaseCost, new: LeaseCost) {
        self.ledger.replace(&lease.credential, old.own, new.own);
        self.promised = self.promised + new.promised - old.promised;
    }
}

fn holdings_of_waiter(name: &Name, waiter: &Waiter) -> Holdings {
    let holder = Holder::Owner(name.clone(), waiter.owner.clone());
    Holdings::of_waiter(&holder, waiter.meta.size(), &waiter.lease)
}

impl Table {
    /// Adds a waiter to the charges of its lease, or subtracts it.
    pub(super) fn charge_waiter(
        &mut self,
        name: &Name,
        waiter: &Waiter,
        operation: fn(usize, usize) -> usize,
    ) {
        let lease = self.leases.get(&waiter.lease).expect("a waiter's lease is live");
        self.charges.adjust(&waiter.lease, &lease, holdings_of_waiter(name, waiter), operation);
    }

    /// Returns the size of the table with the growth that it has promised to heirs.
    pub fn charged_bytes(&self) -> usize {
        self.bytes() + self.charges.promised
    }

    /// Returns the size of the table, and the share of each credential.
    pub fn usage(&self) -> TableUsage {
        TableUsage { bytes: self.charged_bytes(), garbage: 0, leases: self.charges.ledger.clone() }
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
            self.charge_entry(old, usize::strict_sub);
        }
        if let Some(new) = new {
            self.charge_entry(new, usize::strict_add);
        }
    }

    /// Adds an entry to the charges of its lease, or subtracts it, if it has a live one.
    fn charge_entry(&mut self, entry: &Entry, operation: fn(usize, usize) -> usize) {
        if let Some(id) = &entry.lease
            && let Some(lease) = self.leases.get(id)
        {
            let part = Holdings::of_entry(&entry.holder, entry.meta.size(), id);
            self.charges.adjust(id, &lease, part, operation);
        }
    }

    /// Computes the charges from the leases and their entries. The table need not be valid.
    pub(super) fn recompute_charges(&self) -> Charges {
        let mut charges = Charges::default();
        for (id, lease) in self.leases.page(&Page::default()) {
            charges.add_lease(&id, &lease);

            // In a damaged table, many leases may have the same number and the same entries.
            // Those entries are counted only for the lease that the number refers to.
            if self.leases.id(lease.number).as_ref() == Some(&id) {
                let keys = self.leases.keys(lease.number, None);
                let entries = keys.filter_map(|key| self.entry_by_key(&key));
                let sum = entries.fold(Holdings::default(), |sum, Entry { holder, meta, .. }| {
                    sum.combine(Holdings::of_entry(&holder, meta.size(), &id), usize::strict_add)
                });
                charges.adjust(&id, &lease, sum, usize::strict_add);
            }
        }

        for ((name, _), waiter) in self.queues.waiters.iter() {
            if let Some(lease) = self.leases.get(&waiter.lease)
                && self.leases.id(lease.number).as_ref() == Some(&waiter.lease)
            {
                let part = holdings_of_waiter(&name, &waiter);
                charges.adjust(&waiter.lease, &lease, part, usize::strict_add);
            }
        }
        charges
    }
}
