//! Checks whether a run tested what it was meant to test.
//!
//! A run without violations proves little if, for example, its partition was never installed or no
//! request was served during it. Each such gap is a *doubt*. Doubts concern the referee's test
//! coverage, not the system's guarantees. If there is any, the run's verdict is at best unknown.

use std::collections::{BTreeMap, BTreeSet};

use super::connectivity;
use super::faults::ns;
use super::ops::{ClientOp, OpOutcome};
use super::timeline::Timeline;
use super::words::{plural, seconds};
use crate::shared::conventions::READ_TRIES;
use crate::shared::facts::FactKind;
use crate::shared::history::{FaultState, Operation, Side};
use crate::shared::system::Guarantees;

/// Returns each doubt as one line of text.
pub fn doubts(timeline: &Timeline) -> Vec<String> {
    let mut doubts = Vec::new();
    check_finished(timeline, &mut doubts);
    check_faults(timeline, &mut doubts);
    check_stalls(timeline, &mut doubts);
    check_requests(timeline, &mut doubts);

    // The run may have recorded further doubts while it was under way.
    doubts.extend(timeline.run.facts_of(FactKind::Doubt).map(str::to_owned));
    doubts
}

fn check_finished(timeline: &Timeline, doubts: &mut Vec<String>) {
    if let Some(summary) = timeline.run.early_end() {
        doubts.push(format!("the run could not be finished ({summary})"));
    }

    if timeline.run.events.last().is_none_or(|last| last.operation != Operation::End) {
        let at = seconds(timeline.run_end());
        doubts.push(format!("the history stops at {at}, before the end of the run"));
    }
}

/// Checks that the faults took effect and were healed as planned.
fn check_faults(timeline: &Timeline, doubts: &mut Vec<String>) {
    doubts.extend(timeline.run.required.iter().filter_map(|kind| never_installed(timeline, kind)));

    let doubtful = timeline.faults.all.iter().filter(|fault| fault.is_doubtful()).count();
    if doubtful > 0 {
        doubts.push(format!("it is not certain that {} took effect", plural(doubtful, "fault")));
    }

    // A server that stays down never shows what it has lost.
    for fault in timeline.faults.felt() {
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
}

/// Checks that the test machine was not frozen for most of the run, which would excuse any delay.
fn check_stalls(timeline: &Timeline, doubts: &mut Vec<String>) {
    let lengths = timeline.stalls.all().iter().map(|stall| stall.len());
    let stalled_ns = lengths.fold(0, u64::saturating_add);
    if stalled_ns > timeline.run_end() / 2 {
        let subject = timeline.run.what_stalls();
        doubts.push(format!("{subject} stalled for more than half of the run"));
    }
}

/// Checks that the clients got responses during the faults, and at the end.
fn check_requests(timeline: &Timeline, doubts: &mut Vec<String>) {
    if timeline.ops.is_empty() {
        doubts.push("no client sent a request".to_owned());
    }

    let unserved = never_served_in_faults(timeline);
    if !unserved.is_empty() {
        doubts.push(format!("no {} request was served during a fault", unserved.join(" or ")));
    }

    let unread = unread_at_end(timeline);
    if let Some(key) = unread.first() {
        let keys = plural(unread.len(), "key");
        doubts.push(format!("{keys} could not be read at the end, such as {key}"));
    }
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

/// Returns a doubt if no fault of this kind was installed.
fn never_installed(timeline: &Timeline, kind: &str) -> Option<String> {
    let faults: Vec<_> = timeline.faults.all.iter().filter(|fault| fault.kind == kind).collect();
    if faults.iter().any(|fault| fault.state == FaultState::Installed) {
        return None;
    }

    let mut doubt = format!("the fault {kind} was never installed");
    if let Some(fault) = faults.iter().find(|fault| !fault.detail.is_empty()) {
        doubt += &format!(": {}", fault.detail);
    }
    Some(doubt)
}

/// Returns the time of the last probe if it failed. A probe tests which links really work after a
/// partition has begun or healed.
fn failed_probe(timeline: &Timeline) -> Option<u64> {
    for event in timeline.run.events.iter().rev() {
        if let Operation::Probe { as_intended, .. } = event.operation {
            return if as_intended { None } else { Some(event.time) };
        }
    }
    None
}

/// Returns the kinds of operation that were attempted, but never succeeded while a fault was
/// active.
fn never_served_in_faults(timeline: &Timeline) -> Vec<&'static str> {
    // The system may spend this much time on an election.
    if servable_time_in_faults(timeline) <= ns(timeline.run.bounds.election) {
        return Vec::new();
    }

    // A single-server system need not respond while it is down, so its responses after the fault
    // count instead.
    let Guarantees { majority, available, quorum_writes, .. } = timeline.run.guarantees;
    let tolerates_faults = majority || available || quorum_writes;

    let mut unserved: BTreeSet<&str> = timeline.ops.iter().map(ClientOp::f).collect();
    for op in timeline.ops.iter().skip_while(|op| !is_sent_in_fault(op)) {
        if op.outcome == OpOutcome::Ok && (is_sent_in_fault(op) || !tolerates_faults) {
            unserved.remove(op.f());
        }
    }

    // Clients revoke and renew only every few seconds, so not during every fault.
    unserved.remove("revoke");
    unserved.remove("renew");
    unserved.into_iter().collect()
}

fn is_sent_in_fault(op: &ClientOp) -> bool {
    op.side.is_some_and(|side| side != Side::Whole)
}

/// Returns for how many nanoseconds a fault was active while some server could serve requests.
fn servable_time_in_faults(timeline: &Timeline) -> u64 {
    let Guarantees { majority, quorum_writes, .. } = timeline.run.guarantees;
    let mut total = 0;
    for (span, state) in connectivity::steady_periods(timeline) {
        // The schedule does not plan for the time that restarts take, so that time need not contain
        // requests.
        if state.faults.is_empty() || !state.starting.is_empty() {
            continue;
        }

        let can_serve = if majority || quorum_writes {
            state.has_majority()
        } else {
            timeline.run.header.nodes.iter().any(|node| state.is_up(*node))
        };
        if can_serve {
            total += span.len();
        }
    }
    total
}
