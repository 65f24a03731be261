//! A connected majority of servers keeps acknowledging writes, with or without a fault.
//!
//! The check divides the run into *steady periods*, in which no fault began or ended. In a period
//! with a majority, a server is *stuck* if its requests keep failing for longer than the time
//! limit. A period is a violation if more than half of the majority's servers that received
//! requests were stuck. With a limit of 2.5 s for an election, this history is a violation:
//!
//! ```text
//! 5.0 s          a partition separates the leader, server 1, from servers 2 and 3
//! 5.1 to 9.0 s   every write that is sent to server 2 or 3 fails
//! ```
//!
//! A correct system is not accused, because a period is left out unless its faults are certain, and
//! stalls of the test machine extend the limit. Silence alone is never a violation: a request must
//! have been sent after the limit, and have failed within the period.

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
#[derive(Clone, Copy)]
struct NumberedCall<'t> {
    index: OpIndex,
    op: &'t ClientOp<'t>,
}

/// The behaviour of the majority in one steady period.
enum MajorityProgress {
    Served,
    Stuck(Violation),
    /// No write succeeded, but the failures do not prove an outage either.
    Unknown,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut covered = Vec::new();
    let mut fault_periods = 0;
    let mut fault_periods_checked = 0;

    for (period, state) in connectivity::steady_periods(timeline) {
        // Progress is due only if a majority certainly exists for longer than the limit.
        let limit_ns = time_limit_ns(timeline, period, &state);
        let is_certain = state.faults.iter().all(|fault| fault.state == FaultState::Installed);
        if !state.has_majority() || !is_certain || period.len() <= limit_ns {
            continue;
        }

        let has_fault = !state.faults.is_empty();
        fault_periods += usize::from(has_fault);
        match progress(timeline, period, &state, limit_ns) {
            MajorityProgress::Served => result.add(None),
            MajorityProgress::Stuck(violation) => result.add(Some(violation)),
            MajorityProgress::Unknown => continue,
        }
        fault_periods_checked += usize::from(has_fault);
        covered.push(period);
    }

    result.skipped = spans::complement(&covered);
    result.skipped.extend(timeline.stalls.all());

    // If the run had a suitable fault, progress at other times is not enough to pass.
    let election = format_limit(ns(timeline.run.bounds.election));
    if fault_periods == 0 {
        result.untested_reason = Some(format!(
            "no fault left a majority for more than {election} before the next change"
        ));
    } else if fault_periods_checked == 0 {
        result.doubt = Some(format!(
            "no write succeeded during a fault, and none failed after {election} without a stall"
        ));
    }

    if result.cases > 0 {
        result.note = Some(format!("{fault_periods_checked} of them during a fault"));
    }
    result
}

/// Returns how long a majority may go without acknowledging a write in a period.
fn time_limit_ns(timeline: &Timeline, period: Span, state: &Connectivity) -> u64 {
    let bounds = timeline.run.bounds;
    if follows_new_fault(timeline, period, state) {
        return ns(bounds.election);
    }

    // The registers of Maelstrom's `lin-kv` workload are typically served by a simple Raft, which
    // repairs its followers' logs slowly. The run waits for that.
    if timeline.run.capabilities.registers {
        return ns(RECOVERY_TIMEOUT);
    }

    // After a fault, servers also have to connect again.
    ns(bounds.election.max(bounds.convergence))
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

/// Judges one steady period in which a majority was connected.
fn progress(
    timeline: &Timeline,
    period: Span,
    state: &Connectivity,
    limit_ns: u64,
) -> MajorityProgress {
    let by_server = requests_by_server(timeline, period, state);

    let mut stuck_servers = 0;
    let mut failed = Vec::new();
    for calls in &by_server {
        if let Some(outage) = server_outage(timeline, calls, period, limit_ns) {
            stuck_servers += 1;
            failed.extend(outage);
        }
    }
    if stuck_servers * 2 > by_server.len() {
        return MajorityProgress::Stuck(violation(timeline, state, failed, limit_ns));
    }

    let mut calls = by_server.iter().flatten();
    if calls.any(|call| call.op.writes() && call.op.acked().is_some()) {
        MajorityProgress::Served
    } else {
        MajorityProgress::Unknown
    }
}

/// Returns the requests that each server of the majority completed within the period, in the order
/// of their invocations. If only the leader serves, all servers count as one.
fn requests_by_server<'t>(
    timeline: &'t Timeline,
    period: Span,
    state: &Connectivity,
) -> Vec<Vec<NumberedCall<'t>>> {
    let first = timeline.ops.partition_point(|op| op.invoked < period.from);
    let from_first = (first..).map(OpIndex).zip(&timeline.ops[first..]);

    let mut by_server = BTreeMap::<Option<NodeId>, Vec<NumberedCall>>::new();
    for (index, op) in from_first.take_while(|(_, op)| op.invoked <= period.to) {
        if op.span().to <= period.to && is_for_majority(timeline, op, state) {
            let server = if timeline.run.guarantees.leader_only { None } else { op.node };
            by_server.entry(server).or_default().push(NumberedCall { index, op });
        }
    }
    by_server.into_values().collect()
}

/// Returns whether a request shows how well the majority served its clients.
fn is_for_majority(timeline: &Timeline, op: &ClientOp, state: &Connectivity) -> bool {
    // The history records with each request on which side of the faults its server was.
    if state.returned.is_empty() {
        let has_majority = matches!(op.side, Some(Side::Majority | Side::Whole));
        return has_majority && availability::counts(timeline, op);
    }

    // During a restart, the recorded side still counts the servers that have returned as stopped.
    let has_majority =
        op.node.is_some_and(|node| state.is_up(node) && state.reaches_majority(node));
    has_majority && op.cause != Some(FailureCause::ResponseDropped)
}

/// Returns the failed requests that show that one server was stuck, if it was.
fn server_outage<'t>(
    timeline: &Timeline,
    calls: &[NumberedCall<'t>],
    period: Span,
    limit_ns: u64,
) -> Option<Vec<NumberedCall<'t>>> {
    // Look at the writes alone first, because successful reads do not excuse failing writes.
    let writes: Vec<NumberedCall> =
        calls.iter().copied().filter(|call| tests_replication(timeline, call.op)).collect();
    if let Some(failed) = long_failure_series(timeline, &writes, period, limit_ns) {
        return Some(failed);
    }

    // A series of failed requests of any kind also covers the final reads of a run.
    long_failure_series(timeline, calls, period, limit_ns)
}

/// Returns whether a request is a write whose outcome shows if replication works.
fn tests_replication(timeline: &Timeline, op: &ClientOp) -> bool {
    // A node may reject a `cas` without replicating anything, so that does not prove progress.
    let is_local = timeline.run.guarantees.leader_only && op.acked().is_some() && !op.changes();
    op.writes() && !is_local
}

/// Finds the first series of consecutive failures that lasted for the whole limit.
fn long_failure_series<'t>(
    timeline: &Timeline,
    calls: &[NumberedCall<'t>],
    period: Span,
    limit_ns: u64,
) -> Option<Vec<NumberedCall<'t>>> {
    let between_successes = calls.split(|call| call.op.acked().is_some());
    for (successes_before, failed) in between_successes.enumerate() {
        let (Some(first), Some(last)) = (failed.first(), failed.last()) else { continue };

        // If nothing has succeeded yet, the limit counts from the beginning of the period.
        let since = if successes_before == 0 { period.from } else { first.op.invoked };
        if last.op.invoked >= timeline.stalls.after(since, limit_ns) {
            return Some(failed.to_vec());
        }
    }
    None
}

/// Describes an outage, given the failed requests of all stuck servers.
fn violation(
    timeline: &Timeline,
    state: &Connectivity,
    mut failed: Vec<NumberedCall>,
    limit_ns: u64,
) -> Violation {
    let from = failed.iter().map(|call| call.op.invoked).min().unwrap_or(0);
    let to = failed.iter().map(|call| call.op.span().to).max().unwrap_or(timeline.run_end());
    let when = match state.faults.last() {
        Some(fault) => format!("during {}", fault.kind),
        None => "while no fault was active".to_owned(),
    };
    let text = format!(
        "{when}, the majority made no progress for more than {}: {} failed from {} to {}",
        format_limit(limit_ns),
        plural(failed.len(), "request"),
        seconds(from),
        seconds(to)
    );

    // The first requests show when the outage began, and the last one how long it lasted.
    failed.sort_unstable_by_key(|call| call.index);
    let cited = failed.iter().take(CALLS_SHOWN - 1).chain(failed.last());
    let cited: BTreeSet<OpIndex> = cited.map(|call| call.index).collect();
    Violation::new("", text, Span { from, to }, cited)
}

/// Formats a time limit in seconds, such as "2.5 s".
fn format_limit(limit_ns: u64) -> String {
    format!("{:.1} s", ms(limit_ns) / 1e3)
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::entry_edits::whereis;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::shared::history::{EventKind, Side};

    /// Chooses a fault, and returns the period in which it was definitely active.
    fn in_force(real: &Timeline, edit: &mut Edit) -> Option<Span> {
        edit.pick(real.faults.all.iter().filter_map(|fault| fault.in_force(real.run_end())))
    }

    /// Lets every request fail that was sent to the majority within the span.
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
