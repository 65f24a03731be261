//! This node's copy of the replicated state: applies operations, keeps the latest ones for peers
//! and watchers, and makes the events that watchers get.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Change, ChangeSet, LeaseId, Revision, Token};

use super::clock::{HybridClock, Now};
use super::crdt::change_log::GrantChange;
use super::crdt::entries;
use super::crdt::map::{ApplyResult, ReplicatedMap};
use super::crdt::operation::{CurrentGrant, Operation, RemoveReason};
use super::crdt::state::MapDelta;
use super::crdt::version_vector::{OpId, Run, Stamp, VersionVector};
use super::crdt::visibility::Visibility;
use super::events;
use super::operation_log::{EarlyOperations, LoggedOperation, OperationLog};

/// Grants that one operation removes, at most.
pub const REMOVE_LEN_MAX: usize = 500;
/// Changes of one event that no single operation made, at most: a state transfer can bring any
/// number.
const CHANGES_MAX: usize = 100;
/// Changes in one slice of missed events, about. A longer lease costs the watcher a resync.
const MISSED_CHANGES_MAX: usize = 4_000;

pub struct Replica {
    /// This process's run.
    pub run: Run,
    pub map: ReplicatedMap,
    pub log: OperationLog,
    pub clock: HybridClock,
    pub early: EarlyOperations,
    /// Events that watchers have not got yet.
    events: Vec<ChangeSet>,
    /// Entries that were reported as ended, though they are yet to be removed.
    ended: BTreeSet<Token>,
    /// Operations whose effect may have come with a page of a state: the log lacks their changes.
    merged: VersionVector,
}

/// Events that a watcher has missed, as far as their operations are kept.
pub struct MissedEvents {
    pub events: Vec<ChangeSet>,
    /// The watcher's version vector after these events.
    pub version: VersionVector,
    /// Whether these are all.
    pub all: bool,
}

impl Replica {
    pub fn new(run: Run, visibility: Visibility, kept_operations: usize, clock: HybridClock) -> Self {
        Self {
            run,
            map: ReplicatedMap::new(visibility),
            log: OperationLog::new(kept_operations),
            clock,
            early: EarlyOperations::default(),
            events: Vec::new(),
            ended: BTreeSet::new(),
            merged: VersionVector::default(),
        }
    }

    /// Returns the number of the last operation that this process made.
    pub fn own_number(&self) -> u64 {
        self.map.version.get(self.run)
    }

    /// Returns the stamp of this process's next operation.
    pub fn next_stamp(&mut self, now: Now) -> Stamp {
        loop {
            let id = OpId { run: self.run, number: self.own_number() + 1 };
            let stamp = Stamp { hlc: self.clock.stamp(now), id };
            if !self.map.is_mentioned(id) {
                return stamp;
            }
            // Somebody ended this number before it was given out (protocol T5): an operation that
            // does nothing takes it, or the next grant would end at once.
            self.commit(Operation::Remove { stamp, grants: Vec::new(), reason: RemoveReason::Given });
        }
    }

    /// Applies an operation of this process.
    pub fn commit(&mut self, operation: Operation) {
        self.push_view_events();
        let applied = self.map.apply(&operation);
        assert_eq!(applied, ApplyResult::Now, "this node numbers its own operations");
        self.keep(operation);
    }

    /// Removes grants, with as many operations as it takes.
    pub fn remove_all(&mut self, grants: &[OpId], reason: &RemoveReason, now: Now) {
        for grants in grants.chunks(REMOVE_LEN_MAX) {
            let stamp = self.next_stamp(now);
            self.commit(Operation::Remove { stamp, grants: grants.to_vec(), reason: reason.clone() });
        }
    }

    /// Acknowledges a loser's conflict record. Returns whether there is one.
    pub fn acknowledge(&mut self, loser: OpId, now: Now) -> bool {
        let Some(record) = self.map.records.get(loser) else { return false };
        if record.acknowledged.is_none() {
            let (record, stamp) = (record.stamp.id, self.next_stamp(now));
            self.commit(Operation::Acknowledge { stamp, loser, record });
        }
        true
    }

    /// Applies operations of other runs, and those that waited for them.
    pub fn apply_all(&mut self, operations: Vec<Operation>, now: Now) {
        for operation in operations {
            self.push_view_events();
            match self.map.apply(&operation) {
                ApplyResult::Before => {}
                ApplyResult::Gap => self.early.keep(operation),
                ApplyResult::Now => {
                    let run = operation.id().run;
                    self.clock.observe(operation.stamp().hlc, now);
                    self.keep(operation);
                    self.apply_early(run, now);
                }
            }
        }
    }

    /// Applies the operations of a run that waited for earlier ones.
    fn apply_early(&mut self, run: Run, now: Now) {
        loop {
            let next = OpId { run, number: self.map.version.get(run) + 1 };
            let Some(operation) = self.early.take(next) else { return };
            assert_eq!(self.map.apply(&operation), ApplyResult::Now, "it is the next of its run");
            self.clock.observe(operation.stamp().hlc, now);
            self.keep(operation);
        }
    }

    /// Returns the operations that have not been applied, and for which something is kept.
    pub fn awaited(&self) -> impl Iterator<Item = OpId> {
        self.map.awaited().chain(self.early.ids())
    }

    /// Forgets what is kept for an operation that will never be applied.
    pub fn stop_waiting(&mut self, id: OpId) {
        self.map.stop_waiting(id);
        self.early.take(id);
    }

    /// Merges a page of a peer's state.
    pub fn merge_page(&mut self, page: MapDelta) {
        self.push_view_events();
        self.merged.merge(&page.version);
        self.map.merge_page(page);
        self.push_merge_events();
    }

    /// Notes that all pages of a state are merged, which was made for this vector.
    pub fn finish_merge(&mut self, version: &VersionVector, now: Now) {
        self.map.finish_merge(version);
        for (run, _) in version.iter() {
            self.apply_early(run, now);
        }
    }

    /// Keeps an operation that was just applied, and makes its event.
    fn keep(&mut self, operation: Operation) {
        let mut changes = self.map.grants.change_log.take();
        if self.makes_events() {
            let made = events::of_operation(&self.map, &operation, &changes, |_| None);
            self.push_event(entries::revision(operation.stamp()), made);
            self.forget_ended(&changes);
        }
        changes.retain(GrantChange::is_kept);
        self.log.push(operation, changes);
    }

    /// Makes events from now on.
    pub fn start_events(&mut self) {
        self.map.grants.change_log.is_watched = true;
    }

    pub fn makes_events(&self) -> bool {
        self.map.grants.change_log.is_watched
    }

    /// Returns the events since the last call, in order.
    pub fn take_events(&mut self) -> Vec<ChangeSet> {
        self.push_view_events();
        std::mem::take(&mut self.events)
    }

    /// Makes events of entries that were hidden or shown. They come before those of the next
    /// operation.
    fn push_view_events(&mut self) {
        if !self.map.grants.change_log.is_empty() {
            self.push_merge_events();
        }
    }

    /// Makes events of changes that no single operation stands for.
    fn push_merge_events(&mut self) {
        let changes = self.map.grants.change_log.take();
        if !self.makes_events() {
            return;
        }
        let revision = self.map.revision();
        let mut made = events::of_merge(&self.map, &changes).into_iter().peekable();
        while made.peek().is_some() {
            let made = made.by_ref().take(CHANGES_MAX).collect();
            self.push_event(revision.clone(), made);
        }
        self.forget_ended(&changes);
    }

    /// An entry that ends with its lease ends when the lease does, and is removed some time later:
    /// only the first of the two makes an event.
    fn push_event(&mut self, revision: Revision, mut changes: Vec<Change>) {
        changes.retain(|change| {
            let is_new = match change {
                Change::Ended { entry, .. } | Change::Left { entry, .. } => self.ended.insert(entry.token),
                _ => true,
            };
            if let Some(current) = change.current() {
                self.ended.remove(&current.token);
            }
            is_new
        });
        if !changes.is_empty() {
            self.events.push(ChangeSet { revision, changes });
        }
    }

    /// Forgets the ends of entries that are removed by now: nothing will end them again.
    fn forget_ended(&mut self, changes: &[GrantChange]) {
        for change in changes {
            if let GrantChange::Removed(held) = change {
                self.ended.remove(&Token::Ap(held.grant.token()));
            }
        }
    }

    /// Returns up to `len_max` events that a watcher with this version vector has missed. None:
    /// some of the operations are no longer kept, or they concern too many entries.
    pub fn missed(&self, version: &VersionVector, len_max: usize) -> Option<MissedEvents> {
        if !version.covers_all(&self.merged) {
            return None;
        }
        let (operations, all) = self.log.since(&self.map.version, version, len_max)?;
        let mut missed = MissedEvents { events: Vec::new(), version: version.clone(), all };
        // Which of these operations ends a grant last. An operation that ended a grant which had
        // ended before makes no event of its own.
        let mut last_end = BTreeMap::new();
        for (at, logged) in operations.iter().enumerate() {
            let ended = logged.changes().iter().flat_map(GrantChange::ended);
            last_end.extend(ended.filter(|id| self.did_end(&logged.operation, *id)).map(|grant| (grant, at)));
        }
        let mut work = 0;
        for (at, logged) in operations.into_iter().enumerate() {
            if work >= MISSED_CHANGES_MAX {
                return Some(MissedEvents { all: false, ..missed });
            }
            let LoggedOperation { operation, .. } = logged;
            missed.version.raise(operation.id().run, operation.id().number);
            let is_lost = |id: &OpId| self.map.version.covers(*id) && self.log.get(*id).is_none();
            if logged.changes().iter().any(|change| matches!(change, GrantChange::Early(id) if is_lost(id))) {
                return None;
            }
            let find_late = |id| match self.log.get(id) {
                Some(Operation::Add(grant)) if self.did_end(operation, id) => {
                    Some(CurrentGrant { grant: grant.clone(), change: None })
                }
                _ => None,
            };
            let mut changes = events::of_operation(&self.map, operation, logged.changes(), find_late);
            // An entry that came before its lease's timer may have been reported as hidden.
            let bound = self.bound_to(operation.timers().iter().map(|timer| &timer.lease))?;
            work += changes.len() + bound.len();
            let shown = bound.iter().filter_map(|held| self.map.grants.entry(&held.grant.holder));
            changes.extend(shown.map(|entry| Change::Shown { entry }));
            // The end of this grant may have been reported before the grant: at another node, or
            // here by an operation with an earlier stamp, made by somebody who knew nothing but the
            // grant's token.
            if let Operation::Add(grant) = operation
                && self.map.grants.get(grant.id).is_none()
                && last_end.get(&grant.id).is_none_or(|end| *end < at)
                && !logged.changes().contains(&GrantChange::RemovedBefore)
            {
                let held = CurrentGrant { grant: grant.clone(), change: None };
                changes.push(events::end(&self.map, &held, events::reason_of(&self.map, &held)));
            }
            if !changes.is_empty() {
                missed.events.push(ChangeSet { revision: entries::revision(operation.stamp()), changes });
            }
        }
        if missed.all {
            missed.events.extend(self.ended_with_leases()?);
        }
        Some(missed)
    }

    /// Returns the ends of entries whose lease has ended and that are yet to be removed. A watcher
    /// from another node may think that they are there: of a lease's two last timers, the one that
    /// ended last here may have ended first there. Their removal will make no event.
    fn ended_with_leases(&self) -> Option<Vec<ChangeSet>> {
        let end = |held: &&CurrentGrant| events::end(&self.map, held, events::reason_of(&self.map, held));
        let event = |held: &[_]| ChangeSet { revision: self.map.revision(), changes: held.iter().map(end).collect() };
        Some(self.bound_to(self.map.grants.orphaned().keys())?.chunks(CHANGES_MAX).map(event).collect())
    }

    /// Returns the grants of these leases. None: they are too many to report under the lock.
    fn bound_to<'a>(&'a self, leases: impl Iterator<Item = &'a LeaseId>) -> Option<Vec<&'a CurrentGrant>> {
        let bound = leases.flat_map(|lease| self.map.grants.bound_after(lease, None));
        Some(bound.take(MISSED_CHANGES_MAX).collect::<Vec<_>>()).filter(|bound| bound.len() < MISSED_CHANGES_MAX)
    }

    /// Returns whether an operation that arrived before a grant ended that grant. A made-up token
    /// ends none.
    fn did_end(&self, operation: &Operation, id: OpId) -> bool {
        match (operation, self.log.get(id)) {
            (Operation::RemoveUnseen { grant, .. }, Some(Operation::Add(late))) => grant.is(late),
            _ => true,
        }
    }
}
