//! The outcomes of the requests in each second, for the chart. The report's figures measure
//! availability as time instead: see [`outages`](super::outages).

use serde::Serialize;

use super::faults::Span;
use super::ops::{ClientOp, ClientOutcome, OpOutcome};
use super::timeline::Timeline;
use crate::shared::history::{FailureCause, ObjectKey, Side};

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

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Second {
    /// Requests to a server without a majority, unless a fault began or ended meanwhile.
    #[serde(rename = "small_side")]
    pub minority: OutcomeCount,
    pub others: OutcomeCount,
}

/// Returns the outcomes of the requests that [count](counts), by the second of their invocation.
pub fn by_second(timeline: &Timeline) -> Vec<Second> {
    let mut seconds = vec![Second::default(); (timeline.run_end() / 1_000_000_000) as usize + 1];
    for op in timeline.ops.iter().filter(|op| counts(timeline, op)) {
        let second = &mut seconds[(op.invoked / 1_000_000_000) as usize];
        match op.side == Some(Side::Minority) && timeline.faults.steady(op.span()) {
            true => second.minority.add(op),
            false => second.others.add(op),
        }
    }
    seconds
}

/// Returns whether the request changed something, or tried to and failed.
pub fn is_write(op: &ClientOp) -> bool {
    op.writes() && (op.outcome != OpOutcome::Ok || op.changes() || op.key() == ObjectKey::Other)
}

/// Returns whether the operation counts towards availability: its node was running, and the referee
/// did not drop the response.
pub fn counts(timeline: &Timeline, op: &ClientOp) -> bool {
    if op.side == Some(Side::Stopped) || op.cause == Some(FailureCause::ResponseDropped) {
        return false;
    }
    let span = Span { from: op.invoked, to: op.ended.unwrap_or_else(|| timeline.run_end()) };
    op.outcome == OpOutcome::Ok
        || !op.node.is_some_and(|node| timeline.faults.stopped_within(node, span))
}
