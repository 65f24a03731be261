//! A model of the table, written from the rules C1, C5 to C7, C21, C22, C24 to C27 and H11. It
//! has no indexes, and keeps every version of everything, so it can say what was true at any time.
//!
//! This file has the state and its queries, [`writes`] the commands of clients, [`values`] their
//! edits, and [`leases`] the ends of leases.

mod leases;
mod values;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use quorate_api::{
    Change, CredentialName, EndReason, Entry, Holder, LeaseId, LeaseInfo, LeaseTerms, Outcome,
    Rejection, Token, UnixMillis,
};

use crate::command::{Command, LogCommand, Write};
use crate::state::FIRST_REVISION_MAX;

/// The key of an entry. All names come before all members, as they do in a watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Name(String),
    Member(String, String),
}

impl Key {
    pub fn of(holder: &Holder) -> Self {
        match holder {
            Holder::Owner(name, _) => Self::Name(name.to_string()),
            Holder::Member(group, member) => Self::Member(group.to_string(), member.to_string()),
        }
    }
}

/// The values that something has had, each with the revision at which it began.
#[derive(Clone)]
struct Versions<T>(Vec<(u64, Option<T>)>);

impl<T> Default for Versions<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Versions<T> {
    /// Returns `None` if the thing had never existed by then, and `Some(None)` if it was deleted.
    fn at(&self, revision: u64) -> Option<Option<&T>> {
        let after = self.0.partition_point(|(began, _)| *began <= revision);
        Some(self.0[after.checked_sub(1)?].1.as_ref())
    }
}

/// A client's command, with its true outcome.
pub struct AppliedCommand<'a> {
    pub command: &'a Command,
    pub write: &'a Write,
    pub outcome: Outcome,
    /// The revision of the table after the command.
    pub revision: u64,
    pub has_changed_table: bool,
}

/// A lease that is live, or lingers.
#[derive(Clone)]
struct ModelLease {
    info: LeaseInfo,
    epoch: u64,
    terms: Option<LeaseTerms>,
    /// The reason of the lease's end, and the ticks since.
    end: Option<(EndReason, u64)>,
}

#[derive(Clone, Default)]
pub struct Model {
    entries: BTreeMap<Key, Versions<Entry>>,
    /// Each lease, and whether it lingers.
    lease_versions: BTreeMap<LeaseId, Versions<(LeaseInfo, bool)>>,
    /// The present leases, by the revision that created them.
    leases: BTreeMap<u64, ModelLease>,
    /// All keys that have ever been bound to a lease id.
    bound: BTreeMap<LeaseId, BTreeSet<Key>>,
    /// The deletions that watchers have yet to see, each with the number of its large lease.
    unreleased: BTreeMap<Key, (u64, Change)>,
    /// For each grant that a handover has created, the fencing token of its predecessor.
    predecessors: BTreeMap<Token, Token>,
    /// For each grant that was updated, the time of that, if its command has recorded it.
    updated: BTreeMap<Token, Option<UnixMillis>>,
    /// The entries that wait for their names, in the order of their arrival.
    waiters: Vec<Entry>,
    /// The revision before the first change.
    first_revision: u64,
    /// The changes of each revision.
    changes: Vec<Vec<Change>>,
    /// For the last revision of each transaction, its first one.
    transactions: BTreeMap<u64, u64>,
}

/// Queries.
impl Model {
    pub fn revision(&self) -> u64 {
        self.first_revision + self.changes.len() as u64
    }

    /// Returns the changes of a revision, with all of their metadata and without a cause.
    pub fn changes(&self, revision: u64) -> &[Change] {
        &self.changes[(revision - self.first_revision) as usize - 1]
    }

    /// Returns the revisions that readers see together with this one.
    pub fn transaction_of(&self, revision: u64) -> RangeInclusive<u64> {
        match self.transactions.range(revision..).next() {
            Some((&last, &first)) if first <= revision => first..=last,
            _ => revision..=revision,
        }
    }

    /// Returns an entry, even if it is a hidden member.
    pub fn entry(&self, key: &Key, revision: u64) -> Option<&Entry> {
        self.entries.get(key)?.at(revision)?
    }

    /// Returns the entries in the order of their keys, from `first` for as long as `continues`.
    pub fn entries(
        &self,
        first: Key,
        continues: impl Fn(&Key) -> bool,
        revision: u64,
    ) -> impl Iterator<Item = &Entry> {
        let range = self.entries.range(first..).take_while(move |(key, _)| continues(key));
        range.filter_map(move |(_, versions)| versions.at(revision)?)
    }

    /// Returns a lease if a client may use it. Without a credential, a client may use any lease.
    pub fn lease(
        &self,
        id: &LeaseId,
        by: Option<&CredentialName>,
        revision: u64,
    ) -> Result<&LeaseInfo, Rejection> {
        match self.lease_versions.get(id).and_then(|versions| versions.at(revision)) {
            None => Err(Rejection::LeaseUnknown),
            Some(None | Some((_, true))) => Err(Rejection::LeaseExpired),
            Some(Some((lease, _))) if by.is_none() || lease.credential.as_ref() == by => Ok(lease),
            Some(Some(_)) => Err(Rejection::LeaseForeign),
        }
    }

    /// Returns a lease if a client may keep it alive.
    pub fn renewable(
        &self,
        id: &LeaseId,
        by: Option<&CredentialName>,
        revision: u64,
    ) -> Result<&LeaseInfo, Rejection> {
        match self.lease(id, by, revision)? {
            LeaseInfo { yielded: true, .. } => Err(Rejection::LeaseYielded),
            lease => Ok(lease),
        }
    }

    /// Returns a lease that lingers, without the time for which it still does.
    pub fn lingering_lease(&self, id: &LeaseId, revision: u64) -> Option<&LeaseInfo> {
        let (lease, lingers) = self.lease_versions.get(id)?.at(revision)??;
        lingers.then_some(lease)
    }

    /// Returns the live leases, and with `hidden` also those that linger.
    pub fn leases(&self, hidden: bool, revision: u64) -> impl Iterator<Item = &LeaseInfo> {
        let present = self.lease_versions.values().filter_map(move |it| it.at(revision)?);
        present.filter(move |(_, lingers)| hidden || !lingers).map(|(lease, _)| lease)
    }

    /// Returns the time of the last command that has written an entry, if the table can know it.
    pub fn changed_at(&self, entry: &Entry) -> Option<UnixMillis> {
        if entry.revision.to_string() == entry.token.to_string() {
            return Some(entry.since);
        }
        self.updated.get(&entry.token).copied().flatten()
    }

    pub fn entries_of(&self, lease: &LeaseId, revision: u64) -> Vec<&Entry> {
        let keys = self.bound.get(lease).into_iter().flatten();
        let entries = keys.filter_map(|key| self.entry(key, revision));
        entries.filter(|entry| entry.lease.as_ref() == Some(lease)).collect()
    }

    pub fn waiters(&self) -> &[Entry] {
        &self.waiters
    }

    fn current(&self, key: &Key) -> Option<Entry> {
        self.entry(key, self.revision()).cloned()
    }

    /// Returns the number of the lease with this id, which may linger.
    fn number_of(&self, id: &LeaseId) -> Option<u64> {
        self.leases.iter().find(|(_, lease)| lease.info.lease == *id).map(|(number, _)| *number)
    }
}

impl Model {
    pub fn apply<'a>(&mut self, log_command: &'a LogCommand) -> Vec<AppliedCommand<'a>> {
        let first = log_command.writes().iter().find_map(|write| write.first_revision);
        if let (0, Some(first)) = (self.revision(), first) {
            self.first_revision = first.min(FIRST_REVISION_MAX);
        }

        let before = self.revision();
        match log_command {
            LogCommand::Writes(writes) => {
                return writes.iter().flat_map(|write| self.write(write)).collect();
            }
            LogCommand::Expire { leases, at } => {
                leases.iter().for_each(|timer| self.expire(*timer, at.unwrap_or_default()));
                self.serve_waiters(before, *at);
            }
            LogCommand::Release { lease, entries_max, at } => {
                self.release(*lease, *entries_max, at.unwrap_or_default());
                self.serve_waiters(before, *at);
            }
            LogCommand::Tick => {
                self.leases.values_mut().flat_map(|lease| &mut lease.end).for_each(|it| it.1 += 1);
            }
            LogCommand::Credentials(_) => {}
        }
        Vec::new()
    }

    /// Applies changes as the next revision.
    fn commit(&mut self, changes: Vec<Change>) {
        for change in &changes {
            let Some(entry) = change.entry() else { continue };
            let key = Key::of(&entry.holder);
            if let Some(lease) = &entry.lease {
                self.bound.entry(lease.clone()).or_default().insert(key.clone());
            }
            let is_deleted = matches!(change, Change::Ended { .. } | Change::Left { .. });
            self.set_next(key, if is_deleted { None } else { Some(entry.clone()) });
        }
        self.changes.push(changes);
    }

    /// Sets an entry from the next revision on.
    fn set_next(&mut self, key: Key, entry: Option<Entry>) {
        let revision = self.revision() + 1;
        self.entries.entry(key).or_default().0.push((revision, entry));
    }

    /// Commits a new grant. Watchers first see the end of any grant that a large lease has left.
    fn grant(&mut self, entry: Entry) -> Outcome {
        let key = Key::of(&entry.holder);
        let mut changes = Vec::from_iter(self.unreleased.remove(&key).map(|(_, change)| change));
        let previous = self.current(&key);
        if let Holder::Owner(..) = entry.holder {
            changes.push(Change::Registered {
                entry: entry.clone(),
                previous: previous.map(Box::new),
            });
        } else {
            changes.extend(previous.map(|previous| deletion(previous, EndReason::Given)));
            changes.push(Change::Joined { entry: entry.clone() });
        }
        self.commit(changes);
        Outcome::Granted { entry, hides: None }
    }
}

fn deletion(entry: Entry, reason: EndReason) -> Change {
    match entry.holder {
        Holder::Owner(..) => Change::Ended { entry, reason, cause: None },
        Holder::Member(..) => Change::Left { entry, reason },
    }
}

/// Returns the changes of an update. A member that is hidden or shown by it leaves and joins.
fn update(previous: Entry, entry: Entry, reason: EndReason) -> Vec<Change> {
    if previous.hidden == entry.hidden {
        vec![Change::Updated { entry, previous: Some(Box::new(previous)) }]
    } else {
        vec![Change::Left { entry: previous, reason }, Change::Joined { entry }]
    }
}
