//! Keeps operations in memory: those that peers may still need, and those that have arrived too
//! early.
//!
//! - [`OperationLog`] has the operations that this node has applied most recently. Pushes and pulls
//!   are served from it, so that a peer that lags only slightly needs no *state transfer*, which is
//!   a copy of the whole registry. It is limited by length, size and age, and is never written to
//!   disk.
//! - [`EarlyOperations`] has the operations that this node cannot apply yet, such as number 6 of an
//!   incarnation whose number 5 is missing.

use std::collections::{BTreeMap, VecDeque};

use quorate_api::memory::{AGELESS_BYTES, HistoryAge};

use crate::crdt::operation::Operation;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};

/// The approximate memory of an operation in bytes, excluding its strings.
const OPERATION_BYTES: usize = 300;
/// Maximum number of early operations. Further ones are dropped, and pulled again later.
const EARLY_LEN_MAX: usize = 16_384;
/// Maximum total size of the early operations.
const EARLY_BYTES_MAX: usize = 16 << 20;

/// The operations that this node has applied most recently, for peers that lack them.
///
/// Invariants:
/// - The valid operations of an incarnation have consecutive numbers. A peer cannot apply anything
///   after a gap, so it must get the state instead.
/// - `order` has one item for each operation, so its first item names the incarnation that has the
///   oldest operation. That operation is dropped first.
/// - No incarnation is listed without operations, or every restart would leak memory.
/// - The log never exceeds `len_max` operations or `bytes_max` bytes, however far a peer lags.
#[derive(Clone, Debug, Default)]
pub struct OperationLog {
    incarnations: BTreeMap<Incarnation, IncarnationLog>,
    /// The incarnation of each operation, in the order in which the operations were applied.
    order: VecDeque<Incarnation>,
    /// The number of operations that were dropped so far.
    dropped: u64,
    /// Estimates which operations are too old, so that they need no timestamps.
    age: HistoryAge,
    len_max: usize,
    bytes: usize,
    bytes_max: usize,
}

/// The next operations to send to a peer.
pub struct OperationBatch {
    /// The operations, in order within each incarnation.
    pub operations: Vec<Operation>,
    /// True if the peer lacks further operations, which did not fit.
    pub has_more: bool,
}

/// The retained operations of one incarnation, oldest first.
///
/// A state transfer skips numbers. For example, the log has operations 1 to 3, a transfer covers
/// everything up to 9, and operation 10 is pushed. The queue is then `[1, 2, 3, 10]`, with `first`
/// = 7 and `valid_from` = 10. Operation 10 is thus found at index 10 - 7, and the three older ones
/// are never returned again.
#[derive(Clone, Debug, Default)]
struct IncarnationLog {
    /// The number that corresponds to index 0 of `operations`.
    first: u64,
    /// Operations below this number are from before a state transfer, and only wait to be dropped.
    valid_from: u64,
    /// Boxed, because the queue is copied under the lock whenever it grows.
    operations: VecDeque<Box<Operation>>,
}

/// Returns about how much memory an operation takes in the log.
fn memory_of(operation: &Operation) -> usize {
    OPERATION_BYTES + operation.weight()
}

impl IncarnationLog {
    /// Returns the number after that of the last operation.
    fn end(&self) -> u64 {
        self.first + self.operations.len() as u64
    }

    fn push(&mut self, operation: Operation) {
        let number = operation.id().number;
        debug_assert!(number >= self.end(), "operation {number} follows {}", self.end() - 1);

        // A state transfer leaves a gap. Dropping all earlier operations now would take too long,
        // so only mark them as invalid, and renumber them so that they end at the new operation.
        if number != self.end() {
            self.first = number - self.operations.len() as u64;
            self.valid_from = number;
        }

        self.operations.push_back(Box::new(operation));
    }

    fn get(&self, number: u64) -> Option<&Operation> {
        if number < self.valid_from {
            return None;
        }

        let index = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.operations.get(index).map(Box::as_ref)
    }

    /// Returns the operations after the number `covered` and up to `last`, which is the last one
    /// that this node has applied. Returns `None` if the log lacks some of them.
    fn range(&self, covered: u64, last: u64) -> Option<impl Iterator<Item = &Operation>> {
        // The first operations have been dropped, or precede a state transfer.
        let start = covered + 1;
        if start < self.first.max(self.valid_from) {
            return None;
        }

        // The last operations came with a state transfer, so they were never in the log.
        if self.end() != last + 1 {
            return None;
        }

        let index = (start - self.first) as usize;
        Some(self.operations.range(index..).map(Box::as_ref))
    }
}

impl OperationLog {
    /// Returns an empty log with the given limits.
    pub fn new(len_max: usize, bytes_max: usize) -> Self {
        Self { len_max, bytes_max, ..Self::default() }
    }

    pub fn len_max(&self) -> usize {
        self.len_max
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an operation that was just applied.
    pub fn push(&mut self, operation: Operation) {
        let incarnation = operation.id().incarnation;
        self.bytes += memory_of(&operation);
        self.incarnations.entry(incarnation).or_default().push(operation);
        self.order.push_back(incarnation);

        self.drop_while(|log| log.order.len() > log.len_max || log.bytes > log.bytes_max);
    }

    /// Drops the operations that are too old, but stops once the log is down to [`AGELESS_BYTES`].
    pub fn expire(&mut self, now_ms: u64) {
        // `age` counts all operations that were ever pushed, including the dropped ones.
        let next_index = self.dropped + self.order.len() as u64;
        let first_young = self.age.first_young(now_ms, next_index);
        self.drop_while(|log| log.dropped < first_young && log.bytes > AGELESS_BYTES);
    }

    /// Drops the oldest operations of all incarnations while the condition holds.
    fn drop_while(&mut self, has_too_many: impl Fn(&Self) -> bool) {
        while has_too_many(self) {
            let Some(incarnation) = self.order.pop_front() else { break };
            let Some(log) = self.incarnations.get_mut(&incarnation) else { break };
            let Some(oldest) = log.operations.pop_front() else { break };

            self.bytes -= memory_of(&oldest);
            self.dropped += 1;
            log.first += 1;
            if log.operations.is_empty() {
                self.incarnations.remove(&incarnation);
            }
        }

        debug_assert!(
            !self.order.is_empty() || (self.bytes == 0 && self.incarnations.is_empty()),
            "an empty log has {} bytes and {} incarnations",
            self.bytes,
            self.incarnations.len()
        );
    }

    /// Returns an operation, if it is kept.
    pub fn get(&self, id: OpId) -> Option<&Operation> {
        self.incarnations.get(&id.incarnation)?.get(id.number)
    }

    /// Returns the first operations that the version vector `own` covers and `peer` does not. The
    /// batch is limited to `bytes_max`, but the first operation always fits. Returns `None` if the
    /// log lacks some of the operations that the peer needs.
    pub fn next_batch(
        &self,
        own: &VersionVector,
        peer: &VersionVector,
        bytes_max: usize,
    ) -> Option<OperationBatch> {
        let mut missing = Vec::new();
        let mut bytes = 0;
        let mut has_more = false;

        for (incarnation, last) in own.iter() {
            let covered = peer.get(incarnation);
            if covered >= last {
                continue;
            }

            // This is checked even when the list is already full. If any incarnation's operations
            // are gone, the peer needs a state transfer anyway.
            let operations = self.incarnations.get(&incarnation)?.range(covered, last)?;

            for operation in operations {
                bytes += operation.cost();
                if bytes > bytes_max && !missing.is_empty() {
                    has_more = true;
                    break;
                }
                missing.push(operation.clone());
            }
        }

        Some(OperationBatch { operations: missing, has_more })
    }
}

/// Operations that arrived before an earlier operation of the same incarnation.
///
/// The buffer is bounded in length and in bytes, because the gap may never be filled: the node that
/// had the missing operation may have died, or a faulty peer may have made up the numbers.
#[derive(Debug, Default)]
pub struct EarlyOperations {
    by_id: BTreeMap<OpId, Operation>,
    bytes: usize,
}

impl EarlyOperations {
    pub fn ids(&self) -> impl Iterator<Item = OpId> {
        self.by_id.keys().copied()
    }

    pub fn contains(&self, id: OpId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Buffers an operation, or drops it if the buffer is full.
    pub fn insert(&mut self, operation: Operation) {
        let bytes = operation.weight();
        if self.by_id.len() >= EARLY_LEN_MAX || self.bytes + bytes > EARLY_BYTES_MAX {
            return;
        }

        self.bytes += bytes;
        if let Some(duplicate) = self.by_id.insert(operation.id(), operation) {
            self.bytes -= duplicate.weight();
        }
    }

    /// Removes and returns the operation `next`. Also drops the earlier operations of its
    /// incarnation, which a state transfer may have made obsolete.
    pub fn take(&mut self, next: OpId) -> Option<Operation> {
        let first = OpId { number: 0, ..next };
        while let Some((&id, _)) = self.by_id.range(first..=next).next() {
            let operation = self.by_id.remove(&id)?;
            self.bytes -= operation.weight();
            if id == next {
                return Some(operation);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::operation::MetaChange;
    use crate::crdt::version_vector::Stamp;

    #[test]
    fn the_log_is_bounded_by_bytes_and_forgets_old_incarnations() {
        let mut log = OperationLog::new(200_000, 64 << 20);
        let id = |number| OpId {
            incarnation: Incarnation { node: 1, bits: u64::from(number > 1_000) },
            number,
        };
        let meta =
            format!("{{\"k\":\"{}\"}}", "x".repeat(16_000)).parse::<quorate_api::Meta>().unwrap();
        for number in 1..=6_000 {
            let change =
                MetaChange { stamp: Stamp { hlc: number, id: id(number) }, meta: meta.clone() };
            log.push(Operation::SetMeta { grant: id(1), change });
        }
        assert!(
            log.get(id(1)).is_none()
                && log.get(id(1_001)).is_none()
                && log.get(id(6_000)).is_some()
        );
        assert!(log.bytes <= log.bytes_max);
        assert_eq!(log.incarnations.len(), 1);
    }
}
