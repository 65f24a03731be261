//! State transfer, the sender's half: the format of a page of the map, and how pages are built.
//!
//! Nodes normally send each other operations, but keep only the recent ones. A node that is new or
//! was away for long therefore gets a peer's state instead, and [merges](super::merge) it.
//!
//! A page lists the sender's grants (registrations) and lease timers in a range of keys. It comes
//! with the sender's version vector, which *covers* the ids of the operations that the sender has
//! applied. The receiver takes a covered grant that the page omits as removed. So the page mentions
//! each of the sender's grants, with as little data as the receiver needs:
//!
//! - the whole grant, if the receiver's vector does not cover it;
//! - otherwise only its id, and its metadata change if the receiver lacks that.
//!
//! A change is *early* if it has arrived before the operation that it refers to, such as a removal
//! before its grant. The first page carries the sender's early changes.
//!
//! # Changes during a transfer
//!
//! The pages of a state are built one after the other, while the map changes. Each page is correct
//! for its keys when it is built. So a node that has merged all pages has everything that the
//! sender had applied before the first page, and still needs the operations since then.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use quorate_api::{Group, Holder, LeaseId, Member, Name};
use serde::{Deserialize, Serialize};

use super::lease_timers::LeaseTimer;
use super::losses::{EarlyAck, LossRecord};
use super::map::ReplicatedMap;
use super::operation::{CurrentGrant, Grant, MetaChange, UnseenGrant};
use super::version_vector::{Incarnation, OpId, Stamp, VersionVector};

/// The bytes that each key adds to the estimated size of a page, apart from its data. A key counts
/// even if the receiver needs none of its data, which bounds the number of keys in a page.
pub(super) const KEY_BYTES: usize = 50;

/// A position in a state transfer. Leases come first, so that the entries bound to them are active
/// as soon as they are merged. The derived order is the order of the transfer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StateKey {
    Lease(LeaseId),
    /// The conflict record of this grant.
    Loser(OpId),
    Name(Name),
    Member(Group, Member),
}

/// The data that a map has under one [`StateKey`].
pub(super) enum StateItem<'a> {
    Timers(&'a [Arc<LeaseTimer>]),
    Record(&'a LossRecord),
    Grants(&'a [CurrentGrant]),
}

pub(super) type KeyedItem<'a> = (StateKey, StateItem<'a>);

/// A page: the state of a map in a range of keys, without the data that the receiver already has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    /// The sender's version vector when it built the page.
    pub version: VersionVector,
    /// The receiver's version vector when it requested the page. The page omits data that this
    /// vector covers, so only a node that covers the vector may merge the page.
    pub receiver: VersionVector,
    /// The page contains the keys after this one. `None` for the first page.
    pub after: Option<StateKey>,
    /// The last key of the page. `None` for the last page.
    pub upto: Option<StateKey>,
    /// Grants that the receiver had not applied, each with its latest metadata change.
    pub fresh: Vec<(Arc<Grant>, Option<MetaChange>)>,
    /// Timers that the receiver had not applied.
    pub timers: Vec<Arc<LeaseTimer>>,
    /// The ids of the sender's other grants and timers, as operation numbers by incarnation. The
    /// receiver had applied them, and they are listed only so that they do not look removed.
    pub known: Vec<(Incarnation, Vec<u64>)>,
    /// Timers that the sender has, although it has not applied their own operations.
    pub early_timers: Vec<Arc<LeaseTimer>>,
    /// Metadata changes that the receiver had not applied, for grants that it knows.
    pub metas: Vec<(OpId, MetaChange)>,
    /// Conflict records that the receiver lacked, or whose acknowledgement it lacked.
    pub records: Vec<LossRecord>,

    // The remaining fields have no key, so they are sent in the first page.
    /// Removals of grants and timers that have not reached the sender.
    pub early_removes: Vec<OpId>,
    /// Removals by fencing token of grants that have not reached the sender.
    pub early_unseen: Vec<UnseenGrant>,
    /// Metadata changes for grants that have not reached the sender.
    pub early_metas: Vec<(OpId, MetaChange)>,
    /// Acknowledgements of conflict records that have not reached the sender.
    pub early_acks: Vec<EarlyAck>,
    /// The published version vectors that shorten revisions (protocol A14).
    pub closed: Vec<(Stamp, Arc<VersionVector>)>,
}

impl StateKey {
    pub(super) fn of_grant(grant: &Grant) -> Self {
        match grant.holder.clone() {
            Holder::Owner(name, _) => StateKey::Name(name),
            Holder::Member(group, member) => StateKey::Member(group, member),
        }
    }

    pub(super) fn of_timer(timer: &LeaseTimer) -> Self {
        StateKey::Lease(timer.lease.clone())
    }

    pub(super) fn of_record(record: &LossRecord) -> Self {
        StateKey::Loser(record.loser())
    }
}

impl MapDelta {
    /// Returns about how many bytes the timers, records and grants of the page have.
    pub(crate) fn weight(&self) -> usize {
        self.new_items().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the key and the size of each timer, record and grant in the page.
    pub(super) fn new_items(&self) -> impl Iterator<Item = (StateKey, usize)> {
        let all_timers = self.timers.iter().chain(&self.early_timers);
        let timers = all_timers.map(|timer| (StateKey::of_timer(timer), timer.weight()));
        let records =
            self.records.iter().map(|record| (StateKey::of_record(record), record.defeat.weight()));
        let grants = self.fresh.iter().map(|(grant, change)| {
            let change_bytes = change.as_ref().map_or(0, |change| change.meta.size());
            (StateKey::of_grant(grant), grant.weight() + change_bytes)
        });

        timers.chain(records).chain(grants).map(|(key, bytes)| (key, KEY_BYTES + bytes))
    }
}

impl StateItem<'_> {
    /// Returns the ids of the grants or timers.
    pub(super) fn ids(&self) -> Vec<OpId> {
        match self {
            StateItem::Timers(timers) => timers.iter().map(|timer| timer.id).collect(),
            StateItem::Grants(grants) => grants.iter().map(|current| current.grant.id).collect(),
            StateItem::Record(_) => Vec::new(),
        }
    }
}

/// A page that is being filled, key by key.
///
/// The page must mention every grant and timer in its range that the sender has applied and not
/// removed, because the receiver takes an omission as a removal. Only the id is sent if the
/// receiver has applied the item too.
struct PageBuilder {
    page: MapDelta,
    /// The numbers for [`MapDelta::known`], by incarnation.
    known: BTreeMap<Incarnation, Vec<u64>>,
    /// The approximate size of the page so far.
    bytes: usize,
}

impl PageBuilder {
    fn new(sender: &VersionVector, receiver: &VersionVector) -> Self {
        let page =
            MapDelta { version: sender.clone(), receiver: receiver.clone(), ..MapDelta::default() };
        Self { page, known: BTreeMap::new(), bytes: 0 }
    }

    /// Adds the parts of the map that have no key, such as early removals. The receiver will count
    /// a removal's operation as applied, and so would otherwise never remove the grant.
    fn add_unkeyed_parts(&mut self, map: &ReplicatedMap) {
        self.page.early_removes = map.early_removes.iter().copied().collect();
        self.page.early_unseen = map.early_unseen.values().flatten().cloned().collect();
        self.page.early_metas =
            map.early_metas.iter().map(|(id, change)| (*id, change.clone())).collect();
        self.page.early_acks = map.records.early_acks.values().copied().collect();
        self.page.closed = map.closed.0.clone().into_iter().collect();
    }

    fn add_item(&mut self, item: StateItem<'_>) {
        self.bytes += KEY_BYTES;
        match item {
            StateItem::Timers(timers) => timers.iter().for_each(|timer| self.add_timer(timer)),
            StateItem::Record(record) => self.add_record(record),
            StateItem::Grants(grants) => grants.iter().for_each(|current| self.add_grant(current)),
        }
    }

    fn add_timer(&mut self, timer: &Arc<LeaseTimer>) {
        // The sender has this timer without its `StartTimer`, usually because an `EndTimers` listed
        // it as still running. The receiver will skip that `EndTimers`, so the page must carry the
        // timer.
        if !self.page.version.covers(timer.id) {
            self.bytes += timer.weight();
            self.page.early_timers.push(Arc::clone(timer));
            return;
        }

        if self.page.receiver.covers(timer.id) {
            self.add_known(timer.id);
        } else {
            self.bytes += timer.weight();
            self.page.timers.push(Arc::clone(timer));
        }
    }

    /// Adds a conflict record if the receiver needs it. Unlike a grant, a record can be omitted,
    /// because each node drops its records by itself.
    fn add_record(&mut self, record: &LossRecord) {
        if record.is_new_to(&self.page.receiver) {
            self.bytes += record.defeat.weight();
            self.page.records.push(record.clone());
        }
    }

    fn add_grant(&mut self, current: &CurrentGrant) {
        let id = current.grant.id;
        let change = current.change.as_deref();

        // This grant came from another node's state, and the sender has yet to apply its operation.
        // The receiver does not take the omission as a removal, because the vector omits it too.
        if !self.page.version.covers(id) {
            return;
        }

        if !self.page.receiver.covers(id) {
            self.bytes += current.weight();
            self.page.fresh.push((Arc::clone(&current.grant), change.cloned()));
            return;
        }

        // The receiver has applied the grant, but may have missed a change to its metadata.
        self.add_known(id);
        if let Some(change) = change
            && !self.page.receiver.covers(change.stamp.id)
        {
            self.bytes += change.meta.size();
            self.page.metas.push((id, change.clone()));
        }
    }

    fn add_known(&mut self, id: OpId) {
        self.known.entry(id.incarnation).or_default().push(id.number);
    }

    fn finish(self, after: Option<StateKey>, upto: Option<StateKey>) -> MapDelta {
        MapDelta { after, upto, known: self.known.into_iter().collect(), ..self.page }
    }
}

/// Sending.
impl ReplicatedMap {
    /// Returns one page of the state for a receiver with this version vector. The page starts after
    /// the key `after`, and has about `bytes_max` bytes.
    pub(crate) fn page_for(
        &self,
        receiver: &VersionVector,
        after: Option<StateKey>,
        bytes_max: usize,
    ) -> MapDelta {
        let mut builder = PageBuilder::new(&self.version, receiver);
        if after.is_none() {
            builder.add_unkeyed_parts(self);
        }

        // The size is checked after each key, so even a key that is larger than a page gets sent.
        let mut upto = None;
        for (key, item) in self.items_after(after.as_ref()) {
            builder.add_item(item);
            if builder.bytes >= bytes_max {
                upto = Some(key);
                break;
            }
        }
        debug_assert!(upto.is_none() || after < upto, "page after {after:?} ends at {upto:?}");

        builder.finish(after, upto)
    }

    /// Returns the whole state, for comparing two maps.
    #[cfg(test)]
    pub(crate) fn snapshot(&self) -> MapDelta {
        let mut state = self.page_for(&VersionVector::default(), None, usize::MAX);
        state.fresh.sort_by_key(|(grant, _)| grant.id);
        state
    }
}

/// The tables of the map as one sequence, in the order of [`StateKey`].
impl ReplicatedMap {
    /// Returns the items after a key, or all items if there is no key.
    pub(super) fn items_after(
        &self,
        after: Option<&StateKey>,
    ) -> impl Iterator<Item = KeyedItem<'_>> {
        // Where to start in each table. `None` skips a table that lies entirely before the key.
        let (lease_start, record_start, name_start) = match after {
            None => (Some(Unbounded), Some(Unbounded), Some(Unbounded)),
            Some(StateKey::Lease(key)) => (Some(Excluded(key)), Some(Unbounded), Some(Unbounded)),
            Some(StateKey::Loser(key)) => (None, Some(Excluded(key)), Some(Unbounded)),
            Some(StateKey::Name(key)) => (None, None, Some(Excluded(key))),
            Some(StateKey::Member(..)) => (None, None, None),
        };
        let last_member = match after {
            Some(StateKey::Member(group, member)) => Some((group, member)),
            None | Some(StateKey::Lease(_) | StateKey::Loser(_) | StateKey::Name(_)) => None,
        };

        let leases = range_from(self.timers.leases(), lease_start)
            .map(|(lease, timers)| (StateKey::Lease(lease.clone()), StateItem::Timers(timers)));
        let records = range_from(self.records.all(), record_start)
            .map(|(loser, record)| (StateKey::Loser(*loser), StateItem::Record(record)));
        let names = name_start
            .into_iter()
            .flat_map(|start| self.grants.names().range::<_, Name>((start, Unbounded)))
            .map(|(name, slot)| (StateKey::Name(name.clone()), StateItem::Grants(slot.all())));

        leases.chain(records).chain(names).chain(self.members_after(last_member))
    }

    /// Returns the remaining members of the last member's group, and then those of later groups.
    fn members_after(
        &self,
        last: Option<(&Group, &Member)>,
    ) -> impl Iterator<Item = KeyedItem<'_>> {
        let first_group = last.map_or(Unbounded, |(group, _)| Included(group));
        let groups = self.grants.groups().range::<_, Group>((first_group, Unbounded));

        groups.flat_map(move |(group, members)| {
            let start = match last {
                Some((last_group, last_member)) if last_group == group => Excluded(last_member),
                _ => Unbounded,
            };
            members.slots.range::<_, Member>((start, Unbounded)).map(|(member, slot)| {
                (StateKey::Member(group.clone(), member.clone()), StateItem::Grants(slot.all()))
            })
        })
    }
}

/// Returns the rows of a table from `start` on, or no rows if there is no start.
fn range_from<'a, K: Ord, V>(
    table: &'a BTreeMap<K, V>,
    start: Option<Bound<&K>>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    start.into_iter().flat_map(|start| table.range::<K, _>((start, Unbounded)))
}
