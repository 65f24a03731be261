//! Edits: the writes of values, which need no read before them (protocol C27).
//!
//! An edit looks at the name's entry, and then becomes an ordinary command. With the stem `kv`:
//!
//! ```text
//! edit                    owner afterwards   lease   locks
//! set A                   kv:A                       0
//! lock B with lease L     L:B                L       1
//! set C                   L:C                L       1
//! lock D with lease M     rejected: the name is taken
//! unlock E from lease L   kv:E                       1
//! ```

use quorate_api::{
    Action, Condition, Counters, CredentialName, DeleteOutcome, Edit, Entry, LeaseId, Meta, Name,
    Outcome, Owner, Rejection, Token,
};

use super::{Events, Grant, Table};
use crate::command::Command;

impl Table {
    /// Applies a command as an edit of the values with this stem. Returns `None` if it is an
    /// ordinary command, such as a join.
    pub(super) fn edit(
        &mut self,
        command: &Command,
        stem: &Owner,
        by: Option<&CredentialName>,
        events: &mut Events,
    ) -> Option<Outcome> {
        match &command.action {
            Action::Register { name, owner, meta, lease, condition } => {
                let (edit, digest) = Edit::of(stem, owner, lease.as_ref())?;

                // The name of an ending lease looks free, and must not go to a newcomer.
                self.serve_queue(name, Some(command.at), events);
                let current = self.name(name);
                let lease = match self.lease_after(edit, current.as_ref(), stem, by) {
                    Ok(lease) => lease,
                    Err(rejection) => return Some(Outcome::Rejected(rejection)),
                };

                let counters = Some(self.counters_after(current.as_ref(), lease.as_ref()));
                let grant = Grant { counters, ..self.new_grant(command, meta, &lease) };
                let owner = value_owner(stem, lease.as_ref(), digest);
                let condition = match (condition, current) {
                    (Condition::Free, Some(current)) => Condition::Unchanged(current.revision),
                    _ => condition.clone(),
                };
                Some(self.register_value(name, &owner, grant, &condition, command, events))
            }
            Action::Unregister { name, token } => {
                let current =
                    self.name(name).filter(|it| token.is_none_or(|own| own == it.token))?;
                if !current.is_value(stem.as_str()) {
                    return Some(Outcome::Rejected(Rejection::NameTaken { current }));
                }
                current.lingering.then(|| self.delete_lingering(name, current, command, events))
            }
            _ => None,
        }
    }

    /// Returns the lease that a value has after an edit, unless the edit is rejected.
    fn lease_after(
        &self,
        edit: Edit,
        current: Option<&Entry>,
        stem: &Owner,
        by: Option<&CredentialName>,
    ) -> Result<Option<LeaseId>, Rejection> {
        if let Edit::Lock(lease) = edit {
            self.renewable(lease, by)?;
        }
        let Some(current) = current else {
            return match edit {
                Edit::Set => Ok(None),
                Edit::Lock(lease) => Ok(Some(lease.clone())),
                Edit::Unlock(_) => Err(Rejection::RevisionStale { current: None }),
            };
        };

        let holder = current.lease.as_ref();
        let (is_allowed, lease) = match edit {
            // The end of the lingering would delete the new value.
            Edit::Set => (!current.lingering || self.outlives_lease(current), holder),
            Edit::Lock(lease) => (holder.is_none_or(|it| it == lease), Some(lease)),
            Edit::Unlock(lease) => (holder == Some(lease) && !current.lingering, None),
        };
        if !is_allowed || !current.is_value(stem.as_str()) {
            return Err(Rejection::NameTaken { current: current.clone() });
        }
        if lease.and_then(|id| self.leases.get(id)).is_some_and(|it| !it.may_change(by)) {
            return Err(Rejection::LeaseForeign);
        }
        Ok(lease.cloned())
    }

    fn counters_after(&self, current: Option<&Entry>, lease: Option<&LeaseId>) -> Counters {
        let Counters { created, locks } = match current.filter(|it| !it.is_deleted_value()) {
            Some(Entry { counters: Some(counters), .. }) => **counters,
            Some(Entry { token: Token::Cp(token), .. }) => Counters { created: *token, locks: 0 },
            _ => Counters { created: self.revision + 1, locks: 0 },
        };
        let is_new_lock = lease.is_some() && lease != current.and_then(|it| it.lease.as_ref());
        Counters { created, locks: locks.saturating_add(is_new_lock.into()) }
    }

    /// Deletes a value whose lease lingers. The name stays taken, because the lease's holder may
    /// still be at work.
    fn delete_lingering(
        &mut self,
        name: &Name,
        current: Entry,
        command: &Command,
        events: &mut Events,
    ) -> Outcome {
        if current.is_deleted_value() || !self.outlives_lease(&current) {
            return Outcome::Ended(DeleteOutcome::Before);
        }

        let owner = Owner::committed(current.lease.as_ref().expect("it lingers").as_str());
        let grant = self.new_grant(command, &Meta::empty(), &current.lease);
        let grant = Grant { counters: Some(Counters::DELETED), ..grant };
        self.register_value(
            name,
            &owner,
            grant,
            &Condition::Unchanged(current.revision),
            command,
            events,
        );
        Outcome::Ended(DeleteOutcome::Now)
    }

    fn register_value(
        &mut self,
        name: &Name,
        owner: &Owner,
        grant: Grant,
        condition: &Condition,
        command: &Command,
        events: &mut Events,
    ) -> Outcome {
        // No waiter may remain for a name that its own owner and lease have.
        if let Some(lease) = &grant.lease {
            self.leave_queue(name, owner, lease, events);
        }
        self.register(name, owner, grant, condition, command.recorded_time(), events)
    }

    fn outlives_lease(&self, entry: &Entry) -> bool {
        let lease = entry.lease.as_ref().and_then(|id| self.leases.get(id));
        lease.is_some_and(|lease| lease.heir().is_some())
    }
}

/// Returns the owner of a value. It is no longer than the one that was sent, or than a lease's id
/// with the digest, so it is valid.
pub(super) fn value_owner(stem: &Owner, lease: Option<&LeaseId>, digest: &str) -> Owner {
    Owner::committed(&format!("{}:{digest}", lease.map_or(stem.as_str(), LeaseId::as_str)))
}
