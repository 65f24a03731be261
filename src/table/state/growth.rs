//! Foresees by how much a write can grow each account, now or in later log entries (protocol M2).
//!
//! The leader has to reject a write that does not fit before it replicates the write. It cannot try
//! the write out, because an expiry may come first and turn a rejection into a grant. So every
//! command is assumed to succeed, and a delete to fail:
//!
//! | command | growth |
//! |---|---|
//! | creates an entry, a waiter or a lease | its [charges](super::charges) |
//! | overwrites an entry of 120 bytes with one of 125 | 5 bytes |
//! | moves an entry to another account | its whole size, in the new account |
//! | keeps metadata | as if it had sent that metadata |
//! | edits a value | as under each lease that the value may have by then |
//! | gives a lease an heir, or takes it away | its names, in their new account |
//! | asks a holder to yield | the name of the asker's credential |

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::memory::{Growth, TableAccount};
use quorate_api::{
    Action, Condition, CredentialName, Edit, Entry, Holder, ID_LEN_MAX, LARGE_META_LEN_MAX,
    LeaseId, Meta, Name, Owner,
};

use super::charges::{Holdings, LeaseCost, entry_bytes, unleased_name_bytes};
use super::leases::Key;
use super::lingering::owner_suffix;
use super::values::value_owner;
use super::{Lease, Table, Turn};
use crate::command::{Command, Write, Yield};

/// The maximum factor by which an encoded command grows the table, unless it keeps metadata or sets
/// terms.
pub const GROWTH_FACTOR_MAX: usize = 8;

/// The worst case for one entry after the earlier commands of a batch that keeps metadata.
#[derive(Default)]
struct KeptEntry {
    meta_len: usize,
    charged: Growth,
}

/// For each name, the leases or the lack of one that earlier commands of a batch may leave it with.
type EarlierLeases<'a> = BTreeMap<&'a Name, BTreeSet<Option<LeaseId>>>;

impl Table {
    /// Returns the most by which a write can grow each account, if no other write comes first.
    pub fn growth(&self, write: &Write) -> Growth {
        let mut growth = Growth::default();
        let mut kept = BTreeMap::<Key, KeptEntry>::new();
        let mut earlier = EarlierLeases::new();
        for command in &write.commands {
            if let Some(stem) = &command.options.edits
                && let Some(more) = self.edit_growth(command, stem, &mut earlier, write.by.as_ref())
            {
                growth.add(&more);
                continue;
            }

            let holder = match &command.action {
                Action::Register { name, owner, .. } => Holder::Owner(name.clone(), owner.clone()),
                Action::Join { group, member, .. } => Holder::Member(group.clone(), member.clone()),
                Action::CreateLease { lease, ttl_ms, credential } => {
                    let new = Lease::new(0, *ttl_ms, credential.clone());
                    growth.add(&self.lease_growth(lease.as_ref(), new, command));
                    continue;
                }
                Action::RevokeLease { lease, .. } => {
                    if let Some(Yield { asker, .. }) = &command.options.yields {
                        let len = asker.credential.as_ref().map_or(0, |name| name.as_str().len());
                        let account = account_of(self.leases.get(lease).as_ref(), None);
                        growth.add(&Growth::from_iter([(account, len + len.div_ceil(4))]));
                    }
                    continue;
                }
                Action::Unregister { .. } | Action::Leave { .. } => continue,
            };
            let current = self.entry_of(&holder);
            let sent_len = command.action.meta().map_or(0, Meta::size);
            let by = write.by.as_ref();
            if !command.options.keeps_metadata {
                growth.add(&self.entry_growth(command, &holder, sent_len, current, by));
                continue;
            }

            // The command may keep what the entry has now, or gets earlier in the batch, from a
            // command or from a waiter.
            let KeptEntry { meta_len, charged } = kept.entry(Key::of(&holder)).or_default();
            let found_len = match (&holder, &current) {
                (Holder::Owner(name, _), _)
                    if write.commands.len() > 1 && self.first_ticket(name).is_some() =>
                {
                    LARGE_META_LEN_MAX
                }
                (_, Some(entry)) if entry.holder == holder => entry.meta.size(),
                _ => 0,
            };
            *meta_len = sent_len.max(found_len).max(*meta_len);

            // However often a batch moves an entry, it ends up in one place.
            let more = beyond(self.entry_growth(command, &holder, *meta_len, current, by), charged);
            charged.add(&more);
            growth.add(&more);
        }
        growth
    }

    /// Returns the account of a write's first lease, if it stores every entry under a lease.
    pub fn leased_account(&self, write: &Write) -> Option<TableAccount> {
        let actions = write.commands.iter().map(|command| &command.action);
        let mut leases = actions.filter(|it| it.meta().is_some()).map(Action::lease_bound_to);
        let first = self.leases.get(leases.next()??);
        leases.all(|it| it.is_some()).then(|| account_of(first.as_ref(), write.by.as_ref()))
    }

    /// Returns the growth by a command if it stores a value, and notes the lease that it leaves.
    fn edit_growth<'a>(
        &self,
        command: &'a Command,
        stem: &Owner,
        earlier: &mut EarlierLeases<'a>,
        by: Option<&CredentialName>,
    ) -> Option<Growth> {
        if let Action::Unregister { name, .. } = &command.action {
            earlier.entry(name).or_default().insert(None);
        }
        let Action::Register { name, owner, meta, lease, .. } = &command.action else {
            return None;
        };
        let earlier = earlier.entry(name).or_default();
        let Some((edit, digest)) = Edit::of(stem, owner, lease.as_ref()) else {
            earlier.insert(lease.clone());
            return None;
        };

        let current = self.name(name);
        let mut leases = BTreeSet::from([match edit {
            Edit::Set => current.as_ref().and_then(|entry| entry.lease.clone()),
            Edit::Lock(lease) => Some(lease.clone()),
            Edit::Unlock(_) => None,
        }]);
        if edit == Edit::Set {
            leases.extend(earlier.iter().cloned());
        }

        // The value ends up under only one of those leases.
        let mut growth = Growth::default();
        for lease in &leases {
            let holder = Holder::Owner(name.clone(), value_owner(stem, lease.as_ref(), digest));
            let new =
                self.charges_for(&holder, meta.size(), lease.as_ref(), by, Holdings::of_entry);
            growth.add(&beyond(self.beyond_entry(new, current.as_ref()), &growth));
        }
        earlier.append(&mut leases);
        Some(growth)
    }

    /// Returns the growth by a command that replaces `current` with metadata of this length.
    fn entry_growth(
        &self,
        command: &Command,
        holder: &Holder,
        meta_len: usize,
        current: Option<Entry>,
        by: Option<&CredentialName>,
    ) -> Growth {
        let lease = command.action.lease_bound_to();

        // A registration that waits replaces only its own entry, or its own place in the queue.
        if let (Action::Register { name, owner, condition: Condition::Free, .. }, Some(id)) =
            (&command.action, lease)
            && command.options.waits
        {
            let as_waiter =
                |meta_len| self.charges_for(holder, meta_len, lease, by, Holdings::of_waiter);
            match self.turn(name, owner, id) {
                Turn::Granted(_) => {}
                Turn::Queued { meta: queued, .. } => {
                    return beyond(as_waiter(meta_len), &as_waiter(queued.size()));
                }
                Turn::Absent => return as_waiter(meta_len),
            }
        }

        let new = self.charges_for(holder, meta_len, lease, by, Holdings::of_entry);
        self.beyond_entry(new, current.as_ref())
    }

    /// Returns what each account pays for `new` beyond what it pays for the entry that it replaces.
    fn beyond_entry(&self, new: Growth, replaced: Option<&Entry>) -> Growth {
        let Some(Entry { holder, meta, lease, .. }) = replaced else { return new };
        beyond(
            new,
            &self.charges_for(holder, meta.size(), lease.as_ref(), None, Holdings::of_entry),
        )
    }

    /// Returns what each account pays for an entry or a waiter.
    fn charges_for(
        &self,
        holder: &Holder,
        meta_len: usize,
        id: Option<&LeaseId>,
        by: Option<&CredentialName>,
        holdings_of: fn(&Holder, usize, &LeaseId) -> Holdings,
    ) -> Growth {
        let Some(id) = id else {
            return Growth::from_iter([(
                TableAccount::Unleased,
                entry_bytes(holder, meta_len, None),
            )]);
        };

        let lease = self.leases.get(id);
        let account = account_of(lease.as_ref(), by);
        let Holdings { bytes, inherited, .. } = holdings_of(holder, meta_len, id);

        match (holder, lease.as_ref().and_then(Lease::heir)) {
            (Holder::Owner(name, owner), Some(heir)) => {
                let owner_len = heir.as_str().len() + owner_suffix(owner, id).len();
                let unleased = unleased_name_bytes(name, meta_len, owner_len);
                Growth::from_iter([
                    (account, bytes - inherited),
                    (TableAccount::Unleased, unleased),
                ])
            }
            _ => Growth::from_iter([(account, bytes)]),
        }
    }

    /// Returns the growth by a command that creates the lease `new`, or finds one with its id.
    fn lease_growth(&self, id: Option<&LeaseId>, new: Lease, command: &Command) -> Growth {
        let account = TableAccount::Leases(new.credential.clone());
        let by_account = |LeaseCost { own, inherited, promised }| {
            let unleased = (TableAccount::Unleased, inherited + promised);
            Growth::from_iter([(account.clone(), own.bytes), unleased])
        };
        let terms = command.options.terms.clone();

        // A lease that is already live has its room, so a retry works even in a full table.
        if let Some(id) = id
            && let Some(old) = self.leases.get(id)
        {
            let new = Lease { terms: terms.or(old.terms.clone()), ..old.clone() };
            let [old, new] = [old, new].map(|lease| by_account(self.charges.cost(id, &lease)));
            return beyond(new, &old);
        }

        let id_len = id.map_or(ID_LEN_MAX, |id| id.as_str().len());
        by_account(LeaseCost::of(id_len, &Lease { terms, ..new }, Holdings::default()))
    }
}

/// Returns the account of a lease. A client may use only the leases of its credential `by`. That is
/// better evidence than the table, because the lease's creation may still be in progress.
fn account_of(lease: Option<&Lease>, by: Option<&CredentialName>) -> TableAccount {
    TableAccount::Leases(by.or(lease.and_then(|lease| lease.credential.as_ref())).cloned())
}

/// Returns what each account pays for `new` beyond what it pays for `old`. One account's savings do
/// not offset another's growth, or else a tenant could use its share repeatedly.
fn beyond(mut new: Growth, old: &Growth) -> Growth {
    new.subtract(old);
    new
}
