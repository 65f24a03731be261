//! Leases that keep their entries for a while after their end (protocol C24).
//!
//! A lease with [`LeaseTerms`] ends in two steps. It stays among the live leases in between, so
//! that its entries remain bound and charged, but it has ended for every request:
//!
//! ```text
//! step                      names                            members
//! expiry or revocation      stay taken, marked as lingering  are hidden
//! expiry of the new timer   pass to the heir, or are deleted are deleted
//! ```
//!
//! The second step has a timer with a number of its own, so that a late expiry of the lease cannot
//! cut the time short. The leader logs a *tick* every second meanwhile, and the table counts them,
//! so that the next leader knows how much of that time has certainly passed.

use quorate_api::{
    Change, Counters, CredentialName, EndReason, Holder, LINGERING_ENTRIES_MAX, LeaseId,
    LeaseTerms, Outcome, Owner, Rejection, UnixMillis,
};

use super::leases::{Key, LINGER_TIMER, Lease, LeaseEnd};
use super::{Events, Grant, GrantState, LeaseEvent, Table};

/// Returns whether a timer with this number ends a lease's lingering.
pub fn is_linger_timer(number: u64) -> bool {
    number & LINGER_TIMER != 0
}

impl Table {
    /// Gives terms to the lease of a `CreateLease` that had this outcome, and returns the outcome.
    pub(super) fn set_terms(&mut self, outcome: Outcome, terms: &LeaseTerms) -> Outcome {
        let (Outcome::LeaseCreated { lease: id, .. } | Outcome::LeaseHeld { lease: id, .. }) =
            &outcome
        else {
            return outcome;
        };

        let lease = self.leases.get(id).expect("it is live");
        if lease.entries > LINGERING_ENTRIES_MAX {
            return Outcome::Rejected(Rejection::LeaseFull);
        }
        let new = Lease { terms: Some(terms.clone()), ..lease.clone() };
        self.leases.live.insert(id, &new);
        self.charges.change_lease(id, &lease, &new);
        outcome
    }

    /// Returns the number of leases that linger.
    pub fn lingering_len(&self) -> u64 {
        self.leases.lingering_len
    }

    /// Returns the number of ticks so far.
    pub fn ticks(&self) -> u64 {
        self.ticks
    }

    pub(super) fn lingers(&self, lease: Option<&LeaseId>) -> bool {
        lease.and_then(|id| self.leases.get(id)).is_some_and(|lease| lease.end.is_some())
    }

    /// Ends a live lease by its terms, unless it lingers already. Returns false if it has none.
    pub(super) fn end_by_terms(
        &mut self,
        number: u64,
        end: LeaseEnd,
        at: UnixMillis,
        events: &mut Events,
    ) -> bool {
        let Some((id, lease)) = self.leases.numbered(number) else { return false };
        if lease.terms.is_none() || lease.end.is_some() {
            return lease.terms.is_some();
        }

        self.remove_waiters_of(number, events);
        let lease = Lease { end: Some(end), end_tick: self.ticks, ..lease };
        self.leases.lingering_len += 1;
        self.leases.live.insert(&id, &lease);
        let timer = lease.facts(self.ticks);
        events.leases.push(LeaseEvent::Ended { number });
        events.leases.push(LeaseEvent::Began { number: timer.number, ttl_ms: timer.ttl_ms });

        let mut changes = Vec::new();
        if end == LeaseEnd::Expired {
            changes.push(Change::LeaseExpired { lease: id });
        }
        for key in Vec::from_iter(self.leases.keys(number, None)) {
            self.mark_lingering(key, end.into(), &mut changes);
        }
        self.add_uncharged_revision(changes, events);

        if timer.ttl_ms == 0 || lease.entries == 0 {
            self.end_lingering(number, at, events);
        }
        true
    }

    fn mark_lingering(&mut self, key: Key, reason: EndReason, changes: &mut Vec<Change>) {
        let changed = self.revision + 1;
        let mark = |grant: &Grant| Grant { state: GrantState::Lingering, changed, ..grant.clone() };
        let (holder, before, after) = match key {
            Key::Name(name) => {
                let (owner, before) = self.names.get(&name).expect("it is bound");
                let after = mark(&before);
                self.names.insert(&name, (owner.clone(), after.clone()));
                (Holder::Owner(name, owner), before, after)
            }
            Key::Member(group, member) => {
                let before = self.groups.get(&group, &member).expect("it is bound");
                let after = mark(&before);
                self.groups.insert(&group, &member, &after);
                (Holder::Member(group, member), before, after)
            }
        };
        changes.extend(Self::update(before.entry(holder.clone()), after.entry(holder), reason));
    }

    /// Ends the lingering of a lease that has no names, and returns whether it did. Names are
    /// spared, because their delay protects them from a holder that is still at work.
    pub(super) fn cut_lingering_short(
        &mut self,
        id: &LeaseId,
        by: Option<&CredentialName>,
        at: UnixMillis,
        events: &mut Events,
    ) -> bool {
        let Some(lease) = self.leases.get(id) else { return false };

        // Names precede members.
        let has_names = matches!(self.leases.keys(lease.number, None).next(), Some(Key::Name(_)));
        if lease.end.is_none() || has_names || !lease.may_change(by) {
            return false;
        }
        self.end_lingering(lease.number, at, events);
        true
    }

    /// Passes the names of a lease that lingers to its heir, and deletes the lease with the rest.
    pub(super) fn end_lingering(&mut self, number: u64, at: UnixMillis, events: &mut Events) {
        let Some((id, Lease { terms: Some(terms), end: Some(end), .. })) =
            self.leases.numbered(number)
        else {
            return;
        };

        if let Some(heir) = &terms.heir {
            for key in Vec::from_iter(self.leases.keys(number, None)) {
                let Key::Name(name) = key else { break };
                let (owner, grant) = self.names.get(&name).expect("it is bound");
                if grant.counters == Some(Counters::DELETED) {
                    continue;
                }
                let grant = Grant {
                    lease: None,
                    token: self.revision + 1,
                    superseded: None,
                    changed: self.revision + 1,
                    since: at,
                    updated: None,
                    state: GrantState::Shown,
                    ..grant
                };
                self.grant_name(&name, &inherited_owner(&owner, &id, heir), grant, events);
            }
        }
        self.end_lease_immediately(number, &end.into(), events);
    }
}

/// Replaces the lease's id at the beginning of an owner with the heir, or else the whole owner.
fn inherited_owner(owner: &Owner, lease: &LeaseId, heir: &Owner) -> Owner {
    format!("{heir}{}", owner_suffix(owner, lease)).parse().unwrap_or_else(|_| heir.clone())
}

/// Returns the part of an owner that stays when its name passes to the heir of this lease.
pub(super) fn owner_suffix<'a>(owner: &'a Owner, lease: &LeaseId) -> &'a str {
    owner.as_str().strip_prefix(lease.as_str()).unwrap_or_default()
}
