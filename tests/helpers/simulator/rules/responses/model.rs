//! A model of the table of `cp`, written from the rules C1, C6, C7, C21, C22 and H11. It keeps
//! every version of everything, so that it can say what was true at any revision.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use quorate_api::{
    Action, Change, Condition, CredentialName, DeleteOutcome, EndReason, Entry, Guard, Holder,
    LeaseEpoch, LeaseId, LeaseInfo, Meta, Outcome, Rejection, Revision, Token, UnixMillis,
};
use quorate_table::{Command, LogCommand, Table, Write};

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
    /// The credential whose leases the command may use.
    pub by: Option<&'a CredentialName>,
    pub epoch: Option<&'a LeaseEpoch>,
    pub guards: Option<&'a [Guard]>,
    pub outcome: Outcome,
    /// The revision of the table after the command.
    pub revision: u64,
    pub has_changed_table: bool,
}

#[derive(Clone, Default)]
pub struct Model {
    entries: BTreeMap<Key, Versions<Entry>>,
    leases: BTreeMap<LeaseId, Versions<LeaseInfo>>,
    /// The live leases, by the revision that created them.
    lease_numbers: BTreeMap<u64, LeaseId>,
    /// The highest epoch of each lease, by the revision that created it.
    epochs: BTreeMap<u64, u64>,
    /// All keys that have ever been bound to a lease id.
    bound: BTreeMap<LeaseId, BTreeSet<Key>>,
    /// For each grant that a handover has created, the fencing token of its predecessor.
    predecessors: BTreeMap<Token, Token>,
    /// The entries that wait for their names, in the order of their arrival.
    waiters: Vec<Entry>,
    /// The changes of each revision, beginning with revision 1.
    changes: Vec<Vec<Change>>,
}

/// Queries.
impl Model {
    pub fn revision(&self) -> u64 {
        self.changes.len() as u64
    }

    pub fn changes(&self, revision: u64) -> &[Change] {
        &self.changes[revision as usize - 1]
    }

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
        match self.leases.get(id).and_then(|versions| versions.at(revision)) {
            None => Err(Rejection::LeaseUnknown),
            Some(None) => Err(Rejection::LeaseExpired),
            Some(Some(lease)) if by.is_none() || lease.credential.as_ref() == by => Ok(lease),
            Some(Some(_)) => Err(Rejection::LeaseForeign),
        }
    }

    pub fn leases(&self, revision: u64) -> impl Iterator<Item = &LeaseInfo> {
        self.leases.values().filter_map(move |versions| versions.at(revision)?)
    }

    pub fn entries_of(&self, lease: &LeaseId, revision: u64) -> Vec<&Entry> {
        let keys = self.bound.get(lease).into_iter().flatten();
        let entries = keys.filter_map(|key| self.entry(key, revision));
        entries.filter(|entry| entry.lease.as_ref() == Some(lease)).collect()
    }

    /// Compares a server's table with the model, in all keys that have changed since a revision.
    pub fn compare(&self, table: &Table, since: u64) -> anyhow::Result<()> {
        let revision = self.revision();
        ensure!(
            table.revision() == revision,
            "its revision is {} instead of {revision} (protocol C1)",
            table.revision()
        );
        let waiters = self.waiters.len() as u64;
        ensure!(
            table.waiters_len() == waiters,
            "it does not have {waiters} waiters (protocol C21)"
        );
        for changed in self.changes[since as usize..].iter().flatten().filter_map(Change::entry) {
            let found = table.entry_of(&changed.holder);
            let expected = self.entry(&Key::of(&changed.holder), revision);
            ensure!(found.as_ref() == expected, "it has {found:?} instead of {expected:?}");
        }
        Ok(())
    }
}

/// Commands.
impl Model {
    pub fn apply<'a>(&mut self, log_command: &'a LogCommand) -> Vec<AppliedCommand<'a>> {
        if let LogCommand::Expire { leases, at } = log_command {
            let revision_before = self.revision();
            for number in leases {
                if let Some(lease) = self.lease_numbers.get(number).cloned() {
                    self.end_lease(&lease, EndReason::LeaseExpired);
                }
            }
            self.serve_waiters(revision_before, *at);
        }

        let mut applied = Vec::new();
        for write in log_command.writes() {
            let by = write.by.as_ref();
            let epoch = write.epoch.as_ref();
            let fenced = epoch.and_then(|epoch| self.record_epoch(epoch, by).err());
            let aborted = self.check_guards(write, fenced.as_ref()).err();
            for command in &write.commands {
                let revision_before = self.revision();
                let outcome = match &aborted {
                    Some(rejection) => Err(rejection.clone()),
                    None => self.apply_command(command, write, fenced.as_ref()),
                };
                let outcome = outcome.unwrap_or_else(Outcome::Rejected);
                let revision = self.revision();
                let has_changed_table = revision > revision_before;
                applied.push(AppliedCommand {
                    command,
                    by,
                    epoch,
                    guards: write.guards.as_deref(),
                    outcome,
                    revision,
                    has_changed_table,
                });
            }
        }
        applied
    }

    fn apply_command(
        &mut self,
        command: &Command,
        write: &Write,
        fenced: Option<&Rejection>,
    ) -> Result<Outcome, Rejection> {
        let revision_before = self.revision();
        let outcome = match fenced {
            Some(rejection) => self.shut_out(&command.action, rejection),
            None => self.execute(command, write.by.as_ref(), command.options.waits),
        };
        self.serve_waiters(revision_before, Some(command.at));
        outcome
    }

    /// Returns the rejection that stops a guarded write as a whole (protocol C22).
    fn check_guards(&self, write: &Write, fenced: Option<&Rejection>) -> Result<(), Rejection> {
        let Some(guards) = &write.guards else { return Ok(()) };
        for guard in guards {
            let current = self.current(&Key::Name(guard.name().to_string()));
            match (guard, &current) {
                (Guard::Absent(_), None) => {}
                (Guard::Token(_, token), Some(entry)) if entry.token == *token => {}
                (Guard::Revision(_, revision), Some(entry)) if entry.revision == *revision => {}
                _ => return Err(Rejection::GuardFailed { name: guard.name().clone(), current }),
            }
        }

        let mut trial = self.clone();
        write.commands.iter().try_for_each(|it| trial.apply_command(it, write, fenced).map(drop))
    }

    /// Checks and records the epoch of a write (protocol C6).
    fn record_epoch(
        &mut self,
        write: &LeaseEpoch,
        by: Option<&CredentialName>,
    ) -> Result<(), Rejection> {
        self.lease(&write.lease, None, self.revision())?;
        let mut earlier = self.lease_numbers.range(..=write.incarnation);
        let (&number, _) =
            earlier.find(|it| *it.1 == write.lease).ok_or(Rejection::LeaseExpired)?;
        self.lease(&write.lease, by, self.revision())?;

        let epoch = self.epochs.entry(number).or_default();
        *epoch = write.epoch.max(*epoch);
        if write.epoch < *epoch { Err(Rejection::EpochStale { epoch: *epoch }) } else { Ok(()) }
    }

    /// Returns the result of a command whose epoch was rejected. It changes nothing.
    fn shut_out(&mut self, action: &Action, rejection: &Rejection) -> Result<Outcome, Rejection> {
        let has_ended = matches!(rejection, Rejection::LeaseExpired | Rejection::LeaseUnknown);
        let (key, token) = match action {
            Action::RevokeLease { .. } if *rejection == Rejection::LeaseExpired => {
                return Ok(Outcome::Ended(DeleteOutcome::Before));
            }
            Action::Unregister { name, token } if has_ended => {
                (Key::Name(name.to_string()), *token)
            }
            Action::Leave { group, member, token } if has_ended => {
                (Key::Member(group.to_string(), member.to_string()), *token)
            }
            _ => return Err(rejection.clone()),
        };

        match self.entry(&key, self.revision()) {
            Some(entry) if token.is_none_or(|it| it == entry.token) => Err(rejection.clone()),
            _ => self.delete(key, token),
        }
    }

    fn execute(
        &mut self,
        command: &Command,
        by: Option<&CredentialName>,
        waits: bool,
    ) -> Result<Outcome, Rejection> {
        let revision = self.revision();
        let new_entry = |holder, meta: &Meta, lease: &Option<LeaseId>| {
            if let Some(lease) = lease {
                self.lease(lease, by, revision)?;
            }
            Ok(Entry {
                holder,
                meta: meta.clone(),
                lease: lease.clone(),
                token: Token::Cp(revision + 1),
                revision: Revision::Cp(revision + 1),
                node: command.node,
                since: command.at,
                hidden: false,
                lingering: false,
            })
        };
        match &command.action {
            Action::Register { name, owner, meta, lease, condition } => {
                let new = new_entry(Holder::Owner(name.clone(), owner.clone()), meta, lease)?;
                let is_own = |it: &Entry| it.holder == new.holder && it.lease == new.lease;
                if !waits {
                    self.waiters.retain(|waiter| !is_own(waiter));
                    return self.register(new, condition);
                }

                let result = self.register(new.clone(), condition);
                let Err(Rejection::NameTaken { current }) = result else { return result };
                if let Some(waiter) = self.waiters.iter_mut().find(|waiter| is_own(waiter)) {
                    waiter.meta = new.meta;
                } else {
                    self.waiters.push(new);
                    self.commit(Vec::new());
                }
                Err(Rejection::Queued { current })
            }
            Action::Join { group, member, meta, lease } => {
                let new = new_entry(Holder::Member(group.clone(), member.clone()), meta, lease)?;
                self.join(new)
            }
            Action::Unregister { name, token } => self.delete(Key::Name(name.to_string()), *token),
            Action::Leave { group, member, token } => {
                self.delete(Key::Member(group.to_string(), member.to_string()), *token)
            }
            Action::CreateLease { lease, ttl_ms, credential } => {
                let lease = lease.clone().expect("a server chooses the id before it proposes");
                let credential = credential.clone();
                self.create_lease(LeaseInfo { lease, ttl_ms: *ttl_ms, credential })
            }
            Action::RevokeLease { lease, by } => match self.lease(lease, by.as_ref(), revision) {
                Ok(_) => {
                    self.end_lease(lease, EndReason::LeaseRevoked);
                    Ok(Outcome::Ended(DeleteOutcome::Now))
                }
                Err(Rejection::LeaseExpired) => Ok(Outcome::Ended(DeleteOutcome::Before)),
                Err(rejection) => Err(rejection),
            },
        }
    }

    /// Gives each name that was deleted after a revision to its longest waiter (protocol C21).
    fn serve_waiters(&mut self, since: u64, at: Option<UnixMillis>) {
        for change in self.changes[since as usize..].concat() {
            let Change::Ended { entry, .. } = change else { continue };
            let key = Key::of(&entry.holder);
            let Some(first) = self.waiters.iter().position(|it| Key::of(&it.holder) == key) else {
                continue;
            };

            let waiter = self.waiters.remove(first);
            let next = self.revision() + 1;
            let since = at.unwrap_or(waiter.since);
            let entry =
                Entry { token: Token::Cp(next), revision: Revision::Cp(next), since, ..waiter };
            self.commit(vec![Change::Registered { entry, previous: None }]);
        }
    }

    /// Follows the table of protocol C6, row by row.
    fn register(&mut self, new: Entry, condition: &Condition) -> Result<Outcome, Rejection> {
        let current = self.current(&Key::of(&new.holder));
        let is_own = |entry: &Entry| entry.holder == new.holder && entry.lease == new.lease;
        let has_token = |entry: &Entry, token: &Token| {
            let is_retry = is_own(entry) && self.predecessors.get(&entry.token) == Some(token);
            entry.token == *token || is_retry
        };

        match (condition, current.clone()) {
            (Condition::Absent, Some(current)) => Err(Rejection::NameExists { current }),
            (Condition::Present, None) => Err(Rejection::RevisionStale { current }),
            (Condition::Unchanged(revision), found)
                if found.as_ref().is_none_or(|found| found.revision != *revision) =>
            {
                Err(Rejection::RevisionStale { current })
            }
            (Condition::Token(token), found)
                if found.as_ref().is_none_or(|found| !has_token(found, token)) =>
            {
                Err(Rejection::TokenStale { current })
            }
            (_, Some(current)) if is_own(&current) && *condition != Condition::Takeover => {
                Ok(self.update(current, new))
            }
            (Condition::Free, Some(current)) => Err(Rejection::NameTaken { current }),
            _ => {
                if let Condition::Token(predecessor) = condition {
                    self.predecessors.insert(new.token, *predecessor);
                }
                let previous = current.map(Box::new);
                self.commit(vec![Change::Registered { entry: new.clone(), previous }]);
                Ok(Outcome::Granted { entry: new, hides: None })
            }
        }
    }

    fn join(&mut self, new: Entry) -> Result<Outcome, Rejection> {
        match self.current(&Key::of(&new.holder)) {
            Some(current) if current.lease.is_some() && new.lease.is_none() => {
                Err(Rejection::MemberLeased { current })
            }
            Some(current) => Ok(self.update(current, new)),
            None => {
                self.commit(vec![Change::Joined { entry: new.clone() }]);
                Ok(Outcome::Granted { entry: new, hides: None })
            }
        }
    }

    /// Gives a grant the metadata and the lease of a new entry. It keeps its fencing token.
    fn update(&mut self, current: Entry, new: Entry) -> Outcome {
        if current.meta == new.meta && current.lease == new.lease {
            return Outcome::Held { entry: current };
        }
        let entry = Entry { meta: new.meta, lease: new.lease, revision: new.revision, ..current };
        self.commit(vec![Change::Updated { entry: entry.clone(), previous: None }]);
        Outcome::Held { entry }
    }

    fn delete(&mut self, key: Key, token: Option<Token>) -> Result<Outcome, Rejection> {
        let issued = Token::Cp(1)..=Token::Cp(self.revision());
        match (self.current(&key), token) {
            (Some(entry), _) if token.is_none_or(|token| token == entry.token) => {
                self.commit(vec![deletion(entry, EndReason::Given)]);
                Ok(Outcome::Ended(DeleteOutcome::Now))
            }
            (_, Some(token)) if issued.contains(&token) => {
                Ok(Outcome::Ended(DeleteOutcome::Before))
            }
            (current, Some(_)) => Err(Rejection::TokenStale { current }),
            (_, None) => Err(Rejection::NotFound),
        }
    }

    fn create_lease(&mut self, new: LeaseInfo) -> Result<Outcome, Rejection> {
        let lease = new.lease.clone();
        let ttl_ms = new.ttl_ms;
        match self.lease(&lease, None, self.revision()) {
            Ok(live) if *live == new => return Ok(Outcome::LeaseHeld { lease, ttl_ms }),
            Ok(_) => return Err(Rejection::LeaseTaken),
            Err(_) => self.commit(Vec::new()),
        }
        let revision = self.revision();
        self.leases.entry(lease.clone()).or_default().0.push((revision, Some(new)));
        self.lease_numbers.insert(revision, lease.clone());
        Ok(Outcome::LeaseCreated { lease, ttl_ms })
    }

    fn end_lease(&mut self, lease: &LeaseId, reason: EndReason) {
        self.waiters.retain(|waiter| waiter.lease.as_ref() != Some(lease));

        let mut changes = Vec::new();
        if reason == EndReason::LeaseExpired {
            changes.push(Change::LeaseExpired { lease: lease.clone() });
        }
        for entry in self.entries_of(lease, self.revision()) {
            changes.push(deletion(entry.clone(), reason.clone()));
        }
        self.commit(changes);

        let revision = self.revision();
        let versions = &mut self.leases.get_mut(lease).expect("it is live").0;
        self.lease_numbers.remove(&versions[versions.len() - 1].0);
        versions.push((revision, None));
    }

    fn current(&self, key: &Key) -> Option<Entry> {
        self.entry(key, self.revision()).cloned()
    }

    /// Applies changes as the next revision.
    fn commit(&mut self, changes: Vec<Change>) {
        let revision = self.revision() + 1;
        for change in &changes {
            let Some(entry) = change.entry() else { continue };
            let key = Key::of(&entry.holder);
            if let Some(lease) = &entry.lease {
                self.bound.entry(lease.clone()).or_default().insert(key.clone());
            }
            let is_deleted = matches!(change, Change::Ended { .. } | Change::Left { .. });
            let version = if is_deleted { None } else { Some(entry.clone()) };
            self.entries.entry(key).or_default().0.push((revision, version));
        }
        self.changes.push(changes);
    }
}

fn deletion(entry: Entry, reason: EndReason) -> Change {
    match entry.holder {
        Holder::Owner(..) => Change::Ended { entry, reason, cause: None },
        Holder::Member(..) => Change::Left { entry, reason },
    }
}
