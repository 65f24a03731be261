//! Conflict records, which notify a client that it has lost a name (protocol A6).
//!
//! If both sides of a partition have granted a name, one of the grants, the *loser*, is removed
//! afterwards. Its client believes that it owns the name, and may be connected to any node. So the
//! loss is recorded on all nodes:
//!
//! 1. A node removes the loser, and the record travels with that operation. If several nodes do so
//!    concurrently, the record with the earliest stamp is kept.
//! 2. Keep-alive responses for the loser's lease report the record.
//! 3. The client acknowledges the record, in another operation, and the reports stop.
//! 4. Each node drops the record by itself when it is old, or to make space.
//!
//! The two operations can come from different nodes, so an acknowledgement can arrive before its
//! record. It then waits as an [`EarlyAck`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use quorate_api::{ApToken, ConflictRecord, Contender, LeaseId, Owner, Token};
use serde::{Deserialize, Serialize};

use super::operation::Defeat;
use super::version_vector::{OpId, Stamp, VersionVector};

/// Maximum number of records on a node. Beyond it the oldest are dropped, even if unacknowledged.
pub const RECORDS_MAX: usize = 100_000;
/// The approximate memory of a record, excluding its strings.
const RECORD_BYTES: usize = 384;

/// The record of a grant that lost its name in a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossRecord {
    /// The stamp of the operation that removed the loser.
    pub stamp: Stamp,
    pub defeat: Defeat,
    /// The operation that acknowledged the record, if any.
    pub acknowledged: Option<OpId>,
}

/// An acknowledgement that arrived before its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyAck {
    /// The losing grant.
    pub loser: OpId,
    /// The operation that will bring the record.
    pub record: OpId,
    /// The acknowledging operation.
    pub by: OpId,
}

impl LossRecord {
    pub fn new(stamp: Stamp, defeat: Defeat) -> Self {
        Self { stamp, defeat, acknowledged: None }
    }

    fn bytes(&self) -> usize {
        RECORD_BYTES + self.defeat.weight()
    }

    /// Returns the losing grant.
    pub fn loser(&self) -> OpId {
        OpId::of(&self.defeat.loser.1)
    }

    /// Returns whether a node with this version vector lacks the record, or its acknowledgement.
    pub fn is_new_to(&self, receiver: &VersionVector) -> bool {
        !receiver.covers(self.stamp.id) || self.acknowledged.is_some_and(|by| !receiver.covers(by))
    }

    /// Returns the record as clients see it. Its id is that of the losing grant, so all nodes agree
    /// on it.
    pub fn shown(&self) -> ConflictRecord {
        let contender = |(owner, token): &(Owner, ApToken)| Contender {
            owner: owner.clone(),
            token: Token::Ap(*token),
            node: token.node,
        };

        ConflictRecord {
            id: self.loser().to_string().parse().expect("an operation's id is visible ASCII"),
            name: self.defeat.name.clone(),
            loser: contender(&self.defeat.loser),
            winner: contender(&self.defeat.winner),
            at: self.defeat.at,
            acknowledged: self.acknowledged.is_some(),
        }
    }
}

/// The conflict records on this node. Each node drops old records by itself, without an operation.
///
/// Invariants:
/// - A loser has at most one record: the earliest that has arrived, with the lowest acknowledging
///   operation. Neither depends on the order of arrival, so nodes agree on both.
/// - `by_age` has exactly the records of `by_loser`, and `bytes` is their total size.
/// - `by_lease` has exactly the unacknowledged records that have a lease. So keep-alives report a
///   loss until the loser acknowledges it, even if a response is lost.
/// - No loser has both a record and an early acknowledgement, because the record absorbs it.
#[derive(Clone, Debug, Default)]
pub struct LossRecords {
    by_loser: BTreeMap<OpId, LossRecord>,
    /// The stamp and loser of each record, in the order in which records are listed and dropped.
    by_age: BTreeSet<(Stamp, OpId)>,
    /// The unacknowledged losers of each lease, which keep-alive responses report.
    by_lease: BTreeMap<LeaseId, BTreeSet<OpId>>,
    /// The acknowledgements that wait for their records, by loser.
    pub(super) early_acks: BTreeMap<OpId, EarlyAck>,
    /// The losers whose records were acknowledged since [`LossRecords::take_new_acks`].
    new_acks: Vec<OpId>,
    bytes: usize,
}

impl LossRecords {
    pub fn count(&self) -> usize {
        self.by_loser.len()
    }

    /// Returns about how much memory the records take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns all records, by the losing grant.
    pub fn all(&self) -> &BTreeMap<OpId, LossRecord> {
        &self.by_loser
    }

    pub fn get(&self, loser: OpId) -> Option<&LossRecord> {
        self.by_loser.get(&loser)
    }

    /// Returns the records that the keep-alives of a lease report.
    pub fn lost(&self, lease: &LeaseId) -> impl Iterator<Item = &LossRecord> {
        self.by_lease.get(lease).into_iter().flatten().map(|loser| &self.by_loser[loser])
    }

    /// Returns the records after this loser's record, oldest first. Returns all records if `loser`
    /// is `None` or has no record.
    pub fn after(&self, loser: Option<OpId>) -> impl Iterator<Item = &LossRecord> {
        let start = match loser.and_then(|loser| self.by_loser.get(&loser)) {
            Some(last) => Excluded((last.stamp, last.loser())),
            None => Unbounded,
        };
        self.by_age.range((start, Unbounded)).map(|(_, loser)| &self.by_loser[loser])
    }

    /// Adds a record, or merges it with the existing record for the same loser.
    pub fn add(&mut self, mut record: LossRecord) {
        let loser = record.loser();

        // The acknowledgement may have overtaken the record.
        let early_ack = self.early_acks.remove(&loser).map(|ack| ack.by);
        record.acknowledged = lowest_id(record.acknowledged, early_ack);

        // Several nodes may have removed the same loser. Every node keeps the earliest record, and
        // an acknowledgement of any of the records counts.
        let mut was_acknowledged = false;
        if let Some(known) = self.take(loser) {
            was_acknowledged = known.acknowledged.is_some();
            record.acknowledged = lowest_id(record.acknowledged, known.acknowledged);
            if known.stamp < record.stamp {
                record.stamp = known.stamp;
                record.defeat = known.defeat;
            }
        }

        if record.acknowledged.is_some() && !was_acknowledged {
            self.new_acks.push(loser);
        }

        self.insert(record);
        if self.by_loser.len() > RECORDS_MAX {
            self.remove_oldest();
        }
    }

    pub fn remove_oldest(&mut self) {
        if let Some((_, oldest)) = self.by_age.first().copied() {
            self.remove(oldest);
        }
    }

    pub fn remove(&mut self, loser: OpId) {
        self.take(loser);
    }

    /// Adds a record to all indexes. Its loser must not have a record yet.
    fn insert(&mut self, record: LossRecord) {
        let loser = record.loser();
        if record.acknowledged.is_none()
            && let Some(lease) = &record.defeat.lease
        {
            self.by_lease.entry(lease.clone()).or_default().insert(loser);
        }

        self.by_age.insert((record.stamp, loser));
        self.bytes += record.bytes();
        self.by_loser.insert(loser, record);
        debug_assert_eq!(self.by_age.len(), self.by_loser.len(), "{loser} has a second record");
    }

    /// Removes a loser's record from all indexes, and returns it.
    fn take(&mut self, loser: OpId) -> Option<LossRecord> {
        let record = self.by_loser.remove(&loser)?;
        let was_indexed = self.by_age.remove(&(record.stamp, loser));
        debug_assert!(was_indexed, "the record of {loser} is not indexed at {:?}", record.stamp);

        self.bytes -= record.bytes();
        self.stop_reporting(&record);
        Some(record)
    }

    /// Removes a record from those that the keep-alives of its lease report.
    fn stop_reporting(&mut self, record: &LossRecord) {
        let Some(lease) = &record.defeat.lease else { return };
        let Some(losers) = self.by_lease.get_mut(lease) else { return };

        losers.remove(&record.loser());
        if losers.is_empty() {
            self.by_lease.remove(lease);
        }
    }

    /// Acknowledges the record of a loser. `record` is the operation that the record came with,
    /// `by` is the acknowledging operation, and `version` is this node's version vector.
    pub fn acknowledge(&mut self, loser: OpId, record: OpId, by: OpId, version: &VersionVector) {
        match self.by_loser.get_mut(&loser) {
            Some(known) if known.acknowledged.is_none() => {
                known.acknowledged = Some(by);
                let known = known.clone();
                self.new_acks.push(loser);
                self.stop_reporting(&known);
            }

            // The client has acknowledged at several nodes, which must all keep the same operation.
            Some(known) => known.acknowledged = lowest_id(known.acknowledged, Some(by)),

            // This node had the record, and has since dropped it.
            None if version.covers(record) => {}

            // The acknowledgement has overtaken the record, and waits for it.
            None => {
                let ack = self.early_acks.entry(loser).or_insert(EarlyAck { loser, record, by });
                ack.by = ack.by.min(by);
                ack.record = ack.record.min(record);
            }
        }
    }

    /// Adds another node's records, except those that this node has already dropped.
    pub fn merge(
        &mut self,
        records: Vec<LossRecord>,
        early_acks: Vec<EarlyAck>,
        version: &VersionVector,
    ) {
        for record in records {
            // If this node has applied the record's operation but lacks the record, it has dropped
            // the record, which must not come back.
            let was_dropped =
                version.covers(record.stamp.id) && !self.by_loser.contains_key(&record.loser());
            if !was_dropped {
                self.add(record);
            }
        }

        for EarlyAck { loser, record, by } in early_acks {
            self.acknowledge(loser, record, by, version);
        }
    }

    /// Returns the losers whose records were acknowledged since the last call.
    pub fn take_new_acks(&mut self) -> Vec<OpId> {
        std::mem::take(&mut self.new_acks)
    }
}

/// Returns the lower id, ignoring `None`. The order is arbitrary, but the same on every node.
fn lowest_id(first: Option<OpId>, second: Option<OpId>) -> Option<OpId> {
    first.into_iter().chain(second).min()
}
