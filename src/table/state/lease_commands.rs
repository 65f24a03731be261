//! Creating, revoking and expiring leases (protocol C5), and the views of leases that keep-alives
//! and the leader's timers need.
//!
//! When a lease ends, its entries are *released*, which means deleted. Usually one log command does
//! both. A *large* lease has more than [`EXPIRE_RELEASES_MAX`] entries, and releasing them in one
//! step would hold up all other commands. So a lease with 25,000 entries is revoked like this:
//!
//! ```text
//! log command   effect
//! Writes        the lease is *ending*: clients no longer see it or its entries
//! Release       10,000 entries are released
//! Release       10,000 entries are released
//! Release       5,000 entries are released, and the lease is gone
//! ```
//!
//! An expiry takes the same steps, except that its first `Release` also ends the lease. Other
//! commands may run between the steps. They may take over a hidden name, or create a new lease with
//! the same id, so `Release` identifies a lease by its *number*: the revision that created it.

use quorate_api::{
    Change, CredentialName, DeleteOutcome, EndReason, KeepAliveReply, LeaseId, Outcome, Rejection,
    Token, UnixMillis,
};

use super::leases::{EndingLeases, Key, LINGER_TIMER, Lease, LeaseEnd, LeaseFacts};
use super::{Events, LeaseEvent, Table};
use crate::command::EXPIRE_RELEASES_MAX;

/// Maximum number of entries that are released in one revision. A larger lease takes several
/// revisions.
pub const RELEASES_PER_EVENT_MAX: usize = EXPIRE_RELEASES_MAX as usize;

/// The point at which a revoked lease releases its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    /// In the same log command.
    Now,
    /// In later `Release` log commands.
    Later,
}

/// The commands that create and end leases.
impl Table {
    /// Creates a lease with the id that the client has chosen, or else with a generated id.
    pub(super) fn create_lease(
        &mut self,
        lease: Option<&LeaseId>,
        ttl_ms: u64,
        credential: Option<&CredentialName>,
        events: &mut Events,
    ) -> Outcome {
        let lease = match lease {
            Some(chosen) => chosen.clone(),
            None => self.unused_lease_id(),
        };

        // If a live lease has the same id, TTL and credential, this is a retry, which must succeed.
        if let Some(live) = self.leases.get(&lease) {
            if live.ttl_ms == ttl_ms && live.credential.as_ref() == credential && live.end.is_none()
            {
                return Outcome::LeaseHeld { lease, ttl_ms };
            }
            return Outcome::Rejected(Rejection::LeaseTaken);
        }

        // No entry changes, but the lease takes a revision, which becomes its number.
        let number = self.revision + 1;
        let new = Lease::new(number, ttl_ms, credential.cloned());
        self.leases.create(&lease, &new);
        self.charges.add_lease(&lease, &new);
        events.leases.push(LeaseEvent::Began { number, ttl_ms });
        self.add_revision(Vec::new(), events);
        Outcome::LeaseCreated { lease, ttl_ms }
    }

    /// Returns an id for a new lease: its number in decimal, or the next higher number if a client
    /// has chosen that id for a live lease.
    fn unused_lease_id(&self) -> LeaseId {
        let mut number = self.revision + 1;
        loop {
            let id = number.to_string().parse().expect("digits make an id");
            if !self.leases.is_live(&id) {
                return id;
            }
            number += 1;
        }
    }

    /// Ends a lease at the request of a client with the credential `by`.
    pub(super) fn revoke_lease(
        &mut self,
        lease: &LeaseId,
        by: Option<&CredentialName>,
        release: Release,
        at: UnixMillis,
        events: &mut Events,
    ) -> Outcome {
        let live = match self.leases.usable(lease) {
            Ok(live) => live,
            // If the lease has already ended, this is probably a retry.
            Err(Rejection::LeaseExpired) => return Outcome::Ended(DeleteOutcome::Before),
            Err(rejection) => return Outcome::Rejected(rejection),
        };

        if !live.may_change(by) {
            return Outcome::Rejected(Rejection::LeaseForeign);
        }

        match release {
            _ if live.terms.is_some() => {
                self.end_by_terms(live.number, LeaseEnd::Revoked, at, events);
            }
            Release::Now => {
                self.end_lease_immediately(live.number, &EndReason::LeaseRevoked, events)
            }
            Release::Later => {
                let changes = self.end_lease_gradually(live.number, LeaseEnd::Revoked, events);
                self.add_revision(changes, events);
            }
        }
        Outcome::Ended(DeleteOutcome::Now)
    }

    /// Expires a lease, or ends its lingering, unless that has already happened.
    pub(super) fn expire(&mut self, number: u64, at: UnixMillis, events: &mut Events) {
        if number & LINGER_TIMER != 0 {
            self.end_lingering(number & !LINGER_TIMER, at, events);
        } else if !self.end_by_terms(number, LeaseEnd::Expired, at, events)
            && self.leases.has_number(number)
        {
            self.end_lease_immediately(number, &EndReason::LeaseExpired, events);
        }
    }

    /// Deletes a live lease and its entries.
    pub(super) fn end_lease_immediately(
        &mut self,
        number: u64,
        reason: &EndReason,
        events: &mut Events,
    ) {
        let mut changes = self.remove_lease(number, reason, events);

        // The lease may be large even here, for example if it grew after the log command was
        // proposed. It then takes several revisions, so that the size of a change set stays
        // bounded.
        let all_keys = self.leases.release(number, usize::MAX);
        for (index, key) in all_keys.iter().enumerate() {
            if index > 0 && index.is_multiple_of(RELEASES_PER_EVENT_MAX) {
                self.add_revision(std::mem::take(&mut changes), events);
            }
            changes.extend(self.end_entry(key, reason.clone()));
        }
        self.add_revision(changes, events);
    }

    /// Removes a live lease, its waiters and its charges, but not its entries. Returns the first
    /// changes of the next revision, which the caller must add.
    fn remove_lease(
        &mut self,
        number: u64,
        reason: &EndReason,
        events: &mut Events,
    ) -> Vec<Change> {
        let (lease, ended) = self.leases.end(number, self.revision + 1);
        self.charges.remove_lease(&lease, &ended);
        self.queues.remove_lease(number, events);
        events.leases.push(LeaseEvent::Ended { number: ended.facts(self.ticks).number });

        // Watchers see an expiry as a change of its own, and a revocation only through the entries.
        if *reason == EndReason::LeaseExpired && ended.end.is_none() {
            vec![Change::LeaseExpired { lease }]
        } else {
            Vec::new()
        }
    }

    /// Turns a live lease into an ending one. Returns the first changes of the next revision, which
    /// the caller must add.
    fn end_lease_gradually(
        &mut self,
        number: u64,
        end: LeaseEnd,
        events: &mut Events,
    ) -> Vec<Change> {
        let lease = self.leases.id(number).expect("it is live");
        let changes = self.remove_lease(number, &end.into(), events);
        self.leases.ending.insert(number, lease, end);
        changes
    }

    /// Releases up to `entries_max` entries of a lease. If the lease is still live, it expires
    /// first.
    pub(super) fn release_entries(
        &mut self,
        number: u64,
        entries_max: u64,
        at: UnixMillis,
        events: &mut Events,
    ) {
        // A lease with terms is never much larger than one step, and ends in one.
        let terms = self.leases.numbered(number & !LINGER_TIMER).and_then(|(_, lease)| lease.terms);
        if terms.is_some() {
            return self.expire(number, at, events);
        }

        let mut changes = if self.leases.has_number(number) {
            self.end_lease_gradually(number, LeaseEnd::Expired, events)
        } else {
            Vec::new()
        };

        // An earlier log command may have released the last entries already.
        let Some(reason) = self.leases.ending.reason(number) else { return };

        for key in self.leases.release(number, entries_max as usize) {
            changes.extend(self.end_entry(&key, reason.clone()));
        }
        if self.leases.keys(number, None).next().is_none() {
            self.leases.ending.remove(number);
        }

        // New grants may have displaced all remaining entries, which leaves nothing to report.
        if !changes.is_empty() {
            self.add_revision(changes, events);
        }
    }

    /// Releases this entry now if its lease is ending, so that a new grant can take its key.
    pub(super) fn release_if_ending(&mut self, key: &Key) -> Option<Change> {
        let reason = self.leases.unbind_from_ending(key)?;
        self.end_entry(key, reason)
    }

    /// Removes the grant of a name or membership. The caller must increment the revision.
    fn end_entry(&mut self, key: &Key, reason: EndReason) -> Option<Change> {
        match key {
            Key::Name(name) => self.end_name(name, reason),
            Key::Member(group, member) => self.end_member(group, member, reason),
        }
    }
}

/// Read-only views of the leases.
impl Table {
    /// Returns the leases that have ended and still have entries to release.
    pub fn ending(&self) -> &EndingLeases {
        &self.leases.ending
    }

    /// Returns the lease if a client may renew it: it is live, has not been asked to yield, and was
    /// created by the credential `by`. `None` stands for any credential.
    pub fn renewable(
        &self,
        lease: &LeaseId,
        by: Option<&CredentialName>,
    ) -> Result<LeaseFacts, Rejection> {
        match self.leases.usable(lease)? {
            live if !live.may_change(by) => Err(Rejection::LeaseForeign),
            Lease { yielded_to: Some(_), .. } => Err(Rejection::LeaseYielded),
            live => Ok(live.facts(self.ticks)),
        }
    }

    /// Returns the lease unless it has ended.
    pub fn live_lease(&self, lease: &LeaseId) -> Option<LeaseFacts> {
        Some(self.leases.usable(lease).ok()?.facts(self.ticks))
    }

    /// Returns the response to a keep-alive of a live lease. `tokens` are the fencing tokens that
    /// the client asks about, and the response lists those that the lease does not have.
    pub fn keep_alive_reply(&self, lease: &LeaseFacts, tokens: &[Token]) -> KeepAliveReply {
        let ended =
            tokens.iter().copied().filter(|token| !self.leases.has_token(lease.number, token));
        KeepAliveReply {
            expires_in_ms: lease.ttl_ms,
            digest: lease.digest,
            ended: ended.collect(),
            ..KeepAliveReply::default()
        }
    }

    /// Returns the live lease with this number.
    pub fn lease_numbered(&self, number: u64) -> Option<LeaseFacts> {
        self.leases.numbered(number & !LINGER_TIMER).map(|(_, lease)| lease.facts(self.ticks))
    }

    /// Returns all live leases, oldest first.
    pub fn leases(&self) -> impl Iterator<Item = LeaseFacts> {
        self.leases.oldest_first().map(|lease| lease.facts(self.ticks))
    }

    /// Returns the ids of the live leases with names or permits that have the longest TTLs, longest
    /// first.
    pub fn longest_leases(&self, count: usize) -> Vec<LeaseId> {
        let holds = |lease: &LeaseFacts| {
            self.leases.keys(lease.number, None).any(|key| match key {
                Key::Name(_) => true,
                Key::Member(group, _) => super::semaphore_of(&group).is_some(),
            })
        };
        let mut leases = self.leases().filter(holds).collect::<Vec<_>>();
        leases.sort_by_key(|lease| std::cmp::Reverse(lease.ttl_ms));
        leases.iter().take(count).filter_map(|lease| self.leases.id(lease.number)).collect()
    }
}
