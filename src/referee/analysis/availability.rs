//! Availability: the answered calls, by time and by side of a cut. A definite refusal is an answer.
//!
//! Calls to stopped nodes do not count, nor do calls while their node was stopped or started.

use std::collections::BTreeMap;

use serde::Serialize;

use super::faults::{Span, ms};
use super::ops::{ClientOp, OpOutcome};
use super::timeline::Timeline;
use crate::run::history::{ANSWER_DROPPED, ObjectKey, Side};

#[derive(Clone, Debug, Default, Serialize)]
pub struct Availability {
    /// Calls of the whole run, by side.
    pub sides: BTreeMap<Side, OutcomeCount>,
    /// Calls of each second of the run, by their invocations.
    pub seconds: Vec<Second>,
    /// Longest time from an unanswered call to the next answered one, by side.
    pub longest_unavailable_ms: BTreeMap<Side, f64>,
    /// Longest time between two acknowledged writes around each fault.
    pub write_gaps: Vec<WriteGap>,
    /// Calls during faults to nodes that were up.
    pub in_faults: OutcomeCount,
    /// Changes of names and groups that clients requested while a partition was in force, by side.
    pub changes_in_partitions: BTreeMap<Side, OutcomeCount>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutcomeCount {
    pub ok: usize,
    pub fail: usize,
    pub info: usize,
}

impl OutcomeCount {
    pub fn add(&mut self, outcome: OpOutcome) {
        match outcome {
            OpOutcome::Ok => self.ok += 1,
            OpOutcome::Fail => self.fail += 1,
            OpOutcome::Info => self.info += 1,
        }
    }

    pub fn all(&self) -> usize {
        self.ok + self.fail + self.info
    }

    /// Returns the percentage of answered calls. None: there were no calls.
    pub fn percent(&self) -> Option<f64> {
        (self.all() > 0).then(|| (self.ok as f64 * 10_000.0 / self.all() as f64).floor() / 100.0)
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Second {
    pub second: u64,
    pub sides: BTreeMap<Side, OutcomeCount>,
}

#[derive(Clone, Debug, Serialize)]
pub struct WriteGap {
    pub fault: u64,
    pub kind: String,
    pub gap_ms: f64,
    pub from_ms: f64,
}

pub fn find(timeline: &Timeline) -> Availability {
    let mut found = Availability::default();
    let counted: Vec<&ClientOp> = timeline.ops.iter().filter(|op| counts(timeline, op)).collect();
    let last = timeline.run_end() / 1_000_000_000;
    found.seconds = (0..=last).map(|second| Second { second, sides: BTreeMap::new() }).collect();
    for op in &counted {
        let side = op.side.unwrap_or(Side::Whole);
        found.sides.entry(side).or_default().add(op.outcome);
        let second = (op.invoked / 1_000_000_000) as usize;
        found.seconds[second].sides.entry(side).or_default().add(op.outcome);
        if side != Side::Whole {
            found.in_faults.add(op.outcome);
        }
    }
    for side in [Side::Whole, Side::Majority, Side::Minority] {
        let of_side: Vec<&ClientOp> =
            counted.iter().copied().filter(|op| op.side.unwrap_or(Side::Whole) == side).collect();
        if !of_side.is_empty() {
            found.longest_unavailable_ms.insert(side, ms(longest_unavailable(timeline, &of_side)));
        }
    }
    found.write_gaps = write_gaps(timeline);
    found.changes_in_partitions = changes_in_partitions(timeline, &counted);
    found
}

fn changes_in_partitions(timeline: &Timeline, counted: &[&ClientOp]) -> BTreeMap<Side, OutcomeCount> {
    let partitions = timeline.faults.felt().filter(|fault| !fault.cut.is_empty());
    let partitions = partitions.filter_map(|fault| fault.in_force(timeline.run_end())).collect::<Vec<_>>();
    let mut changes = BTreeMap::<Side, OutcomeCount>::new();
    for op in counted.iter().filter(|op| op.key() != ObjectKey::Other && op.writes()) {
        // A write that was accepted after the heal may have needed the heal.
        let until = op.acked().unwrap_or(op.invoked);
        let is_during = partitions.iter().any(|span| span.from <= op.invoked && until < span.to);
        // An answer such as "taken" changes nothing, and needs no agreement.
        if let Some(side) = op.side.filter(|_| is_during && (op.changes() || op.outcome != OpOutcome::Ok)) {
            changes.entry(side).or_default().add(op.outcome);
        }
    }
    changes
}

/// Returns whether the call's node was there to answer.
pub fn counts(timeline: &Timeline, op: &ClientOp) -> bool {
    if op.side == Some(Side::Stopped) || op.error == Some(ANSWER_DROPPED) {
        return false;
    }
    let span = Span { from: op.invoked, to: op.ended.unwrap_or_else(|| timeline.run_end()) };
    op.outcome == OpOutcome::Ok || !op.node.is_some_and(|node| timeline.faults.stopped_within(node, span))
}

fn longest_unavailable(timeline: &Timeline, ops: &[&ClientOp]) -> u64 {
    let mut longest = 0;
    let mut since: Option<(u64, u64)> = None;
    for op in ops {
        let ended = op.ended.unwrap_or_else(|| timeline.run_end());
        match (op.outcome, since) {
            // A call can be answered before earlier ones have given up.
            (OpOutcome::Ok, Some((from, _))) => {
                longest = longest.max(ended.min(op.invoked.max(from)) - from);
                since = None;
            }
            (OpOutcome::Ok, None) => {}
            (OpOutcome::Fail | OpOutcome::Info, None) => since = Some((op.invoked, ended)),
            (OpOutcome::Fail | OpOutcome::Info, Some((from, to))) => {
                // Calls during another fault begin a new gap.
                if op.invoked > to.saturating_add(2_000_000_000) {
                    longest = longest.max(to - from);
                    since = Some((op.invoked, ended));
                } else {
                    since = Some((from, to.max(ended)));
                }
            }
        }
    }
    since.map_or(longest, |(from, to)| longest.max(to - from))
}

fn write_gaps(timeline: &Timeline) -> Vec<WriteGap> {
    let mut acks: Vec<u64> = timeline.ops.iter().filter(|op| op.writes()).filter_map(ClientOp::acked).collect();
    acks.sort_unstable();
    let felt = timeline.faults.felt();
    felt.filter_map(|fault| {
        let span = fault.felt(timeline.run_end());
        // The time before the first write and after the last one is no gap.
        let met = acks.windows(2).filter(|pair| pair[1] > span.from && pair[0] < span.to);
        let widest = met.max_by_key(|pair| pair[1] - pair[0])?;
        Some(WriteGap {
            fault: fault.id,
            kind: fault.kind.clone(),
            gap_ms: ms(widest[1] - widest[0]),
            from_ms: ms(widest[0]),
        })
    })
    .collect()
}
