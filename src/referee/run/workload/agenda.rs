//! The operations that are planned for later, and the rules for retrying them.
//!
//! A planned operation has a node and a *window* of time. The node's client takes the operation
//! once its window has begun, and reports the result. If the operation has failed, it may go back
//! on the agenda. An operation whose window has passed is dropped, because it was meant for a
//! certain part of a fault. All times are measured from the start of the run.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::NodeId;

use super::used_keys::UsedKeys;
use crate::shared::history::{KeepAliveResult, Operation, RegisterResult};
use crate::shared::system::Completion;

/// The pause before a retry.
pub const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of retries of a registration after an unknown outcome.
const UNKNOWN_MAX: u32 = 1;

#[derive(Default)]
pub struct Agenda {
    /// The operations that each node's clients have not taken yet, in the order of their planning.
    waiting: BTreeMap<NodeId, Vec<PlannedCall>>,
    /// The fencing token of the latest grant of each name.
    tokens: BTreeMap<String, String>,
    /// Ids of the lost conflicts that were reported to each lease, for the next keep-alive.
    seen_conflicts: BTreeMap<String, Vec<String>>,
    used: UsedKeys,
}

#[derive(Clone, Debug, PartialEq)]
pub struct PlannedCall {
    pub operation: Operation,
    /// The time from which the operation is due.
    at: Duration,
    /// The time after which the operation is no longer sent or retried.
    until: Duration,
    /// The number of earlier attempts whose outcome is unknown.
    unknown: u32,
}

/// The kind of planned operation that a client performs.
///
/// Reads have their own client. An isolated leader lets every write time out, so reads that waited
/// behind those writes would never reach the node that is most likely to return a stale value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedKind {
    Reads,
    Writes,
}

impl Agenda {
    pub fn add(&mut self, node: NodeId, operation: Operation, window: RangeInclusive<Duration>) {
        let (at, until) = window.into_inner();
        let planned = PlannedCall { operation, at, until, unknown: 0 };
        self.waiting.entry(node).or_default().push(planned);
    }

    /// Removes and returns the operation of this kind that has been due for longest. Pass its
    /// result to [`learn`](Self::learn).
    pub fn take_due(
        &mut self,
        node: NodeId,
        kind: PlannedKind,
        now: Duration,
    ) -> Option<PlannedCall> {
        let waiting = self.waiting.get_mut(&node)?;
        waiting.retain(|planned| planned.until >= now);

        let (index, _) = waiting
            .iter()
            .enumerate()
            .filter(|(_, planned)| planned.kind() == kind && planned.at <= now)
            .min_by_key(|(_, planned)| planned.at)?;
        let mut planned = waiting.remove(index);

        match &mut planned.operation {
            // The conflicts that a keep-alive confirms were not known when it was planned.
            Operation::KeepAlive { lease, seen, .. } => {
                if let Some(ids) = self.seen_conflicts.get(lease) {
                    seen.extend_from_slice(ids);
                }
            }
            Operation::Register { name, .. }
            | Operation::Whereis { name, .. }
            | Operation::Unregister { name, .. } => {
                self.used.names.insert(name.clone());
            }
            _ => {}
        }
        Some(planned)
    }

    /// Processes the result of an operation, and plans a retry if one is needed.
    pub fn learn(
        &mut self,
        node: NodeId,
        planned: PlannedCall,
        completion: &Completion,
        now: Duration,
    ) {
        if let Completion::Ok(response) = completion {
            self.remember(response);
        }

        if let Some(mut retry) = planned.into_retry(completion) {
            retry.at = now + RETRY_AFTER;
            self.waiting.entry(node).or_default().push(retry);
        }
    }

    /// Keeps the parts of a response that later operations need.
    fn remember(&mut self, response: &Operation) {
        match response {
            Operation::Register {
                name,
                result: Some(RegisterResult::Granted { token, .. }),
                ..
            } => {
                self.tokens.insert(name.clone(), token.clone());
            }
            Operation::KeepAlive {
                lease,
                result: Some(KeepAliveResult::Alive { lost, .. }),
                ..
            } => {
                let ids = lost.iter().map(|conflict| conflict.id.clone());
                self.seen_conflicts.entry(lease.clone()).or_default().extend(ids);
            }
            _ => {}
        }
    }

    /// Returns the fencing token of a name, if a planned registration of it was granted.
    pub fn token_of(&self, name: &str) -> Option<String> {
        self.tokens.get(name).cloned()
    }

    pub fn used_keys(&self) -> &UsedKeys {
        &self.used
    }
}

impl PlannedCall {
    fn kind(&self) -> PlannedKind {
        if self.operation.is_read() { PlannedKind::Reads } else { PlannedKind::Writes }
    }

    /// Returns the next attempt at this operation, if its result calls for one. Reads and
    /// keep-alives are never retried.
    fn into_retry(mut self, completion: &Completion) -> Option<Self> {
        match (&mut self.operation, completion) {
            // A write that certainly had no effect is repeated as it is.
            (
                Operation::CreateLease { .. }
                | Operation::Register { .. }
                | Operation::Unregister { .. },
                Completion::Fail(_),
            ) => Some(self),

            // The creation of the lease may still be waiting for its own retry.
            (
                Operation::Register { .. },
                Completion::Ok(Operation::Register {
                    result: Some(RegisterResult::NoLease), ..
                }),
            ) => Some(self),

            // After an unknown outcome, `alice` retries as `alice-2`, so that the history shows
            // which attempt took effect. That is impossible under a lease, which has one owner.
            (Operation::Register { owner, lease: None, .. }, Completion::Info(_))
                if self.unknown < UNKNOWN_MAX =>
            {
                self.unknown += 1;
                *owner = format!("{owner}-{}", self.unknown + 1);
                Some(self)
            }

            _ => None,
        }
    }
}
