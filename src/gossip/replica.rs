//! This node's copy of the replicated state: applies operations, keeps the latest ones for peers,
//! and has events made after each.

use crate::clock::{HybridClock, Now};
use crate::crdt::map::{ApplyResult, ReplicatedMap};
use crate::crdt::operation::{Operation, RemoveReason};
use crate::crdt::state::MapDelta;
use crate::crdt::version_vector::{OpId, Run, Stamp, VersionVector};
use crate::crdt::visibility::Visibility;
use crate::events::EventQueue;
use crate::operation_log::{EarlyOperations, OperationLog};

/// Grants that one operation removes, at most.
pub const REMOVE_LEN_MAX: usize = 500;

/// The map of one process, with the operations around it.
///
/// Always true between two steps ([`Replica::assert_invariants`]), whatever peers send:
/// - The rules of [`ReplicatedMap`].
/// - Every change of the map has become an event. Otherwise an answer could show what the watch
///   that resumes from its revision reports once more.
/// - No early operation is the next of its run: it would wait for a gap that has been filled.
/// - The log has no operation beyond the version vector, so a peer that pulls gets only what this
///   node has applied.
pub struct Replica {
    /// This process's run.
    pub run: Run,
    pub map: ReplicatedMap,
    pub log: OperationLog,
    pub clock: HybridClock,
    pub early: EarlyOperations,
    pub events: EventQueue,
}

impl Replica {
    pub fn new(run: Run, visibility: Visibility, log: OperationLog, clock: HybridClock) -> Self {
        let mut map = ReplicatedMap::new(visibility);
        map.hide_timers(run, 0);
        Self {
            run,
            map,
            log,
            clock,
            early: EarlyOperations::default(),
            events: EventQueue::default(),
        }
    }

    /// Panics if a rule that is listed above the type is broken. The map is visited only if it has
    /// changed.
    pub fn assert_invariants(&self, has_changed: bool) {
        assert!(!self.map.grants.change_log.has_changes(), "every change has become an event");
        if !has_changed {
            return;
        }
        self.map.assert_invariants();
        for next in self.map.version.iter().map(|(run, last)| OpId { run, number: last + 1 }) {
            assert!(
                !self.early.contains(next),
                "an early operation is applied once it is the next"
            );
            assert!(self.log.get(next).is_none(), "the log has only applied operations");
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
            self.commit(Operation::Remove {
                stamp,
                grants: Vec::new(),
                reason: RemoveReason::Given,
            });
        }
    }

    /// Applies an operation of this process.
    pub fn commit(&mut self, operation: Operation) {
        assert_eq!(self.apply(operation), ApplyResult::Now, "this node numbers its own operations");
    }

    /// Removes grants, with as many operations as it takes.
    pub fn remove_all(&mut self, grants: &[OpId], reason: &RemoveReason, now: Now) {
        for grants in grants.chunks(REMOVE_LEN_MAX) {
            let stamp = self.next_stamp(now);
            self.commit(Operation::Remove {
                stamp,
                grants: grants.to_vec(),
                reason: reason.clone(),
            });
        }
    }

    /// Acknowledges a loser's conflict record. Returns whether there is one.
    pub fn acknowledge(&mut self, loser: OpId, now: Now) -> bool {
        let Some(record) = self.map.records.get(loser) else { return false };
        if record.acknowledged.is_none() {
            let record = record.stamp.id;
            let stamp = self.next_stamp(now);
            self.commit(Operation::Acknowledge { stamp, loser, record });
        }
        true
    }

    /// Applies operations of other runs, and those that waited for them.
    pub fn apply_all(&mut self, operations: Vec<Operation>, now: Now) {
        for operation in operations {
            let stamp = operation.stamp();
            if self.apply(operation) == ApplyResult::Now {
                self.clock.observe(stamp.hlc, now);
                self.apply_early(stamp.id.run, now);
            }
        }
    }

    /// Applies the operations of a run that waited for earlier ones.
    fn apply_early(&mut self, run: Run, now: Now) {
        while let Some(operation) =
            self.early.take(OpId { run, number: self.map.version.get(run) + 1 })
        {
            self.clock.observe(operation.stamp().hlc, now);
            assert_eq!(self.apply(operation), ApplyResult::Now, "it is the next of its run");
        }
    }

    /// Applies an operation, or keeps it until the earlier ones of its run are here.
    fn apply(&mut self, operation: Operation) -> ApplyResult {
        // What has changed before must not be put down to this operation.
        self.events.make(&mut self.map, None);
        let result = self.map.apply(&operation);
        match result {
            ApplyResult::Before => {}
            ApplyResult::Gap => self.early.keep(operation),
            ApplyResult::Now => {
                self.events.make(&mut self.map, Some(&operation));
                self.log.push(operation);
            }
        }
        result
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
        self.events.make(&mut self.map, None);
        self.map.merge_page(page);
    }

    /// Notes that all pages of a state are merged, which was made for this vector.
    pub fn finish_merge(&mut self, version: &VersionVector, now: Now) {
        self.map.finish_merge(version);
        for (run, _) in version.iter() {
            self.apply_early(run, now);
        }
    }
}
