//! Looks for a specific cause behind a violated guarantee, for `diagnosis`.
//!
//! "Lost 3 acknowledged writes" helps more than "is not linearizable", but is true of only some
//! violations. Each function that returns [`Evidence`] tests one such interpretation, and returns
//! `None` if no violation of the guarantee supports it. A violation's `calls` are the operations
//! that prove it, and its `culprit` is the one whose response cannot be right.

use super::counterexample::ShortestCounterexample;
use crate::analysis::interrupted::{self, InterruptedRegistration, InterruptionOutcome};
use crate::analysis::losses;
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, servers};
use crate::guarantees::{CheckedGuarantee, Violation};
use crate::shared::facts::FactKind;
use crate::shared::history::Operation;
use crate::shared::registers::ReadResult;

/// A statement about a system, and the counterexample that supports it.
pub(super) struct Evidence {
    /// The words that follow the system's name, without a full stop.
    pub words: String,
    pub counterexample: ShortestCounterexample,
}

/// Finds a transaction that some servers committed and the others aborted, as can happen in the
/// referee's own implementation of three-phase commit.
pub(super) fn split_commit(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let mut splits = Vec::new();
    for InterruptedRegistration { name, owner, outcome } in &interrupted::find(timeline) {
        let InterruptionOutcome::Split { committed, aborted } = outcome else { continue };
        let Some(explanation) = timeline.run.fact(FactKind::interruption(name, owner)) else {
            continue;
        };
        let violations = guarantee.violations.iter().filter(|violation| violation.key == *name);
        let Some(mut counterexample) = ShortestCounterexample::among(timeline, violations) else {
            continue;
        };
        counterexample.explain(explanation);

        let committed = servers(committed);
        let aborted = servers(aborted);
        let words = format!(
            "had a split brain: {committed} committed a write to {name}, but {aborted} aborted it"
        );
        splits.push(Evidence { words, counterexample });
    }

    // Prefer a split that a client saw in a response, and then the shortest one.
    splits.into_iter().min_by_key(|Evidence { counterexample, .. }| {
        (!counterexample.has_culprit(), counterexample.requests.len())
    })
}

/// Finds acknowledged writes that no request deleted, and that no server has at the end of the run.
/// A write that only some reads missed is not among them.
pub(super) fn permanent_loss(
    timeline: &Timeline,
    guarantee: &CheckedGuarantee,
) -> Option<Evidence> {
    let violations = guarantee.violations.iter();
    let lost: Vec<_> = violations.filter(|loss| is_permanent(timeline, loss)).collect();

    let words = format!("lost at least {}", plural(lost.len(), "acknowledged write"));
    let mut counterexample = ShortestCounterexample::among(timeline, lost)?;
    counterexample.explain(
        "No request deleted the acknowledged entry, and it was still missing at the end of the \
         run.",
    );
    Some(Evidence { words, counterexample })
}

/// Returns whether the lost write, which is the first operation of `loss`, never came back.
fn is_permanent(timeline: &Timeline, loss: &Violation) -> bool {
    let Some(&write) = loss.calls.first() else {
        return false;
    };
    if let Some(name) = timeline.names.of(&loss.key).iter().find(|grant| grant.op == write)
        && losses::is_name_lost(timeline, name) == Some(true)
    {
        return true;
    }
    let member = timeline.groups.of(&loss.key).iter().find(|grant| grant.op == write);
    member.is_some_and(|member| losses::is_member_lost(timeline, member) == Some(true))
}

/// Finds acknowledged writes that were missing after a kill, in a run that has no final state to
/// prove their loss. Their names get new owners, which would otherwise be called a split brain.
pub(super) fn loss_after_restart(
    timeline: &Timeline,
    guarantee: &CheckedGuarantee,
) -> Option<Evidence> {
    let has_final_state = timeline.faults.last_heal().is_some();
    if has_final_state {
        return None;
    }

    let violations = guarantee.violations.iter();
    let lost: Vec<_> = violations.filter(|loss| spans_restart(timeline, loss)).collect();

    let writes = plural(lost.len(), "acknowledged write");
    let words = format!("was missing at least {writes} after a restart");
    let counterexample = ShortestCounterexample::among(timeline, lost)?;
    Some(Evidence { words, counterexample })
}

/// Returns whether the lost write was acknowledged before a kill, and missed after the restart.
fn spans_restart(timeline: &Timeline, loss: &Violation) -> bool {
    let Some(acked) = loss.calls.first().and_then(|write| timeline.ops[*write].acked()) else {
        return false;
    };
    let mut kills = timeline.faults.felt().filter(|fault| fault.kills());
    kills.any(|kill| {
        acked < kill.begin.to && kill.end.is_some_and(|restart| restart.from < loss.span.to)
    })
}

/// Describes the violations of the guarantee of fresh reads, each of which is a stale read.
pub(super) fn stale_reads(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let reads = plural(guarantee.violations.len(), "stale read");
    let words = format!("is not linearizable: it served {reads}");
    let mut counterexample = ShortestCounterexample::among(timeline, &guarantee.violations)?;
    counterexample.explain(
        "The read began after the write had been acknowledged, but it returned an older state.",
    );
    Some(Evidence { words, counterexample })
}

/// Finds registers that still lacked an acknowledged write at their final read.
pub(super) fn lost_values(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let healed = timeline.faults.last_heal()?;
    let violations = guarantee.violations.iter();
    let lost: Vec<Violation> =
        violations.filter_map(|violation| prove_lost_value(timeline, violation, healed)).collect();

    let writes = plural(lost.len(), "acknowledged write");
    let words = format!("is not linearizable: it lost at least {writes}");
    let mut counterexample = ShortestCounterexample::among(timeline, &lost)?;
    counterexample.explain(
        "The acknowledged write was still missing when the key was read at the end of the run.",
    );
    Some(Evidence { words, counterexample })
}

/// Returns a proof that the violation's register lacked a write after all faults were `healed`.
fn prove_lost_value(timeline: &Timeline, violation: &Violation, healed: u64) -> Option<Violation> {
    let (last_index, last_op) = timeline
        .indexed_ops()
        .rfind(|(_, op)| op.key().as_str() == violation.key && op.acked().is_some())?;
    if last_op.invoked <= healed {
        return None;
    }
    let proof_at_end = prove_missed_write(timeline, last_index)?;

    // An earlier read with the same result is closer to the cause of the loss.
    if let Some(culprit) = violation.culprit
        && timeline.ops[culprit].operation == last_op.operation
        && let Some(earlier_proof) = prove_missed_write(timeline, culprit)
    {
        return Some(earlier_proof);
    }
    Some(proof_at_end)
}

/// Finds reads of registers that missed an acknowledged write.
pub(super) fn stale_values(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let culprits = guarantee.violations.iter().filter_map(|violation| violation.culprit);
    let stale: Vec<Violation> =
        culprits.filter_map(|read| prove_missed_write(timeline, read)).collect();

    let reads = plural(stale.len(), "stale read");
    let words = format!("is not linearizable: it served at least {reads}");
    let counterexample = ShortestCounterexample::among(timeline, &stale)?;
    Some(Evidence { words, counterexample })
}

/// Returns a proof that an operation is a read of a register that missed an acknowledged write.
///
/// The proof is up to three operations, each of which ended before the next began: `write 1`,
/// `write 2`, and a read that returned 1. This relies on the workload, which writes no value to a
/// key twice.
fn prove_missed_write(timeline: &Timeline, read_index: OpIndex) -> Option<Violation> {
    let read = &timeline.ops[read_index];
    let Operation::Read { result: Some(result), .. } = read.operation else { return None };
    let writes = || timeline.indexed_ops().filter(|(_, op)| op.key() == read.key() && op.changes());

    // Find the write whose value the read returned. An empty register is the state at time 0.
    let mut proof = Vec::new();
    let mut returned_since = 0;
    if *result != ReadResult::Missing {
        let (index, source) = writes().find(|(_, op)| has_written(op, result))?;
        returned_since = source.acked()?;
        proof.push(index);
    }

    // A write that began after that, and ended before the read, must have replaced the value.
    let (missed, _) = writes().rfind(|(_, op)| {
        op.invoked > returned_since && op.acked().is_some_and(|acked| acked < read.invoked)
    })?;
    proof.push(missed);

    let text =
        "the read began after the write had been acknowledged, but it returned an older state";
    Some(Violation::of_call(timeline, read_index, text, proof))
}

/// Returns whether an operation writes the value that a read returned.
fn has_written(op: &ClientOp, result: &ReadResult) -> bool {
    let ReadResult::Value(returned) = result else {
        return false;
    };
    match op.operation {
        Operation::Write { value, .. } | Operation::Cas { to: value, .. } => value == returned,
        _ => false,
    }
}

/// Describes any violation of linearizability, for which no more specific cause was found.
pub(super) fn no_valid_order(
    timeline: &Timeline,
    guarantee: &CheckedGuarantee,
) -> Option<Evidence> {
    let counterexample = ShortestCounterexample::among(timeline, &guarantee.violations)?;
    let key = &counterexample.key;
    let words =
        format!("is not linearizable: no order of the requests for {key} explains their responses");
    Some(Evidence { words, counterexample })
}
