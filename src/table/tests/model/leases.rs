//! The model's rules for the beginning and the end of a lease (protocol C5, C24 and C26).

use quorate_api::{
    Change, CredentialName, DeleteOutcome, EndReason, Entry, Holder, LeaseId, LeaseInfo,
    LeaseTerms, Outcome, Rejection, Revision, Token, UnixMillis,
};

use super::{Key, Model, ModelLease, deletion, update};
use crate::command::Command;

/// The bit by which the timer of a lease that lingers differs from the lease's number.
const LINGER_BIT: u64 = 1 << 63;

impl Model {
    /// Returns the number and the duration of each timer that a new leader has to start.
    pub fn timers(&self) -> impl Iterator<Item = (u64, u64)> {
        self.leases.iter().map(|(number, lease)| match (&lease.terms, &lease.end) {
            (Some(terms), Some((_, ticks))) => {
                let passed_ms = 1_000 * ticks.saturating_sub(2);
                (number | LINGER_BIT, terms.linger_ms.saturating_sub(passed_ms))
            }
            _ => (*number, lease.info.ttl_ms),
        })
    }

    /// Returns a name as it will pass to the heir of its lease, if that has one.
    pub fn inherited(&self, entry: &Entry) -> Option<Entry> {
        let (Holder::Owner(name, owner), Some(id)) = (&entry.holder, &entry.lease) else {
            return None;
        };
        let heir = self.leases[&self.number_of(id)?].terms.as_ref()?.heir.as_ref()?;
        let suffix = owner.as_str().strip_prefix(id.as_str()).unwrap_or("");
        let owner = format!("{heir}{suffix}").parse().unwrap_or(heir.clone());
        let holder = Holder::Owner(name.clone(), owner);
        Some(Entry { holder, lease: None, lingering: false, ..entry.clone() })
    }

    pub(super) fn create_lease(
        &mut self,
        id: &Option<LeaseId>,
        ttl_ms: u64,
        credential: &Option<CredentialName>,
        terms: &Option<LeaseTerms>,
    ) -> Result<Outcome, Rejection> {
        let number = self.revision() + 1;
        let lease = id.clone().unwrap_or_else(|| number.to_string().parse().unwrap());
        let info = LeaseInfo::new(lease.clone(), ttl_ms, credential.clone());

        if let Some(existing) = self.number_of(&lease).and_then(|it| self.leases.get_mut(&it)) {
            let is_same = existing.info.ttl_ms == ttl_ms && existing.info.credential == *credential;
            if !is_same || existing.end.is_some() {
                return Err(Rejection::LeaseTaken);
            }
            existing.terms = terms.clone().or(existing.terms.take());
            return Ok(Outcome::LeaseHeld { lease, ttl_ms });
        }

        self.set_next_lease(&lease, Some((info.clone(), false)));
        self.leases.insert(number, ModelLease { info, epoch: 0, terms: terms.clone(), end: None });
        self.commit(Vec::new());
        Ok(Outcome::LeaseCreated { lease, ttl_ms })
    }

    pub(super) fn revoke_lease(
        &mut self,
        id: &LeaseId,
        by: Option<&CredentialName>,
        command: &Command,
    ) -> Result<Outcome, Rejection> {
        if let Some(request) = &command.options.yields {
            return Ok(Outcome::Ended(self.ask_to_yield(id, Token::Cp(request.token))));
        }
        let outcome = self.revoke_live_lease(id, by, command)?;

        let lingering = self.lingering_lease(id, self.revision());
        let is_own = lingering.is_some_and(|it| by.is_none() || it.credential.as_ref() == by);
        let has_names =
            self.present_entries(id).iter().any(|it| matches!(it.holder, Holder::Owner(..)));
        if command.options.ends_lingering && is_own && !has_names {
            self.end_lingering(self.number_of(id).expect("it lingers"), command.at);
            return Ok(Outcome::Ended(DeleteOutcome::Now));
        }
        Ok(outcome)
    }

    fn ask_to_yield(&mut self, id: &LeaseId, token: Token) -> DeleteOutcome {
        if !self.present_entries(id).iter().any(|entry| entry.is_current(token)) {
            return DeleteOutcome::Before;
        }

        let number = self.number_of(id).expect("it has an entry");
        let info = &mut self.leases.get_mut(&number).expect("it is live").info;
        if !std::mem::replace(&mut info.yielded, true) {
            let info = info.clone();
            self.waiters.retain(|waiter| waiter.lease.as_ref() != Some(id));
            self.set_next_lease(id, Some((info, false)));
            self.commit(Vec::new());
        }
        DeleteOutcome::Now
    }

    fn revoke_live_lease(
        &mut self,
        id: &LeaseId,
        by: Option<&CredentialName>,
        command: &Command,
    ) -> Result<Outcome, Rejection> {
        match self.lease(id, by, self.revision()) {
            Ok(_) => {}
            Err(Rejection::LeaseExpired) => return Ok(Outcome::Ended(DeleteOutcome::Before)),
            Err(rejection) => return Err(rejection),
        }
        let number = self.number_of(id).expect("it is live");
        let released_max = if command.options.defers_release { 0 } else { u64::MAX };
        self.end_lease(number, EndReason::LeaseRevoked, released_max, command.at);
        Ok(Outcome::Ended(DeleteOutcome::Now))
    }

    pub(super) fn expire(&mut self, timer: u64, at: UnixMillis) {
        self.release_on_expiry(timer, u64::MAX, at);
    }

    pub(super) fn release(&mut self, timer: u64, entries_max: u64, at: UnixMillis) {
        if self.release_on_expiry(timer, entries_max, at) {
            return;
        }
        let changes = self.take_unreleased(timer, entries_max);
        if !changes.is_empty() {
            self.commit(changes);
        }
    }

    /// Fires a timer, and deletes up to this many entries. Returns false if there is no such timer.
    fn release_on_expiry(&mut self, timer: u64, released_max: u64, at: UnixMillis) -> bool {
        if !self.timers().any(|(number, _)| number == timer) {
            return false;
        }
        match timer & LINGER_BIT {
            0 => self.end_lease(timer, EndReason::LeaseExpired, released_max, at),
            _ => self.end_lingering(timer - LINGER_BIT, at),
        }
        true
    }

    fn end_lease(&mut self, number: u64, reason: EndReason, released_max: u64, at: UnixMillis) {
        let ModelLease { info, terms, .. } = self.leases[&number].clone();
        let id = info.lease.clone();
        self.waiters.retain(|waiter| waiter.lease.as_ref() != Some(&id));

        let mut changes = Vec::new();
        if reason == EndReason::LeaseExpired {
            changes.push(Change::LeaseExpired { lease: id.clone() });
        }
        let Some(terms) = terms else {
            changes.extend(self.remove_lease(number, &reason, released_max));
            return self.commit(changes);
        };

        let entries = self.present_entries(&id);
        let revision = Revision::Cp(self.revision() + 1);
        for previous in &entries {
            let hidden = matches!(previous.holder, Holder::Member(..));
            let entry =
                Entry { lingering: true, hidden, revision: revision.clone(), ..previous.clone() };
            changes.extend(update(previous.clone(), entry, reason.clone()));
        }
        self.leases.get_mut(&number).expect("it is live").end = Some((reason, 0));
        self.set_next_lease(&id, Some((info, true)));
        self.commit(changes);

        if terms.linger_ms == 0 || entries.is_empty() {
            self.end_lingering(number, at);
        }
    }

    fn end_lingering(&mut self, number: u64, at: UnixMillis) {
        let ModelLease { info, end, .. } = self.leases[&number].clone();
        for entry in self.present_entries(&info.lease) {
            if let Some(inherited) = self.inherited(&entry)
                && !entry.is_deleted_value()
            {
                self.grant(self.renumbered(Entry { since: at, ..inherited }));
            }
        }
        let changes = self.remove_lease(number, &end.expect("it lingers").0, u64::MAX);
        self.commit(changes);
    }

    /// Removes a lease and its entries from the next revision on. Returns the deletions that
    /// watchers see in that revision.
    fn remove_lease(&mut self, number: u64, reason: &EndReason, released_max: u64) -> Vec<Change> {
        let id = self.leases.remove(&number).expect("it exists").info.lease;
        for entry in self.present_entries(&id) {
            let key = Key::of(&entry.holder);
            self.set_next(key.clone(), None);
            self.unreleased.insert(key, (number, deletion(entry, reason.clone())));
        }
        self.set_next_lease(&id, None);
        self.take_unreleased(number, released_max)
    }

    fn take_unreleased(&mut self, number: u64, len_max: u64) -> Vec<Change> {
        let own = self.unreleased.extract_if(.., |_, (lease, _)| *lease == number);
        own.take(len_max as usize).map(|(_, (_, change))| change).collect()
    }

    fn present_entries(&self, id: &LeaseId) -> Vec<Entry> {
        self.entries_of(id, self.revision()).into_iter().cloned().collect()
    }

    fn set_next_lease(&mut self, id: &LeaseId, lease: Option<(LeaseInfo, bool)>) {
        let revision = self.revision() + 1;
        self.lease_versions.entry(id.clone()).or_default().0.push((revision, lease));
    }
}
