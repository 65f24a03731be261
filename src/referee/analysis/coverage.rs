//! Reasons why a run is inconclusive. They concern the referee's test coverage, not the system's
//! guarantees. If any applies, the run's verdict is at best unknown.

use std::collections::{BTreeMap, BTreeSet};

use super::connectivity::{self, Connectivity};
use super::faults::ns;
use super::ops::{ClientOp, OpOutcome};
use super::timeline::Timeline;
use super::words::{plural, seconds};
use crate::shared::conventions::READ_TRIES;
use crate::shared::facts::FactKind;
use crate::shared::history::{FaultState, Operation, Side};
use crate::shared::system::Guarantees;

/// Returns each reason in one line.
pub fn doubts(timeline: &Timeline) -> Vec<String> {
    let mut doubts = Vec::new();
    if let Some(summary) = timeline.run.early_end() {
        doubts.push(format!("the run could not be finished ({summary})"));
    }
    if timeline.run.events.last().is_none_or(|last| last.operation != Operation::End) {
        doubts.push(format!(
            "the history stops at {}, before the end of the run",
            seconds(timeline.run_end())
        ));
    }
    doubts.extend(timeline.run.required.iter().filter_map(|kind| never_in_force(timeline, kind)));
    let doubtful = timeline.faults.all.iter().filter(|fault| fault.is_doubtful()).count();
    if doubtful > 0 {
        doubts.push(format!("it is not certain that {} took effect", plural(doubtful, "fault")));
    }
    for fault in timeline.faults.felt() {
        // A server that stays down never shows what it has lost.
        for failed in &fault.failed_starts {
            let server = timeline.run.server_name(failed.node);
            doubts.push(format!("after {}, {server} {}", fault.kind, failed.describe()));
        }
    }
    if let Some(at) = failed_probe(timeline) {
        doubts.push(format!(
            "the probe at {} found links whose state did not match the fault schedule",
            seconds(at)
        ));
    }
    let stalled =
        timeline.stalls.all().iter().fold(0, |sum, stall| stall.len().saturating_add(sum));
    if stalled > timeline.run_end() / 2 {
        doubts
            .push(format!("{} stalled for more than half of the run", timeline.run.what_stalls()));
    }
    if timeline.ops.is_empty() {
        doubts.push("no client sent a request".to_owned());
    }
    let indeterminate = never_responded_in_faults(timeline);
    if !indeterminate.is_empty() {
        doubts.push(format!("no {} request was served during a fault", indeterminate.join(" or ")));
    }
    let unread = unread_at_end(timeline);
    if let Some(key) = unread.first() {
        doubts.push(format!(
            "{} could not be read at the end, such as {key}",
            plural(unread.len(), "key")
        ));
    }
    doubts.extend(timeline.run.facts_of(FactKind::Doubt).map(str::to_owned));
    doubts
}

/// Returns the keys whose final read failed at every try. Their loss would not have been seen.
pub fn unread_at_end<'a>(timeline: &Timeline<'a>) -> Vec<&'a str> {
    let mut failures = BTreeMap::<&str, usize>::new();
    for op in timeline.ops.iter().filter(|op| op.operation.is_read()) {
        let in_a_row = failures.entry(op.key().as_str()).or_default();
        *in_a_row = if op.outcome == OpOutcome::Ok { 0 } else { *in_a_row + 1 };
    }
    failures
        .into_iter()
        .filter(|(_, in_a_row)| *in_a_row >= READ_TRIES)
        .map(|(key, _)| key)
        .collect()
}

fn never_in_force(timeline: &Timeline, kind: &str) -> Option<String> {
    let of_kind = || timeline.faults.all.iter().filter(|fault| fault.kind == kind);
    if of_kind().any(|fault| fault.state == FaultState::Installed) {
        return None;
    }
    let reason =
        of_kind().find(|fault| !fault.detail.is_empty()).map(|fault| format!(": {}", fault.detail));
    Some(format!("the fault {kind} was never installed{}", reason.unwrap_or_default()))
}

/// Returns the time of a failed probe, if no later probe succeeded.
fn failed_probe(timeline: &Timeline) -> Option<u64> {
    let last = timeline
        .run
        .events
        .iter()
        .rfind(|event| matches!(event.operation, Operation::Probe { .. }))?;
    matches!(last.operation, Operation::Probe { as_intended: false, .. }).then_some(last.time)
}

/// Returns the kinds of operation that were attempted, but never succeeded while a fault was
/// active.
fn never_responded_in_faults(timeline: &Timeline) -> Vec<&'static str> {
    let Guarantees { majority, available, quorum_writes, .. } = timeline.run.guarantees;
    // No request has to succeed while no server runs, or none has the majority that it needs.
    let can_serve = |state: &Connectivity| match majority || quorum_writes {
        true => state.has_majority(),
        false => timeline.run.header.nodes.iter().any(|node| state.is_up(*node)),
    };
    // The schedule does not plan for the time that restarts take, so it need not contain requests.
    let periods = connectivity::steady_periods(timeline).into_iter();
    let periods = periods.filter(|(_, state)| state.starting.is_empty());
    let tested = periods.filter(|(_, state)| !state.faults.is_empty() && can_serve(state));
    if tested.map(|(span, _)| span.len()).sum::<u64>() <= ns(timeline.run.bounds.election) {
        return Vec::new();
    }
    let in_fault = |op: &&ClientOp| op.side.is_some_and(|side| side != Side::Whole);
    // A single-server system need not respond while it is down, so its responses after the fault
    // count instead.
    let counts = |op: &&ClientOp| {
        op.outcome == OpOutcome::Ok && (in_fault(op) || !(majority || available || quorum_writes))
    };
    let since_first_fault = timeline.ops.iter().skip_while(|op| !in_fault(op));
    let responded: BTreeSet<&str> = since_first_fault.filter(counts).map(ClientOp::f).collect();
    let made: BTreeSet<&str> = timeline.ops.iter().map(ClientOp::f).collect();
    // Clients revoke and renew only every few seconds, so not during every fault.
    made.into_iter()
        .filter(|f| !responded.contains(f) && !matches!(*f, "revoke" | "renew"))
        .collect()
}
