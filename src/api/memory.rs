//! The memory accounting that both registries share. A server has a fixed memory budget, and
//! clients can grow two kinds of data in it.
//!
//! A *table* holds a registry's entries and leases. So that one client cannot fill it at the
//! expense of the others, its bytes are attributed ("charged") to accounts: one for the leases of
//! each credential, and one for all entries without a lease (protocol M2). This file only counts
//! the bytes, in [`TableUsage`]. The server enforces the limits.
//!
//! ```text
//! TableUsage::bytes = leases of each credential + entries without a lease + garbage
//! ```
//!
//! A *history* holds recent events or operations, for watchers and peers that lag. It drops items
//! that are two minutes old, and [`HistoryAge`] says which those are (protocol M1).

use std::collections::{BTreeMap, VecDeque};

use imbl::OrdMap;

use crate::model::entry::{Entry, Holder};
use crate::model::ident::{CredentialName, LeaseId, Meta};

/// The party that data is charged to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableAccount {
    /// All entries without a lease, and the names that will pass to an heir. They do not record
    /// their writer.
    Unleased,
    /// The live leases of a credential, with their entries. `None` if the server had no credentials
    /// configured.
    Leases(Option<CredentialName>),
}

/// A number of live leases, and the bytes that they take with their entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseUsage {
    pub leases: usize,
    pub bytes: usize,
}

/// The usage of each credential that has a live lease. A clone is O(1), because `cp` clones its
/// table whenever it publishes a state.
///
/// - A credential is listed only while it has a lease, so that the ledger does not accumulate
///   credentials that are no longer used.
/// - `bytes` is the sum over all credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseLedger {
    by_credential: OrdMap<Option<CredentialName>, LeaseUsage>,
    bytes: usize,
}

impl LeaseLedger {
    /// Subtracts `old` from a credential's usage, and adds `new`. For example, when a lease gains
    /// an entry, `old` and `new` are its usage before and after. `old` must have been added
    /// earlier. It is zero (the default) for a new lease, and `new` is zero for a lease that has
    /// ended.
    pub fn replace(
        &mut self,
        credential: &Option<CredentialName>,
        old: LeaseUsage,
        new: LeaseUsage,
    ) {
        let usage = self.by_credential.entry(credential.clone()).or_default();
        usage.leases = usage.leases + new.leases - old.leases;
        usage.bytes = usage.bytes + new.bytes - old.bytes;
        if usage.leases == 0 {
            self.by_credential.remove(credential);
        }

        self.bytes = self.bytes + new.bytes - old.bytes;
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Option<CredentialName>, &LeaseUsage)> {
        self.by_credential.iter()
    }

    /// Returns the bytes of all credentials together.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The estimated memory of a table, in total and by account.
#[derive(Clone, Debug, Default)]
pub struct TableUsage {
    pub bytes: usize,
    /// The part of `bytes` that awaits garbage collection. It is not charged to any account.
    pub garbage: usize,
    pub leases: LeaseLedger,
}

impl TableUsage {
    /// Returns the bytes of the entries without a lease.
    pub fn unleased(&self) -> usize {
        self.bytes.saturating_sub(self.garbage + self.leases.bytes)
    }

    /// Returns the bytes that are charged to an account.
    pub fn of(&self, account: &TableAccount) -> usize {
        match account {
            TableAccount::Unleased => self.unleased(),
            TableAccount::Leases(credential) => {
                self.leases.by_credential.get(credential).map_or(0, |usage| usage.bytes)
            }
        }
    }
}

/// The bytes by which accounts grow. No account is listed with zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Growth(BTreeMap<TableAccount, usize>);

impl Growth {
    pub fn accounts(&self) -> impl Iterator<Item = &TableAccount> {
        self.0.keys()
    }

    pub fn bytes_of(&self, account: &TableAccount) -> usize {
        self.0.get(account).copied().unwrap_or(0)
    }

    pub fn total(&self) -> usize {
        self.0.values().sum()
    }

    pub fn grow(&mut self, account: TableAccount, bytes: usize) {
        if bytes > 0 {
            *self.0.entry(account).or_default() += bytes;
        }
    }

    pub fn add(&mut self, other: &Self) {
        other.0.iter().for_each(|(account, bytes)| self.grow(account.clone(), *bytes));
    }

    /// Lowers each account by its growth in `other`, but not below zero.
    pub fn subtract(&mut self, other: &Self) {
        self.0.retain(|account, bytes| {
            *bytes = bytes.saturating_sub(other.bytes_of(account));
            *bytes > 0
        });
    }
}

impl FromIterator<(TableAccount, usize)> for Growth {
    fn from_iter<I: IntoIterator<Item = (TableAccount, usize)>>(parts: I) -> Self {
        let mut growth = Self::default();
        parts.into_iter().for_each(|(account, bytes)| growth.grow(account, bytes));
        growth
    }
}

/// A table that can say how much memory its parts take. All sizes are estimates in bytes.
pub trait SizedTable {
    /// Returns the size of a registration or membership.
    fn entry_bytes(holder: &Holder, meta: &Meta, lease: Option<&LeaseId>) -> usize;

    /// Returns the size of a lease without its entries. The id is none if the table will choose it.
    fn lease_bytes(lease: Option<&LeaseId>, credential: Option<&CredentialName>) -> usize;

    /// Returns the size of the group that a new entry would create, unless the entry's own size
    /// already includes it.
    fn new_group_bytes(&self, holder: &Holder) -> usize;

    /// Returns the existing entry that a write with this holder would replace.
    fn replaced_entry(&self, holder: &Holder) -> Option<Entry>;

    /// Returns the account that a lease is charged to, or `None` if the lease is not live.
    fn live_lease_account(&self, lease: &LeaseId) -> Option<TableAccount>;
}

/// Returns the total length of an entry's strings.
pub fn text_len(holder: &Holder, meta: &Meta, lease: Option<&LeaseId>) -> usize {
    let holder_len = match holder {
        Holder::Owner(name, owner) => name.as_str().len() + owner.as_str().len(),
        Holder::Member(group, member) => group.as_str().len() + member.as_str().len(),
    };
    holder_len + meta.size() + lease.map_or(0, |lease| lease.as_str().len())
}

/// The age at which the items of a history are dropped, in milliseconds.
const AGE_MS_MAX: u64 = 120_000;
/// The number of bytes that a history retains regardless of age, so that the watchers of a quiet
/// registry can resume after hours.
pub const AGELESS_BYTES: usize = 1 << 20;
/// The minimum time between two samples of a history.
const SAMPLE_PERIOD_MS: u64 = 1_000;

/// The ages of a history's items, which are numbered consecutively. Instead of a timestamp for each
/// item, it keeps occasional samples of how far the numbering had got.
///
/// For example, with the samples (0 s, next item 10) and (1 s, next item 25), the items below 10
/// are too old at 120 s, and those below 25 at 121 s.
///
/// - The samples are in order of time, and at least `SAMPLE_PERIOD_MS` apart. Expired samples are
///   dropped, so at most 120 remain.
/// - An item is too old only once a sample that was taken after it is too old. An item may
///   therefore be dropped late, but not early.
#[derive(Clone, Debug, Default)]
pub struct HistoryAge {
    samples: VecDeque<AgeSample>,
    /// The number of the oldest item that is not known to be too old.
    first_young: u64,
}

/// A sample of a history: all items with a number below `next` existed at the time `at_ms`.
#[derive(Clone, Debug)]
struct AgeSample {
    at_ms: u64,
    next: u64,
}

impl HistoryAge {
    /// Advances to `now_ms`: takes a sample if one is due, and discards the expired samples. `next`
    /// is the number that the history's next item will get. Returns the number below which all
    /// items are too old.
    pub fn first_young(&mut self, now_ms: u64, next: u64) -> u64 {
        if self.samples.back().is_none_or(|latest| now_ms >= latest.at_ms + SAMPLE_PERIOD_MS) {
            self.samples.push_back(AgeSample { at_ms: now_ms, next });
        }

        while let Some(oldest) = self.samples.front()
            && now_ms >= oldest.at_ms + AGE_MS_MAX
        {
            self.first_young = oldest.next;
            self.samples.pop_front();
        }
        self.first_young
    }
}
