//! State transfer: a map's state goes from one node to another in pages, by key.
//!
//! Nodes normally send each other operations, but keep only the recent ones. A node that is new or
//! was away for long therefore gets a peer's state instead, and merges it into its own. It cannot
//! simply adopt that state, because it may have writes that the peer lacks.
//!
//! The sender builds each page with [`page_for`]. The receiver cuts it into small parts with
//! [`split_page`], merges those with [`merge_page`], and calls [`finish_merge`] after the last one.
//!
//! # How removals are transferred without tombstones
//!
//! A page lists the sender's grants (registrations) and lease timers in a range of keys. It comes
//! with the sender's version vector, which *covers* the ids of the operations that the sender has
//! applied. If only one of the two nodes has a grant or timer, the other node's vector shows why:
//!
//! | has the grant | the other node's vector | so the other node | and the receiver |
//! |---|---|---|---|
//! | the receiver | covers it | has removed it | removes it ([`removed_on_sender`]) |
//! | the receiver | does not cover it | has not received it | keeps it |
//! | the sender | covers it | has removed it | skips it ([`merge_grant`]) |
//! | the sender | does not cover it | has not received it | adds it, unless removed early |
//!
//! For example, the sender has the vector `{A: 3}` and only the grant A.3. The receiver has the
//! vector `{A: 2, B: 1}` and the grants A.1 and B.1. It removes A.1, keeps B.1, and adds A.3.
//!
//! A change is *early* if it has arrived before the operation that it refers to, such as a removal
//! before its grant. [`map`](super::map) has the whole argument for why a deleted entry cannot
//! return.
//!
//! # Changes during a transfer
//!
//! The pages of a state are built one after the other, while the map changes. Each page is correct
//! for its keys when it is built. So a node that has merged all pages has everything that the
//! sender had applied before the first page, and still needs the operations since then.
//!
//! [`page_for`]: ReplicatedMap::page_for
//! [`split_page`]: ReplicatedMap::split_page
//! [`merge_page`]: ReplicatedMap::merge_page
//! [`finish_merge`]: ReplicatedMap::finish_merge
//! [`removed_on_sender`]: ReplicatedMap::removed_on_sender
//! [`merge_grant`]: ReplicatedMap::merge_grant

use std::collections::{BTreeMap, BTreeSet};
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
const KEY_BYTES: usize = 50;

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
enum StateItem<'a> {
    Timers(&'a [Arc<LeaseTimer>]),
    Record(&'a LossRecord),
    Grants(&'a [CurrentGrant]),
}

type KeyedItem<'a> = (StateKey, StateItem<'a>);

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
    fn of_grant(grant: &Grant) -> Self {
        match grant.holder.clone() {
            Holder::Owner(name, _) => StateKey::Name(name),
            Holder::Member(group, member) => StateKey::Member(group, member),
        }
    }

    fn of_timer(timer: &LeaseTimer) -> Self {
        StateKey::Lease(timer.lease.clone())
    }

    fn of_record(record: &LossRecord) -> Self {
        StateKey::Loser(record.loser())
    }
}

impl MapDelta {
    /// Returns about how many bytes the timers, records and grants of the page have.
    pub(crate) fn weight(&self) -> usize {
        self.new_items().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the key and the size of each timer, record and grant in the page.
    fn new_items(&self) -> impl Iterator<Item = (StateKey, usize)> {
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

    /// Returns the key of the item with which the page reaches `bytes_max` bytes, if it does.
    fn key_at_size(&self, bytes_max: usize) -> Option<StateKey> {
        let mut bytes = 0;
        for (key, item_bytes) in self.new_items() {
            bytes += item_bytes;
            if bytes >= bytes_max {
                return Some(key);
            }
        }
        None
    }

    /// Returns the ids of the grants and timers that the sender has applied and not removed.
    fn present_ids(&self) -> BTreeSet<OpId> {
        let known = self.known.iter().flat_map(|(incarnation, numbers)| {
            numbers.iter().map(|number| OpId { incarnation: *incarnation, number: *number })
        });
        let grants = self.fresh.iter().map(|(grant, _)| grant.id);
        let timers = self.timers.iter().map(|timer| timer.id);

        known.chain(grants).chain(timers).collect()
    }

    /// Ends this page at the key `last`, and returns a page for the later keys. At most `metas_max`
    /// metadata changes stay in this page.
    fn split_after(&mut self, last: StateKey, metas_max: usize) -> MapDelta {
        let is_later = |timer: &mut Arc<LeaseTimer>| StateKey::of_timer(timer) > last;
        let timers = self.timers.extract_if(.., is_later).collect();
        let early_timers = self.early_timers.extract_if(.., is_later).collect();
        let records =
            self.records.extract_if(.., |record| StateKey::of_record(record) > last).collect();

        // A new grant must be merged in the same step as the removal of the grant that it replaced,
        // or the two would look like a conflict. Splitting by key keeps them together.
        let fresh =
            self.fresh.extract_if(.., |(grant, _)| StateKey::of_grant(grant) > last).collect();

        // These changes are for grants that both nodes know, so either part can apply them.
        let metas = self.metas.split_off(self.metas.len().min(metas_max));

        let upto = self.upto.replace(last.clone());
        MapDelta {
            version: self.version.clone(),
            after: Some(last),
            upto,
            fresh,
            timers,
            // Ids do not reveal their keys, so both parts need all of them.
            known: self.known.clone(),
            early_timers,
            metas,
            records,
            ..MapDelta::default()
        }
    }
}

impl StateItem<'_> {
    /// Returns the ids of the grants or timers.
    fn ids(&self) -> Vec<OpId> {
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

/// Receiving.
impl ReplicatedMap {
    /// Merges a whole state. This node must cover the version vector that the state was built for.
    #[cfg(test)]
    pub(crate) fn merge(&mut self, state: MapDelta) {
        let version = state.version.clone();
        self.merge_page(state);
        self.finish_merge(&version);
    }

    /// Splits off the end of a page that is too much work for one step, and returns that end.
    pub(crate) fn split_page(&self, page: &mut MapDelta, bytes_max: usize) -> Option<MapDelta> {
        // The work depends on the size of the page, but also on this node's keys in its range. A
        // short page can imply the removal of a million keys that its sender lacks.
        let keys_max = bytes_max / KEY_BYTES / 2;
        let last_by_keys = self.items_after(page.after.as_ref()).nth(keys_max).map(|(key, _)| key);
        let last_by_size = page.key_at_size(bytes_max);
        let last = last_by_keys.into_iter().chain(last_by_size).min()?;

        let ends_within_limits = page.upto.as_ref().is_some_and(|upto| *upto <= last);
        if ends_within_limits {
            return None;
        }

        let metas_max = keys_max + 1;
        Some(page.split_after(last, metas_max))
    }

    /// Merges a page. Pages must be merged in order, and the state counts as applied only after
    /// [`finish_merge`](Self::finish_merge), which must follow the last page.
    pub(crate) fn merge_page(&mut self, page: MapDelta) {
        // The sender's removals are determined while the page is still whole, and are repeated
        // below: after the new timers are added, and before the new grants are.
        let removed = self.removed_on_sender(&page);

        for (stamp, incarnations) in page.closed {
            self.closed.add(stamp, incarnations);
        }

        // New timers are added before old ones are removed, so that a lease that has moved to
        // another node is never left without a timer.
        let timers = page.timers.into_iter().filter(|timer| page.version.covers(timer.id));
        for timer in timers.chain(page.early_timers) {
            self.add_timer_unless_ended(timer);
        }

        // Record how far the merge has come, so that an operation that arrives late does not
        // restore what the page omits. Doing this any earlier would make the page's own timers look
        // ended.
        if page.after.is_none() {
            self.merging_version = page.version.clone();
        }
        self.unmerged_after = match page.upto {
            Some(StateKey::Lease(last)) => Some(last),
            None | Some(StateKey::Loser(_) | StateKey::Name(_) | StateKey::Member(..)) => None,
        };

        // Repeat the sender's removals, including those of grants that it has not received yet.
        for id in removed {
            self.remove_if_present(id);
        }
        for id in page.early_removes {
            self.remove(id);
        }
        for unseen in page.early_unseen {
            self.remove_unseen(unseen);
        }

        // A correct sender includes only grants that its own vector covers.
        for (grant, change) in page.fresh {
            if page.version.covers(grant.id) {
                self.merge_grant(grant, change);
            }
        }
        for (id, change) in page.metas.iter().chain(&page.early_metas) {
            self.set_meta(*id, change);
        }

        self.merge_records(page.records, page.early_acks);
        self.grants.changes += 1;
    }

    /// Returns this node's grants and timers in the range of a page that the sender has removed.
    ///
    /// If the sender's vector covers an id, the sender has applied the operation that added the
    /// item. So if the page does not mention that item, the sender must have removed it since.
    fn removed_on_sender(&self, page: &MapDelta) -> Vec<OpId> {
        let present_on_sender = page.present_ids();

        self.items_after(page.after.as_ref())
            .take_while(|(key, _)| page.upto.as_ref().is_none_or(|upto| key <= upto))
            .flat_map(|(_, item)| item.ids())
            .filter(|id| page.version.covers(*id) && !present_on_sender.contains(id))
            .collect()
    }

    /// Adds a grant that the sender has, unless this node knows that it was removed.
    fn merge_grant(&mut self, grant: Arc<Grant>, change: Option<MetaChange>) {
        // This node has applied the grant since it requested the page. Either the grant is still
        // here, or it was removed and must stay removed. Only the metadata change can be new.
        if self.version.covers(grant.id) {
            if let Some(change) = change {
                self.grants.set_meta(grant.id, change);
            }
            return;
        }

        if !self.was_removed_early(&grant) {
            self.add_grant(grant, change);
        }
    }

    /// Returns whether a removal of this grant has arrived before the grant's own operation.
    fn was_removed_early(&self, grant: &Grant) -> bool {
        let mut unseen = self.early_unseen.get(&grant.id).into_iter().flatten();
        self.early_removes.contains(&grant.id) || unseen.any(|unseen| unseen.is(grant))
    }

    /// Merges the sender's conflict records, and reports the new ones to watchers.
    fn merge_records(&mut self, records: Vec<LossRecord>, early_acks: Vec<EarlyAck>) {
        let losers = records.iter().map(LossRecord::loser);
        let unknown: Vec<_> = losers.filter(|loser| self.records.get(*loser).is_none()).collect();

        self.records.merge(records, early_acks, &self.version);

        // The merge skips records that this node has dropped before, and those are not reported.
        for loser in unknown {
            if self.records.get(loser).is_some() {
                self.grants.change_log.record_conflict(loser);
            }
        }
    }

    /// Completes a merge: every operation that `version` covers now counts as applied. This must be
    /// the vector of the first page, because earlier pages may lack what a later vector covers.
    pub(crate) fn finish_merge(&mut self, version: &VersionVector) {
        self.version.merge(version);
        self.merging_version = VersionVector::default();
        self.grants.changes += 1;

        // The newly covered operations will never be applied here, so nothing may wait for them.
        self.early_removes.retain(|id| !self.version.covers(*id));
        self.early_unseen.retain(|id, _| !self.version.covers(*id));
        self.early_metas.retain(|id, _| !self.version.covers(*id));
        self.records.early_acks.retain(|_, ack| !self.version.covers(ack.record));
    }
}

/// The tables of the map as one sequence, in the order of [`StateKey`].
impl ReplicatedMap {
    /// Returns the items after a key, or all items if there is no key.
    fn items_after(&self, after: Option<&StateKey>) -> impl Iterator<Item = KeyedItem<'_>> {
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
        let names = range_from(self.grants.names(), name_start)
            .map(|(name, slot)| (StateKey::Name(name.clone()), StateItem::Grants(slot.all())));

        leases.chain(records).chain(names).chain(self.members_after(last_member))
    }

    /// Returns the remaining members of the last member's group, and then those of later groups.
    fn members_after(
        &self,
        last: Option<(&Group, &Member)>,
    ) -> impl Iterator<Item = KeyedItem<'_>> {
        let first_group = last.map_or(Unbounded, |(group, _)| Included(group));
        let groups = self.grants.groups().range::<Group, _>((first_group, Unbounded));

        groups.flat_map(move |(group, members)| {
            let start = match last {
                Some((last_group, last_member)) if last_group == group => Excluded(last_member),
                _ => Unbounded,
            };
            members.slots.range::<Member, _>((start, Unbounded)).map(|(member, slot)| {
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
