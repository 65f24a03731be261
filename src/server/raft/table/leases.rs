//! Leases, and the entries that are bound to them (protocol C5). A lease has *ended* once it has
//! expired or was revoked.
//!
//! The *number* of a lease is the revision that created it. A lease with very many entries ends
//! over several log commands. The first log command hides the lease and its entries from clients,
//! and later log commands release the entries. Such a lease is *ending* in between. Its id is free
//! for a new lease, so only the number identifies a lease.

use std::borrow::Cow;
use std::collections::BTreeMap;

use quorate_api::{
    Change, CredentialName, DeleteOutcome, EndReason, Group, KeepAliveReply, LeaseId, LeaseInfo,
    Member, Name, Outcome, Page, Rejection, Token, TokenDigest,
};
use serde::{Deserialize, Serialize};

use super::packed::{PackedKey, PackedMap};
use super::{Events, Grant, LeaseEvent, Table};
use crate::raft::log_command::EXPIRE_RELEASES_MAX;

/// How many ended leases the table remembers, to tell them from leases that never existed.
pub const ENDED_KEPT_MAX: usize = 100_000;
/// Maximum size of the ids and revisions of ended leases. Clients cannot free this memory, so it is
/// not charged to any share.
const ENDED_BYTES_MAX: usize = 4 << 20;
/// Maximum number of entries that are released in one revision. A larger lease takes several
/// revisions.
pub const RELEASES_PER_EVENT_MAX: usize = EXPIRE_RELEASES_MAX as usize;

/// The leases, and the indexes that lead from a lease to its entries.
///
/// Invariants between log commands, which [`Leases::check`] verifies:
/// - `ids` is the inverse of `live`. The leader expires leases by number, so that a late expiry
///   cannot end a newer lease with the same id.
/// - Each row of `bound` belongs to a lease that is either live or ending. Otherwise nothing would
///   ever release the entry.
/// - `tokens` has one row for each row of `bound`, and a live lease has their count and digest. A
///   keep-alive reports lost entries from these, without reading the entries.
/// - `ended_at` is the inverse of `ended`, and no live lease is in either. Every replica forgets
///   the same leases first, and so rejects a command for the same reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leases {
    live: PackedMap<LeaseId, Lease>,
    /// The ids of the live leases, by number.
    ids: PackedMap<u64, LeaseId>,
    /// The entries of all leases, by lease number. `None` is never stored. It sorts before all keys
    /// of a lease, and so serves as the start of a range.
    #[serde(with = "super::packed::keys")]
    bound: PackedMap<(u64, Option<Key>), ()>,
    /// The lease number of each bound entry, by the entry's fencing token.
    tokens: PackedMap<u64, u64>,
    /// Ended leases, with the revision at which each ended.
    ended: PackedMap<LeaseId, u64>,
    /// The same leases, by that revision.
    ended_at: PackedMap<u64, LeaseId>,
    pub ending: EndingLeases,
}

/// A live lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    pub number: u64,
    pub ttl_ms: u64,
    pub credential: Option<CredentialName>,
    /// The number of entries that are bound to the lease.
    entries: u64,
    /// The digest of those entries' fencing tokens.
    digest: TokenDigest,
}

impl Lease {
    pub fn facts(&self) -> LeaseFacts {
        let Self { number, ttl_ms, entries, digest, .. } = *self;
        LeaseFacts { number, ttl_ms, entries, digest }
    }

    pub fn info(&self, id: &LeaseId) -> LeaseInfo {
        LeaseInfo { lease: id.clone(), ttl_ms: self.ttl_ms, credential: self.credential.clone() }
    }

    /// Returns whether a credential may renew or revoke the lease. `None` may change any lease.
    pub fn may_change(&self, by: Option<&CredentialName>) -> bool {
        by.is_none() || self.credential.as_ref() == by
    }
}

/// The key of an entry that is bound to a lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Key {
    Name(Name),
    Member(Group, Member),
}

/// The byte that tells the kinds of an encoded [`Key`] apart, in the order of its variants.
const NAME_TAG: u8 = 0;
const MEMBER_TAG: u8 = 1;

impl PackedKey for (u64, Option<Key>) {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        let (number, key) = self;
        let number = number.to_be_bytes();

        let bytes = match key {
            None => number.to_vec(),
            Some(Key::Name(name)) => [&number, &[NAME_TAG][..], name.as_str().as_bytes()].concat(),
            // A zero byte is a safe separator, because no identifier contains one.
            Some(Key::Member(group, member)) => {
                let group = group.as_str().as_bytes();
                [&number, &[MEMBER_TAG][..], group, &[0], member.as_str().as_bytes()].concat()
            }
        };
        bytes.into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let (number, key) = bytes.split_at(size_of::<u64>());
        let key = match key {
            [] => None,
            [NAME_TAG, name @ ..] => Some(Key::Name(Name::from_bytes(name))),
            [_, membership @ ..] => {
                let (group, member) = PackedKey::from_bytes(membership);
                Some(Key::Member(group, member))
            }
        };
        (u64::from_bytes(number), key)
    }
}

/// Ended leases that still have entries to release, by number, with the reason why each ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndingLeases(PackedMap<u64, (LeaseId, EndReason)>);

impl EndingLeases {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the lease whose entries are released next.
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|(number, _)| number)
    }

    /// Returns whether one of the leases has this id.
    pub fn contains(&self, lease: &LeaseId) -> bool {
        self.0.iter().any(|(_, (id, _))| id == *lease)
    }

    pub(super) fn reason(&self, number: u64) -> Option<EndReason> {
        self.0.get(&number).map(|(_, reason)| reason)
    }

    pub(super) fn insert(&mut self, number: u64, id: LeaseId, reason: EndReason) {
        self.0.insert(&number, &(id, reason));
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.0.remove(&number);
    }
}

/// When a revoked lease releases its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    /// In the same log command.
    Now,
    /// In later `Release` log commands.
    Later,
}

/// The facts that the leader needs about a live lease to renew and expire it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseFacts {
    pub number: u64,
    pub ttl_ms: u64,
    /// The number of entries that are bound to the lease.
    pub entries: u64,
    /// The digest of those entries' fencing tokens.
    pub digest: TokenDigest,
}

impl LeaseFacts {
    /// Returns whether the lease has more entries than one log command may release.
    pub fn is_long(&self) -> bool {
        self.entries > EXPIRE_RELEASES_MAX
    }
}

impl Leases {
    /// Returns the live lease with this id.
    pub fn get(&self, id: &LeaseId) -> Option<Lease> {
        self.live.get(id)
    }

    pub fn is_live(&self, id: &LeaseId) -> bool {
        self.live.contains_key(id)
    }

    /// Returns whether this is the id of an ended lease that has not been forgotten yet.
    pub fn has_ended(&self, id: &LeaseId) -> bool {
        self.ended.contains_key(id)
    }

    /// Returns the live leases in the order of their numbers.
    pub fn oldest_first(&self) -> impl Iterator<Item = Lease> {
        self.ids.iter().filter_map(|(_, id)| self.live.get(&id))
    }

    /// Returns the live leases in the order of their ids, starting at a page's cursor.
    pub fn page(&self, page: &Page) -> impl Iterator<Item = (LeaseId, Lease)> {
        self.live.page(&[], page)
    }

    /// Returns the id of the live lease with this number.
    pub fn id(&self, number: u64) -> Option<LeaseId> {
        self.ids.get(&number)
    }

    pub fn number(&self, lease: &LeaseId) -> Option<u64> {
        self.live.get(lease).map(|lease| lease.number)
    }

    pub fn has_number(&self, number: u64) -> bool {
        self.ids.contains_key(&number)
    }

    /// Returns whether this entry and fencing token are bound to this lease, which may be live or
    /// ending.
    pub fn binds_grant(&self, lease: &LeaseId, key: Key, token: u64) -> bool {
        let Some(number) = self.tokens.get(&token) else { return false };
        let id = match self.ids.get(&number) {
            Some(live) => Some(live),
            None => self.ending.0.get(&number).map(|(id, _)| id),
        };
        id.as_ref() == Some(lease) && self.bound.contains_key(&(number, Some(key)))
    }

    /// Returns whether a live lease has this entry.
    pub fn binds(&self, lease: &LeaseId, key: Key) -> bool {
        self.number(lease).is_some_and(|number| self.bound.contains_key(&(number, Some(key))))
    }

    /// Returns whether the grant with this fencing token is bound to the lease with this number.
    pub fn has_token(&self, number: u64, token: &Token) -> bool {
        matches!(token, Token::Cp(token) if self.tokens.get(token) == Some(number))
    }

    pub fn live_len(&self) -> u64 {
        self.live.len() as u64
    }

    /// Returns the bytes of the live leases, and of their lists of entries.
    pub fn bytes(&self) -> usize {
        self.live.bytes() + self.ids.bytes() + self.bound.bytes() + self.tokens.bytes()
    }

    /// Returns the number of entries that are bound to leases.
    pub fn bound_len(&self) -> usize {
        self.bound.len()
    }

    /// Returns the number of leases, live and ended.
    pub fn known_len(&self) -> usize {
        self.live.len() + self.ended.len()
    }

    /// Returns why the lease cannot be used, or `None` if it is live.
    pub fn rejection(&self, lease: &LeaseId) -> Option<Rejection> {
        if self.live.contains_key(lease) {
            None
        } else if self.ended.contains_key(lease) {
            Some(Rejection::LeaseExpired)
        } else {
            Some(Rejection::LeaseUnknown)
        }
    }

    /// Binds a grant to its lease, if it has one. The lease must be live.
    pub fn bind(&mut self, grant: &Grant, key: Key) {
        let Some(id) = &grant.lease else { return };
        let mut lease = self.live.get(id).expect("only live leases are bound to");

        let former = self.bound.insert(&(lease.number, Some(key)), &());
        debug_assert!(former.is_none(), "the grant before this one was unbound");
        self.tokens.insert(&grant.token, &lease.number);

        lease.entries += 1;
        lease.digest.toggle(grant.token);
        self.live.insert(id, &lease);
    }

    /// Unbinds a grant from its lease, if it has one.
    pub fn unbind(&mut self, grant: &Grant, key: Key) {
        let Some(id) = &grant.lease else { return };
        self.tokens.remove(&grant.token);

        // A lease that ends is removed before its entries, and their bindings are already gone.
        let Some(mut lease) = self.live.get(id) else { return };

        // The live lease may be a newer one with the same id, which does not have this entry.
        let was_bound = self.bound.remove(&(lease.number, Some(key))).is_some();
        if was_bound {
            lease.entries -= 1;
            lease.digest.toggle(grant.token);
            self.live.insert(id, &lease);
        }
    }

    /// Returns the keys that are bound to a lease, in order, starting after the key `after`.
    pub fn keys(&self, number: u64, after: Option<Key>) -> impl Iterator<Item = Key> {
        self.bound
            .after(&(number, after))
            .take_while(move |((lease, _), ())| *lease == number)
            .filter_map(|((_, key), ())| key)
    }

    /// Adds a lease without entries. No live lease may have its id.
    pub fn create(
        &mut self,
        id: LeaseId,
        number: u64,
        ttl_ms: u64,
        credential: Option<CredentialName>,
    ) {
        // The id of an ended lease can be used again, and a lease is never both live and ended.
        if let Some(ended_revision) = self.ended.remove(&id) {
            self.ended_at.remove(&ended_revision);
        }

        let lease =
            Lease { number, ttl_ms, credential, entries: 0, digest: TokenDigest::default() };
        self.ids.insert(&number, &id);
        self.live.insert(&id, &lease);
        debug_assert_eq!(self.ids.len(), self.live.len(), "id {id} or number {number} was in use");
    }

    /// Removes a live lease, but not its entries, and remembers that it ended at revision `at`.
    pub fn end(&mut self, number: u64, at: u64) -> (LeaseId, Lease) {
        let id = self.ids.remove(&number).expect("it is live");
        let lease = self.live.remove(&id).expect("it is live");

        // Each lease ends in a revision of its own, so the revision can serve as a key.
        self.ended.insert(&id, &at);
        self.ended_at.insert(&at, &id);
        debug_assert_eq!(self.ended.len(), self.ended_at.len(), "{id} ended at revision {at}");

        // A forgotten lease is rejected as unknown instead of expired.
        while self.ended_at.len() > ENDED_KEPT_MAX || self.ended_at.bytes() > ENDED_BYTES_MAX {
            let (oldest_at, oldest_id) = self.ended_at.first().expect("there are many");
            self.ended_at.remove(&oldest_at);
            self.ended.remove(&oldest_id);
        }
        (id, lease)
    }

    /// Unbinds up to `len_max` entries from an ended lease, in order. Returns their keys.
    pub fn release(&mut self, number: u64, len_max: usize) -> Vec<Key> {
        let keys = self.keys(number, None).take(len_max).collect::<Vec<_>>();
        for key in &keys {
            self.bound.remove(&(number, Some(key.clone())));
        }
        keys
    }

    /// Returns whether a grant with this lease is visible to clients. If not, the lease has ended,
    /// and a later log command will release the grant.
    pub fn is_visible(&self, lease: Option<&LeaseId>, key: impl FnOnce() -> Key) -> bool {
        // Usually no lease is ending, and then the lease of every grant is live.
        if self.ending.is_empty() {
            return true;
        }

        // A live lease with this id is not enough, because the id may have been used again.
        lease.is_none_or(|lease| self.binds(lease, key()))
    }

    /// Unbinds this entry if it belongs to an ended lease, and returns why that lease ended.
    pub fn unbind_from_ending(&mut self, key: &Key) -> Option<EndReason> {
        for (number, (_, reason)) in self.ending.0.iter() {
            if self.bound.remove(&(number, Some(key.clone()))).is_some() {
                return Some(reason);
            }
        }
        None
    }
}

/// Validation.
impl Leases {
    /// Checks the invariants of the leases, for a table at this revision.
    pub fn check(&self, revision: u64) -> Result<(), &'static str> {
        self.check_numbers(revision)?;
        self.check_bindings()?;
        self.check_tokens()?;
        self.check_ended(revision)
    }

    /// Checks that `ids` is the inverse of `live`, and that no later lease can repeat a number.
    fn check_numbers(&self, revision: u64) -> Result<(), &'static str> {
        let are_valid = self
            .ids
            .iter()
            .all(|(number, id)| self.number(&id) == Some(number) && number <= revision);
        if self.ids.len() != self.live.len() || !are_valid {
            return Err("a lease and its number are inconsistent");
        }

        // A live lease with the number of an ending lease would share its bindings.
        if self.ending.0.iter().any(|(number, _)| number > revision || self.has_number(number)) {
            return Err("an ending lease has an impossible number");
        }
        Ok(())
    }

    /// Checks that each binding belongs to a lease that is either live or ending, and that each
    /// live lease has counted its bindings.
    fn check_bindings(&self) -> Result<(), &'static str> {
        let mut counts = BTreeMap::<u64, u64>::new();
        for ((number, key), ()) in self.bound.iter() {
            if key.is_none() {
                return Err("a lease has a binding without a key");
            }
            *counts.entry(number).or_default() += 1;
        }

        let have_one_lease = counts
            .keys()
            .all(|number| self.has_number(*number) != self.ending.0.contains_key(number));
        let are_counted = self
            .live
            .iter()
            .all(|(_, lease)| lease.entries == counts.get(&lease.number).copied().unwrap_or(0));
        if !have_one_lease || !are_counted {
            return Err("a lease and its entries are inconsistent");
        }
        Ok(())
    }

    /// Checks that there are as many fencing tokens as bindings, and that each live lease has the
    /// digest of its fencing tokens.
    fn check_tokens(&self) -> Result<(), &'static str> {
        let mut digests = BTreeMap::<u64, TokenDigest>::new();
        for (token, number) in self.tokens.iter() {
            digests.entry(number).or_default().toggle(token);
        }

        let digests_match = self.live.iter().all(|(_, lease)| {
            lease.digest == digests.get(&lease.number).copied().unwrap_or_default()
        });
        if self.tokens.len() != self.bound.len() || !digests_match {
            return Err("a lease and its tokens are inconsistent");
        }
        Ok(())
    }

    /// Checks that `ended_at` is the inverse of `ended`, and that no ended lease is live.
    fn check_ended(&self, revision: u64) -> Result<(), &'static str> {
        let are_valid = self.ended_at.iter().all(|(at, id)| {
            at <= revision && self.ended.get(&id) == Some(at) && !self.live.contains_key(&id)
        });
        if self.ended.len() != self.ended_at.len() || !are_valid {
            return Err("the records of ended leases are inconsistent");
        }
        Ok(())
    }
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

        // A live lease with the same terms makes the command a retry, which must succeed.
        if let Some(live) = self.leases.get(&lease) {
            if live.ttl_ms == ttl_ms && live.credential.as_ref() == credential {
                return Outcome::LeaseHeld { lease, ttl_ms };
            }
            return Outcome::Rejected(Rejection::LeaseTaken);
        }

        // No entry changes, but the lease takes a revision, which becomes its number.
        let number = self.revision + 1;
        self.leases.create(lease.clone(), number, ttl_ms, credential.cloned());
        self.charges.add_lease(&lease, &credential.cloned());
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
        events: &mut Events,
    ) -> Outcome {
        let Some(live) = self.leases.get(lease) else {
            // If the lease has already ended, this is probably a retry.
            if self.leases.has_ended(lease) {
                return Outcome::Ended(DeleteOutcome::Before);
            }
            return Outcome::Rejected(Rejection::LeaseUnknown);
        };

        if !live.may_change(by) {
            return Outcome::Rejected(Rejection::LeaseForeign);
        }

        match release {
            Release::Now => {
                self.end_lease_immediately(live.number, &EndReason::LeaseRevoked, events)
            }
            Release::Later => {
                let changes =
                    self.end_lease_gradually(live.number, EndReason::LeaseRevoked, events);
                self.add_revision(changes, events);
            }
        }
        Outcome::Ended(DeleteOutcome::Now)
    }

    /// Expires a lease, unless it has already ended.
    pub(super) fn expire(&mut self, number: u64, events: &mut Events) {
        if self.leases.has_number(number) {
            self.end_lease_immediately(number, &EndReason::LeaseExpired, events);
        }
    }

    /// Deletes a live lease and its entries.
    fn end_lease_immediately(&mut self, number: u64, reason: &EndReason, events: &mut Events) {
        let mut changes = self.remove_lease(number, reason, events);

        // A large lease takes several revisions, so that the size of a change set stays bounded.
        let all_keys = self.leases.release(number, usize::MAX);
        for (index, key) in all_keys.iter().enumerate() {
            if index > 0 && index.is_multiple_of(RELEASES_PER_EVENT_MAX) {
                self.add_revision(std::mem::take(&mut changes), events);
            }
            changes.extend(self.end_entry(key, reason.clone()));
        }
        self.add_revision(changes, events);
    }

    /// Removes a live lease and its charges, but not its entries. Returns the first changes of the
    /// next revision, which the caller must add.
    fn remove_lease(
        &mut self,
        number: u64,
        reason: &EndReason,
        events: &mut Events,
    ) -> Vec<Change> {
        let (lease, ended) = self.leases.end(number, self.revision + 1);
        self.charges.remove_lease(number, &lease, &ended.credential);
        events.leases.push(LeaseEvent::Ended { number });

        // Watchers see an expiry as a change of its own, and a revocation only through the entries.
        if *reason == EndReason::LeaseExpired {
            vec![Change::LeaseExpired { lease }]
        } else {
            Vec::new()
        }
    }

    /// Ends a live lease whose entries are released by later log commands.
    fn end_lease_gradually(
        &mut self,
        number: u64,
        reason: EndReason,
        events: &mut Events,
    ) -> Vec<Change> {
        let lease = self.leases.id(number).expect("it is live");
        let changes = self.remove_lease(number, &reason, events);
        self.leases.ending.insert(number, lease, reason);
        changes
    }

    /// Releases up to `entries_max` entries of a lease. If the lease is still live, it expires
    /// first.
    pub(super) fn release_entries(&mut self, number: u64, entries_max: u64, events: &mut Events) {
        let mut changes = if self.leases.has_number(number) {
            self.end_lease_gradually(number, EndReason::LeaseExpired, events)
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

    /// Releases this entry ahead of its turn if its lease is ending, to make room for a new grant.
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

    /// Returns a live lease if this credential may renew it.
    pub fn renewable(
        &self,
        lease: &LeaseId,
        by: Option<&CredentialName>,
    ) -> Result<LeaseFacts, Rejection> {
        match self.leases.get(lease) {
            Some(live) if live.may_change(by) => Ok(live.facts()),
            Some(_) => Err(Rejection::LeaseForeign),
            None => Err(self.leases.rejection(lease).expect("it is not live")),
        }
    }

    /// Returns the response to a keep-alive of a live lease that asks about these fencing tokens.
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
        let id = self.leases.id(number)?;
        self.leases.get(&id).map(|lease| lease.facts())
    }

    /// Returns all live leases, oldest first.
    pub fn leases(&self) -> impl Iterator<Item = LeaseFacts> {
        self.leases.oldest_first().map(|lease| lease.facts())
    }

    /// Returns the ids of the live leases with the longest TTLs, longest first.
    pub fn longest_leases(&self, count: usize) -> Vec<LeaseId> {
        let mut leases = self.leases().collect::<Vec<_>>();
        leases.sort_by_key(|lease| std::cmp::Reverse(lease.ttl_ms));
        leases.iter().take(count).filter_map(|lease| self.leases.id(lease.number)).collect()
    }

    /// Returns the live leases, starting at a page's cursor.
    pub(super) fn lease_infos(&self, page: &Page) -> impl Iterator<Item = LeaseInfo> {
        self.leases.page(page).map(|(id, lease)| lease.info(&id))
    }

    /// Returns the number and the public description of a live lease.
    pub(super) fn lease_info(&self, id: &LeaseId) -> Result<(u64, LeaseInfo), Rejection> {
        match self.leases.get(id) {
            Some(lease) => Ok((lease.number, lease.info(id))),
            None => Err(self.leases.rejection(id).expect("it is not live")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn t2_an_ending_lease_cannot_have_the_number_of_a_later_or_a_live_lease() {
        let mut leases = Leases::default();
        leases.ending.0.insert(&2, &("ending".parse().unwrap(), EndReason::LeaseRevoked));
        assert_eq!(leases.check(3), Ok(()));
        assert!(leases.check(1).is_err());

        leases.create("live".parse().unwrap(), 2, 1_000, None);
        assert!(leases.check(3).is_err());
    }
}
