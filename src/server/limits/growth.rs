//! Estimates how many bytes commands would add to a table, before they are applied.

use std::collections::BTreeMap;

use quorate_api::memory::{SizedTable, TableAccount};
use quorate_api::{Action, CredentialName, Holder, LeaseId, Meta};

/// The bytes by which accounts grow. No account is listed with zero.
#[derive(Clone, Debug, Default)]
pub struct Growth(pub(super) BTreeMap<TableAccount, usize>);

impl Growth {
    /// Returns the growth if all these commands succeed. Deletes among them are not subtracted,
    /// because a delete may fail. `by` is the client's credential, unless it may use any lease.
    pub fn of<'a, T: SizedTable>(
        actions: impl IntoIterator<Item = &'a Action>,
        by: Option<&CredentialName>,
        table: &T,
    ) -> Self {
        let mut growth = Self::default();
        for action in actions {
            let (account, bytes) = match action {
                Action::Register { name, owner, meta, lease, .. } => entry_growth(
                    &Holder::Owner(name.clone(), owner.clone()),
                    meta,
                    lease.as_ref(),
                    by,
                    table,
                ),
                Action::Join { group, member, meta, lease } => entry_growth(
                    &Holder::Member(group.clone(), member.clone()),
                    meta,
                    lease.as_ref(),
                    by,
                    table,
                ),
                Action::CreateLease { lease: Some(lease), .. }
                    if table.credential_of(lease).is_some() =>
                {
                    continue;
                }
                Action::CreateLease { lease, credential, .. } => (
                    TableAccount::Leases(credential.clone()),
                    T::lease_bytes(lease.as_ref(), credential.as_ref()),
                ),
                Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => {
                    continue;
                }
            };
            if bytes > 0 {
                *growth.0.entry(account).or_default() += bytes;
            }
        }
        growth
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (account, bytes) in &other.0 {
            *self.0.entry(account.clone()).or_default() += bytes;
        }
    }

    pub(super) fn of_account(&self, account: &TableAccount) -> usize {
        self.0.get(account).copied().unwrap_or(0)
    }

    pub(super) fn total(&self) -> usize {
        self.0.values().sum()
    }
}

fn entry_growth<T: SizedTable>(
    holder: &Holder,
    meta: &Meta,
    lease: Option<&LeaseId>,
    by: Option<&CredentialName>,
    table: &T,
) -> (TableAccount, usize) {
    let account_of = |lease: Option<&LeaseId>, by: Option<&CredentialName>| match lease {
        None => TableAccount::Unleased,
        // Prefer the client's credential, because the command that creates the lease may still be
        // in progress.
        Some(lease) => TableAccount::Leases(by.cloned().or_else(|| table.credential_of(lease)?)),
    };
    let account = account_of(lease, by);
    let bytes = T::entry_bytes(holder, meta, lease);
    // An entry that moves to another account counts as new there. Otherwise a tenant could move its
    // entries to the account without leases, and use its own share repeatedly.
    let replaced =
        table.replaced_entry(holder).filter(|old| account_of(old.lease.as_ref(), None) == account);
    let growth = match replaced {
        Some(old) => {
            bytes.saturating_sub(T::entry_bytes(&old.holder, &old.meta, old.lease.as_ref()))
        }
        None => bytes + table.new_group_bytes(holder),
    };
    (account, growth)
}
