//! State transfer, the receiver's half: merges the [pages](super::state) of a peer's map.
//!
//! A node that has missed too many operations gets a peer's state. It cannot simply adopt that
//! state, because it may have writes that the peer lacks. Nor can it take the union, which would
//! restore deleted entries. The receiver cuts each page into small parts with [`split_page`],
//! merges those with [`merge_page`], and calls [`finish_merge`] after the last one.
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
//! A grant is removed *early* if its removal arrives before its own operation. [`map`](super::map)
//! has the whole argument for why a deleted entry cannot return.
//!
//! [`split_page`]: ReplicatedMap::split_page
//! [`merge_page`]: ReplicatedMap::merge_page
//! [`finish_merge`]: ReplicatedMap::finish_merge
//! [`removed_on_sender`]: ReplicatedMap::removed_on_sender
//! [`merge_grant`]: ReplicatedMap::merge_grant

use std::collections::BTreeSet;
use std::sync::Arc;

use super::lease_timers::LeaseTimer;
use super::losses::{EarlyAck, LossRecord};
use super::map::ReplicatedMap;
use super::operation::{Grant, MetaChange};
use super::state::{KEY_BYTES, MapDelta, StateKey};
use super::version_vector::{OpId, VersionVector};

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

        // Metadata changes get the same bound as the keys, of which `nth` has kept one more.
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

impl MapDelta {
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
