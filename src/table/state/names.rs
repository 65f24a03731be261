//! Registering and unregistering names.
//!
//! A name has at most one owner. What a registration does depends on who has the name now, and on
//! the registration's [`Condition`]. *Own* means the same owner with the same lease.
//!
//! ```text
//! condition      name is free   own name   somebody else's name
//! Free           new grant      update     rejected
//! Absent         new grant      rejected   rejected
//! Present        rejected       update     new grant
//! Takeover       new grant      new grant  new grant
//! Token(t)       rejected       update*    new grant* (a handover)
//! Unchanged(r)   rejected       update*    new grant*
//!
//! * only if the fencing token t or the revision r matches
//! ```
//!
//! A new grant gets a new, greater fencing token. An update replaces the metadata and keeps the
//! token, so a retry of a successful registration usually changes nothing.
//!
//! A lease that has expired or was revoked is *ending* until all its entries have been deleted,
//! which can take several log entries. Its names count as free in the meantime.

use quorate_api::{
    Change, Condition, DeleteOutcome, EndReason, Entry, Holder, Name, Outcome, Owner, Rejection,
    Revision, Token, UnixMillis,
};

use super::leases::Key;
use super::{Events, Grant, GrantState, NoSuchGrant, Table};

impl Table {
    /// Returns the entry of a name.
    pub fn name(&self, name: &Name) -> Option<Entry> {
        let (owner, grant) = self.name_grant(name)?;
        Some(grant.entry(Holder::Owner(name.clone(), owner)))
    }

    /// Returns the grant of a name, unless its lease is ending.
    pub(super) fn name_grant(&self, name: &Name) -> Option<(Owner, Grant)> {
        let (owner, grant) = self.names.get(name)?;
        // The key is built lazily, because it is needed only while some lease is ending.
        let is_visible = self.leases.is_visible(grant.lease.as_ref(), || Key::Name(name.clone()));
        if is_visible { Some((owner, grant)) } else { None }
    }

    /// Registers a name if the condition holds. `new` is the grant to store if the name gets a new
    /// one. An update takes only its metadata and revision, and the time `updated`.
    pub(super) fn register(
        &mut self,
        name: &Name,
        owner: &Owner,
        mut new: Grant,
        condition: &Condition,
        updated: Option<UnixMillis>,
        events: &mut Events,
    ) -> Outcome {
        let held = self.name_grant(name);
        if let Err(rejection) = self.leases.admit(new.lease.as_ref(), || Key::Name(name.clone())) {
            // A name that lingers can be changed by a client that has seen it linger.
            match (&held, condition) {
                (Some((_, grant)), Condition::Unchanged(_))
                    if grant.state == GrantState::Lingering && grant.lease == new.lease =>
                {
                    new.state = GrantState::Lingering;
                }
                _ => return Outcome::Rejected(rejection),
            }
        }

        // `Absent` fails even if the name belongs to the same owner and lease.
        if let (Condition::Absent, Some((current_owner, grant))) = (condition, &held) {
            let current = grant.entry(Holder::Owner(name.clone(), current_owner.clone()));
            return Outcome::Rejected(Rejection::NameExists { current });
        }

        // The client already has the name, perhaps because this is a retry. It keeps its grant,
        // unless it asks for a new fencing token with a takeover.
        if let Some((current_owner, grant)) = &held
            && current_owner == owner
            && grant.lease == new.lease
            && *condition != Condition::Takeover
        {
            return match self.check_update(name, grant, condition) {
                Ok(()) => self.update_name(name, owner, grant, Grant { updated, ..new }, events),
                Err(rejection) => Outcome::Rejected(rejection),
            };
        }

        // The name is free, is to change hands, or is taken over by its own owner.
        let current = held.as_ref().map(|(_, grant)| grant);
        match self.check_new_grant(name, current, condition) {
            Ok(superseded) => self.grant_name(name, owner, Grant { superseded, ..new }, events),
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    /// Checks the condition of a registration by the current owner and lease.
    fn check_update(
        &self,
        name: &Name,
        grant: &Grant,
        condition: &Condition,
    ) -> Result<(), Rejection> {
        match condition {
            // A retried handover still presents the fencing token of the previous grant.
            Condition::Token(Token::Cp(token))
                if *token == grant.token || Some(*token) == grant.superseded =>
            {
                Ok(())
            }
            Condition::Token(_) => Err(Rejection::TokenStale { current: self.name(name) }),

            Condition::Unchanged(revision) if *revision == Revision::Cp(grant.changed) => Ok(()),
            Condition::Unchanged(_) => Err(Rejection::RevisionStale { current: self.name(name) }),

            // `Absent` and `Takeover` do not get here, because `register` has handled them.
            Condition::Free | Condition::Present | Condition::Absent | Condition::Takeover => {
                Ok(())
            }
        }
    }

    /// Gives the current grant of a name the metadata of `new`. Its fencing token stays the same.
    fn update_name(
        &mut self,
        name: &Name,
        owner: &Owner,
        current: &Grant,
        new: Grant,
        events: &mut Events,
    ) -> Outcome {
        // A retry changes nothing, so it takes no revision and watchers see no event.
        let previous = current.entry(Holder::Owner(name.clone(), owner.clone()));
        if current.meta == new.meta {
            return Outcome::Held { entry: previous };
        }

        debug_assert!(
            current.changed < new.changed,
            "{name} was changed at revision {}, and now at {}",
            current.changed,
            new.changed
        );
        let Grant { meta, changed, updated, .. } = new;
        let grant = Grant { meta, changed, updated, ..current.clone() };
        let entry = grant.entry(previous.holder.clone());
        self.names.insert(name, (owner.clone(), grant));

        let previous = Some(Box::new(previous));
        self.add_revision(vec![Change::Updated { entry: entry.clone(), previous }], events);
        Outcome::Held { entry }
    }

    /// Checks the condition of a registration that would create a new grant: the name is free or
    /// somebody else's, or this is a takeover.
    ///
    /// For a handover, returns the fencing token of the previous grant, which the new grant keeps
    /// in order to recognize a retry. Any other permitted registration returns `Ok(None)`.
    fn check_new_grant(
        &self,
        name: &Name,
        current: Option<&Grant>,
        condition: &Condition,
    ) -> Result<Option<u64>, Rejection> {
        match (condition, current) {
            // A handover needs the fencing token of the current grant.
            (Condition::Token(token), Some(grant))
                if *token == Token::Cp(grant.token) && grant.state != GrantState::Lingering =>
            {
                Ok(Some(grant.token))
            }
            (Condition::Token(_), _) => Err(Rejection::TokenStale { current: self.name(name) }),

            // `Unchanged` and `Present` need an entry, whoever owns it.
            (Condition::Unchanged(revision), Some(grant))
                if *revision == Revision::Cp(grant.changed) =>
            {
                Ok(None)
            }
            (Condition::Present, Some(_)) => Ok(None),
            (Condition::Unchanged(_), _) | (Condition::Present, None) => {
                Err(Rejection::RevisionStale { current: self.name(name) })
            }

            // `Absent` gets here only for a free name, because `register` has rejected it
            // otherwise.
            (Condition::Takeover, _) | (Condition::Free | Condition::Absent, None) => Ok(None),
            (Condition::Free | Condition::Absent, Some(_)) => {
                Err(Rejection::NameTaken { current: self.name(name).expect("it is held") })
            }
        }
    }

    /// Gives a name to a new grant, which replaces any previous one.
    pub(super) fn grant_name(
        &mut self,
        name: &Name,
        owner: &Owner,
        grant: Grant,
        events: &mut Events,
    ) -> Outcome {
        let entry = grant.entry(Holder::Owner(name.clone(), owner.clone()));

        // Avoid spare capacity, because the watch history keeps this list.
        let mut changes = Vec::with_capacity(1);

        // A name that looks free may still have the grant of an ending lease. Watchers must see
        // that grant end first, and the lease must not release the new grant later.
        changes.extend(self.release_if_ending(&Key::Name(name.clone())));

        let previous = self.replace_grant(name, owner, grant).map(Box::new);
        changes.push(Change::Registered { entry: entry.clone(), previous });
        self.add_revision(changes, events);
        Outcome::Granted { entry, hides: None }
    }

    /// Deletes the grant of a name. With a fencing token, deletes only the grant that has that
    /// token, so that a former owner cannot delete its successor's grant.
    pub(super) fn unregister(
        &mut self,
        name: &Name,
        token: Option<Token>,
        events: &mut Events,
    ) -> Outcome {
        let current = self.name_grant(name).map(|(_, grant)| grant.token);
        match self.decide_delete(current, token) {
            Ok(DeleteOutcome::Now) => {
                let change = self.end_name(name, EndReason::Given).expect("it is held");
                self.add_revision(vec![change], events);
                Outcome::Ended(DeleteOutcome::Now)
            }
            Ok(DeleteOutcome::Before) => Outcome::Ended(DeleteOutcome::Before),
            Err(NoSuchGrant) => Outcome::Rejected(match token {
                Some(_) => Rejection::TokenStale { current: self.name(name) },
                None => Rejection::NotFound,
            }),
        }
    }

    /// Removes the grant of a name. The caller must increment the revision.
    pub(super) fn end_name(&mut self, name: &Name, reason: EndReason) -> Option<Change> {
        let (owner, grant) = self.names.remove(name)?;
        self.leases.unbind(&grant, Key::Name(name.clone()));
        let entry = grant.entry(Holder::Owner(name.clone(), owner));
        Some(Change::Ended { entry, reason, cause: None })
    }

    /// Stores a grant, and moves the name from the previous grant's lease to the new one's. Returns
    /// the previous entry.
    fn replace_grant(&mut self, name: &Name, owner: &Owner, grant: Grant) -> Option<Entry> {
        let previous = self.names.insert(name, (owner.clone(), grant.clone()));

        // Unbind first, because both grants may have the same lease.
        if let Some((_, previous)) = &previous {
            debug_assert!(
                previous.token < grant.token,
                "fencing token {} of {name} does not fence off {}",
                grant.token,
                previous.token
            );
            self.leases.unbind(previous, Key::Name(name.clone()));
        }
        self.leases.bind(&grant, Key::Name(name.clone()));

        previous.map(|(owner, grant)| grant.entry(Holder::Owner(name.clone(), owner)))
    }
}
