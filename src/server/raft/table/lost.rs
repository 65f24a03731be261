//! Records of names that leases have lost, until their clients have seen them.

use std::borrow::Cow;

use quorate_api::{ConflictRecord, Contender, Entry, Holder, Owner, RecordId, Token};
use serde::{Deserialize, Serialize};

use super::Table;
use super::packed::{PackedKey, PackedMap};
use crate::raft::step::LostKey;

/// The most records for one lease. The oldest are removed first.
pub const LOST_PER_LEASE_MAX: usize = 100;

/// Records of grants that were taken or handed over while their lease was live.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostRecords {
    records: PackedMap<LostKey, ConflictRecord>,
}

impl LostRecords {
    /// Returns the records of one lease, oldest first.
    pub fn of(&self, lease: u64) -> impl Iterator<Item = (LostKey, ConflictRecord)> {
        // No token is 0.
        self.records.after(&LostKey { lease, token: 0 }).take_while(move |(key, _)| key.lease == lease)
    }

    /// Returns the lease of every record.
    pub fn leases(&self) -> impl Iterator<Item = u64> {
        self.records.iter().map(|(key, _)| key.lease)
    }

    pub fn forget(&mut self, key: LostKey) {
        self.records.remove(&key);
    }

    pub fn forget_lease(&mut self, lease: u64) {
        let keys = self.of(lease).map(|(key, _)| key).collect::<Vec<_>>();
        keys.into_iter().for_each(|key| self.forget(key));
    }

    fn note(&mut self, key: LostKey, record: ConflictRecord) {
        if self.of(key.lease).count() >= LOST_PER_LEASE_MAX {
            let oldest = self.of(key.lease).next().map(|(key, _)| key).expect("there are many");
            self.forget(oldest);
        }
        self.records.insert(&key, &record);
    }
}

impl PackedKey for LostKey {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        [self.lease.to_be_bytes(), self.token.to_be_bytes()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let (lease, token) = bytes.split_at(size_of::<u64>());
        Self { lease: u64::from_bytes(lease), token: u64::from_bytes(token) }
    }
}

impl LostKey {
    /// Returns the id of the record, the same on every node.
    pub fn id(&self) -> RecordId {
        format!("{}-{}", self.lease, self.token).parse().expect("digits and a dash make an id")
    }

    /// Parses the id of a record. None if the record is not of `cp`.
    pub fn parse(id: &RecordId) -> Option<Self> {
        let (lease, token) = id.as_str().split_once('-')?;
        let key = Self { lease: lease.parse().ok()?, token: token.parse().ok()? };
        // A record has only one id, though `parse` accepts signs and leading zeros.
        (key.id() == *id).then_some(key)
    }
}

impl Table {
    /// Returns the records of a lease that its client has not seen, oldest first.
    pub fn lost(&self, lease: u64) -> Vec<ConflictRecord> {
        self.lost.of(lease).map(|(_, record)| record).collect()
    }

    /// Returns whether the table still has a record.
    pub fn has_lost(&self, key: LostKey) -> bool {
        self.lost.records.contains_key(&key)
    }

    /// Notes that a grant has lost its name to another owner or lease, if it is bound to a lease.
    pub(super) fn note_lost(&mut self, loser: &Entry, winner: &Entry) {
        let (Some(lease), Token::Cp(token)) = (&loser.lease, loser.token) else { return };
        let (Holder::Owner(name, loser_owner), Holder::Owner(_, winner_owner)) = (&loser.holder, &winner.holder) else {
            return;
        };
        let Some(lease) = self.leases.number(lease) else { return };
        let key = LostKey { lease, token };
        let record = ConflictRecord {
            id: key.id(),
            name: name.clone(),
            loser: contender(loser, loser_owner),
            winner: contender(winner, winner_owner),
            at: winner.since,
            acknowledged: false,
        };
        self.lost.note(key, record);
    }
}

fn contender(entry: &Entry, owner: &Owner) -> Contender {
    Contender { owner: owner.clone(), token: entry.token, node: entry.node }
}
