//! The current grants, by key, run and lease, and how much of them this node shows.
//!
//! Adding or removing one grant costs the same however many there are. When a node is hidden or
//! shown, all of its grants are visited, a thousand at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::model::entry::{Entry, Holder};
use crate::model::ident::{Group, LeaseId, Member, Name, NodeId};
use crate::model::lease;

use super::change_log::{ChangeLog, GrantChange};
use super::entries::{GrantSlot, ShownEntry};
use super::lease_timers::VIEW_LEN_MAX;
use super::operation::{CurrentGrant, Grant, GrantKey, MetaChange};
use super::version_vector::{Fingerprint, OpId, Run};
use super::visibility::{HIDES_ALL, Visibility};

/// How much is shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShownTotals {
    pub names: u64,
    pub members: u64,
    /// The sum of the fingerprints of all that is shown.
    pub digest: u128,
}

/// The members of one group, and how many of them are shown.
#[derive(Clone, Debug, Default)]
pub struct GroupMembers {
    pub slots: BTreeMap<Member, GrantSlot>,
    pub shown: u64,
}

#[derive(Clone, Debug, Default)]
pub struct GrantTable {
    pub visibility: Visibility,
    pub change_log: ChangeLog,
    /// Rises with each operation or merge, and whenever other grants count here.
    pub changes: u64,
    names: BTreeMap<Name, GrantSlot>,
    groups: BTreeMap<Group, GroupMembers>,
    by_run: BTreeMap<Run, BTreeMap<u64, Arc<Grant>>>,
    /// The grants that are bound to each lease, in the order in which they are listed.
    by_lease: BTreeMap<LeaseId, BTreeSet<(Holder, OpId)>>,
    /// Leases with grants and without timers, each with the operation that created it, if known.
    pub(super) orphaned: BTreeMap<LeaseId, Option<OpId>>,
    /// Names with several owners that have changed since they were last taken.
    changed_contested: BTreeSet<Name>,
    totals: ShownTotals,
}

impl GrantTable {
    pub fn new(visibility: Visibility) -> Self {
        Self { visibility, ..Self::default() }
    }

    pub fn totals(&self) -> ShownTotals {
        self.totals
    }

    pub fn names(&self) -> &BTreeMap<Name, GrantSlot> {
        &self.names
    }

    pub fn groups(&self) -> &BTreeMap<Group, GroupMembers> {
        &self.groups
    }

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

    pub fn get(&self, id: OpId) -> Option<&Arc<Grant>> {
        self.by_run.get(&id.run)?.get(&id.number)
    }

    /// Returns a grant with its latest meta change.
    pub fn current(&self, id: OpId) -> Option<&CurrentGrant> {
        let grant = self.get(id)?;
        self.slot(&grant.holder)?.0.iter().find(|held| held.grant.id == id)
    }

    /// Returns the grants that are bound to a lease.
    pub fn bound_to(&self, lease: &LeaseId) -> impl Iterator<Item = &Arc<Grant>> {
        let bound = self.by_lease.get(lease).into_iter().flatten();
        bound.map(|(_, id)| self.get(*id).expect("both indexes have the same grants"))
    }

    /// Returns the grants that are bound to a lease, after the one that a [cursor](lease::cursor)
    /// names.
    pub fn bound_after(&self, lease: &LeaseId, cursor: Option<&str>) -> impl Iterator<Item = &CurrentGrant> {
        let least = OpId { run: Run { node: 0, bits: 0 }, number: 0 };
        let first = cursor.and_then(lease::first_after).map(|holder| (holder, least));
        let first = first.as_ref().map_or(Bound::Unbounded, Bound::Included);
        let bound = self.by_lease.get(lease).map(|all| all.range((first, Bound::Unbounded)));
        let is_after = move |holder| cursor.is_none_or(|cursor| lease::is_after(holder, cursor).unwrap_or(true));
        bound
            .into_iter()
            .flatten()
            .skip_while(move |(holder, _)| !is_after(holder))
            .filter_map(|(_, id)| self.current(*id))
    }

    /// Returns the leases with grants and without timers.
    pub fn orphaned(&self) -> &BTreeMap<LeaseId, Option<OpId>> {
        &self.orphaned
    }

    /// Returns all grants, by run and number.
    pub fn runs(&self) -> &BTreeMap<Run, BTreeMap<u64, Arc<Grant>>> {
        &self.by_run
    }

    /// Returns whether this node may hide an entry that another one shows.
    pub fn hides(&self) -> bool {
        let has_grants = |node: &NodeId| {
            let (first, last) = (Run { node: *node, bits: 0 }, Run { node: *node, bits: u64::MAX });
            self.by_run.range(first..=last).next().is_some()
        };
        self.visibility.hides_leases() || self.visibility.hidden_nodes().any(|node| has_grants(&node))
    }

    /// Adds a grant, which must not be there.
    pub fn insert(&mut self, held: CurrentGrant) {
        let grant = Arc::clone(&held.grant);
        let former = self.by_run.entry(grant.id.run).or_default().insert(grant.id.number, Arc::clone(&grant));
        assert!(former.is_none(), "a grant is added once");
        if let Some(lease) = &grant.lease {
            self.by_lease.entry(lease.clone()).or_default().insert((grant.holder.clone(), grant.id));
            if self.visibility.lease(lease).is_none() {
                self.orphaned.entry(lease.clone()).or_default();
            }
        }
        if self.change_log.is_watched {
            self.change_log.push(GrantChange::Added(held.clone()));
        }
        self.change_slot(&grant.holder, |slot| {
            // Nearly every slot has one grant for all its life: no room for four.
            slot.0.reserve_exact(1);
            slot.0.push(held);
        });
    }

    /// Removes a grant, if it is there.
    pub fn remove(&mut self, id: OpId) -> Option<CurrentGrant> {
        let run = self.by_run.get_mut(&id.run)?;
        let grant = run.remove(&id.number)?;
        if run.is_empty() {
            self.by_run.remove(&id.run);
        }
        if let Some(lease) = &grant.lease
            && let Some(bound) = self.by_lease.get_mut(lease)
        {
            bound.remove(&(grant.holder.clone(), id));
            if bound.is_empty() {
                self.by_lease.remove(lease);
                self.orphaned.remove(lease);
            }
        }
        let mut removed = None;
        self.change_slot(&grant.holder, |slot| {
            let at = slot.0.iter().position(|held| held.grant.id == id).expect("both indexes have the same grants");
            removed = Some(slot.0.remove(at));
        });
        self.visibility.doubted.remove(&id);
        self.change_log.push(GrantChange::Removed(removed.clone().expect("it was just taken out")));
        removed
    }

    /// Changes a grant's meta, unless it has a later change. Returns whether there is such a grant.
    pub fn set_meta(&mut self, id: OpId, change: MetaChange) -> bool {
        let Some(grant) = self.get(id).cloned() else { return false };
        let mut before = None;
        self.change_slot(&grant.holder, |slot| {
            if let Some(held) = slot.0.iter_mut().find(|held| held.grant.id == id && held.changed() < change.stamp) {
                before = Some(held.clone());
                held.change = Some(Box::new(change));
            }
        });
        before.into_iter().for_each(|before| self.change_log.push(GrantChange::MetaSet(before)));
        true
    }

    /// Hides or shows some more of a node's grants that are bound to no lease. Returns whether
    /// these were the last.
    pub fn set_hidden(&mut self, node: NodeId, hidden: bool) -> bool {
        let upto = self.visibility.hidden_upto(node);
        if upto == hidden.then_some(HIDES_ALL) {
            return true;
        }
        let (bits, number) = upto.unwrap_or((0, 0));
        let run = |bits| Run { node, bits };
        let (ids, next) = if hidden {
            let runs = self.by_run.range(run(bits)..=run(u64::MAX));
            let ids = runs.flat_map(|(run, grants)| {
                let from = if run.bits == bits { Bound::Excluded(number) } else { Bound::Unbounded };
                grants.range((from, Bound::Unbounded)).map(|(_, grant)| grant.id)
            });
            let ids = ids.take(VIEW_LEN_MAX).collect::<Vec<_>>();
            let last = ids.last().filter(|_| ids.len() == VIEW_LEN_MAX);
            let next = last.map_or(HIDES_ALL, |id| (id.run.bits, id.number));
            (ids, Some(next))
        } else {
            let runs = self.by_run.range(run(0)..=run(bits)).rev();
            let ids = runs.flat_map(|(run, grants)| {
                let to = if run.bits == bits { number } else { u64::MAX };
                grants.range(..=to).rev().map(|(_, grant)| grant.id)
            });
            let ids = ids.take(VIEW_LEN_MAX).collect::<Vec<_>>();
            let last = ids.last().filter(|_| ids.len() == VIEW_LEN_MAX);
            let next = last.map(|id| (id.run.bits, id.number - 1));
            (ids, next)
        };
        let grants = ids.iter().filter_map(|id| self.get(*id)).filter(|grant| grant.lease.is_none());
        let keys = grants.map(|grant| key_holder(&grant.holder)).collect();
        self.change_view(keys, |visibility| visibility.set_hidden_upto(node, next));
        next == hidden.then_some(HIDES_ALL)
    }

    /// Sets whether the grants that are bound to a lease count. None: the lease has no timer.
    pub fn set_lease(&mut self, lease: &LeaseId, lives: Option<bool>) {
        if self.visibility.lease(lease) == lives {
            return;
        }
        let keys = self.bound_to(lease).map(|grant| key_holder(&grant.holder)).collect::<BTreeSet<_>>();
        if lives.is_some() {
            self.orphaned.remove(lease);
        } else if !keys.is_empty() {
            self.orphaned.entry(lease.clone()).or_default();
        }
        self.change_view(keys, |visibility| visibility.set_lease(lease, lives));
    }

    /// Sets whether a grant stays hidden even if its lease counts.
    pub fn set_doubted(&mut self, grant: &Grant, is_doubted: bool) {
        if self.visibility.doubted.contains(&grant.id) != is_doubted {
            self.change_view([grant.holder.clone()].into(), |Visibility { doubted, .. }| {
                *doubted = if is_doubted { doubted.update(grant.id) } else { doubted.without(&grant.id) };
            });
        }
    }

    /// Changes which grants count. These keys may show other ones after it.
    fn change_view(&mut self, keys: BTreeSet<Holder>, change: impl FnOnce(&mut Visibility)) {
        let shown =
            |index: &Self, key: &Holder| index.slot(key).and_then(|slot| slot.shown(&index.visibility)).cloned();
        let before = keys.iter().map(|key| shown(self, key)).collect::<Vec<_>>();
        change(&mut self.visibility);
        self.changes += 1;
        for (key, before) in keys.iter().zip(before) {
            let after = shown(self, key);
            let is_contested = self.slot(key).is_some_and(GrantSlot::is_contested);
            self.count(key, before.as_ref().map(fingerprint), after.as_ref().map(fingerprint), is_contested);
            if self.change_log.is_watched && after != before {
                let after = self.entry(key);
                self.change_log.push(GrantChange::ViewChanged { before, after });
            }
        }
    }

    /// Returns some of the contested names that have changed, each once.
    pub fn take_contested(&mut self, len_max: usize) -> Vec<Name> {
        std::iter::from_fn(|| self.changed_contested.pop_first()).take(len_max).collect()
    }

    /// Returns whether contested names have changed that nobody has taken.
    pub fn has_changed_contested(&self) -> bool {
        !self.changed_contested.is_empty()
    }

    /// Changes the slot of a key, and with it the totals and the contested names.
    fn change_slot(&mut self, holder: &Holder, change: impl FnOnce(&mut GrantSlot)) {
        let slot = match holder {
            Holder::Owner(name, _) => self.names.entry(name.clone()).or_default(),
            Holder::Member(group, member) => {
                self.groups.entry(group.clone()).or_default().slots.entry(member.clone()).or_default()
            }
        };
        let before = slot.shown(&self.visibility).map(fingerprint);
        change(slot);
        let after = slot.shown(&self.visibility).map(fingerprint);
        let (is_contested, is_empty) = (slot.is_contested(), slot.0.is_empty());
        self.count(holder, before, after, is_contested);
        match holder {
            _ if !is_empty => {}
            Holder::Owner(name, _) => drop(self.names.remove(name)),
            Holder::Member(group, _) if self.groups[group].slots.len() == 1 => drop(self.groups.remove(group)),
            Holder::Member(group, member) => drop(self.groups.get_mut(group).map(|all| all.slots.remove(member))),
        }
    }

    /// Notes a change of a key, by the fingerprints of what the key showed before and after.
    fn count(&mut self, key: &Holder, before: Option<u128>, after: Option<u128>, is_contested: bool) {
        let update = |sum: &mut u64| *sum = *sum + u64::from(after.is_some()) - u64::from(before.is_some());
        match key {
            Holder::Owner(name, _) => {
                update(&mut self.totals.names);
                self.changed_contested.extend(is_contested.then(|| name.clone()));
            }
            Holder::Member(group, _) => {
                update(&mut self.totals.members);
                self.groups.get_mut(group).into_iter().for_each(|members| update(&mut members.shown));
            }
        }
        self.totals.digest = self.totals.digest.wrapping_add(after.unwrap_or(0)).wrapping_sub(before.unwrap_or(0));
    }
}

/// Returns one holder for each key: a name with several owners is counted once.
fn key_holder(holder: &Holder) -> Holder {
    match holder {
        Holder::Owner(name, _) => Holder::Owner(name.clone(), "nobody".parse().expect("a well-formed owner")),
        member => member.clone(),
    }
}

fn fingerprint(held: &CurrentGrant) -> u128 {
    let mut fingerprint = Fingerprint::default();
    let (kind, key, who) = match &held.grant.holder {
        Holder::Owner(name, owner) => (b"n", name.as_str(), owner.as_str()),
        Holder::Member(group, member) => (b"m", group.as_str(), member.as_str()),
    };
    fingerprint.add(kind);
    fingerprint.add(key.as_bytes());
    fingerprint.add(who.as_bytes());
    fingerprint.finish()
}
