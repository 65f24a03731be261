//! The accounts of a table, and the bytes that each of them holds.

use imbl::OrdMap;
use quorate_api::CredentialName;

/// The party that data is charged to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableAccount {
    /// All entries without a lease. They do not record their writer.
    Unleased,
    /// The live leases of a credential with their entries. None: the server had no credentials.
    Leases(Option<CredentialName>),
}

/// A number of live leases, and the bytes that they take with their entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseUsage {
    pub leases: usize,
    pub bytes: usize,
}

/// The usage of each credential that has a live lease. A clone is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseLedger {
    by_credential: OrdMap<Option<CredentialName>, LeaseUsage>,
    bytes: usize,
}

impl LeaseLedger {
    /// Replaces a part of a credential's usage, which must have been added before.
    pub fn replace(&mut self, credential: &Option<CredentialName>, old: LeaseUsage, new: LeaseUsage) {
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

/// The estimated memory of a table, and who holds it.
#[derive(Clone, Debug, Default)]
pub struct TableUsage {
    pub bytes: usize,
    /// The part of `bytes` that only waits to be forgotten. It is charged to nobody.
    pub garbage: usize,
    pub leases: LeaseLedger,
}

impl TableUsage {
    /// Returns the bytes of the entries without a lease.
    pub fn unleased(&self) -> usize {
        self.bytes.saturating_sub(self.garbage + self.leases.bytes)
    }

    pub(super) fn of(&self, account: &TableAccount) -> usize {
        match account {
            TableAccount::Unleased => self.unleased(),
            TableAccount::Leases(credential) => self.leases.by_credential.get(credential).map_or(0, |it| it.bytes),
        }
    }
}
