//! This node's copy of the replicated state, and the path by which operations enter it.
//!
//! Every write is an *operation*, which its process numbers 1, 2, 3 and so on. Each node applies
//! the operations of an incarnation in that order, although the network may reorder and repeat
//! them. For example, if this node has applied operations 1 to 4 of an incarnation:
//!
//! - Operation 3 is a duplicate, and is ignored.
//! - Operation 6 is *early*, and waits in a buffer.
//! - Operation 5 is applied to the map, produces events for watchers, and is logged for peers that
//!   lack it. Operation 6 then follows from the buffer.
//!
//! Local writes take this path through [`Replica::commit`], and those of peers through
//! [`Replica::apply_all`]. A node that is far behind instead merges a peer's whole state, with
//! [`Replica::merge_page`] and [`Replica::finish_merge`].

use crate::clock::{HybridClock, Now};
use crate::competitors::Competitors;
use crate::crdt::map::{ApplyResult, ReplicatedMap};
use crate::crdt::operation::{Operation, RemoveReason};
use crate::crdt::state::MapDelta;
use crate::crdt::version_vector::{Incarnation, OpId, Stamp, VersionVector};
use crate::crdt::visibility::Visibility;
use crate::events::EventQueue;
use crate::operation_log::{EarlyOperations, OperationLog};
use crate::reservations::Reservations;

/// Maximum number of grants that one operation removes.
pub const REMOVE_LEN_MAX: usize = 500;

/// The map of one process, with its operation log, clock, event queue and reservations.
///
/// Invariants between steps ([`Replica::assert_invariants`]), regardless of what peers send:
/// - The invariants of [`ReplicatedMap`].
/// - Every change to the map has produced an event. Otherwise a response could reflect a change
///   that a watch from the response's revision would report again.
/// - No buffered early operation is the next one of its incarnation, because it would be waiting
///   for a gap that has already been filled.
/// - The log has no operation beyond the version vector, so a peer that pulls gets only what this
///   node has applied.
pub struct Replica {
    /// This process's incarnation.
    pub incarnation: Incarnation,
    pub map: ReplicatedMap,
    /// The latest applied operations, for pushes and pulls.
    pub log: OperationLog,
    pub clock: HybridClock,
    /// The operations that wait for an earlier operation of their incarnation.
    pub early: EarlyOperations,
    pub events: EventQueue,
    /// The names that this node has reserved as their arbiter (protocol A16).
    pub reservations: Reservations,
    /// This node's requests that wait for a name, and the grants that they have lost to.
    pub competitors: Competitors,
}

impl Replica {
    pub fn new(
        incarnation: Incarnation,
        visibility: Visibility,
        log: OperationLog,
        clock: HybridClock,
    ) -> Self {
        // The timers of a process are hidden until it is heard from, but this process is alive.
        let mut map = ReplicatedMap::new(visibility);
        let hidden_ttl_ms = 0;
        map.set_hidden_ttl(incarnation, hidden_ttl_ms);

        Self {
            incarnation,
            map,
            log,
            clock,
            early: EarlyOperations::default(),
            events: EventQueue::default(),
            reservations: Reservations::default(),
            competitors: Competitors::default(),
        }
    }

    /// Panics if one of the type's documented invariants is violated. The map is checked only if it
    /// has changed.
    pub fn assert_invariants(&self, has_changed: bool) {
        assert!(!self.map.grants.change_log.has_changes(), "every change has become an event");
        if !has_changed {
            return;
        }

        self.map.assert_invariants();
        for (incarnation, _) in self.map.version.iter() {
            let next = self.next_id(incarnation);
            assert!(
                !self.early.contains(next),
                "an early operation is applied once it is the next"
            );
            assert!(self.log.get(next).is_none(), "the log has only applied operations");
        }
    }

    /// Returns the number of the last operation that this process made.
    pub fn own_number(&self) -> u64 {
        self.map.version.get(self.incarnation)
    }

    /// Returns the id of the only operation of an incarnation that can be applied now.
    fn next_id(&self, incarnation: Incarnation) -> OpId {
        OpId { incarnation, number: self.map.version.get(incarnation) + 1 }
    }

    /// Returns the stamp of this process's next operation. The number is not reserved, so the
    /// caller must commit that operation before it asks for another stamp.
    pub fn next_stamp(&mut self, now: Now) -> Stamp {
        loop {
            let id = self.next_id(self.incarnation);
            let stamp = Stamp { hlc: self.clock.stamp(now), id };
            if !self.map.is_mentioned(id) {
                return stamp;
            }

            // A client has deleted by a forged fencing token that contains this number, or another
            // operation refers to the number ahead of time (protocol T5). A grant with this number
            // could be removed as soon as it is created, so a no-op uses the number up.
            self.commit_no_op(stamp);
        }
    }

    /// Tells the peers the time of this node's clock.
    pub fn announce_clock(&mut self, now: Now) {
        let stamp = self.next_stamp(now);
        self.commit_no_op(stamp);
    }

    fn commit_no_op(&mut self, stamp: Stamp) {
        self.commit(Operation::Remove { stamp, grants: Vec::new(), reason: RemoveReason::Given });
    }

    /// Applies an operation of this process, whose stamp must come from
    /// [`next_stamp`](Self::next_stamp).
    pub fn commit(&mut self, operation: Operation) {
        debug_assert_eq!(operation.id().incarnation, self.incarnation, "committed {operation:?}");
        observe!(self, Created(&operation));

        let result = self.apply(operation);
        assert_eq!(result, ApplyResult::Now, "this node numbers its own operations");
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

    /// Records that the holder of the grant `loser` has learnt that it lost a conflict
    /// (protocol A6). Returns false if there is no record of that conflict.
    pub fn acknowledge(&mut self, loser: OpId, now: Now) -> bool {
        let Some(record) = self.map.records.get(loser) else { return false };

        // A repeated acknowledgement changes nothing, so it needs no operation.
        if record.acknowledged.is_none() {
            let record = record.stamp.id;
            let stamp = self.next_stamp(now);
            self.commit(Operation::Acknowledge { stamp, loser, record });
        }
        true
    }

    /// Applies operations of other incarnations, and any buffered operations that they unblock.
    pub fn apply_all(&mut self, operations: Vec<Operation>, now: Now) {
        for operation in operations {
            let stamp = operation.stamp();
            let result = self.apply(operation);
            if result == ApplyResult::Now {
                // Later operations of this node must get higher timestamps, or a metadata change
                // could lose to the change that it overwrites.
                self.clock.observe(stamp.hlc, now);
                self.apply_early(stamp.id.incarnation, now);
            }
        }
    }

    /// Applies an incarnation's buffered operations whose predecessors have now arrived.
    fn apply_early(&mut self, incarnation: Incarnation, now: Now) {
        while let Some(operation) = self.early.take(self.next_id(incarnation)) {
            self.clock.observe(operation.stamp().hlc, now);
            let result = self.apply(operation);
            assert_eq!(result, ApplyResult::Now, "the operation is next in order");
        }
    }

    /// Applies an operation, or buffers it until its predecessors have arrived.
    fn apply(&mut self, operation: Operation) -> ApplyResult {
        // Earlier changes must not be attributed to this operation.
        self.flush_events();

        let result = self.map.apply(&operation);
        match result {
            // The operation is a duplicate.
            ApplyResult::Before => {}
            // An earlier operation of its incarnation is missing.
            ApplyResult::Gap => self.early.insert(operation),
            // The map has applied the operation.
            ApplyResult::Now => self.on_applied(operation),
        }
        result
    }

    /// Produces the events of an operation that the map has just applied, and retains it for peers.
    fn on_applied(&mut self, operation: Operation) {
        self.events.make(&mut self.map, Some(&operation));

        // A grant may end a reservation, or be the reason to reject a waiting registration. Both
        // need to see it now, because the next operation may already remove it (protocol A16).
        if let Operation::Add(grant) = &operation {
            self.reservations.note_grant(grant, &self.map);
            self.competitors.note_grant(grant);
        }

        observe!(self, Applied(&operation));
        self.log.push(operation);
    }

    /// Produces the events for changes that no operation has caused, such as a hidden lease.
    fn flush_events(&mut self) {
        let cause = None;
        self.events.make(&mut self.map, cause);
    }

    /// Returns the operations that this node knows of but has not applied: early operations, and
    /// those whose grant or timer another operation has already removed or changed.
    pub fn awaited(&self) -> impl Iterator<Item = OpId> {
        self.map.awaited().chain(self.early.ids())
    }

    /// Discards everything that is buffered for an operation that will never be applied.
    pub fn stop_waiting(&mut self, id: OpId) {
        observe!(self, Discarding(id));
        self.map.stop_waiting(id);
        self.early.take(id);
    }

    /// Merges a page of a peer's state.
    pub fn merge_page(&mut self, page: MapDelta) {
        observe!(self, Merging);

        // Earlier changes get their own events, separate from those of the page.
        self.flush_events();
        self.map.merge_page(page);
    }

    /// Completes a state transfer after its last page. `version` is the sender's vector at the
    /// first page.
    pub fn finish_merge(&mut self, version: &VersionVector, now: Now) {
        self.map.finish_merge(version);

        // The state may have filled the gaps that buffered operations were waiting for.
        for (incarnation, _) in version.iter() {
            self.apply_early(incarnation, now);
        }
    }
}
