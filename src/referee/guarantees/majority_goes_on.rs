//! A connected majority of nodes keeps acknowledging writes.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeResult, Violation};
use crate::analysis::faults::{RecordedFault, Span, ms, ns};
use crate::analysis::ops::{ClientOp, OpOutcome};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::run::history::{RESPONSE_DROPPED, Side};

pub const GUARANTEE: Guarantee = Guarantee {
    id: "majority-goes-on",
    title: "The majority keeps accepting writes",
    rule: "Once a fault has lasted long enough for an election, at least half of the servers in \
        the majority acknowledge at least half of their writes. For Maelstrom nodes, which need \
        not forward requests, one acknowledged write in the second half of the fault is enough.",
    case: ("fault", "faults"),
    applies: |run| run.guarantees.majority,
    guaranteed: |guarantees| guarantees.majority,
    check,
};

/// Maximum number of failed writes that a violation cites.
const CALLS_SHOWN: usize = 5;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let election = ns(timeline.run.bounds.election);
    let faults: Vec<_> =
        timeline.faults.all.iter().filter(|fault| leaves_majority(timeline, fault)).collect();
    let mut result = GuaranteeResult::default();
    let mut tried = 0;
    let mut acked = 0;
    for fault in &faults {
        let Some(span) = fault.in_force(timeline.run_end()) else { continue };
        let first = timeline.ops.partition_point(|op| op.invoked < span.from);
        let during =
            (first..).zip(&timeline.ops[first..]).take_while(|(_, op)| op.invoked <= span.to);
        let writes: Vec<_> = during.filter(|(_, op)| is_required(timeline, op, span)).collect();
        // Count nodes instead of writes. A node that reaches a majority but not the leader, as in a
        // ring, rejects writes immediately, so its failures would outnumber the other nodes'
        // successes.
        let mut by_node = BTreeMap::<Option<NodeId>, (usize, usize)>::new();
        for (_, op) in &writes {
            let (ok, all) = by_node.entry(op.node).or_default();
            *ok += usize::from(
                op.outcome == OpOutcome::Ok
                    && (op.changes() || !timeline.run.guarantees.leader_only),
            );
            *all += 1;
        }
        if by_node.is_empty() {
            // Writes that finished after healing had begun are not required to succeed. Earlier
            // writes can still show that the majority made progress.
            let is_within = |op: &&ClientOp| span.from <= op.invoked && op.span().to <= span.to;
            let last = timeline
                .ops
                .iter()
                .rfind(|op| op.side == Some(Side::Majority) && op.writes() && is_within(op));
            result.cases += usize::from(last.is_some_and(|op| op.outcome == OpOutcome::Ok));
            continue;
        }
        let ok = by_node.values().map(|(ok, _)| ok).sum::<usize>();
        let all = writes.len();
        acked += ok;
        tried += all;
        let going_on = by_node.values().filter(|(ok, all)| ok * 2 >= *all).count();
        let has_stopped = if timeline.run.guarantees.leader_only {
            !acknowledges_in_second_half(timeline, span)
        } else {
            going_on * 2 < by_node.len()
        };
        result.add(has_stopped.then(|| {
            let kind = &fault.kind;
            let from = seconds(span.from);
            let bound = ms(election) / 1e3;
            let text = format!(
                "during {kind}, from {from}, the majority had {bound:.1} s for an election, and \
                 then acknowledged {ok} of {all} writes"
            );
            let failed =
                writes.iter().filter(|(_, op)| op.outcome != OpOutcome::Ok).map(|(call, _)| *call);
            Violation::new("", text, span, failed.take(CALLS_SHOWN))
        }));
    }
    let after = format!("{:.1} s", ms(election) / 1e3);
    match (faults.len(), result.cases) {
        (0, _) => {
            result.untested_reason = Some(format!("no fault left a majority for more than {after}"))
        }
        (_, 0) => {
            result.doubt = Some(format!(
                "no write started at least {after} after a fault or a stall and finished before \
                 the fault was healed"
            ))
        }
        _ => {
            result.note = Some(format!(
                "{acked} of {tried} writes acknowledged, excluding the first {after} of each fault"
            ))
        }
    }
    result
}

/// Returns true if the majority acknowledged a write in the second half of a fault. If only the
/// leader serves, the few writes after the time for an election may all have gone to followers.
/// A failed `cas` does not count, because a node may decide it without replicating anything.
fn acknowledges_in_second_half(timeline: &Timeline, in_force: Span) -> bool {
    let mut writes =
        timeline.ops.iter().filter(|op| op.side == Some(Side::Majority) && op.changes());
    let middle = in_force.from.midpoint(in_force.to);
    writes.any(|op| op.invoked >= middle && op.acked().is_some_and(|acked| acked <= in_force.to))
}

/// Returns whether the operation is a write to the majority during the fault, after the time
/// allowed for an election.
fn is_required(timeline: &Timeline, op: &ClientOp, in_force: Span) -> bool {
    let since = op.invoked.saturating_sub(ns(timeline.run.bounds.election));
    let calm = Span { from: since + 1, to: op.span().to.saturating_sub(1) };
    op.side == Some(Side::Majority)
        && op.writes()
        && op.error != Some(RESPONSE_DROPPED)
        && since >= in_force.from
        && op.span().to <= in_force.to
        && timeline.faults.steady(calm)
        // A stall delays an election, and may cause one.
        && (op.outcome == OpOutcome::Ok || !timeline.stalls.touch(calm))
}

/// Returns whether the fault lasted long enough, and left enough nodes, that they had to elect a
/// leader and make progress.
fn leaves_majority(timeline: &Timeline, fault: &RecordedFault) -> bool {
    let nodes = timeline.run.header.nodes.len();
    let left = nodes.saturating_sub(if fault.stops() { fault.nodes.len() } else { 0 });
    // If all links are cut, no node reaches another.
    timeline.faults.is_steady_for(fault, ns(timeline.run.bounds.election))
        && left * 2 > nodes
        && fault.partition.len() < nodes * (nodes - 1)
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::run::history::{EventKind, Side};

    fn in_force(real: &Timeline, edit: &mut Edit) -> Option<Span> {
        edit.pick(real.faults.all.iter().filter_map(|fault| fault.in_force(real.run_end())))
    }

    fn remove_majority_responses(
        real: &Timeline,
        edit: &mut Edit,
        span: Span,
        kind: EventKind,
    ) -> Option<String> {
        let calls = real
            .ops
            .iter()
            .filter(|op| op.side == Some(Side::Majority) && span.touches(Span::at(op.invoked)));
        calls.for_each(|op| edit.remove_response(op, kind));
        Some(String::new())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "cp",
            "the majority rejects everything during one fault",
            |real, edit| {
                let span = in_force(real, edit)?;
                remove_majority_responses(real, edit, span, EventKind::Fail)
            },
        ),
        Mutation::detected(
            "cp",
            "the majority responds for a second, and then times out",
            |real, edit| {
                let span = in_force(real, edit)?;
                remove_majority_responses(
                    real,
                    edit,
                    Span { from: span.from + SECOND, ..span },
                    EventKind::Info,
                )
            },
        ),
        Mutation::harmless("cp", "an election takes two seconds", |real, edit| {
            let span = in_force(real, edit)?;
            remove_majority_responses(
                real,
                edit,
                Span { to: span.from + 2 * SECOND, ..span },
                EventKind::Fail,
            )
        }),
        Mutation::harmless("cp", "the machine stalls during one fault", |real, edit| {
            let span = in_force(real, edit)?;
            edit.stall(Span { from: span.from + SECOND, to: span.from + 2 * SECOND });
            remove_majority_responses(real, edit, span, EventKind::Info)
        }),
        Mutation::unknown("cp", "no request reaches the majority", |_, edit| {
            edit.remove(|event| event.side == Some(Side::Majority));
            Some(String::new())
        }),
    ];
}
