//! State transfer: a map's state goes from one node to another in pages, by key.
//!
//! The pages of a state are built one after the other, while the map changes. Each page is correct
//! for its keys when it is built. So a node that has merged all pages has everything that the
//! sender had applied before the first page, and still needs the operations since then.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use quorate_api::{Group, Holder, LeaseId, Member, Name};
use serde::{Deserialize, Serialize};

use super::lease_timers::LeaseTimer;
use super::losses::{EarlyAck, LossRecord};
use super::map::ReplicatedMap;
use super::operation::{CurrentGrant, Grant, MetaChange, UnseenGrant};
use super::version_vector::{Incarnation, OpId, Stamp, VersionVector};

/// The approximate size of a key in memory and in a page, excluding data that is new to the
/// receiver.
const KEY_BYTES: usize = 50;

/// A position in a state transfer. Leases come first, so that the entries bound to them are active
/// as soon as they are merged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StateKey {
    Lease(LeaseId),
    /// The conflict record of this grant.
    Loser(OpId),
    Name(Name),
    Member(Group, Member),
}

enum StateItem<'a> {
    Timers(&'a [Arc<LeaseTimer>]),
    Record(&'a LossRecord),
    Grants(&'a [CurrentGrant]),
}

/// The state of a map, or a page of it, for another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    /// The sender's version vector.
    pub version: VersionVector,
    /// The receiver's version vector when it asked.
    pub receiver: VersionVector,
    /// The page contains the keys after this one. `None` for the first page.
    pub after: Option<StateKey>,
    /// The last key of the page. `None` for the last page.
    pub upto: Option<StateKey>,
    /// Grants that the receiver had not applied.
    pub fresh: Vec<(Arc<Grant>, Option<MetaChange>)>,
    /// Timers that the receiver had not applied.
    pub timers: Vec<Arc<LeaseTimer>>,
    /// Other current grants and timers, by number.
    pub known: Vec<(Incarnation, Vec<u64>)>,
    /// Timers that the sender has not applied: they arrived with the end of another timer.
    pub early_timers: Vec<Arc<LeaseTimer>>,
    /// Metadata changes that the receiver had not applied, for grants that it knows.
    pub metas: Vec<(OpId, MetaChange)>,
    pub records: Vec<LossRecord>,
    /// This field and the following ones have no key, so they are sent in the first page.
    pub early_removes: Vec<OpId>,
    pub early_unseen: Vec<UnseenGrant>,
    pub early_metas: Vec<(OpId, MetaChange)>,
    pub early_acks: Vec<EarlyAck>,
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
}

impl MapDelta {
    /// Returns about how many bytes the timers, records and grants of the page have.
    pub(crate) fn weight(&self) -> usize {
        self.new_items().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the key and the size of each timer, record and grant in the page.
    fn new_items(&self) -> impl Iterator<Item = (StateKey, usize)> {
        let timers = self.timers.iter().chain(&self.early_timers);
        let timers = timers.map(|timer| (StateKey::of_timer(timer), timer.weight()));
        let records = self.records.iter();
        let records =
            records.map(|record| (StateKey::Loser(record.loser()), record.defeat.weight()));
        let grants = self.fresh.iter().map(|(grant, change)| {
            let change_bytes = change.as_ref().map_or(0, |change| change.meta.size());
            (StateKey::of_grant(grant), grant.weight() + change_bytes)
        });
        timers.chain(records).chain(grants).map(|(key, bytes)| (key, KEY_BYTES + bytes))
    }
}

impl StateItem<'_> {
    /// Returns the ids of the grants or timers.
    fn ids(&self) -> Vec<OpId> {
        match self {
            StateItem::Timers(timers) => timers.iter().map(|timer| timer.id).collect(),
            StateItem::Grants(held) => held.iter().map(|held| held.grant.id).collect(),
            StateItem::Record(_) => Vec::new(),
        }
    }
}

/// Sending.
impl ReplicatedMap {
    fn items_after(
        &self,
        after: Option<&StateKey>,
    ) -> impl Iterator<Item = (StateKey, StateItem<'_>)> {
        // `None` means that the whole table precedes `after`.
        let leases = match after {
            None => Some(Unbounded),
            Some(StateKey::Lease(lease)) => Some(Excluded(lease)),
            Some(StateKey::Loser(_) | StateKey::Name(_) | StateKey::Member(..)) => None,
        };
        let losers = match after {
            None | Some(StateKey::Lease(_)) => Some(Unbounded),
            Some(StateKey::Loser(loser)) => Some(Excluded(loser)),
            Some(StateKey::Name(_) | StateKey::Member(..)) => None,
        };
        let names = match after {
            None | Some(StateKey::Lease(_) | StateKey::Loser(_)) => Some(Unbounded),
            Some(StateKey::Name(name)) => Some(Excluded(name)),
            Some(StateKey::Member(..)) => None,
        };
        let last = match after {
            Some(StateKey::Member(group, member)) => Some((group, member)),
            None | Some(StateKey::Lease(_) | StateKey::Loser(_) | StateKey::Name(_)) => None,
        };
        let groups = (last.map_or(Unbounded, |(group, _)| Included(group)), Unbounded);

        let leases = leases
            .into_iter()
            .flat_map(|from| self.timers.leases().range::<LeaseId, _>((from, Unbounded)));
        let leases = leases
            .map(|(lease, timers)| (StateKey::Lease(lease.clone()), StateItem::Timers(timers)));
        let losers = losers
            .into_iter()
            .flat_map(|from| self.records.all().range::<OpId, _>((from, Unbounded)));
        let losers =
            losers.map(|(loser, record)| (StateKey::Loser(*loser), StateItem::Record(record)));
        let names = names
            .into_iter()
            .flat_map(|from| self.grants.names().range::<Name, _>((from, Unbounded)));
        let names =
            names.map(|(name, slot)| (StateKey::Name(name.clone()), StateItem::Grants(slot.all())));
        let members =
            self.grants.groups().range::<Group, _>(groups).flat_map(move |(group, members)| {
                let from = last
                    .filter(|(last, _)| *last == group)
                    .map_or(Unbounded, |(_, member)| Excluded(member));
                let members = members.slots.range::<Member, _>((from, Unbounded));
                members.map(|(member, slot)| {
                    (StateKey::Member(group.clone(), member.clone()), StateItem::Grants(slot.all()))
                })
            });
        leases.chain(losers).chain(names).chain(members)
    }

    /// Returns one page of the state for a receiver with this version vector. The page starts after
    /// the key `after`, and has about `bytes_max` bytes.
    pub(crate) fn page_for(
        &self,
        receiver: &VersionVector,
        after: Option<StateKey>,
        bytes_max: usize,
    ) -> MapDelta {
        let mut page = MapDelta {
            version: self.version.clone(),
            receiver: receiver.clone(),
            ..MapDelta::default()
        };
        if after.is_none() {
            page.early_removes = self.early_removes.iter().copied().collect();
            page.early_unseen = self.early_unseen.values().flatten().cloned().collect();
            page.early_metas =
                self.early_metas.iter().map(|(id, change)| (*id, change.clone())).collect();
            page.early_acks = self.records.early_acks.values().copied().collect();
            page.closed = self.closed.0.clone().into_iter().collect();
        }
        let mut known = BTreeMap::<Incarnation, Vec<u64>>::new();
        let mut bytes = 0;
        let mut add_known = |id: OpId| known.entry(id.incarnation).or_default().push(id.number);
        for (key, item) in self.items_after(after.as_ref()) {
            bytes += KEY_BYTES;
            match item {
                StateItem::Timers(timers) => timers.iter().for_each(|timer| {
                    let timers = match (self.version.covers(timer.id), receiver.covers(timer.id)) {
                        (false, _) => &mut page.early_timers,
                        (true, false) => &mut page.timers,
                        (true, true) => return add_known(timer.id),
                    };
                    bytes += timer.weight();
                    timers.push(Arc::clone(timer));
                }),
                StateItem::Record(record) => {
                    if record.is_new_to(receiver) {
                        bytes += record.defeat.weight();
                        page.records.push(record.clone());
                    }
                }
                // Skip grants that the version vector does not cover. They come from a state that
                // this node is still merging.
                StateItem::Grants(held) => {
                    held.iter().filter(|held| self.version.covers(held.grant.id)).for_each(|held| {
                        let id = held.grant.id;
                        let change = held.change.as_deref();
                        if !receiver.covers(id) {
                            bytes += held.weight();
                            page.fresh.push((Arc::clone(&held.grant), change.cloned()));
                            return;
                        }
                        add_known(id);
                        if let Some(change) =
                            change.filter(|change| !receiver.covers(change.stamp.id))
                        {
                            bytes += change.meta.size();
                            page.metas.push((id, change.clone()));
                        }
                    })
                }
            }
            if bytes >= bytes_max {
                page.upto = Some(key);
                break;
            }
        }
        page.after = after;
        page.known = known.into_iter().collect();
        page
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

    /// Splits off the end of a page that is too much for one step, because it has more than
    /// `bytes_max` bytes, or because this node has too many keys in its range. A short page can
    /// imply the removal of a million keys that its sender lacks.
    pub(crate) fn split_page(&self, page: &mut MapDelta, bytes_max: usize) -> Option<MapDelta> {
        let keys_max = bytes_max / KEY_BYTES / 2;
        let ours = self.items_after(page.after.as_ref()).nth(keys_max).map(|(key, _)| key);
        let mut bytes = 0;
        let theirs = page.new_items().find_map(|(key, item_bytes)| {
            bytes += item_bytes;
            (bytes >= bytes_max).then_some(key)
        });
        let last = ours.into_iter().chain(theirs).min()?;
        if page.upto.as_ref().is_some_and(|upto| *upto <= last) {
            return None;
        }

        let is_later = |timer: &mut Arc<LeaseTimer>| StateKey::of_timer(timer) > last;
        let timers = page.timers.extract_if(.., is_later).collect();
        let early_timers = page.early_timers.extract_if(.., is_later).collect();
        let is_later = |record: &mut LossRecord| StateKey::Loser(record.loser()) > last;
        let records = page.records.extract_if(.., is_later).collect();
        // New grants stay with the removals of their keys, or the two would look like a conflict.
        let fresh =
            page.fresh.extract_if(.., |(grant, _)| StateKey::of_grant(grant) > last).collect();
        // These changes are for grants that both nodes know, so any part can apply them.
        let metas = page.metas.split_off(page.metas.len().min(keys_max + 1));
        let upto = page.upto.replace(last.clone());
        Some(MapDelta {
            version: page.version.clone(),
            after: Some(last),
            upto,
            fresh,
            timers,
            known: page.known.clone(),
            early_timers,
            metas,
            records,
            ..MapDelta::default()
        })
    }

    /// Merges a page. The state counts as applied after
    /// [`finish_merge`](Self::finish_merge), which must follow the last page.
    ///
    /// A grant that the sender's vector covers but the page lacks was removed on the sender. A
    /// grant that this node's vector does not cover is new.
    pub(crate) fn merge_page(&mut self, page: MapDelta) {
        let MapDelta {
            version, receiver: _, after, upto, fresh, timers, known, early_timers, ..
        } = page;
        let MapDelta {
            metas,
            records,
            early_removes,
            early_unseen,
            early_metas,
            early_acks,
            closed,
            ..
        } = page;
        closed.into_iter().for_each(|(stamp, incarnations)| self.closed.add(stamp, incarnations));
        let known = known.iter().flat_map(|(incarnation, numbers)| {
            numbers.iter().map(|number| OpId { incarnation: *incarnation, number: *number })
        });
        let theirs = known
            .chain(fresh.iter().map(|(grant, _)| grant.id))
            .chain(timers.iter().map(|timer| timer.id));
        let theirs = theirs.collect::<BTreeSet<_>>();
        let is_in_page = |key: &StateKey| upto.as_ref().is_none_or(|upto| key <= upto);
        let ours = self.items_after(after.as_ref()).take_while(|(key, _)| is_in_page(key));
        let ours = ours.flat_map(|(_, item)| item.ids());
        let gone =
            ours.filter(|id| version.covers(*id) && !theirs.contains(id)).collect::<Vec<_>>();

        // Add new timers first, so that a lease that moved to another node is never left without
        // one.
        let timers = timers.into_iter().filter(|timer| version.covers(timer.id));
        timers.chain(early_timers).for_each(|timer| self.add_early_timer(timer));
        if after.is_none() {
            self.merging = version.clone();
        }
        self.unmerged_after =
            if let Some(StateKey::Lease(last)) = upto { Some(last) } else { None };
        gone.into_iter().for_each(|id| self.take_out(id));
        early_removes.into_iter().for_each(|id| self.remove(id));
        early_unseen.into_iter().for_each(|unseen| self.remove_unseen(unseen));
        for (grant, change) in fresh.into_iter().filter(|(grant, _)| version.covers(grant.id)) {
            let id = grant.id;
            if self.version.covers(id) {
                // Both nodes have the grant, or it was removed here.
                if let Some(change) = change {
                    self.grants.set_meta(id, change);
                }
            } else if !self.was_removed_early(&grant) {
                self.add_grant(grant, change);
            }
        }
        for (id, change) in metas.into_iter().chain(early_metas) {
            if !self.grants.set_meta(id, change.clone()) && !self.version.covers(id) {
                self.add_early_meta(id, change);
            }
        }
        let losers = records
            .iter()
            .map(|record| record.loser())
            .filter(|loser| self.records.get(*loser).is_none());
        let losers = losers.collect::<Vec<_>>();
        self.records.merge(records, early_acks, &self.version);
        for loser in losers.into_iter().filter(|loser| self.records.get(*loser).is_some()) {
            self.grants.change_log.note_record(loser);
        }
        self.grants.changes += 1;
    }

    fn was_removed_early(&self, grant: &Grant) -> bool {
        let mut unseen = self.early_unseen.get(&grant.id).into_iter().flatten();
        self.early_removes.contains(&grant.id) || unseen.any(|unseen| unseen.is(grant))
    }

    /// Records that every operation covered by this vector has been applied.
    pub(crate) fn finish_merge(&mut self, version: &VersionVector) {
        self.version.merge(version);
        self.merging = VersionVector::default();
        self.grants.changes += 1;
        self.early_removes.retain(|id| !self.version.covers(*id));
        self.early_unseen.retain(|id, _| !self.version.covers(*id));
        self.early_metas.retain(|id, _| !self.version.covers(*id));
        self.records.early_acks.retain(|_, ack| !self.version.covers(ack.record));
    }
}
