//! A connected majority of nodes keeps acknowledging writes, with or without a fault.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::availability;
use crate::analysis::connectivity::{self, Connectivity};
use crate::analysis::faults::{RecordedFault, Span, ms, ns};
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::analysis::spans;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::shared::conventions::RECOVERY_TIMEOUT;
use crate::shared::history::{FailureCause, FaultState, Side};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::MajorityGoesOn,
    title: "The majority keeps accepting writes",
    rule: "While a majority is connected, at most half of its servers go without an acknowledged \
        write for longer than the limit. The limit is the time allowed for an election if the \
        latest change was the beginning of a fault, and otherwise the time for a recovery. Stalls \
        of the test machine do not count. Maelstrom nodes need not forward requests, so one server \
        that acknowledges writes is enough. A starting server counts as down.",
    case: ("period", "periods"),
    applies: |run| run.guarantees.majority,
    guaranteed: |guarantees| guarantees.majority,
    check,
};

/// Maximum number of failed requests that a violation cites.
const CALLS_SHOWN: usize = 5;

/// A request, and its index in the timeline.
type NumberedCall<'t> = (OpIndex, &'t ClientOp<'t>);

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut faults = 0;
    let mut faults_checked = 0;
    let mut covered = Vec::new();
    for (span, state) in connectivity::steady_periods(timeline) {
        let limit = limit(timeline, span, &state);
        let is_certain = state.faults.iter().all(|fault| fault.state == FaultState::Installed);
        if !state.has_majority() || !is_certain || span.len() <= limit {
            continue;
        }

        let by_server = requests_by_server(timeline, span, &state);
        let failures = by_server.iter().filter_map(|calls| stuck(timeline, calls, span, limit));
        let failures: Vec<_> = failures.collect();
        let violation = (failures.len() * 2 > by_server.len())
            .then(|| violation(timeline, &state, &failures, limit));
        let has_acked = |(_, op): &NumberedCall| op.writes() && op.acked().is_some();
        let is_checked = violation.is_some() || by_server.iter().flatten().any(has_acked);
        if is_checked {
            result.add(violation);
            covered.push(span);
        }
        faults += usize::from(!state.faults.is_empty());
        faults_checked += usize::from(!state.faults.is_empty() && is_checked);
    }
    result.skipped = spans::complement(&covered);
    result.skipped.extend(timeline.stalls.all());

    let election = format!("{:.1} s", ms(ns(timeline.run.bounds.election)) / 1e3);
    if faults == 0 {
        result.untested_reason = Some(format!(
            "no fault left a majority for more than {election} before the next change"
        ));
    } else if faults_checked == 0 {
        result.doubt = Some(format!(
            "no write succeeded during a fault, and none failed after {election} without a stall"
        ));
    }
    result.note = (result.cases > 0).then(|| format!("{faults_checked} of them during a fault"));
    result
}

/// Returns how long a majority may go without acknowledging a write in a period, in nanoseconds.
fn limit(timeline: &Timeline, period: Span, state: &Connectivity) -> u64 {
    let bounds = timeline.run.bounds;
    ns(if follows_new_fault(timeline, period, state) {
        bounds.election
    } else if timeline.run.capabilities.registers {
        // A simple Raft repairs its followers' logs slowly, and the run waits for that.
        RECOVERY_TIMEOUT
    } else {
        // After a fault, servers also have to connect again.
        bounds.election.max(bounds.convergence)
    })
}

/// Returns whether the last change that the majority could notice was the beginning of a fault.
fn follows_new_fault(timeline: &Timeline, period: Span, state: &Connectivity) -> bool {
    let beginnings = timeline.faults.felt().map(|fault| fault.begin.to);
    let Some(last_beginning) = beginnings.filter(|time| *time <= period.from).max() else {
        return false;
    };

    // A server that returns can cause another election, unless a partition keeps it away.
    let is_noticed = |fault: &&RecordedFault| {
        !fault.stops() || fault.nodes.iter().any(|node| state.is_on_majority_side(*node))
    };
    let mut ends = timeline.faults.felt().filter(is_noticed).filter_map(|fault| fault.end);
    !ends.any(|end| end.from <= period.from && end.to > last_beginning)
}

/// Returns the requests that each server of the majority completed within the span, in the order of
/// their invocations. If only the leader serves, all servers count as one.
fn requests_by_server<'t>(
    timeline: &'t Timeline,
    span: Span,
    state: &Connectivity,
) -> Vec<Vec<NumberedCall<'t>>> {
    let first = timeline.ops.partition_point(|op| op.invoked < span.from);
    let during = (first..)
        .map(OpIndex)
        .zip(&timeline.ops[first..])
        .take_while(|(_, op)| op.invoked <= span.to);
    let mut by_server = BTreeMap::<Option<NodeId>, Vec<NumberedCall>>::new();
    for (call, op) in during {
        if op.span().to <= span.to && is_for_majority(timeline, op, state) {
            let server = if timeline.run.guarantees.leader_only { None } else { op.node };
            by_server.entry(server).or_default().push((call, op));
        }
    }
    by_server.into_values().collect()
}

/// Returns whether a request shows how well the majority served its clients.
fn is_for_majority(timeline: &Timeline, op: &ClientOp, state: &Connectivity) -> bool {
    if state.returned.is_empty() {
        let has_majority = matches!(op.side, Some(Side::Majority | Side::Whole));
        return has_majority && availability::counts(timeline, op);
    }

    // The recorded side still counts the servers that have returned as stopped.
    let has_majority =
        op.node.is_some_and(|node| state.is_up(node) && state.reaches_majority(node));
    has_majority && op.cause != Some(FailureCause::ResponseDropped)
}

/// Returns the failed requests that show that a server was stuck for longer than the limit. Either
/// all its writes failed, or all its requests, which also covers the final reads.
fn stuck<'t>(
    timeline: &Timeline,
    calls: &[NumberedCall<'t>],
    span: Span,
    limit: u64,
) -> Option<Vec<NumberedCall<'t>>> {
    // A node may reject a `cas` without replicating anything, so that does not prove progress.
    let is_write = |op: &ClientOp| {
        let is_local = timeline.run.guarantees.leader_only && op.acked().is_some() && !op.changes();
        op.writes() && !is_local
    };
    let writes: Vec<_> = calls.iter().copied().filter(|(_, op)| is_write(op)).collect();
    [&writes[..], calls].into_iter().find_map(|calls| {
        let mut series = calls.split(|(_, op)| op.acked().is_some()).enumerate();
        series.find_map(|(nth, failed)| {
            let since = if nth == 0 { span.from } else { failed.first()?.1.invoked };
            (failed.last()?.1.invoked >= timeline.stalls.after(since, limit))
                .then(|| failed.to_vec())
        })
    })
}

fn violation(
    timeline: &Timeline,
    state: &Connectivity,
    failures: &[Vec<NumberedCall>],
    limit: u64,
) -> Violation {
    let mut failed = failures.concat();
    failed.sort_unstable_by_key(|(call, _)| *call);
    let from = failed.iter().map(|(_, op)| op.invoked).min().unwrap_or(0);
    let to = failed.iter().map(|(_, op)| op.span().to).max().unwrap_or(timeline.run_end());
    let when = match state.faults.last() {
        Some(fault) => format!("during {}", fault.kind),
        None => "while no fault was active".to_owned(),
    };
    let text = format!(
        "{when}, the majority made no progress for more than {:.1} s: {} failed from {} to {}",
        ms(limit) / 1e3,
        plural(failed.len(), "request"),
        seconds(from),
        seconds(to)
    );
    // The first requests show when the outage began, and the last one how long it lasted.
    let cited = failed.iter().take(CALLS_SHOWN - 1).chain(failed.last());
    let cited: BTreeSet<OpIndex> = cited.map(|(call, _)| *call).collect();
    Violation::new("", text, Span { from, to }, cited)
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::entry_edits::whereis;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::shared::history::{EventKind, Side};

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
            "the majority responds briefly, and then times out",
            |real, edit| {
                let span = in_force(real, edit)?;
                let later = Span { from: span.from + SECOND / 5, ..span };
                remove_majority_responses(real, edit, later, EventKind::Info)
            },
        ),
        Mutation::detected("cp", "a short stall, and no response in one fault", |real, edit| {
            let span = in_force(real, edit)?;
            edit.stall(Span { from: span.from + SECOND, to: span.from + SECOND + SECOND / 8 });
            remove_majority_responses(real, edit, span, EventKind::Info)
        }),
        Mutation::detected("cp", "all servers stop responding without a fault", |real, edit| {
            for (second, node) in (0..18).zip(real.run.header.nodes.iter().cycle()) {
                edit.call(real.run_end() + second * SECOND / 2, *node, whereis("job-1", None));
                edit.events.last_mut()?.kind = EventKind::Fail;
            }
            Some(String::new())
        }),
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
