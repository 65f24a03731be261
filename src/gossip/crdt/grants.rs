//! The table of grants, and the totals that follow from it.
//!
//! A *grant* is one registration of a name, or one membership in a group. The grants of one *key*
//! (a name, or a member of a group) share a *slot*. A grant is *active* if it has no lease or its
//! lease is live, and lookups *show* the best active grant of a slot as the key's entry.
//!
//! The table finds grants by key, by id and by lease. Each change to a slot also updates what
//! depends on the slot: the totals of shown entries, the [digests](LeaseDigests) of leases, the
//! memory that credentials are [charged](MapCharges), and the [log](ChangeLog) that watch events
//! are made from.
//!
//! # Recounting
//!
//! When a lease expires, all its grants become inactive together, and updating their slots in one
//! *step* (one call into the core) could block the node. So lookups check the lease's state
//! themselves, while each slot remembers the entry that totals and events reflect: its *counted*
//! entry. *Recounting* makes the counted entries match the shown ones, a batch in each step. For
//! example, if a lease with 2,500 names expires and a batch is 1,000 grants:
//!
//! | after step | names shown | names counted | events so far |
//! |------------|-------------|---------------|---------------|
//! | 1          | 0           | 1,500         | 1,000         |
//! | 2          | 0           | 500           | 2,000         |
//! | 3          | 0           | 0             | 2,500         |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use quorate_api::{CredentialName, Entry, Group, Holder, LeaseId, Member, Meta, Name, Token};

use super::change_log::ChangeLog;
use super::charges::MapCharges;
use super::entries::{DigestedGrant, GrantSlot, ShownEntry, revision};
use super::lease_grants::{BoundGrant, BoundGrants, LeaseDigests};
use super::lease_timers::LeaseState;
use super::operation::{CurrentGrant, Grant, GrantKey, MetaChange};
use super::version_vector::{Fingerprint, Incarnation, OpId, VersionVector};
use super::visibility::Visibility;

/// Totals of the shown entries. They lag behind lookups while a lease is being recounted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShownTotals {
    pub names: u64,
    pub members: u64,
    /// The sum of the entries' [hashes](fingerprint). A sum does not depend on the order of
    /// changes, so nodes that show the same holders have the same digest.
    pub digest: u128,
}

/// The members of one group, and how many of them are shown.
#[derive(Clone, Debug, Default)]
pub struct GroupMembers {
    pub slots: OrdMap<Member, GrantSlot>,
    /// The number of slots that have a counted entry.
    pub shown: u64,
}

impl GroupMembers {
    /// Returns the group's first grant, whose lease is charged for the memory of the group itself.
    pub(super) fn charged_grant(&self) -> Option<&Arc<Grant>> {
        self.slots.values().find_map(|slot| slot.grants.first()).map(|current| &current.grant)
    }
}

/// The grants that have not been removed.
///
/// Invariants between steps ([`GrantTable::assert_invariants`]):
/// - The indexes share one allocation for each grant, and contain no empty collections. A second
///   copy of a grant or an empty collection would be memory that nobody is charged for.
/// - `orphaned` contains exactly the leases that have grants but no timers, so garbage collection
///   neither misses a lease nor collects a live one. `revoked` is a subset of it.
/// - A key's counted entry is the shown one, unless a lease is being recounted. Events are derived
///   from counted entries, so watchers then see the same state as lookups.
/// - The totals and each lease's digests equal those computed from scratch. They are updated
///   incrementally, and a wrong digest would keep a client from noticing that it has lost an entry.
#[derive(Clone, Debug, Default)]
pub struct GrantTable {
    // The grants, in three indexes.
    /// The index by key, for names. Only the slots have the grants' latest metadata.
    names: OrdMap<Name, GrantSlot>,
    /// The index by key, for members of groups.
    groups: OrdMap<Group, GroupMembers>,
    /// The index by id (incarnation, then operation number), by which operations refer to grants.
    by_incarnation: BTreeMap<Incarnation, BTreeMap<u64, Arc<Grant>>>,
    /// The index by lease, which omits the grants that have none.
    by_lease: BTreeMap<LeaseId, BoundGrants>,

    // The state of the leases.
    pub visibility: Visibility,
    /// The *orphaned* leases, which have grants but no timers. Garbage collection removes their
    /// grants, and goes by the operation that created the lease, if that is known (protocol A3).
    pub(super) orphaned: BTreeMap<LeaseId, Option<OpId>>,
    /// The credentials that orphaned leases had.
    pub(super) former_credentials: BTreeMap<LeaseId, CredentialName>,
    /// Orphaned leases that were revoked, with the incarnation that removes their grants.
    pub revoked: BTreeMap<LeaseId, Incarnation>,

    // Sums, which each change to a slot updates.
    totals: ShownTotals,
    /// The memory of the grants and leases, by the credential whose share it counts against.
    pub(super) charges: MapCharges,

    // What has changed, for the rest of the core.
    pub change_log: ChangeLog,
    /// Incremented by each operation or merge, and whenever a lease changes its state.
    pub changes: u64,
    /// The changed names that are *contested*: they have grants of several owners or leases.
    changed_contested: BTreeSet<Name>,
    /// The grants without a lease of the changed members that also have a grant with one.
    pub unleased_siblings: BTreeSet<OpId>,
    /// Covers every grant of a name that this incarnation has removed (protocol A16).
    pub removed_names: VersionVector,

    // Recounting.
    /// The leases that are being recounted, each with the position in its grants to resume from.
    pending_recounts: BTreeMap<LeaseId, Bound<BoundGrant>>,
    /// The number of grants that may still be recounted in this step. `None` means no limit.
    recounts_left: Option<usize>,
}

/// Lookups.
impl GrantTable {
    pub fn new(visibility: Visibility) -> Self {
        Self { visibility, ..Self::default() }
    }

    pub fn totals(&self) -> ShownTotals {
        self.totals
    }

    pub fn names(&self) -> &OrdMap<Name, GrantSlot> {
        &self.names
    }

    pub fn groups(&self) -> &OrdMap<Group, GroupMembers> {
        &self.groups
    }

    /// Returns the grants of this holder's key, including those of other owners of the name.
    pub fn slot(&self, holder: &Holder) -> Option<&GrantSlot> {
        match holder {
            Holder::Owner(name, _) => self.names.get(name),
            Holder::Member(group, member) => self.groups.get(group)?.slots.get(member),
        }
    }

    pub fn slot_of(&self, key: &GrantKey) -> Option<&GrantSlot> {
        match key {
            GrantKey::Name(name) => self.names.get(name),
            GrantKey::Member(group, member) => self.groups.get(group)?.slots.get(member),
        }
    }

    /// Returns the entry that is shown for the key of this holder.
    pub fn entry(&self, holder: &Holder) -> Option<Entry> {
        ShownEntry::of(self.slot(holder)?, &self.visibility).map(|shown| shown.entry())
    }

    /// Returns the entry that is shown for a key, with its grants.
    pub fn shown_entry(&self, key: &GrantKey) -> Option<ShownEntry<'_>> {
        ShownEntry::of(self.slot_of(key)?, &self.visibility)
    }

    /// Returns a grant by its id. Use [`current`](Self::current) for its metadata.
    pub fn get(&self, id: OpId) -> Option<&Arc<Grant>> {
        self.by_incarnation.get(&id.incarnation)?.get(&id.number)
    }

    /// Returns a grant with its latest metadata change.
    pub fn current(&self, id: OpId) -> Option<&CurrentGrant> {
        let grant = self.get(id)?;
        self.slot(&grant.holder)?.grants.iter().find(|current| current.grant.id == id)
    }

    /// Returns the ids of the grants that are bound to a lease.
    pub fn bound_to(&self, lease: &LeaseId) -> impl Iterator<Item = OpId> {
        self.by_lease.get(lease).into_iter().flat_map(|bound| &bound.all).map(|bound| bound.0.id)
    }

    /// Returns the digests for the keep-alive responses of a live lease (protocol H1, H11).
    pub fn digests(&self, lease: &LeaseId) -> LeaseDigests {
        self.by_lease.get(lease).map(|bound| bound.digests).unwrap_or_default()
    }

    /// Returns the grants that are bound to a lease, after the one that a cursor
    /// names.
    pub fn bound_after(
        &self,
        lease: &LeaseId,
        cursor: Option<&str>,
    ) -> impl Iterator<Item = &CurrentGrant> {
        let bound = self.by_lease.get(lease);
        let ids = bound.into_iter().flat_map(move |bound| bound.ids_after(cursor));
        ids.filter_map(|id| self.current(id))
    }

    /// Returns the leases with grants and without timers.
    pub fn orphaned(&self) -> &BTreeMap<LeaseId, Option<OpId>> {
        &self.orphaned
    }

    /// Returns whether a lease is being recounted, so that totals and events may lag behind
    /// lookups.
    pub fn is_recounting(&self) -> bool {
        !self.pending_recounts.is_empty()
    }
}

/// Changes.
impl GrantTable {
    /// Adds a grant, which must not already exist.
    pub fn insert(&mut self, current: CurrentGrant) {
        let grant = Arc::clone(&current.grant);
        let of_incarnation = self.by_incarnation.entry(grant.id.incarnation).or_default();
        let former = of_incarnation.insert(grant.id.number, Arc::clone(&grant));
        assert!(former.is_none(), "a grant is added once");

        if let Some(lease) = &grant.lease {
            let bound = self.by_lease.entry(lease.clone()).or_default();
            bound.all.insert(BoundGrant(Arc::clone(&grant)));

            // A grant can arrive before the first timer of its lease, or after the last has ended.
            if self.visibility.lease(lease) == LeaseState::Absent {
                self.orphaned.entry(lease.clone()).or_default();
            }
        }

        self.change_slot(&grant.holder, |slot, charges| {
            charges.add_grant(&current);
            slot.grants = slot.grants.iter().cloned().chain([current]).collect();
        });
    }

    /// Removes a grant. Returns whether it was there.
    pub fn remove(&mut self, id: OpId) -> bool {
        let Some(incarnation) = self.by_incarnation.get_mut(&id.incarnation) else { return false };
        let Some(grant) = incarnation.remove(&id.number) else { return false };
        if incarnation.is_empty() {
            self.by_incarnation.remove(&id.incarnation);
        }

        self.unbind(&grant);
        self.change_slot(&grant.holder, |slot, charges| {
            let is_removed = |current: &&CurrentGrant| current.grant.id == id;
            slot.grants.iter().filter(is_removed).for_each(|current| charges.remove_grant(current));
            slot.grants = slot.grants.iter().filter(|it| !is_removed(it)).cloned().collect();
        });

        self.record_removal(&grant);
        true
    }

    /// Removes a grant from the index of its lease, and forgets a lease that has no grants left.
    fn unbind(&mut self, grant: &Arc<Grant>) {
        let Some(lease) = &grant.lease else { return };
        let Some(bound) = self.by_lease.get_mut(lease) else { return };

        let was_bound = bound.all.remove(&BoundGrant(Arc::clone(grant)));
        debug_assert!(was_bound, "grant {} is missing from the index of {lease:?}", grant.id);

        if bound.all.is_empty() {
            self.by_lease.remove(lease);
            self.orphaned.remove(lease);
            self.revoked.remove(lease);
            self.former_credentials.remove(lease);
        }
    }

    /// Records in `removed_names` that a grant was removed, possibly before it arrived.
    ///
    /// A node asks a name's *arbiter* before it grants the name, and the arbiter responds with this
    /// vector. Otherwise the node could grant the name again, then receive the old grant without
    /// its removal, and see a conflict (protocol A16).
    pub fn record_removal(&mut self, grant: &Grant) {
        if let Holder::Owner(..) = grant.holder {
            self.removed_names.raise(grant.id.incarnation, grant.id.number);
        }
    }

    /// Changes a grant's metadata, unless it already has a later change. Returns whether the grant
    /// exists.
    pub fn set_meta(&mut self, id: OpId, change: MetaChange) -> bool {
        let Some(old) = self.current(id) else { return false };

        // Changes from different nodes arrive in any order, and the highest stamp wins everywhere.
        if change.stamp <= old.changed() {
            return true;
        }

        // The first change copies the grant without its metadata. No index may keep the original,
        // or the old metadata would stay in memory without a charge.
        let changed = CurrentGrant::new(Arc::clone(&old.grant), Some(change));
        let grant = Arc::clone(&changed.grant);
        if !Arc::ptr_eq(&grant, &old.grant) {
            self.replace_in_indexes(&grant);
        }

        self.change_slot(&grant.holder, |slot, charges| {
            let grants = Arc::make_mut(&mut slot.grants);
            if let Some(current) = grants.iter_mut().find(|current| current.grant.id == id) {
                charges.remove_grant(current);
                *current = changed;
                charges.add_grant(current);
            }
        });
        true
    }

    /// Points the indexes by incarnation and by lease to a new copy of a grant.
    fn replace_in_indexes(&mut self, grant: &Arc<Grant>) {
        let of_incarnation = self.by_incarnation.entry(grant.id.incarnation).or_default();
        of_incarnation.insert(grant.id.number, Arc::clone(grant));

        if let Some(lease) = &grant.lease
            && let Some(bound) = self.by_lease.get_mut(lease)
        {
            bound.all.replace(BoundGrant(Arc::clone(grant)));
        }
    }

    /// Sets the state of a lease, which determines whether its grants are active.
    pub(super) fn set_lease(&mut self, lease: &LeaseId, state: LeaseState) {
        let former = self.visibility.lease(lease);
        if former == state {
            return;
        }

        // Lookups consult the visibility, so they reflect the new state immediately.
        self.visibility.set_lease(lease, state);
        self.changes += 1;
        if !self.by_lease.contains_key(lease) {
            return;
        }

        debug_assert_eq!(
            self.orphaned.contains_key(lease),
            former == LeaseState::Absent,
            "{lease:?} was {former:?}, and must be orphaned exactly while it is absent"
        );
        if state == LeaseState::Absent {
            self.orphaned.insert(lease.clone(), None);
        } else {
            self.orphaned.remove(lease);
        }
        self.revoked.remove(lease);
        self.former_credentials.remove(lease);

        // A recount that is under way starts over, because it used the former state.
        self.pending_recounts.insert(lease.clone(), Bound::Unbounded);
        self.recount_some();
    }

    /// Sets how many grants may be recounted from now on. The core calls this at the start of each
    /// step, so that a large lease does not block other work.
    pub fn limit_recounts(&mut self, len_max: usize) {
        self.recounts_left = Some(len_max);
    }

    /// Continues the pending recounts, until they are done or the limit of this step is reached.
    pub fn recount_some(&mut self) {
        while self.recounts_left != Some(0) {
            let Some((lease, start)) = self.pending_recounts.pop_first() else { return };

            // A lease that has no further grants is done, and is not put back.
            let Some(bound) = self.by_lease.get(&lease) else { continue };
            let mut remaining = bound.all.range((start, Bound::Unbounded));
            let Some(next) = remaining.next().cloned() else { continue };

            self.recount_slot(&next.0.holder);
            self.pending_recounts.insert(lease, Bound::Excluded(next));
            if let Some(left) = &mut self.recounts_left {
                *left -= 1;
            }
        }
    }

    /// Makes the counted entry of a key match the shown one, without changing the key's grants.
    fn recount_slot(&mut self, holder: &Holder) {
        self.change_slot(holder, |_slot, _charges| {});
    }

    /// Drains the change log, except that contested names stay in it until the end of the step.
    ///
    /// A node that catches up may apply a competing grant and its removal within one step. No
    /// lookup has shown that grant, so watchers must not see it displace the owner.
    pub fn take_changes(&mut self, is_end_of_step: bool) -> Option<ChangeLog> {
        self.change_log.take(is_end_of_step, |key| match key {
            GrantKey::Name(name) => self.names.get(name).is_some_and(GrantSlot::is_contested),
            GrantKey::Member(..) => false,
        })
    }

    /// Removes and returns up to `len_max` contested names that have changed.
    pub fn take_contested(&mut self, len_max: usize) -> Vec<Name> {
        std::iter::from_fn(|| self.changed_contested.pop_first()).take(len_max).collect()
    }

    /// Returns whether any changed contested names are waiting to be resolved.
    pub fn has_changed_contested(&self) -> bool {
        !self.changed_contested.is_empty()
    }

    /// Changes the slot of a key, and updates everything that depends on the slot. All changes to
    /// slots go through this function, so the change log misses nothing (protocol A10).
    fn change_slot(
        &mut self,
        holder: &Holder,
        change: impl FnOnce(&mut GrantSlot, &mut MapCharges),
    ) {
        let charged_before = self.charged_grant_of_group(holder);
        let slot = match holder {
            Holder::Owner(name, _) => self.names.entry(name.clone()).or_default(),
            Holder::Member(group, member) => {
                let members = self.groups.entry(group.clone()).or_default();
                members.slots.entry(member.clone()).or_default()
            }
        };

        // Events, totals and digests all follow from how the slot differs before and after.
        self.change_log.record_key(holder, || slot.counted_entry());
        let fingerprint_before = slot.counted().map(fingerprint);
        let digested_before = slot.digested();

        change(slot, &mut self.charges);
        slot.recount(&self.visibility);

        let fingerprint_after = slot.counted().map(fingerprint);
        let digested_after = slot.digested();
        let is_contested = slot.is_contested();
        let is_empty = slot.grants.is_empty();
        if is_contested && matches!(holder, Holder::Member(..)) {
            let unleased = slot.grants.iter().filter(|held| held.grant.lease.is_none());
            self.unleased_siblings.extend(unleased.map(|held| held.grant.id));
        }

        self.update_digests(&digested_before, &digested_after);
        self.update_totals(holder, fingerprint_before, fingerprint_after);
        if is_contested && let Holder::Owner(name, _) = holder {
            self.changed_contested.insert(name.clone());
        }

        // The group's first grant is charged for the group, and that may now be another grant.
        let charged_after = self.charged_grant_of_group(holder);
        self.charges.move_group(charged_before.as_deref(), charged_after.as_deref());

        if is_empty {
            self.remove_slot(holder);
        }
    }

    fn charged_grant_of_group(&self, holder: &Holder) -> Option<Arc<Grant>> {
        let Holder::Member(group, _) = holder else { return None };
        self.groups.get(group)?.charged_grant().cloned()
    }

    /// Updates the digests of leases, given a slot's [digested](GrantSlot::digested) grants before
    /// and after a change.
    fn update_digests(&mut self, before: &[DigestedGrant], after: &[DigestedGrant]) {
        if before == after {
            return;
        }

        // A grant that is in both lists is toggled twice, which leaves its digests unchanged.
        for DigestedGrant { grant, changed } in before.iter().chain(after) {
            if let Some(lease) = &grant.lease
                && let Some(bound) = self.by_lease.get_mut(lease)
            {
                bound.digests.toggle(grant, *changed);
            }
        }
    }

    /// Updates the totals, given the fingerprints of a key's counted entry before and after a
    /// change. `None` means that the key has no such entry.
    fn update_totals(&mut self, holder: &Holder, before: Option<u128>, after: Option<u128>) {
        let adjusted =
            |count: u64| count + u64::from(after.is_some()) - u64::from(before.is_some());
        match holder {
            Holder::Owner(..) => self.totals.names = adjusted(self.totals.names),
            Holder::Member(group, _) => {
                self.totals.members = adjusted(self.totals.members);
                if let Some(members) = self.groups.get_mut(group) {
                    members.shown = adjusted(members.shown);
                }
            }
        }

        self.totals.digest =
            self.totals.digest.wrapping_add(after.unwrap_or(0)).wrapping_sub(before.unwrap_or(0));
    }

    /// Removes an empty slot, and its group if that has no other members.
    fn remove_slot(&mut self, holder: &Holder) {
        match holder {
            Holder::Owner(name, _) => {
                self.names.remove(name);
            }
            Holder::Member(group, member) => {
                let Some(members) = self.groups.get_mut(group) else { return };
                members.slots.remove(member);
                if members.slots.is_empty() {
                    debug_assert_eq!(members.shown, 0, "the empty group {group:?} shows members");
                    self.groups.remove(group);
                }
            }
        }
    }
}

/// Checks for test builds.
impl GrantTable {
    pub(super) fn len(&self) -> usize {
        self.by_incarnation.values().map(BTreeMap::len).sum()
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = &GrantSlot> {
        self.names.values().chain(self.groups.values().flat_map(|members| members.slots.values()))
    }

    /// Panics if one of the type's documented invariants is violated. Visits every grant.
    pub(super) fn assert_invariants(&self) {
        self.assert_indexes();
        self.assert_orphans();
        self.assert_totals();
        self.assert_digests();
    }

    fn assert_indexes(&self) {
        let all: Vec<&CurrentGrant> = self.slots().flat_map(GrantSlot::all).collect();
        assert!(
            all.len() == self.len() && all.iter().all(|current| self.is_indexed(&current.grant)),
            "the key and incarnation indexes have the same grants"
        );

        let mut changed = all.iter().filter(|current| current.change.is_some());
        assert!(
            changed.all(|current| current.grant.meta == Meta::empty()),
            "replaced metadata is freed"
        );

        let mut leased = BTreeSet::new();
        for CurrentGrant { grant, .. } in all {
            if let Some(lease) = &grant.lease {
                leased.insert((lease, grant.id));
            }
        }

        let mut bound = BTreeSet::new();
        for (lease, grants) in &self.by_lease {
            for BoundGrant(grant) in &grants.all {
                assert!(self.is_indexed(grant), "no lease has its own copy of a grant");
                bound.insert((lease, grant.id));
            }
        }
        assert_eq!(leased, bound, "keys and leases have the same grants");

        let has_empty_part = self.slots().any(|slot| slot.grants.is_empty())
            || self.groups.values().any(|members| members.slots.is_empty())
            || self.by_incarnation.values().any(BTreeMap::is_empty)
            || self.by_lease.values().any(|bound| bound.all.is_empty());
        assert!(!has_empty_part, "no index has an empty part");
    }

    /// Returns whether the index by id points to this very allocation, and not to a copy.
    fn is_indexed(&self, grant: &Arc<Grant>) -> bool {
        self.get(grant.id).is_some_and(|indexed| Arc::ptr_eq(indexed, grant))
    }

    fn assert_orphans(&self) {
        let orphaned =
            self.by_lease.keys().filter(|lease| self.visibility.lease(lease) == LeaseState::Absent);
        assert!(
            orphaned.eq(self.orphaned.keys()),
            "the leases with grants and without timers are orphaned"
        );
        assert!(
            self.revoked.keys().all(|lease| self.orphaned.contains_key(lease)),
            "a revoked lease is orphaned"
        );
    }

    fn assert_totals(&self) {
        let is_recounted = |slot: &GrantSlot| slot.counted() == slot.shown(&self.visibility);
        assert!(
            self.is_recounting() || self.slots().all(is_recounted),
            "the counted entries are the shown ones"
        );

        let counted = |members: &GroupMembers| {
            members.slots.values().filter_map(GrantSlot::counted).count() as u64
        };
        assert!(
            self.groups.values().all(|members| members.shown == counted(members)),
            "each group knows its size"
        );

        let fingerprints = self.slots().filter_map(GrantSlot::counted).map(fingerprint);
        let totals = ShownTotals {
            names: self.names.values().filter_map(GrantSlot::counted).count() as u64,
            members: self.groups.values().map(counted).sum(),
            digest: fingerprints.fold(0, u128::wrapping_add),
        };
        assert_eq!(self.totals, totals, "the totals match a full recount");
    }

    fn assert_digests(&self) {
        let digested: BTreeSet<_> =
            self.slots().flat_map(GrantSlot::digested).map(|item| item.grant.id).collect();

        for (lease, bound) in &self.by_lease {
            let ids = self.bound_to(lease).filter(|id| digested.contains(id));
            let grants: Vec<_> = ids.filter_map(|id| self.current(id)).collect();
            let digests = LeaseDigests {
                tokens: grants.iter().map(|current| Token::Ap(current.grant.token())).collect(),
                revisions: grants.iter().map(|current| revision(current.changed())).collect(),
            };
            assert_eq!(bound.digests, digests, "the digests of a lease match a full recount");
        }
    }
}

/// Hashes the key and holder of an entry, for the digest in [`ShownTotals`].
fn fingerprint(current: &CurrentGrant) -> u128 {
    let (kind, key, holder) = match &current.grant.holder {
        Holder::Owner(name, owner) => (b"n", name.as_str(), owner.as_str()),
        Holder::Member(group, member) => (b"m", group.as_str(), member.as_str()),
    };

    let mut fingerprint = Fingerprint::default();
    fingerprint.add(kind);
    fingerprint.add(key.as_bytes());
    fingerprint.add(holder.as_bytes());
    fingerprint.finish()
}
