//! Registering and unregistering names.

use quorate_api::{
    Change, Condition, DeleteOutcome, EndReason, Entry, Holder, Name, Outcome, Owner, Rejection,
    Revision, Token,
};

use super::leases::Key;
use super::{Events, Grant, NeverIssued, Table};

impl Table {
    /// Returns the entry of a name.
    pub fn name(&self, name: &Name) -> Option<Entry> {
        let (owner, grant) = self.held(name)?;
        Some(grant.entry(Holder::Owner(name.clone(), owner)))
    }

    /// Returns the grant of a name, unless its lease has expired or was revoked.
    fn held(&self, name: &Name) -> Option<(Owner, Grant)> {
        let key = || Key::Name(name.clone());
        self.names.get(name).filter(|(_, grant)| self.leases.shows(grant.lease.as_ref(), key))
    }

    pub(super) fn register(
        &mut self,
        name: &Name,
        owner: &Owner,
        new: Grant,
        condition: &Condition,
        events: &mut Events,
    ) -> Outcome {
        if let Some(rejection) = new.lease.as_ref().and_then(|lease| self.leases.rejection(lease)) {
            return Outcome::Rejected(rejection);
        }
        let held = self.held(name);
        if let (Condition::Absent, Some((owner, grant))) = (condition, &held) {
            let current = grant.entry(Holder::Owner(name.clone(), owner.clone()));
            return Outcome::Rejected(Rejection::NameExists { current });
        }
        // For idempotence, a retry must find its own grant before other conditions are checked.
        if let Some((holder, grant)) = &held
            && holder == owner
            && grant.lease == new.lease
            && *condition != Condition::Takeover
        {
            if let Some(rejection) = self.own_rejection(name, grant, condition) {
                return Outcome::Rejected(rejection);
            }
            let previous = grant.entry(Holder::Owner(name.clone(), owner.clone()));
            if grant.meta == new.meta {
                return Outcome::Held { entry: previous };
            }
            let grant = Grant { meta: new.meta, changed: new.changed, ..grant.clone() };
            let entry = grant.entry(previous.holder.clone());
            self.names.insert(name, &(owner.clone(), grant));
            let previous = Some(Box::new(previous));
            self.changed(vec![Change::Updated { entry: entry.clone(), previous }], events);
            return Outcome::Held { entry };
        }
        let superseded =
            match self.others_rejection(name, held.as_ref().map(|(_, grant)| grant), condition) {
                Ok(superseded) => superseded,
                Err(rejection) => return Outcome::Rejected(rejection),
            };
        let grant = Grant { superseded, ..new };
        let entry = grant.entry(Holder::Owner(name.clone(), owner.clone()));
        // Avoid spare capacity, because the watch history keeps this list.
        let mut changes = Vec::with_capacity(1);
        changes.extend(self.clear(&Key::Name(name.clone())));
        let previous = self.replace(name, owner, grant).map(Box::new);
        changes.push(Change::Registered { entry: entry.clone(), previous });
        self.changed(changes, events);
        Outcome::Granted { entry, hides: None }
    }

    /// Checks the condition of a registration by the current owner and lease.
    fn own_rejection(
        &self,
        name: &Name,
        grant: &Grant,
        condition: &Condition,
    ) -> Option<Rejection> {
        match condition {
            Condition::Token(token) => {
                let issued =
                    [Some(grant.token), grant.superseded].map(|token| token.map(Token::Cp));
                let stale = || Rejection::TokenStale { current: self.name(name) };
                (!issued.contains(&Some(*token))).then(stale)
            }
            Condition::Unchanged(revision) => {
                let stale = || Rejection::RevisionStale { current: self.name(name) };
                (*revision != Revision::Cp(grant.changed)).then(stale)
            }
            Condition::Free | Condition::Present | Condition::Absent | Condition::Takeover => None,
        }
    }

    /// Checks the condition of a registration by a new owner or lease. Returns the fencing token of
    /// the grant that is handed over, if any.
    fn others_rejection(
        &self,
        name: &Name,
        held: Option<&Grant>,
        condition: &Condition,
    ) -> Result<Option<u64>, Rejection> {
        match (condition, held) {
            (Condition::Token(token), Some(grant)) if *token == Token::Cp(grant.token) => {
                Ok(Some(grant.token))
            }
            (Condition::Token(_), _) => Err(Rejection::TokenStale { current: self.name(name) }),
            (Condition::Unchanged(revision), Some(grant))
                if *revision == Revision::Cp(grant.changed) =>
            {
                Ok(None)
            }
            (Condition::Unchanged(_), _) | (Condition::Present, None) => {
                Err(Rejection::RevisionStale { current: self.name(name) })
            }
            (Condition::Present, Some(_)) | (Condition::Takeover, _) | (_, None) => Ok(None),
            (Condition::Free | Condition::Absent, Some(_)) => {
                Err(Rejection::NameTaken { current: self.name(name).expect("it is held") })
            }
        }
    }

    pub(super) fn unregister(
        &mut self,
        name: &Name,
        token: Option<Token>,
        events: &mut Events,
    ) -> Outcome {
        let current = self.held(name).map(|(_, grant)| grant.token);
        match self.delete_outcome(current, token) {
            Ok(DeleteOutcome::Now) => {
                let change = self.end_name(name, EndReason::Given).expect("it is held");
                self.changed(vec![change], events);
                Outcome::Ended(DeleteOutcome::Now)
            }
            Ok(DeleteOutcome::Before) => Outcome::Ended(DeleteOutcome::Before),
            Err(NeverIssued) => Outcome::Rejected(match token {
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
        Some(Change::Ended { entry, reason })
    }

    fn replace(&mut self, name: &Name, owner: &Owner, grant: Grant) -> Option<Entry> {
        let granted = (owner.clone(), grant);
        let previous = self.names.insert(name, &granted);
        if let Some((_, previous)) = &previous {
            self.leases.unbind(previous, Key::Name(name.clone()));
        }
        self.leases.bind(&granted.1, Key::Name(name.clone()));
        previous.map(|(owner, grant)| grant.entry(Holder::Owner(name.clone(), owner)))
    }
}
