//! The latest operations of each incarnation. A peer that lags only slightly receives these instead
//! of the whole state.

use std::collections::{BTreeMap, VecDeque};

use quorate_api::memory::{AGELESS_BYTES, HistoryAge};

use crate::crdt::operation::Operation;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};

/// The approximate memory of an operation in bytes, excluding its strings.
const OPERATION_BYTES: usize = 300;
/// Maximum number and size of buffered out-of-order operations. Anti-entropy redelivers any that
/// are dropped.
const EARLY_LEN_MAX: usize = 16_384;
const EARLY_BYTES_MAX: usize = 16 << 20;

/// For each incarnation, a contiguous range of operations that ends at the last one applied. The
/// oldest operations overall are dropped first.
#[derive(Clone, Debug, Default)]
pub struct OperationLog {
    incarnations: BTreeMap<Incarnation, IncarnationLog>,
    /// The order in which the operations arrived.
    order: VecDeque<Incarnation>,
    /// How many operations were dropped so far.
    dropped: u64,
    age: HistoryAge,
    len_max: usize,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Clone, Debug, Default)]
struct IncarnationLog {
    first: u64,
    /// Operations below this number are from before a state transfer, and only wait to be dropped.
    valid_from: u64,
    /// Boxed, because the queue is copied under the lock whenever it grows.
    operations: VecDeque<Box<Operation>>,
}

fn bytes(operation: &Operation) -> usize {
    OPERATION_BYTES + operation.weight()
}

impl IncarnationLog {
    /// Returns the operations after `covered` and up to `last`, or `None` if some have been
    /// dropped.
    fn range(&self, covered: u64, last: u64) -> Option<impl Iterator<Item = &Operation>> {
        let has_first = self.first.max(self.valid_from) <= covered + 1;
        let is_complete = has_first && self.first + self.operations.len() as u64 == last + 1;
        is_complete
            .then(|| self.operations.range((covered + 1 - self.first) as usize..).map(Box::as_ref))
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
        let id = operation.id();
        let log = self.incarnations.entry(id.incarnation).or_default();
        // A state transfer leaves a gap. Dropping all earlier operations now would take too long,
        // so only mark them as invalid.
        if log.first + log.operations.len() as u64 != id.number {
            log.first = id.number - log.operations.len() as u64;
            log.valid_from = id.number;
        }
        self.bytes += bytes(&operation);
        log.operations.push_back(Box::new(operation));
        self.order.push_back(id.incarnation);
        self.drop_while(|log| log.order.len() > log.len_max || log.bytes > log.bytes_max);
    }

    /// Drops the operations that are too old.
    pub fn expire(&mut self, now_ms: u64) {
        let first_young = self.age.first_young(now_ms, self.dropped + self.order.len() as u64);
        self.drop_while(|log| log.dropped < first_young && log.bytes > AGELESS_BYTES);
    }

    fn drop_while(&mut self, has_too_many: impl Fn(&Self) -> bool) {
        while has_too_many(self)
            && let Some(incarnation) = self.order.pop_front()
            && let Some(log) = self.incarnations.get_mut(&incarnation)
            && let Some(oldest) = log.operations.pop_front()
        {
            self.bytes -= bytes(&oldest);
            self.dropped += 1;
            log.first += 1;
            if log.operations.is_empty() {
                self.incarnations.remove(&incarnation);
            }
        }
    }

    /// Returns an operation, if it is kept.
    pub fn get(&self, id: OpId) -> Option<&Operation> {
        let log =
            self.incarnations.get(&id.incarnation).filter(|log| id.number >= log.valid_from)?;
        log.operations
            .get(usize::try_from(id.number.checked_sub(log.first)?).ok()?)
            .map(Box::as_ref)
    }

    /// Returns the operations that `have` covers and `lacking` does not, in order within each
    /// incarnation, and whether the list is complete. The list is limited to `bytes_max`, but the
    /// first operation always fits. Returns `None` if some of the operations have been dropped.
    pub fn missing(
        &self,
        have: &VersionVector,
        lacking: &VersionVector,
        bytes_max: usize,
    ) -> Option<(Vec<Operation>, bool)> {
        let mut missing = Vec::new();
        let mut bytes = 0;
        let mut all = true;
        for (incarnation, last) in have.iter() {
            let covered = lacking.get(incarnation);
            if covered >= last {
                continue;
            }
            for operation in self.incarnations.get(&incarnation)?.range(covered, last)? {
                bytes += operation.cost();
                if bytes > bytes_max && !missing.is_empty() {
                    all = false;
                    break;
                }
                missing.push(operation.clone());
            }
        }
        Some((missing, all))
    }
}

/// Operations that arrived before an earlier operation of the same incarnation.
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

    /// Keeps an operation, if there is room for it.
    pub fn keep(&mut self, operation: Operation) {
        let bytes = operation.weight();
        if self.by_id.len() < EARLY_LEN_MAX && self.bytes + bytes <= EARLY_BYTES_MAX {
            self.bytes += bytes;
            if let Some(same) = self.by_id.insert(operation.id(), operation) {
                self.bytes -= same.weight();
            }
        }
    }

    /// Removes and returns the operation `next`, and drops earlier operations of its incarnation.
    pub fn take(&mut self, next: OpId) -> Option<Operation> {
        while let Some((id, _)) = self.by_id.range(OpId { number: 0, ..next }..=next).next() {
            let id = *id;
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
