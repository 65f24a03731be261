//! The grants of leased names that have ended, and who ended them (protocol C23).
//!
//! The history has fixed bounds, so that all replicas forget the same records. Each name keeps only
//! its latest records, and a busy lock therefore takes no more room than a quiet one. Beyond the
//! bound for all names, the record that is oldest goes first.

use std::borrow::Cow;

use quorate_api::{
    Action, Change, Condition, CredentialName, EndCause, EndKind, EndReason, Entry, Holder,
    LeaseId, Name, NameHistory, Owner, Page, PastGrant, PastReason, Token, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::packed::{PackedKey, PackedMap, name_prefix};
use super::{Events, Table};
use crate::command::{Author, Command, Write};

/// Maximum number of records of one name.
pub(super) const RECORDS_PER_NAME_MAX: usize = 32;
/// Maximum bytes of all records. Clients cannot free this memory, so it counts towards no
/// credential's limit.
const HISTORY_BYTES_MAX: usize = 4 << 20;

/// The records of all names. `by_age` has one row for each row of `records`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// The records by name and fencing token.
    pub records: PackedMap<(Name, u64), EndRecord>,
    /// The names of the records, by the revision at which each ended, and its fencing token.
    by_age: PackedMap<(u64, u64), Name>,
}

/// The stored form of a [`PastGrant`], without its fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndRecord {
    pub owner: Owner,
    pub since: UnixMillis,
    pub until: UnixMillis,
    /// The revision that ended the grant.
    pub revision: u64,
    pub reason: PastReason,
    pub kind: EndKind,
    pub credential: Option<CredentialName>,
}

/// The origin of the changes of one command, or of one expiry.
pub(super) struct Origin<'a> {
    at: UnixMillis,
    credential: Option<&'a CredentialName>,
    /// The lease whose holder has sent the command, if any.
    holder_of: Option<LeaseId>,
    /// The reason of the deletions that the command itself makes. Any others are left over from the
    /// end of a large lease, which is not recorded.
    reason: EndReason,
    /// True if the holder has sent the command after its deadline.
    is_late: bool,
    /// The leases that were asked to yield and may end here, each with the client that asked.
    yielded: Vec<(LeaseId, Author)>,
}

impl Origin<'_> {
    fn cause(&self, entry: &Entry) -> EndCause {
        let has_expired = self.reason == EndReason::LeaseExpired;
        let asker = self.yielded.iter().find(|(lease, _)| entry.lease.as_ref() == Some(lease));

        let (kind, credential) = if !has_expired && self.holder_of != entry.lease {
            (EndKind::Intervention, self.credential)
        } else if let Some((_, asker)) = asker {
            (EndKind::Intervention, asker.credential.as_ref())
        } else if has_expired || self.is_late {
            (EndKind::Expiry, None)
        } else {
            (EndKind::Release, self.credential)
        };
        EndCause { kind, credential: credential.cloned() }
    }
}

impl EndRecord {
    pub(super) fn past_grant(self, token: u64) -> PastGrant {
        let Self { owner, since, until, reason, kind, credential, .. } = self;
        let cause = EndCause { kind, credential };
        PastGrant { owner, token: Token::Cp(token), since, until, reason, cause }
    }
}

impl PackedKey for (u64, u64) {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        [self.0.to_be_bytes(), self.1.to_be_bytes()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let (first, second) = bytes.split_at(size_of::<u64>());
        (u64::from_bytes(first), u64::from_bytes(second))
    }
}

impl History {
    /// Indexes the records of a snapshot. They need not be valid.
    pub fn new(records: PackedMap<(Name, u64), EndRecord>) -> Self {
        let mut by_age = PackedMap::default();
        for ((name, token), record) in records.iter() {
            by_age.insert(&(record.revision, token), &name);
        }
        Self { records, by_age }
    }

    fn add(&mut self, name: &Name, token: u64, record: &EndRecord) {
        let scope = name_prefix(name);
        if self.records.count_within(&scope) >= RECORDS_PER_NAME_MAX {
            let (oldest, _) = self.records.page(&scope, &Page::default()).next().expect("many");
            self.remove(&oldest);
        }
        self.records.insert(&(name.clone(), token), record);
        self.by_age.insert(&(record.revision, token), name);

        while self.records.bytes() + self.by_age.bytes() > HISTORY_BYTES_MAX {
            let ((_, token), name) = self.by_age.first().expect("there are many");
            self.remove(&(name, token));
        }
    }

    fn remove(&mut self, key: &(Name, u64)) {
        let record = self.records.remove(key).expect("it is indexed");
        self.by_age.remove(&(record.revision, key.1));
    }
}

impl Table {
    /// Returns the origin of a command, if the log has it. Call this before applying the command,
    /// which may end the lease.
    pub(super) fn origin<'a>(&self, write: &'a Write, command: &Command) -> Option<Origin<'a>> {
        let credential = write.author.as_ref()?.credential.as_ref();
        let reason = match command.action {
            Action::RevokeLease { .. } => EndReason::LeaseRevoked,
            _ => EndReason::Given,
        };
        let holder_of = self.holder_of(write, command);
        let yielded = |id: &LeaseId| Some((id.clone(), self.leases.get(id)?.yielded_to?));
        Some(Origin {
            at: command.at,
            credential,
            yielded: holder_of.iter().filter_map(yielded).collect(),
            holder_of,
            reason,
            is_late: command.options.is_late,
        })
    }

    /// Returns the origin of the expiry of the leases with these numbers, before it is applied.
    pub(super) fn origin_of_expiry(&self, numbers: &[u64], at: UnixMillis) -> Origin<'static> {
        let leases = numbers.iter().filter_map(|number| self.leases.numbered(*number));
        Origin {
            at,
            credential: None,
            holder_of: None,
            reason: EndReason::LeaseExpired,
            is_late: false,
            yielded: leases.filter_map(|(id, lease)| Some((id, lease.yielded_to?))).collect(),
        }
    }

    /// Returns the lease whose holder has sent a command, as far as the table can tell.
    fn holder_of(&self, write: &Write, command: &Command) -> Option<LeaseId> {
        // Only a command that names a grant or its lease can be the holder's.
        let named = match &command.action {
            Action::Register { name, .. } | Action::Unregister { name, .. }
                if command.options.edits.is_some() =>
            {
                self.name(name)?.lease
            }
            Action::RevokeLease { lease, .. } => Some(lease.clone()),
            Action::Unregister { name, token: Some(_) } => self.name(name)?.lease,
            Action::Register { name, owner, condition: Condition::Token(_), .. } => {
                // A holder that moves to a new lease sends the epoch of that new lease.
                let current = self.name(name)?;
                if current.holder_text() == owner.as_str() && write.epoch.is_some() {
                    return current.lease;
                }
                current.lease
            }
            Action::Register { name, condition: Condition::Unchanged(_), .. } => {
                self.name(name)?.lease
            }
            _ => None,
        };
        if let Some(epoch) = &write.epoch {
            return Some(epoch.lease.clone());
        }

        // A holder that has never sent an epoch can be recognised only by its credential.
        let lease = self.leases.get(named.as_ref()?)?;
        let is_holder =
            lease.epoch.is_none() && lease.credential == write.author.as_ref()?.credential;
        if is_holder { named } else { None }
    }

    /// Records the leased names that were ended by the change sets from the index `first` on, and
    /// adds the cause to their changes.
    pub(super) fn record_ends(&mut self, first: usize, origin: &Origin, events: &mut Events) {
        let first_revision = self.revision + 1 - (events.change_sets.len() - first) as u64;
        for (set, revision) in events.change_sets[first..].iter_mut().zip(first_revision..) {
            for change in &mut set.changes {
                let (entry, reason, cause) = match change {
                    Change::Ended { entry, reason, cause } if *reason == origin.reason => {
                        let Some(reason) = reason.in_history() else { continue };
                        (&*entry, reason, Some(cause))
                    }
                    Change::Registered { previous: Some(entry), .. } => {
                        (&**entry, PastReason::Replaced, None)
                    }
                    // A grant ends for its holder when it begins to linger.
                    Change::Updated { entry, previous: Some(previous) } if entry.lingering => {
                        let Some(reason) = origin.reason.in_history() else { continue };
                        (&**previous, reason, None)
                    }
                    _ => continue,
                };
                let (Holder::Owner(name, owner), Token::Cp(token), Some(_), false) =
                    (&entry.holder, entry.token, &entry.lease, entry.lingering)
                else {
                    continue;
                };

                let EndCause { kind, credential } = origin.cause(entry);
                let record = EndRecord {
                    owner: owner.clone(),
                    since: entry.since,
                    until: origin.at,
                    revision,
                    reason,
                    kind,
                    credential,
                };
                self.history.add(name, token, &record);
                if let Some(cause) = cause {
                    let EndRecord { kind, credential, .. } = record;
                    *cause = Some(Box::new(EndCause { kind, credential }));
                }
            }
        }
    }

    /// Returns the current entry of a name, and its past grants.
    pub fn history(&self, name: &Name) -> NameHistory {
        let records = self.history.records.page(&name_prefix(name), &Page::default());
        let past = records.map(|((_, token), record)| record.past_grant(token)).collect();

        let mut current = self.name(name);
        current.iter_mut().for_each(|entry| entry.meta.omit_if_large());
        let lingering = current.take_if(|entry| entry.lingering);
        NameHistory { past, current, lingering }
    }

    /// Checks that each record has its own row in the index, and that no later record can take it.
    pub(super) fn check_history(&self) -> Result<(), &'static str> {
        let History { records, by_age } = &self.history;
        let is_past = |((revision, token), _)| token < revision && revision <= self.revision;
        if records.len() != by_age.len() || !by_age.iter().all(is_past) {
            return Err("the history has an impossible fencing token or revision");
        }
        if records.iter().any(|((name, token), _)| {
            self.name(&name).is_some_and(|entry| entry.is_current(Token::Cp(token)))
        }) {
            return Err("the history has a grant that has not ended");
        }
        Ok(())
    }
}
