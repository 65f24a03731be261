//! Availability: the outcomes of operations, per side of a partition and per second.
//!
//! Every operation belongs to exactly one [`Period`] and has exactly one [`ClientOutcome`], so the
//! counts add up to the run's total.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::{RecordedFault, Span, ms};
use super::ops::{ClientOp, ClientOutcome, OpOutcome};
use super::timeline::Timeline;
use crate::run::history::{ObjectKey, Operation, RESPONSE_DROPPED, Side};

#[derive(Clone, Debug, Default, Serialize)]
pub struct Availability {
    /// Only periods in which there were operations.
    pub periods: BTreeMap<Period, PeriodCounts>,
    /// Number of operations whose responses the referee dropped. They belong to
    /// [`Period::NotCounted`].
    pub dropped: usize,
    /// Outcomes by the second of invocation, excluding [`Period::NotCounted`].
    pub seconds: Vec<Second>,
    /// Longest time between two acknowledged writes around each fault.
    pub write_gaps: Vec<WriteGap>,
}

/// State of the cluster, and of an operation's node, from the operation's invocation to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Period {
    NoFault,
    /// A partition was definitely active, and the node could not reach a majority.
    SmallSide,
    /// A partition that isolates a minority was definitely active, and the node could reach a
    /// majority.
    LargeSide,
    /// A fault that isolates no minority was definitely active, such as a kill or a ring.
    OtherFault,
    /// A fault began or ended, or may not have taken effect, so the state of the links is unknown.
    Changing,
    /// The node was stopped, or the referee dropped the response. Neither is the system's fault.
    NotCounted,
}

impl Period {
    pub fn of(timeline: &Timeline, op: &ClientOp) -> Self {
        let faults = &timeline.faults;
        let end = timeline.run_end();
        let span = op.span();
        if !counts(timeline, op) {
            return Period::NotCounted;
        }
        let met: Vec<&RecordedFault> =
            faults.felt().filter(|fault| fault.felt(end).touches(span)).collect();
        let covers = |fault: &&RecordedFault| {
            fault.in_force(end).is_some_and(|of| of.from <= span.from && span.to <= of.to)
        };
        let has_sides =
            |fault: &&RecordedFault| !minority(fault, &timeline.run.header.nodes).is_empty();
        match op.side {
            _ if met.is_empty() => Period::NoFault,
            _ if !met.iter().all(covers) => Period::Changing,
            Some(Side::Minority) if met.iter().any(has_sides) => Period::SmallSide,
            Some(Side::Majority) if met.iter().any(has_sides) => Period::LargeSide,
            _ => Period::OtherFault,
        }
    }
}

/// Returns the nodes that cannot reach a majority in both directions during the fault.
pub fn minority(fault: &RecordedFault, nodes: &[NodeId]) -> Vec<NodeId> {
    let is_partitioned = |a: NodeId, b: NodeId| {
        fault.partition.contains(&(a, b)) || fault.partition.contains(&(b, a))
    };
    let reached = |node: NodeId| nodes.iter().filter(|peer| !is_partitioned(node, **peer)).count();
    nodes.iter().copied().filter(|node| reached(*node) * 2 <= nodes.len()).collect()
}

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

    /// Returns whether there were operations, and none of them was acknowledged.
    pub fn all_failed(&self) -> bool {
        self.responded == 0 && self.all() > 0
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PeriodCounts {
    pub calls: OutcomeCount,
    /// Writes, excluding those that changed nothing, because a response such as "taken" needs no
    /// agreement.
    pub writes: OutcomeCount,
    /// Reads of a group's members.
    pub member_reads: OutcomeCount,
    /// Number of partitions in which this side received a write. Zero if the period is not a side.
    #[serde(rename = "cuts")]
    pub partitions: usize,
    /// Number of those partitions in which no write was acknowledged. Blocked clients send few
    /// requests, so the totals would hide such outages.
    #[serde(rename = "cuts_without_ack")]
    pub partitions_without_ack: usize,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Second {
    #[serde(rename = "small_side")]
    pub minority: OutcomeCount,
    pub others: OutcomeCount,
}

#[derive(Clone, Debug, Serialize)]
pub struct WriteGap {
    pub fault: u64,
    pub kind: String,
    pub gap_ms: f64,
    pub from_ms: f64,
}

impl Availability {
    pub fn of(&self, period: Period) -> PeriodCounts {
        self.periods.get(&period).copied().unwrap_or_default()
    }

    /// Returns whether the minority failed every read of members, or every operation of any kind.
    pub fn minority_serves_no_list(&self) -> bool {
        let small = self.of(Period::SmallSide);
        small.member_reads.all_failed() || small.calls.all_failed()
    }
}

pub fn find(timeline: &Timeline) -> Availability {
    let mut periods = BTreeMap::<Period, PeriodCounts>::new();
    let mut seconds = vec![Second::default(); (timeline.run_end() / 1_000_000_000) as usize + 1];
    let mut has_acked = BTreeMap::<(Period, u64), bool>::new();
    for op in &timeline.ops {
        let period = Period::of(timeline, op);
        let of_period = periods.entry(period).or_default();
        of_period.calls.add(op);
        if is_write(op) {
            of_period.writes.add(op);
        }
        if is_write(op) && matches!(period, Period::SmallSide | Period::LargeSide) {
            let partitions = timeline.faults.felt().filter(|fault| !fault.partition.is_empty());
            for partition in
                partitions.filter(|partition| partition.felt(timeline.run_end()).touches(op.span()))
            {
                *has_acked.entry((period, partition.id)).or_default() |= op.acked().is_some();
            }
        }
        if matches!(op.operation, Operation::Members { .. }) {
            of_period.member_reads.add(op);
        }
        let second = &mut seconds[(op.invoked / 1_000_000_000) as usize];
        match period {
            Period::SmallSide => second.minority.add(op),
            Period::NotCounted => {}
            Period::NoFault | Period::LargeSide | Period::OtherFault | Period::Changing => {
                second.others.add(op)
            }
        }
    }
    for ((side, _), has_acked) in has_acked {
        let of_side = periods.entry(side).or_default();
        of_side.partitions += 1;
        of_side.partitions_without_ack += usize::from(!has_acked);
    }
    let dropped = timeline.ops.iter().filter(|op| op.error == Some(RESPONSE_DROPPED)).count();
    Availability { periods, dropped, seconds, write_gaps: write_gaps(timeline) }
}

/// Returns whether the request changed something, or tried to and failed.
pub fn is_write(op: &ClientOp) -> bool {
    op.writes() && (op.outcome != OpOutcome::Ok || op.changes() || op.key() == ObjectKey::Other)
}

/// Returns whether the operation counts towards availability: its node was running, and the referee
/// did not drop the response.
pub fn counts(timeline: &Timeline, op: &ClientOp) -> bool {
    if op.side == Some(Side::Stopped) || op.error == Some(RESPONSE_DROPPED) {
        return false;
    }
    let span = Span { from: op.invoked, to: op.ended.unwrap_or_else(|| timeline.run_end()) };
    op.outcome == OpOutcome::Ok
        || !op.node.is_some_and(|node| timeline.faults.stopped_within(node, span))
}

fn write_gaps(timeline: &Timeline) -> Vec<WriteGap> {
    let mut acks: Vec<u64> =
        timeline.ops.iter().filter(|op| is_write(op)).filter_map(ClientOp::acked).collect();
    // If writes never resume, the gap lasts until the last attempt.
    acks.extend(
        timeline
            .ops
            .iter()
            .rfind(|op| is_write(op))
            .filter(|op| op.acked().is_none())
            .map(|op| op.invoked),
    );
    acks.sort_unstable();
    let felt = timeline.faults.felt();
    felt.filter_map(|fault| {
        let span = fault.felt(timeline.run_end());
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
