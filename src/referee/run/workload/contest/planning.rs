//! The times and the operations that all parts of the contest plan with. Times are measured from
//! the start of the run.

use std::time::Duration;

use quorate_api::NodeId;

use crate::run::workload::agenda::{Agenda, RETRY_AFTER};
use crate::shared::faults::schedule::Fault;
use crate::shared::history::Operation;

/// The length that is assumed for a permanent fault.
const PERMANENT_LENGTH: Duration = Duration::from_secs(3);
/// A read is dropped if its client has been busy for this long after the read's time.
const READ_WINDOW: Duration = Duration::from_secs(2);

/// The actual times of a fault. A fault that began late lasts as long as planned.
#[derive(Clone, Copy)]
pub struct FaultTimes {
    pub began: Duration,
    length: Duration,
}

impl FaultTimes {
    pub fn new(fault: &Fault, began: Duration) -> Self {
        let length = match fault.until() {
            Some(until) => until.saturating_sub(fault.at()),
            None => PERMANENT_LENGTH,
        };
        Self { began, length }
    }

    pub fn at_percent(self, percent: u32) -> Duration {
        self.began + self.length * percent / 100
    }

    pub fn end(self) -> Duration {
        self.began + self.length
    }

    /// Returns the last time at which a write may be sent. That is shortly before the end, so that
    /// the write still meets the fault, but not before the middle of a short fault.
    pub fn last_attempt(self) -> Duration {
        self.began + self.length.saturating_sub(RETRY_AFTER).max(self.length / 2)
    }
}

pub fn plan_read(agenda: &mut Agenda, node: NodeId, name: &str, at: Duration) {
    let read = Operation::Whereis { name: name.to_owned(), result: None };
    agenda.add(node, read, at..=at + READ_WINDOW);
}

/// Returns the operation that registers a name. Plan at most one for each name and owner, because
/// the checkers identify the grants of a name by their owners.
pub fn registration(name: &str, owner: &str, lease: Option<&str>) -> Operation {
    Operation::Register {
        name: name.to_owned(),
        owner: owner.to_owned(),
        lease: lease.map(str::to_owned),
        result: None,
    }
}

/// Returns the node whose turn it is, in a round robin.
pub fn in_turn(nodes: &[NodeId], turn: usize) -> NodeId {
    nodes[turn % nodes.len()]
}
