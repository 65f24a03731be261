//! The replicated map, which applies operations so that all nodes converge. It also keeps the state
//! of each lease in line with the lease's timers, and reports its own memory use.
//!
//! Nodes add and remove the same names concurrently, and receive each other's operations in any
//! order. So each registration is a separate [grant](Grant) with a unique id, and a removal lists
//! the ids of the grants that its node had observed. If node A removes grant A.1 of a name while
//! node B registers the name again as B.1, every node ends up with B.1. This is known as an
//! add-wins observed-remove map.
//!
//! # Why a deleted entry cannot return
//!
//! There are no tombstones. A grant has the id of the operation that added it, and the version
//! vector *covers* (records) every operation that was applied. So **a grant that the vector covers
//! but the map lacks has been removed**. If a removal arrives before the vector covers its grant,
//! the map remembers it as an *early removal* until the vector does. Timers follow the same rules.
//!
//! A removed grant or timer can reach a node in five ways, and a check stops each of them:
//!
//! 1. Its operation arrives a second time. [`apply`] ignores operations that the vector covers.
//! 2. Its operation arrives after the removal, which came from another node. [`remove`] has left
//!    an early removal for it, so [`apply_add`] skips the grant.
//! 3. It is in the state of a peer that has missed the removal. [`merge_grant`] skips grants that
//!    the vector covers or that have an early removal.
//! 4. Its operation arrives after a peer's state that omits it. The state's vector covers the
//!    operation, and [`apply`] consults that vector from the first merged page on.
//! 5. It is a timer, and the end of another timer lists it as still running.
//!    [`add_timer_unless_ended`] makes the checks above for such a timer.
//!
//! [`merge`](super::merge) explains how a removal reaches a node that never gets its operation.
//! A removal is only as durable as its copies, though: if its node dies before any peer has
//! received it, the peers keep the grant (protocol A18).
//!
//! [`apply`]: ReplicatedMap::apply
//! [`remove`]: ReplicatedMap::remove
//! [`apply_add`]: ReplicatedMap::apply_add
//! [`merge_grant`]: ReplicatedMap::merge_grant
//! [`add_timer_unless_ended`]: ReplicatedMap::add_timer_unless_ended

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::memory::{SizedTable, TableAccount, TableUsage, text_len};
use quorate_api::{CredentialName, Entry, Holder, LeaseId, Meta, Name, Revision};

use super::charges::{GROUP_BYTES, MapCharges, grant_bytes, lease_bytes};
use super::grants::GrantTable;
use super::lease_timers::{LeaseState, LeaseTimer, TimerTable};
use super::losses::{LossRecord, LossRecords};
use super::operation::{
    CurrentGrant, Grant, MetaChange, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use super::version_vector::{Baselines, Incarnation, OpId, Stamp, VersionVector};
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
    /// The operations that were applied. It never shrinks, because a node that forgot an
    /// incarnation would apply its operations again, and restore removed grants (protocol A14).
    pub(crate) version: VersionVector,
    pub(crate) grants: GrantTable,
    pub(crate) timers: TimerTable,
    pub(crate) records: LossRecords,
    /// The published version vectors that shorten revisions (protocol A14).
    pub(crate) closed: Baselines,
    /// The grants of leases whose ids have passed to another credential. This node has to remove
    /// them, or that credential could keep them alive (protocol A2).
    pub(crate) disowned: Vec<OpId>,
    /// A peer's state is merged in pages. This is the peer's vector in the first page. It becomes
    /// part of `version` after the last page, and is empty outside of a merge.
    pub(super) merging_version: VersionVector,
    /// During a merge, the last lease whose page has been merged. `None` once the pages have passed
    /// all leases, and outside of a merge.
    pub(super) unmerged_after: Option<LeaseId>,
    /// Grants and timers that were removed before they arrived. Each id is dropped when its
    /// operation arrives.
    pub(super) early_removes: BTreeSet<OpId>,
    /// Removals by fencing token of grants that have not arrived. An id can have several, because a
    /// token may be forged, and only the grant will show which of them match.
    pub(super) early_unseen: BTreeMap<OpId, BTreeSet<UnseenGrant>>,
    /// Metadata changes for grants that have not arrived.
    pub(super) early_metas: BTreeMap<OpId, MetaChange>,
}

/// The result of an attempt to apply an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    /// This attempt has applied the operation.
    Now,
    /// The operation had already been applied, or is part of the state that is being merged.
    Before,
    /// An earlier operation of the same incarnation has not arrived yet.
    Gap,
}

/// The changes to one grant or timer that arrived before the operation that adds it.
struct EarlyChanges {
    is_removed: bool,
    /// Removals by fencing token, which count only if they match the grant.
    unseen: BTreeSet<UnseenGrant>,
    meta: Option<MetaChange>,
}

impl ReplicatedMap {
    pub(crate) fn new(visibility: Visibility) -> Self {
        Self { grants: GrantTable::new(visibility), ..Self::default() }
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
        self.grants.is_recounting()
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
        self.closed.first_missing(&self.version, wanted)
    }

    /// Returns the version vector as a revision for clients.
    pub(crate) fn revision(&self) -> Revision {
        self.version.revision(&self.closed)
    }
}

/// Applying operations.
impl ReplicatedMap {
    /// Applies an operation exactly once, and only after all earlier operations of its incarnation.
    pub(crate) fn apply(&mut self, operation: &Operation) -> ApplyResult {
        let id = operation.id();

        // A duplicate would restore a grant that has been removed since.
        if self.version.covers(id) {
            return ApplyResult::Before;
        }

        // The state that is being merged includes this operation. If a page has omitted its grant,
        // the peer has removed the grant. That removal will count as applied, so a grant that was
        // added now would stay forever.
        if self.merging_version.covers(id) {
            return ApplyResult::Before;
        }

        // The vector has one number for each incarnation, so it cannot represent a gap.
        if id.number != self.version.get(id.incarnation) + 1 {
            return ApplyResult::Gap;
        }

        self.version.raise(id.incarnation, id.number);
        self.grants.changes += 1;
        let early = self.take_early_changes(id);

        match operation {
            Operation::Add(grant) => self.apply_add(grant, early),
            Operation::SetMeta { grant, change } => self.set_meta(*grant, change),
            Operation::Remove { stamp, grants, reason } => {
                self.apply_remove(*stamp, grants, reason)
            }
            Operation::RemoveUnseen { grant, .. } => self.remove_unseen(grant.clone()),
            Operation::StartTimer(timer) => {
                if !early.is_removed {
                    self.add_timer(Arc::clone(timer));
                }
            }
            Operation::EndTimers { timers, reason, .. } => match reason {
                TimerEnd::Expired { others } => self.apply_expiry(timers, others),
                TimerEnd::Revoked { grants } => {
                    self.apply_revocation(timers, grants, id.incarnation)
                }
            },
            Operation::Acknowledge { loser, record, .. } => {
                self.records.acknowledge(*loser, *record, id, &self.version)
            }
            Operation::CloseRuns { stamp, incarnations } => {
                self.closed.add(*stamp, incarnations.clone())
            }
        }
        ApplyResult::Now
    }

    fn apply_add(&mut self, grant: &Arc<Grant>, early: EarlyChanges) {
        // A takeover removes the grants that it replaces even if it has been removed itself.
        // Otherwise the result would depend on the order of arrival.
        for taken in &grant.takes {
            self.remove(*taken);
        }

        if early.is_removed || early.unseen.iter().any(|unseen| unseen.is(grant)) {
            self.grants.record_removal(grant);
            return;
        }

        self.add_grant(Arc::clone(grant), early.meta);
    }

    fn apply_remove(&mut self, stamp: Stamp, grants: &[OpId], reason: &RemoveReason) {
        for id in grants {
            self.remove(*id);
        }

        // Several nodes may remove the same loser, but watchers get one record (protocol A6).
        if let RemoveReason::Conflict(defeat) = reason {
            let record = LossRecord::new(stamp, (**defeat).clone());
            if self.records.get(record.loser()).is_none() {
                self.grants.change_log.record_conflict(record.loser());
            }
            self.records.add(record);
        }
    }

    /// Removes expired timers. `others` are the remaining timers of the same leases.
    fn apply_expiry(&mut self, expired: &[OpId], others: &[Arc<LeaseTimer>]) {
        // A lease may have moved to a node whose `StartTimer` has not arrived yet. That timer is
        // added first, so that the lease is never left without one.
        for timer in others {
            self.add_timer_unless_ended(Arc::clone(timer));
        }

        for id in expired {
            self.remove(*id);
        }
    }

    /// Removes the timers of a revoked lease, and those of its grants that the operation lists.
    fn apply_revocation(&mut self, timers: &[OpId], grants: &[OpId], revoker: Incarnation) {
        let present = timers.iter().filter_map(|id| self.timers.get(*id));
        let leases: Vec<_> = present.map(|timer| timer.lease.clone()).collect();

        for id in grants.iter().chain(timers) {
            self.remove(*id);
        }

        // The grants of a large lease do not fit in one operation. The revoker removes the rest
        // later, and meanwhile events must report them as revoked instead of expired.
        for lease in leases {
            if self.grants.orphaned.contains_key(&lease) {
                self.grants.revoked.insert(lease, revoker);
            }
        }
    }
}

/// Changes to grants and timers, which operations and state transfers share.
impl ReplicatedMap {
    /// Adds a grant. The caller must have checked that the grant was not removed.
    pub(super) fn add_grant(&mut self, grant: Arc<Grant>, change: Option<MetaChange>) {
        let id = grant.id;
        debug_assert!(!self.early_removes.contains(&id), "removed grant {id} is added");

        // A page can deliver a grant before its operation does, and a faulty peer's state may
        // contain a grant twice.
        if self.grants.get(id).is_some() {
            return;
        }

        self.grants.insert(CurrentGrant::new(grant, change));
        if let Some(change) = self.early_metas.remove(&id) {
            self.grants.set_meta(id, change);
        }
    }

    /// Changes the metadata of a grant, or keeps the change until the grant arrives.
    pub(super) fn set_meta(&mut self, id: OpId, change: &MetaChange) {
        let is_present = self.grants.set_meta(id, change.clone());
        if is_present {
            return;
        }

        let is_removed = self.version.covers(id) || self.early_removes.contains(&id);
        if is_removed {
            return;
        }

        // The last writer wins, as it would if the grant were here.
        if self.early_metas.get(&id).is_none_or(|known| known.stamp < change.stamp) {
            self.early_metas.insert(id, change.clone());
        }
    }

    /// Removes a grant or timer, and ensures that it is not added again.
    pub(super) fn remove(&mut self, id: OpId) {
        self.remove_if_present(id);

        // The removal has overtaken the operation that adds the item. The version vector will not
        // keep that operation out, so the removal has to be remembered until it arrives.
        if !self.version.covers(id) {
            self.early_removes.insert(id);
            self.early_metas.remove(&id);
        }
    }

    /// Removes a grant like [`remove`](Self::remove), but only if it matches the client's fencing
    /// token and key, which may be forged (protocol T5).
    pub(super) fn remove_unseen(&mut self, unseen: UnseenGrant) {
        let id = unseen.id;

        // A state transfer can deliver a grant before the version vector covers it. The grant is
        // then removed now, and the removal is also remembered for when the grant's operation
        // arrives.
        if self.grants.get(id).is_some_and(|grant| unseen.is(grant)) {
            self.grants.remove(id);
        }
        if !self.version.covers(id) {
            self.early_unseen.entry(id).or_default().insert(unseen);
        }
    }

    /// Removes the grant or timer with this id, without remembering the removal.
    pub(super) fn remove_if_present(&mut self, id: OpId) {
        let was_grant = self.grants.remove(id);
        if was_grant {
            return;
        }

        let Some(timer) = self.timers.remove(id) else { return };
        self.update_lease(&timer.lease);

        // Garbage collection needs to know when the lease was created (protocol A3), and only its
        // timers have that information.
        if let Some(origin) = self.grants.orphaned.get_mut(&timer.lease) {
            *origin = Some(timer.origin.id);
        }
    }

    fn add_timer(&mut self, timer: Arc<LeaseTimer>) {
        debug_assert!(!self.early_removes.contains(&timer.id), "ended timer {} is added", timer.id);

        self.timers.insert(Arc::clone(&timer));
        self.update_lease(&timer.lease);
    }

    /// Adds a timer that came with a page or with the end of another timer. Such a copy may be
    /// outdated, and must not revive a lease.
    pub(super) fn add_timer_unless_ended(&mut self, timer: Arc<LeaseTimer>) {
        // The timer's own operation was applied, so the timer is either here or has ended.
        if self.version.covers(timer.id) {
            return;
        }

        // If the state that is being merged covers the timer, the lease's page shows whether the
        // timer has ended. A merged page has settled that, and a later page will remove an ended
        // timer.
        let is_page_merged = self.unmerged_after.as_ref().is_none_or(|last| timer.lease <= *last);
        if is_page_merged && self.merging_version.covers(timer.id) {
            return;
        }

        // The end of the timer has overtaken its start.
        if self.early_removes.contains(&timer.id) {
            return;
        }

        self.add_timer(timer);
    }

    /// Hides an incarnation's timers with a TTL up to `ttl_ms`, and activates the others. So 0
    /// activates all timers, and `u64::MAX` hides all. One call updates one batch of timers, and
    /// returns whether that was the last batch.
    pub(crate) fn set_hidden_ttl(&mut self, incarnation: Incarnation, ttl_ms: u64) -> bool {
        let batch = self.timers.move_threshold(incarnation, ttl_ms);
        for lease in &batch.leases {
            self.update_lease(lease);
        }
        batch.is_last
    }

    /// Updates the charges and grants of a lease. This must follow every change to its timers.
    fn update_lease(&mut self, lease: &LeaseId) {
        let state = self.timers.state(lease);
        let mut former = self.grants.charges.set_lease(lease, state, self.timers.of_lease(lease));
        if former.is_none() {
            former = self.grants.former_credentials.get(lease).cloned();
        }
        self.grants.set_lease(lease, state);

        // If two credentials have created the same lease id, the later one must not inherit the
        // grants of the earlier one (protocol A2). Its timers may arrive after the earlier lease
        // has ended, so the credential is remembered while the grants are orphaned.
        let Some(former) = former else { return };
        if self.grants.orphaned.contains_key(lease) {
            self.grants.former_credentials.insert(lease.clone(), former);
        } else if self.timers.credential(lease).is_some_and(|current| current != former) {
            self.disowned.extend(self.grants.bound_to(lease));
        }
    }
}

/// Changes that wait for an operation that has not arrived.
impl ReplicatedMap {
    /// Returns whether the map knows of an operation that has not arrived, because other operations
    /// have removed or changed its grant, or have carried its timer.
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

    /// Returns the number of grants that were removed by fencing token and have not arrived.
    pub(crate) fn unseen_len(&self) -> usize {
        self.early_unseen.values().map(BTreeSet::len).sum()
    }

    /// Discards the pending changes for an operation that will never arrive.
    pub(crate) fn stop_waiting(&mut self, id: OpId) {
        self.take_early_changes(id);
    }

    fn take_early_changes(&mut self, id: OpId) -> EarlyChanges {
        EarlyChanges {
            is_removed: self.early_removes.remove(&id),
            unseen: self.early_unseen.remove(&id).unwrap_or_default(),
            meta: self.early_metas.remove(&id),
        }
    }
}

/// Checks for test builds.
impl ReplicatedMap {
    /// Panics if one of the type's documented invariants is violated. Large maps are not checked.
    pub(crate) fn assert_invariants(&self) {
        let leases = self.timers.leases();
        let len = self.grants.len() + leases.len() + self.awaited().take(CHECKED_LEN_MAX).count();
        if len >= CHECKED_LEN_MAX {
            return;
        }

        self.grants.assert_invariants();

        let visibility = &self.grants.visibility;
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

    /// Returns whether the charges match those computed from scratch. Visits every grant and lease.
    pub(crate) fn has_right_charges(&self) -> bool {
        let mut charges = MapCharges::default();
        for current in self.grants.slots().flat_map(|slot| slot.all()) {
            charges.add_grant(current);
        }
        for members in self.grants.groups().values() {
            charges.move_group(None, members.charged_grant().map(Arc::as_ref));
        }
        for lease in self.timers.leases().keys() {
            charges.set_lease(lease, self.timers.state(lease), self.timers.of_lease(lease));
        }

        self.grants.charges == charges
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

    fn live_lease_account(&self, lease: &LeaseId) -> Option<TableAccount> {
        if self.timers.state(lease) != LeaseState::Live {
            return None;
        }
        Some(TableAccount::Leases(self.timers.credential(lease)))
    }
}
