//! The model's rules for the commands of clients.

use quorate_api::{
    Action, Change, Condition, CredentialName, DeleteOutcome, EndReason, Entry, Guard, Holder,
    LeaseEpoch, LeaseId, Meta, Outcome, Rejection, Revision, Token, UnixMillis,
};

use super::{AppliedCommand, Key, Model, deletion, update};
use crate::command::{Command, Write};

impl Model {
    pub(super) fn write<'a>(&mut self, write: &'a Write) -> Vec<AppliedCommand<'a>> {
        let by = write.by.as_ref();
        let fenced = write.epoch.as_ref().and_then(|epoch| self.record_epoch(epoch, by).err());
        let aborted = self.check_guards(write, fenced.as_ref()).err();

        let first = self.revision() + 1;
        let apply = |(index, command)| {
            let before = self.revision();
            let outcome = match &aborted {
                Some((rejected, rejection)) if *rejected == index => Err(rejection.clone()),
                Some(_) => Err(Rejection::Aborted),
                None => self.apply_command(command, by, fenced.as_ref()),
            };
            let outcome = outcome.unwrap_or_else(Outcome::Rejected);
            let revision = self.revision();
            AppliedCommand {
                command,
                write,
                outcome,
                revision,
                has_changed_table: revision > before,
            }
        };
        let applied = write.commands.iter().enumerate().map(apply).collect();

        if write.guards.is_some() && self.revision() > first {
            self.transactions.insert(self.revision(), first);
        }
        applied
    }

    fn apply_command(
        &mut self,
        command: &Command,
        by: Option<&CredentialName>,
        fenced: Option<&Rejection>,
    ) -> Result<Outcome, Rejection> {
        let before = self.revision();
        let outcome = match fenced {
            Some(rejection) => self.shut_out(&command.action, rejection),
            None => self.execute(command, by),
        };
        if let Ok(Outcome::Held { entry }) = &outcome
            && entry.revision == Revision::Cp(self.revision())
            && self.revision() > before
        {
            self.updated.insert(entry.token, command.options.records_time.then_some(command.at));
        }
        self.serve_waiters(before, Some(command.at));
        outcome
    }

    /// Returns the command that stops a guarded write as a whole, and why (protocol C22).
    fn check_guards(
        &self,
        write: &Write,
        fenced: Option<&Rejection>,
    ) -> Result<(), (usize, Rejection)> {
        let Some(guards) = &write.guards else { return Ok(()) };
        self.guards_hold(guards, self.revision()).map_err(|rejection| (0, rejection))?;

        let mut trial = self.clone();
        for (index, command) in write.commands.iter().enumerate() {
            trial.apply_command(command, write.by.as_ref(), fenced).map_err(|it| (index, it))?;
        }
        Ok(())
    }

    /// Returns the rejection of the first guard that does not hold at a revision.
    pub fn guards_hold(&self, guards: &[Guard], at: u64) -> Result<(), Rejection> {
        let number = |revision: &Revision| revision.to_string().parse::<u64>().unwrap();
        for guard in guards {
            if let Guard::Prefix { prefix, count, revision } = guard {
                let has_prefix = |key: &Key| matches!(key, Key::Name(it) if it.starts_with(prefix));
                let names = Vec::from_iter(self.entries(Key::Name(prefix.clone()), has_prefix, at));
                let has_changed = names.iter().any(|it| number(&it.revision) > number(revision));
                if has_changed || number(revision) > at || names.len() as u64 != *count {
                    return Err(Rejection::PrefixChanged);
                }
            }

            let Some(name) = guard.name().cloned() else { continue };
            match (guard, self.entry(&Key::Name(name.to_string()), at).cloned()) {
                (Guard::Absent(_), None) => {}
                (Guard::Token(_, token), Some(entry))
                    if entry.token == *token && !entry.lingering => {}
                (Guard::Revision(_, revision), Some(entry)) if entry.revision == *revision => {}
                (_, current) => return Err(Rejection::GuardFailed { name, current }),
            }
        }
        Ok(())
    }

    /// Checks and records the epoch of a write (protocol C6).
    fn record_epoch(
        &mut self,
        write: &LeaseEpoch,
        by: Option<&CredentialName>,
    ) -> Result<(), Rejection> {
        self.lease(&write.lease, None, self.revision())?;
        let number = self.number_of(&write.lease).expect("it is live");
        if number > write.incarnation {
            return Err(Rejection::LeaseExpired);
        }
        self.lease(&write.lease, by, self.revision())?;

        let epoch = &mut self.leases.get_mut(&number).expect("it is live").epoch;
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
    ) -> Result<Outcome, Rejection> {
        if let Some(result) = self.edit(command, by) {
            return result;
        }
        match &command.action {
            Action::Register { name, owner, meta, lease, condition } => {
                let new = self.new_entry(
                    command,
                    Holder::Owner(name.clone(), owner.clone()),
                    meta,
                    lease,
                    by,
                )?;
                self.register_in_turn(new, condition, command.options.waits)
            }
            Action::Join { group, member, meta, lease } => {
                let new = self.new_entry(
                    command,
                    Holder::Member(group.clone(), member.clone()),
                    meta,
                    lease,
                    by,
                )?;
                self.join(Entry { hidden: command.options.hides_member, ..new }, command)
            }
            Action::Unregister { name, token } => self.delete(Key::Name(name.to_string()), *token),
            Action::Leave { group, member, token } => {
                self.delete(Key::Member(group.to_string(), member.to_string()), *token)
            }
            Action::CreateLease { lease, ttl_ms, credential } => {
                self.create_lease(lease, *ttl_ms, credential, &command.options.terms)
            }
            Action::RevokeLease { lease, by } => self.revoke_lease(lease, by.as_ref(), command),
        }
    }

    /// Returns the entry that a command asks for, unless its lease belongs to another credential.
    pub(super) fn new_entry(
        &self,
        command: &Command,
        holder: Holder,
        meta: &Meta,
        lease: &Option<LeaseId>,
        by: Option<&CredentialName>,
    ) -> Result<Entry, Rejection> {
        let number = lease.as_ref().and_then(|lease| self.number_of(lease));
        if by.is_some() && number.is_some_and(|it| self.leases[&it].info.credential.as_ref() != by)
        {
            return Err(Rejection::LeaseForeign);
        }

        let meta = match self.current(&Key::of(&holder)) {
            Some(own) if own.holder == holder && command.options.keeps_metadata => own.meta,
            _ => meta.clone(),
        };
        Ok(self.renumbered(Entry {
            holder,
            meta,
            lease: lease.clone(),
            token: Token::Cp(0),
            revision: Revision::Cp(0),
            node: command.node,
            since: command.at,
            hidden: false,
            lingering: false,
            counters: None,
        }))
    }

    /// Returns an entry as a grant of the next revision.
    pub(super) fn renumbered(&self, entry: Entry) -> Entry {
        let next = self.revision() + 1;
        Entry { token: Token::Cp(next), revision: Revision::Cp(next), ..entry }
    }

    fn check_lease(&self, entry: &Entry) -> Result<(), Rejection> {
        let Some(id) = &entry.lease else { return Ok(()) };
        let current = self.current(&Key::of(&entry.holder));
        match self.renewable(id, None, self.revision()) {
            Err(Rejection::LeaseYielded) if current.is_some_and(|it| it.lease == entry.lease) => {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Registers a name behind its waiters (protocol C21).
    fn register_in_turn(
        &mut self,
        new: Entry,
        condition: &Condition,
        waits: bool,
    ) -> Result<Outcome, Rejection> {
        let waits = waits && *condition == Condition::Free && new.lease.is_some();
        let is_own = |it: &Entry| it.holder == new.holder && it.lease == new.lease;
        if !waits {
            self.waiters.retain(|waiter| !is_own(waiter));
        }
        self.serve_name(&Key::of(&new.holder), Some(new.since));

        match self.register(self.renumbered(new.clone()), condition) {
            Err(Rejection::NameTaken { current }) if waits => {
                if let Some(waiter) = self.waiters.iter_mut().find(|waiter| is_own(waiter)) {
                    waiter.meta = new.meta;
                } else {
                    self.waiters.push(new);
                    self.commit(Vec::new());
                }
                Err(Rejection::Queued { current })
            }
            result => result,
        }
    }

    /// Gives each name that was deleted after a revision to its longest waiter (protocol C21).
    pub(super) fn serve_waiters(&mut self, since: u64, at: Option<UnixMillis>) {
        for change in self.changes[(since - self.first_revision) as usize..].concat() {
            if let Change::Ended { entry, .. } = change {
                self.serve_name(&Key::of(&entry.holder), at);
            }
        }
    }

    pub(super) fn serve_name(&mut self, key: &Key, at: Option<UnixMillis>) {
        let first = self.waiters.iter().position(|it| Key::of(&it.holder) == *key);
        if let (Some(first), None) = (first, self.current(key)) {
            let waiter = self.waiters.remove(first);
            self.grant(self.renumbered(Entry { since: at.unwrap_or(waiter.since), ..waiter }));
        }
    }

    /// Follows the table of protocol C6, row by row.
    pub(super) fn register(
        &mut self,
        mut new: Entry,
        condition: &Condition,
    ) -> Result<Outcome, Rejection> {
        let current = self.current(&Key::of(&new.holder));

        // A client that has seen a name linger may change it under its ended lease.
        new.lingering = matches!(condition, Condition::Unchanged(_))
            && current.as_ref().is_some_and(|it| it.lingering && it.lease == new.lease);
        if !new.lingering {
            self.check_lease(&new)?;
        }

        let is_own = |entry: &Entry| entry.holder == new.holder && entry.lease == new.lease;
        let has_token = |entry: &Entry, token: &Token| {
            let is_retry = is_own(entry) && self.predecessors.get(&entry.token) == Some(token);
            !entry.lingering && (entry.token == *token || is_retry)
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
                Ok(self.grant(new))
            }
        }
    }

    fn join(&mut self, new: Entry, command: &Command) -> Result<Outcome, Rejection> {
        self.check_lease(&new)?;
        let may_detach = command.options.detaches_member;
        match self.current(&Key::of(&new.holder)).filter(|current| !current.lingering) {
            Some(current) if current.lease.is_some() && new.lease.is_none() && !may_detach => {
                Err(Rejection::MemberLeased { current })
            }
            Some(current) => Ok(self.update(current, new)),
            None => Ok(self.grant(new)),
        }
    }

    /// Gives a grant the metadata, lease and visibility of a new entry. It keeps its fencing token.
    fn update(&mut self, current: Entry, new: Entry) -> Outcome {
        let Entry { meta, lease, hidden, revision, .. } = new;
        let entry = Entry { meta, lease, hidden, ..current.clone() };
        if entry == current {
            return Outcome::Held { entry };
        }
        let entry = Entry { revision, ..entry };
        self.commit(update(current, entry.clone(), EndReason::Given));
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
}
