//! The add-wins observed-remove map: applies operations.
//!
//! There are no tombstones: see [`state`](super::state) for how nodes tell what was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::memory::{SizedTable, TableUsage, text_len};
use quorate_api::{CredentialName, Entry, Holder, LeaseId, Meta, Name, Revision};

use super::charges::{GROUP_BYTES, MapCharges, grant_bytes, lease_bytes};
use super::grants::GrantTable;
use super::lease_timers::{LeaseState, LeaseTimer, TimerTable};
use super::losses::{LossRecord, LossRecords};
use super::operation::{
    CurrentGrant, Grant, MetaChange, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use super::version_vector::{ClosedIncarnations, Incarnation, OpId, VersionVector};
use super::visibility::Visibility;

/// Maximum size of a map whose invariants are checked. Without a limit, tests with many entries
/// would be too slow in debug builds.
const CHECKED_LEN_MAX: usize = 100;

/// The grants, timers and conflict records that result from the applied operations.
///
/// Invariants between steps ([`ReplicatedMap::assert_invariants`]), regardless of what peers send:
/// - The invariants of [`GrantTable`].
/// - The grant table's state for each lease matches the lease's timers. So a lease can be kept
///   alive exactly when its entries are visible.
/// - The `early_*` fields refer only to operations that the version vector does not cover. Any
///   other item in them would never be dropped.
/// - A grant that was removed before it arrived is not in the map, whether it arrived in a state
///   transfer or in its own operation.
#[derive(Clone, Debug, Default)]
pub struct ReplicatedMap {
    /// The operations that were applied.
    pub(crate) version: VersionVector,
    pub(crate) grants: GrantTable,
    pub(crate) timers: TimerTable,
    pub(crate) records: LossRecords,
    pub(crate) closed: ClosedIncarnations,
    /// The grants of leases whose ids have passed to another credential. This node has to remove
    /// them, or that credential could keep them alive (protocol A2).
    pub(crate) disowned: Vec<OpId>,
    /// The version of the state whose pages are being merged.
    pub(super) merging: VersionVector,
    /// Leases after this one are in pages that have not been merged yet. `None` if there are no
    /// such leases.
    pub(super) unmerged_after: Option<LeaseId>,
    /// Grants and timers that were removed before they arrived. Each id is dropped when its
    /// operation arrives.
    pub(super) early_removes: BTreeSet<OpId>,
    /// Grants that were removed by fencing token before they arrived.
    pub(super) early_unseen: BTreeMap<OpId, BTreeSet<UnseenGrant>>,
    /// Metadata changes for grants that have not arrived.
    pub(super) early_metas: BTreeMap<OpId, MetaChange>,
}

/// The result of an attempt to apply an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    Now,
    /// The operation had already been applied.
    Before,
    /// An earlier operation of the same incarnation has not arrived yet.
    Gap,
}

impl ReplicatedMap {
    pub(crate) fn new(visibility: Visibility) -> Self {
        Self { grants: GrantTable::new(visibility), ..Self::default() }
    }

    /// Panics if one of the type's documented invariants is violated. Large maps are not checked.
    pub(crate) fn assert_invariants(&self) {
        let leases = self.timers.leases();
        let visibility = &self.grants.visibility;
        if self.grants.len() + leases.len() + self.awaited().take(CHECKED_LEN_MAX).count()
            >= CHECKED_LEN_MAX
        {
            return;
        }
        self.grants.assert_invariants();
        let is_current = |lease| visibility.lease(lease) == self.timers.state(lease);
        assert!(
            visibility.lease_count() == leases.len() && leases.keys().all(is_current),
            "grants follow timers"
        );
        let live = leases.keys().filter(|lease| self.timers.state(lease) == LeaseState::Live);
        assert_eq!(
            visibility.live_count(),
            live.count(),
            "the number of live leases matches a full recount"
        );
        assert!(
            self.awaited().all(|id| !self.version.covers(id)),
            "nothing waits for an applied operation"
        );
        assert!(
            self.early_removes.iter().all(|id| self.grants.get(*id).is_none()),
            "a removed grant stays out"
        );
        assert!(self.has_right_charges(), "the charges match a full recount");
    }

    /// Returns whether the charges match a full recount. Visits every grant and lease.
    pub(crate) fn has_right_charges(&self) -> bool {
        let mut charges = MapCharges::default();
        self.grants.slots().flat_map(|slot| slot.all()).for_each(|held| charges.add_grant(held));
        for members in self.grants.groups().values() {
            charges.move_group(None, members.payer().map(Arc::as_ref));
        }
        for lease in self.timers.leases().keys() {
            charges.set_lease(lease, self.timers.state(lease), self.timers.of(lease));
        }
        self.grants.charges == charges
    }

    /// Returns about how much memory the map takes, in bytes. Conflict records are not included,
    /// because they have their own share of the budget.
    pub fn bytes(&self) -> usize {
        self.grants.charges.total()
    }

    /// Returns the memory of the map by account.
    pub fn usage(&self) -> TableUsage {
        let charges = &self.grants.charges;
        TableUsage { bytes: self.bytes(), garbage: charges.garbage, leases: charges.ledger.clone() }
    }

    /// Returns about how much memory the conflict records take, in bytes.
    pub fn conflict_bytes(&self) -> usize {
        self.records.bytes()
    }

    /// Returns whether events have yet to report changes that lookups already show.
    pub fn has_pending_events(&self) -> bool {
        self.grants.is_stale()
    }

    /// Returns the entry of a name according to the events so far.
    pub fn reported_entry(&self, name: &Name) -> Option<Entry> {
        self.grants.names().get(name)?.counted_entry()
    }

    /// Returns whether the grant with this id has arrived and was removed.
    pub fn has_removed(&self, id: OpId) -> bool {
        self.version.covers(id) && self.grants.get(id).is_none()
    }

    /// Returns an operation that a revision's version vector covers but this map lacks, if any.
    pub fn first_missing(&self, wanted: &VersionVector) -> Option<OpId> {
        let of_closed = || self.version.first_missing(&self.closed.expand(wanted));
        self.version.first_missing(wanted).or_else(of_closed)
    }

    /// Returns the version vector as a revision for clients.
    pub(crate) fn revision(&self) -> Revision {
        self.version.revision(&self.closed)
    }

    /// Applies an operation exactly once, and only after all earlier operations of its incarnation.
    pub(crate) fn apply(&mut self, operation: &Operation) -> ApplyResult {
        let id = operation.id();
        let last = self.version.get(id.incarnation);
        // During a merge, a late operation must not restore a grant that a page has removed.
        if id.number <= last || self.merging.covers(id) {
            return ApplyResult::Before;
        }
        if id.number != last + 1 {
            return ApplyResult::Gap;
        }
        self.version.raise(id.incarnation, id.number);
        self.grants.changes += 1;
        let removed_early = self.early_removes.remove(&id);
        let unseen = self.early_unseen.remove(&id).unwrap_or_default();
        let early_meta = self.early_metas.remove(&id);
        match operation {
            Operation::Add(grant) => {
                for taken in &grant.takes {
                    self.remove(*taken);
                }
                if !removed_early && !unseen.iter().any(|unseen| unseen.is(grant)) {
                    self.add_grant(Arc::clone(grant), early_meta);
                } else {
                    self.grants.note_removed(grant);
                }
            }
            Operation::SetMeta { grant, change } => {
                if !self.grants.set_meta(*grant, change.clone()) && !self.version.covers(*grant) {
                    self.add_early_meta(*grant, change.clone());
                }
            }
            Operation::Remove { grants, reason, stamp } => {
                for removed in grants {
                    self.remove(*removed);
                }
                if let RemoveReason::Conflict(defeat) = reason {
                    let loser = OpId::of(&defeat.loser.1);
                    if self.records.get(loser).is_none() {
                        self.grants.change_log.note_record(loser);
                    }
                    self.records.add(LossRecord::new(*stamp, (**defeat).clone()));
                }
            }
            Operation::StartTimer(timer) => {
                if !removed_early {
                    self.add_timer(Arc::clone(timer));
                }
            }
            Operation::EndTimers { timers, reason: TimerEnd::Expired { others }, .. } => {
                others.iter().for_each(|timer| self.add_early_timer(Arc::clone(timer)));
                timers.iter().for_each(|timer| self.remove(*timer));
            }
            Operation::EndTimers { timers, reason: TimerEnd::Revoked { grants }, .. } => {
                let leases = timers
                    .iter()
                    .filter_map(|id| self.timers.get(*id))
                    .map(|timer| timer.lease.clone());
                let leases = leases.collect::<Vec<_>>();
                grants.iter().chain(timers).for_each(|removed| self.remove(*removed));
                let left =
                    leases.into_iter().filter(|lease| self.grants.orphaned.contains_key(lease));
                self.grants.revoked.extend(left.map(|lease| (lease, id.incarnation)));
            }
            Operation::Acknowledge { stamp, loser, record } => {
                self.records.acknowledge(*loser, *record, stamp.id, &self.version);
            }
            Operation::RemoveUnseen { grant, .. } => self.remove_unseen(grant.clone()),
            Operation::CloseRuns { stamp, incarnations } => {
                self.closed.add(*stamp, incarnations.clone())
            }
        }
        ApplyResult::Now
    }

    /// Removes a grant or timer, or ensures that it is not added when it arrives.
    pub(super) fn remove(&mut self, id: OpId) {
        self.take_out(id);
        if !self.version.covers(id) {
            self.early_removes.insert(id);
            self.early_metas.remove(&id);
        }
    }

    pub(super) fn remove_unseen(&mut self, unseen: UnseenGrant) {
        let id = unseen.id;
        // A state transfer can deliver a grant before the version vector covers it.
        if self.grants.get(id).is_some_and(|grant| unseen.is(grant)) {
            self.grants.remove(id);
        }
        if !self.version.covers(id) {
            self.early_unseen.entry(id).or_default().insert(unseen);
        }
    }

    /// Returns whether an operation that has not arrived is mentioned by one that has.
    pub(crate) fn is_mentioned(&self, id: OpId) -> bool {
        self.early_removes.contains(&id)
            || self.early_unseen.contains_key(&id)
            || self.early_metas.contains_key(&id)
            || self.timers.get(id).is_some()
    }

    /// Returns the operations that have not arrived, but whose grants or timers other operations
    /// have already removed or changed.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = OpId> {
        self.early_removes
            .iter()
            .chain(self.early_unseen.keys())
            .chain(self.early_metas.keys())
            .copied()
    }

    /// Discards the pending changes for an operation that will never arrive.
    pub(crate) fn stop_waiting(&mut self, id: OpId) {
        self.early_removes.remove(&id);
        self.early_unseen.remove(&id);
        self.early_metas.remove(&id);
    }

    /// Returns the number of grants that were removed by fencing token and have not arrived.
    pub(crate) fn unseen_len(&self) -> usize {
        self.early_unseen.values().map(BTreeSet::len).sum()
    }

    pub(super) fn take_out(&mut self, id: OpId) {
        if !self.grants.remove(id)
            && let Some(timer) = self.timers.remove(id)
        {
            self.update_lease(&timer.lease);
            self.grants
                .orphaned
                .entry(timer.lease.clone())
                .and_modify(|origin| *origin = Some(timer.origin.id));
        }
    }

    fn add_timer(&mut self, timer: Arc<LeaseTimer>) {
        self.timers.insert(Arc::clone(&timer));
        self.update_lease(&timer.lease);
    }

    /// Adds a timer whose own operation may not have arrived yet, unless it is known to have ended.
    pub(super) fn add_early_timer(&mut self, timer: Arc<LeaseTimer>) {
        // If the lease's page was merged without this timer, the timer has ended. If the page is
        // still to come, it will remove an ended timer itself.
        let is_page_merged = self.unmerged_after.as_ref().is_none_or(|last| timer.lease <= *last);
        let has_arrived =
            self.version.covers(timer.id) || (is_page_merged && self.merging.covers(timer.id));
        if !has_arrived && !self.early_removes.contains(&timer.id) {
            self.add_timer(timer);
        }
    }

    fn update_lease(&mut self, lease: &LeaseId) {
        let state = self.timers.state(lease);
        let charged = self.grants.charges.set_lease(lease, state, self.timers.of(lease));
        let former = charged.or_else(|| self.grants.former_credentials.get(lease).cloned());
        self.grants.set_lease(lease, state);

        let Some(former) = former else { return };
        if self.grants.orphaned.contains_key(lease) {
            self.grants.former_credentials.insert(lease.clone(), former);
        } else if self.timers.credential(lease).is_some_and(|current| current != former) {
            self.disowned.extend(self.grants.bound_to(lease));
        }
    }

    /// Updates one batch of a process's timers, hiding those up to this TTL and activating the
    /// others. Returns whether this was the last batch.
    pub(crate) fn hide_timers(&mut self, incarnation: Incarnation, ttl_ms: u64) -> bool {
        let (leases, is_done) = self.timers.set_hidden_ttl(incarnation, ttl_ms);
        leases.iter().for_each(|lease| self.update_lease(lease));
        is_done
    }

    pub(super) fn add_early_meta(&mut self, id: OpId, change: MetaChange) {
        if self.early_removes.contains(&id) {
            return;
        }
        if self.early_metas.get(&id).is_none_or(|known| known.stamp < change.stamp) {
            self.early_metas.insert(id, change);
        }
    }

    pub(super) fn add_grant(&mut self, grant: Arc<Grant>, change: Option<MetaChange>) {
        let id = grant.id;
        // A faulty peer's state may contain a grant twice.
        if self.grants.get(id).is_some() {
            return;
        }
        self.grants.insert(CurrentGrant::new(grant, change));
        if let Some(change) = self.early_metas.remove(&id) {
            self.grants.set_meta(id, change);
        }
    }
}

impl SizedTable for ReplicatedMap {
    fn entry_bytes(holder: &Holder, meta: &Meta, lease: Option<&LeaseId>) -> usize {
        grant_bytes(text_len(holder, meta, lease))
    }

    fn lease_bytes(lease: Option<&LeaseId>, credential: Option<&CredentialName>) -> usize {
        lease_bytes(lease, credential)
    }

    fn new_group_bytes(&self, holder: &Holder) -> usize {
        match holder {
            Holder::Member(group, _) if !self.grants.groups().contains_key(group) => GROUP_BYTES,
            Holder::Member(..) | Holder::Owner(..) => 0,
        }
    }

    fn replaced_entry(&self, holder: &Holder) -> Option<Entry> {
        self.grants.entry(holder)
    }

    fn credential_of(&self, lease: &LeaseId) -> Option<Option<CredentialName>> {
        (self.timers.state(lease) == LeaseState::Live).then(|| self.timers.credential(lease))
    }
}
