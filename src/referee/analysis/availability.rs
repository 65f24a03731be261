//! The outcomes of the requests in each second, for the chart. The report's figures measure
//! availability as time instead: see [`outages`](super::outages).

use serde::Serialize;

use super::faults::{Span, second_of};
use super::ops::{ClientOp, ClientOutcome, OpOutcome};
use super::timeline::Timeline;
use crate::shared::history::{FailureCause, ObjectKey, Side};

/// The number of requests with each [`ClientOutcome`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutcomeCount {
    #[serde(rename = "answered")]
    pub responded: usize,
    #[serde(rename = "refused")]
    pub rejected: usize,
    pub unknown: usize,
    #[serde(rename = "no_answer")]
    pub no_response: usize,
}

impl OutcomeCount {
    pub fn add(&mut self, op: &ClientOp) {
        match ClientOutcome::of(op) {
            ClientOutcome::Responded => self.responded += 1,
            ClientOutcome::Rejected => self.rejected += 1,
            ClientOutcome::Unknown => self.unknown += 1,
            ClientOutcome::NoResponse => self.no_response += 1,
        }
    }

    pub fn all(&self) -> usize {
        self.responded + self.rejected + self.unknown + self.no_response
    }
}

/// The outcomes of the requests that were sent in one second of the run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Second {
    /// Requests to a server without a majority, unless a fault began or ended meanwhile.
    #[serde(rename = "small_side")]
    pub minority: OutcomeCount,
    pub others: OutcomeCount,
}

/// Returns the outcomes of the requests that [count](counts), by the second of their invocation.
pub fn by_second(timeline: &Timeline) -> Vec<Second> {
    let mut seconds = vec![Second::default(); second_of(timeline.run_end()) + 1];
    for op in timeline.ops.iter().filter(|op| counts(timeline, op)) {
        let second = &mut seconds[second_of(op.invoked)];
        if op.side == Some(Side::Minority) && timeline.faults.steady(op.span()) {
            second.minority.add(op);
        } else {
            second.others.add(op);
        }
    }
    seconds
}

/// Returns whether the request changed something, or tried to and failed. A request with a result
/// such as "name taken" is not a write, because it changed nothing.
pub fn is_write(op: &ClientOp) -> bool {
    // Creating or revoking a lease has no key and never counts as a change, but is a write.
    op.writes() && (op.outcome != OpOutcome::Ok || op.changes() || op.key() == ObjectKey::Other)
}

/// Returns whether the operation counts towards availability: its node was running, and the referee
/// did not drop the response.
pub fn counts(timeline: &Timeline, op: &ClientOp) -> bool {
    if op.side == Some(Side::Stopped) || op.cause == Some(FailureCause::ResponseDropped) {
        return false;
    }
    if op.outcome == OpOutcome::Ok {
        return true;
    }

    // The request may have failed only because a fault stopped its node while it was in flight.
    let span = Span { from: op.invoked, to: op.ended.unwrap_or_else(|| timeline.run_end()) };
    !op.node.is_some_and(|node| timeline.faults.stopped_within(node, span))
}
