//! Estimates how many bytes commands would add to the table of `ap`, before they are applied.
//! The table of `cp` has more rules, and makes [its own estimate](quorate_table::Table::growth).
//!
//! A node has to reject a command that does not fit before it replicates the command (see
//! `table.rs`), so it cannot simply apply the command and measure. It estimates the growth of each
//! *account* instead. Each credential has an account for its leases and their entries, and all
//! entries without a lease share one. Leases that were created on a server without credentials
//! share another, `TableAccount::Leases(None)`.
//!
//! | command | growth |
//! |---|---|
//! | creates an entry or a lease | its size, and that of any new group |
//! | overwrites an entry of 120 bytes with one of 125 | 5 bytes |
//! | moves an entry to another account | its whole size, in the new account |
//! | deletes or shrinks something | none |

use quorate_api::memory::{Growth, SizedTable, TableAccount};
use quorate_api::{Action, CredentialName, Holder, LeaseId, Meta};

/// Returns the growth if all these commands succeed. Deletes among them are not subtracted, because
/// a delete may fail.
///
/// `lease_scope` is the credential to whose leases the client is restricted. It is `None` for an
/// admin, who may use any lease.
pub fn growth_of<'a, T: SizedTable>(
    actions: impl IntoIterator<Item = &'a Action>,
    lease_scope: Option<&CredentialName>,
    table: &T,
) -> Growth {
    actions.into_iter().filter_map(|action| action_growth(action, lease_scope, table)).collect()
}

/// Returns the account that a command is charged to, and the bytes that the command adds. Returns
/// `None` for a command that cannot add anything.
fn action_growth<T: SizedTable>(
    action: &Action,
    lease_scope: Option<&CredentialName>,
    table: &T,
) -> Option<(TableAccount, usize)> {
    match action {
        Action::Register { name, owner, meta, lease, .. } => {
            let holder = Holder::Owner(name.clone(), owner.clone());
            Some(entry_growth(&holder, meta, lease.as_ref(), lease_scope, table))
        }

        Action::Join { group, member, meta, lease } => {
            let holder = Holder::Member(group.clone(), member.clone());
            Some(entry_growth(&holder, meta, lease.as_ref(), lease_scope, table))
        }

        Action::CreateLease { lease, credential, .. } => {
            // A lease that is already live has its room, so a retry works even in a full table.
            if lease.as_ref().is_some_and(|lease| table.live_lease_account(lease).is_some()) {
                return None;
            }

            let account = TableAccount::Leases(credential.clone());
            Some((account, T::lease_bytes(lease.as_ref(), credential.as_ref())))
        }

        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => None,
    }
}

/// Returns the account of an entry, and the bytes that writing the entry adds to that account.
fn entry_growth<T: SizedTable>(
    holder: &Holder,
    meta: &Meta,
    lease: Option<&LeaseId>,
    lease_scope: Option<&CredentialName>,
    table: &T,
) -> (TableAccount, usize) {
    let account = match (lease, lease_scope) {
        // The client may use only this credential's leases. That is better evidence than the table,
        // because the command that creates the lease may still be in progress.
        (Some(_), Some(credential)) => TableAccount::Leases(Some(credential.clone())),
        _ => look_up_account(lease, table),
    };
    let bytes = T::entry_bytes(holder, meta, lease);

    // An overwrite is charged only for what it adds, provided that the entry stays in its account.
    // Otherwise a tenant could move its entries to the account without leases, and use its own
    // share repeatedly.
    if let Some(old) = table.replaced_entry(holder)
        && look_up_account(old.lease.as_ref(), table) == account
    {
        let old_bytes = T::entry_bytes(&old.holder, &old.meta, old.lease.as_ref());
        return (account, bytes.saturating_sub(old_bytes));
    }

    (account, bytes + table.new_group_bytes(holder))
}

/// Returns the account of an entry with this lease, according to the table.
fn look_up_account(lease: Option<&LeaseId>, table: &impl SizedTable) -> TableAccount {
    let Some(lease) = lease else { return TableAccount::Unleased };

    // The credential of a lease that is not live is unknown.
    let without_credential = TableAccount::Leases(None);
    table.live_lease_account(lease).unwrap_or(without_credential)
}

#[cfg(test)]
mod tests {
    use quorate_api::{Entry, Revision, Token, UnixMillis};
    use test_kit::text;

    use super::*;

    /// A table with the group `old`, and the name `held` under the lease `live` of the credential
    /// `team`. An entry takes 100 bytes plus its metadata, a lease 30, and a group 1,000.
    struct FixedTable;

    impl SizedTable for FixedTable {
        fn entry_bytes(_: &Holder, meta: &Meta, _: Option<&LeaseId>) -> usize {
            100 + meta.as_str().len()
        }

        fn lease_bytes(_: Option<&LeaseId>, _: Option<&CredentialName>) -> usize {
            30
        }

        fn new_group_bytes(&self, holder: &Holder) -> usize {
            if matches!(holder, Holder::Member(group, _) if group.as_str() != "old") {
                1_000
            } else {
                0
            }
        }

        fn replaced_entry(&self, holder: &Holder) -> Option<Entry> {
            matches!(holder, Holder::Owner(name, _) if name.as_str() == "held").then(|| Entry {
                holder: holder.clone(),
                meta: meta_of_len(20),
                lease: Some(text("live")),
                token: Token::Cp(1),
                revision: Revision::Cp(1),
                node: 1,
                since: UnixMillis(0),
                hidden: false,
                lingering: false,
                counters: None,
            })
        }

        fn live_lease_account(&self, lease: &LeaseId) -> Option<TableAccount> {
            (lease.as_str() == "live").then(|| TableAccount::Leases(Some(text("team"))))
        }
    }

    fn meta_of_len(len: usize) -> Meta {
        format!(r#"{{"x":"{}"}}"#, "x".repeat(len - 8)).parse().unwrap()
    }

    fn register(name: &str, meta_len: usize, lease: Option<&str>) -> Action {
        Action::register(text(name), text("o"), meta_of_len(meta_len), lease.map(text))
    }

    fn join(group: &str) -> Action {
        Action::Join { group: text(group), member: text("m"), meta: meta_of_len(10), lease: None }
    }

    fn create(lease: &str) -> Action {
        let credential = Some(text("team"));
        Action::CreateLease { lease: Some(text(lease)), ttl_ms: 1_000, credential }
    }

    #[test]
    fn m2_a_command_is_charged_what_it_adds_to_the_account_of_its_lease() {
        let team: CredentialName = text("team");
        let delete = Action::Unregister { name: text("held"), token: None };
        // Each row has commands, the client's credential, and the growth of two accounts: that of
        // the entries without a lease, and that of the team.
        for (actions, client, expected) in [
            (vec![register("new", 10, None)], Some(&team), [110, 0]),
            (vec![register("new", 10, Some("live"))], None, [0, 110]),
            (vec![register("new", 10, Some("on-its-way"))], Some(&team), [0, 110]),
            (vec![register("held", 25, Some("live"))], Some(&team), [0, 5]),
            (vec![register("held", 10, Some("live"))], Some(&team), [0, 0]),
            // An entry that moves to another account is new there.
            (vec![register("held", 20, None)], Some(&team), [120, 0]),
            (vec![join("old")], None, [110, 0]),
            (vec![join("new")], None, [1_110, 0]),
            (vec![create("new")], None, [0, 30]),
            (vec![create("live")], None, [0, 0]),
            (vec![delete, register("a", 10, None), register("b", 10, None)], None, [220, 0]),
        ] {
            let accounts = [TableAccount::Unleased, TableAccount::Leases(Some(team.clone()))];
            let growth = growth_of(&actions, client, &FixedTable);
            assert_eq!(
                growth,
                Growth::from_iter(accounts.into_iter().zip(expected)),
                "{actions:?}"
            );
        }
    }
}
