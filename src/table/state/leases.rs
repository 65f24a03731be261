//! The leases of the table, and the indexes that lead from a lease to its entries. The commands
//! that change them are in [`lease_commands`](super::lease_commands).
//!
//! A lease has an *id*, by which clients know it, and a *number*, which is the revision that
//! created it. An id can be used again once its lease has ended, but a number cannot. A *binding*
//! records that an entry belongs to the lease with some number.
//!
//! ```text
//! live ----------------------------------> ended ---> forgotten
//!   |                                        ^
//!   +--> ending (only a large lease) --------+
//! ```
//!
//! A lease is *live* until it expires or is revoked. Usually its entries are deleted, or
//! *released*, in that same log command. A large lease is *ending* until later log commands have
//! released all its entries, and clients already treat it as ended. The ids of recently ended
//! leases are remembered, so that a client learns that its lease has expired, and not merely that
//! it is unknown. A lease with terms is different: see [`lingering`](super::lingering).

use std::borrow::Cow;
use std::collections::BTreeMap;

use quorate_api::{
    CredentialName, EndReason, Group, Holder, LINGERING_ENTRIES_MAX, LeaseEpoch, LeaseId,
    LeaseInfo, LeaseTerms, Member, Name, Owner, Page, Rejection, Token, TokenDigest,
};
use serde::{Deserialize, Serialize};

use super::Grant;
use super::packed::{PackedKey, PackedMap};
use crate::command::{Author, EXPIRE_RELEASES_MAX, LINGER_TICK_MS};

/// The number of ended leases that the table remembers, to tell them from leases that never
/// existed.
pub const ENDED_KEPT_MAX: usize = 100_000;
/// Maximum bytes of the ids and revisions of ended leases. Clients cannot free this memory, so it
/// counts towards no credential's limit.
const ENDED_BYTES_MAX: usize = 4 << 20;
/// The bit that turns the number of a lease into that of the timer for its lingering.
pub(super) const LINGER_TIMER: u64 = 1 << 63;
/// The first ticks after the end of a lease do not count for it. The first may follow immediately,
/// and the second may have been due by the time that the first was committed.
const UNCERTAIN_TICKS: u64 = 2;

/// All leases that are live, ending or recently ended.
///
/// Invariants between log commands, which [`Leases::check`] verifies:
/// - `ids` is the inverse of `live`. The leader expires leases by number, so that a late expiry
///   cannot end a newer lease with the same id.
/// - Each row of `bound` belongs to a lease that is either live or ending. Otherwise nothing would
///   ever release the entry.
/// - `tokens` has one row for each row of `bound`, and a live lease has their count and digest. A
///   keep-alive uses the tokens and the digest to report lost entries, without reading any entry.
/// - `ended_at` is the inverse of `ended`, and no live lease is in either. Every replica forgets
///   the same leases first, and so rejects a command for the same reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Leases {
    pub live: PackedMap<LeaseId, Lease>,
    /// The ids of the live leases, by number.
    pub ids: PackedMap<u64, LeaseId>,
    /// The bindings, as pairs of a lease number and an entry's key. A `None` key is never stored.
    /// It sorts before all keys of a lease, and so serves as the start of a range.
    pub bound: PackedMap<(u64, Option<Key>), ()>,
    /// The lease number of each bound entry, by the entry's fencing token.
    pub tokens: PackedMap<u64, u64>,
    /// Ended leases, with the revision at which each ended.
    pub ended: PackedMap<LeaseId, u64>,
    /// The ids of the ended leases by the revision at which each ended, and so oldest first.
    pub ended_at: PackedMap<u64, LeaseId>,
    pub ending: EndingLeases,
    /// The number of rows of `live` that linger.
    pub lingering_len: u64,
}

/// A lease that is live, or lingers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub number: u64,
    pub ttl_ms: u64,
    pub credential: Option<CredentialName>,
    /// The number of entries that are bound to the lease.
    pub entries: u64,
    /// The digest of those entries' fencing tokens.
    pub digest: TokenDigest,
    /// The highest epoch of any write under the lease (protocol C6), if any has had one.
    pub epoch: Option<u64>,
    pub terms: Option<LeaseTerms>,
    /// The way in which the lease has ended, if it lingers.
    pub end: Option<LeaseEnd>,
    /// The ticks of the table at that end, and 0 before it.
    pub end_tick: u64,
    /// The client that has asked the holder to yield, if any (protocol C26).
    pub yielded_to: Option<Author>,
}

impl Lease {
    /// Returns a lease without entries or terms.
    pub fn new(number: u64, ttl_ms: u64, credential: Option<CredentialName>) -> Self {
        let digest = TokenDigest::default();
        Self {
            number,
            ttl_ms,
            credential,
            entries: 0,
            digest,
            epoch: None,
            terms: None,
            end: None,
            end_tick: 0,
            yielded_to: None,
        }
    }

    /// Returns the facts in a table that has counted this many ticks.
    pub fn facts(&self, ticks: u64) -> LeaseFacts {
        let Self { number, ttl_ms, entries, digest, .. } = *self;
        let facts = LeaseFacts { number, ttl_ms, entries, digest };
        match (&self.terms, self.end) {
            (Some(terms), Some(_)) => {
                let certain_ticks =
                    ticks.saturating_sub(self.end_tick).saturating_sub(UNCERTAIN_TICKS);
                let ttl_ms =
                    terms.linger_ms.saturating_sub(certain_ticks.saturating_mul(LINGER_TICK_MS));
                LeaseFacts { number: number | LINGER_TIMER, ttl_ms, ..facts }
            }
            _ => facts,
        }
    }

    pub fn heir(&self) -> Option<&Owner> {
        self.terms.as_ref()?.heir.as_ref()
    }

    /// Returns the lease as clients see it, in a table that has counted this many ticks.
    pub fn info(&self, id: &LeaseId, ticks: u64) -> LeaseInfo {
        LeaseInfo {
            yielded: self.yielded_to.is_some(),
            lingers_ms: self.end.map(|_| self.facts(ticks).ttl_ms),
            ..LeaseInfo::new(id.clone(), self.ttl_ms, self.credential.clone())
        }
    }

    /// Returns whether a client may renew or revoke the lease. If `by` is a credential, it must be
    /// the one that created the lease. `None` means that the client is not restricted.
    pub fn may_change(&self, by: Option<&CredentialName>) -> bool {
        by.is_none() || self.credential.as_ref() == by
    }
}

/// The key of an entry that is bound to a lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Name(Name),
    Member(Group, Member),
}

impl Key {
    pub fn of(holder: &Holder) -> Self {
        match holder {
            Holder::Owner(name, _) => Self::Name(name.clone()),
            Holder::Member(group, member) => Self::Member(group.clone(), member.clone()),
        }
    }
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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndingLeases(pub(super) PackedMap<u64, (LeaseId, LeaseEnd)>);

/// The reason why a lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseEnd {
    Expired,
    Revoked,
}

impl From<LeaseEnd> for EndReason {
    fn from(end: LeaseEnd) -> Self {
        match end {
            LeaseEnd::Expired => Self::LeaseExpired,
            LeaseEnd::Revoked => Self::LeaseRevoked,
        }
    }
}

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
        self.0.get(&number).map(|(_, end)| end.into())
    }

    pub(super) fn insert(&mut self, number: u64, id: LeaseId, end: LeaseEnd) {
        self.0.insert(&number, &(id, end));
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.0.remove(&number);
    }
}

/// The facts that the leader needs about a live lease to renew and expire it. If the lease lingers,
/// the number is that of the timer that ends this, and the TTL is the time that may be left.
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
    /// Returns whether the lease is large: it has more entries than one log command may release.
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

    /// Returns the live lease with this number, and its id.
    pub fn numbered(&self, number: u64) -> Option<(LeaseId, Lease)> {
        let id = self.id(number)?;
        self.get(&id).map(|lease| (id, lease))
    }

    /// Returns the number of the live lease with this id.
    pub fn number(&self, lease: &LeaseId) -> Option<u64> {
        self.live.get(lease).map(|lease| lease.number)
    }

    /// Returns whether a live lease has this number.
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

    /// Returns whether this entry is bound to the live lease with this id.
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

    /// Returns the lease with this id, or why it cannot be used.
    pub fn usable(&self, id: &LeaseId) -> Result<Lease, Rejection> {
        match self.live.get(id) {
            Some(lease) if lease.end.is_none() => Ok(lease),
            None if !self.ended.contains_key(id) => Err(Rejection::LeaseUnknown),
            Some(_) | None => Err(Rejection::LeaseExpired),
        }
    }

    /// Checks that an entry may be bound to this lease, if there is one.
    pub fn admit(&self, id: Option<&LeaseId>, key: impl FnOnce() -> Key) -> Result<(), Rejection> {
        let Some(id) = id else { return Ok(()) };
        let lease = self.usable(id)?;
        let rejection = if lease.yielded_to.is_some() {
            Rejection::LeaseYielded
        } else if lease.terms.is_some() && lease.entries >= LINGERING_ENTRIES_MAX {
            Rejection::LeaseFull
        } else {
            return Ok(());
        };

        // The entries that the lease already has can still be changed.
        if !self.binds(id, key()) {
            return Err(rejection);
        }
        Ok(())
    }

    /// Records the epoch of a write by the credential `by`, or rejects the write. From then on, no
    /// attempt that the client has abandoned before can be applied (protocol C6).
    pub fn record_epoch(
        &mut self,
        write: &LeaseEpoch,
        by: Option<&CredentialName>,
    ) -> Result<(), Rejection> {
        // A later lease has only inherited the id of the one that the client means.
        let lease = self.usable(&write.lease)?;
        if lease.number > write.incarnation {
            return Err(Rejection::LeaseExpired);
        }

        if !lease.may_change(by) {
            return Err(Rejection::LeaseForeign);
        }
        match lease.epoch {
            Some(epoch) if epoch > write.epoch => return Err(Rejection::EpochStale { epoch }),
            Some(epoch) if epoch == write.epoch => {}
            _ => _ = self.live.insert(&write.lease, &Lease { epoch: Some(write.epoch), ..lease }),
        }
        Ok(())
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

        // If the grant is deleted because its lease has ended, the binding is already gone.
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
    pub fn create(&mut self, id: &LeaseId, lease: &Lease) {
        // The id of an ended lease can be used again, and a lease is never both live and ended.
        if let Some(ended_revision) = self.ended.remove(id) {
            self.ended_at.remove(&ended_revision);
        }

        self.ids.insert(&lease.number, id);
        self.live.insert(id, lease);
        debug_assert_eq!(self.ids.len(), self.live.len(), "{id} or its number was in use");
    }

    /// Removes a live lease, but not its entries, and remembers that it ended at revision `at`.
    pub fn end(&mut self, number: u64, at: u64) -> (LeaseId, Lease) {
        let id = self.ids.remove(&number).expect("it is live");
        let lease = self.live.remove(&id).expect("it is live");
        self.lingering_len -= u64::from(lease.end.is_some());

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

    /// Returns whether clients may see an entry whose grant names this lease. They may not if the
    /// lease is ending. `key` is a closure because the usual case does not need it.
    pub fn is_visible(&self, lease: Option<&LeaseId>, key: impl FnOnce() -> Key) -> bool {
        // Usually no lease is ending, and then the lease of every grant is live.
        if self.ending.is_empty() {
            return true;
        }

        // A live lease with this id is not enough, because the id may have been used again.
        lease.is_none_or(|lease| self.binds(lease, key()))
    }

    /// Unbinds this entry if it belongs to an ending lease, and returns why that lease ended.
    pub fn unbind_from_ending(&mut self, key: &Key) -> Option<EndReason> {
        for (number, (_, end)) in self.ending.0.iter() {
            if self.bound.remove(&(number, Some(key.clone()))).is_some() {
                return Some(end.into());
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

        let has_valid_terms = |lease: Lease| match lease.terms {
            Some(terms) => terms.is_valid(),
            None => lease.end.is_none(),
        };
        if !self.live.iter().all(|(_, lease)| has_valid_terms(lease)) {
            return Err("a lease has impossible terms");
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
        for ((number, _), ()) in self.bound.iter() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn t2_an_ending_lease_cannot_have_the_number_of_a_later_or_a_live_lease() {
        let mut leases = Leases::default();
        leases.ending.0.insert(&2, &("ending".parse().unwrap(), LeaseEnd::Revoked));
        assert_eq!(leases.check(3), Ok(()));
        assert!(leases.check(1).is_err());

        leases.create(&"live".parse().unwrap(), &Lease::new(2, 1_000, None));
        assert!(leases.check(3).is_err());
    }
}
