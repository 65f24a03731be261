//! Puts one system's verdict into words, for all three outputs.
//!
//! The *claims* say what the system guarantees, the *headline* gives its verdict in a few words,
//! and the *notes* say what else a reader has to know to judge the run. A *teaching model* is a
//! protocol that the referee implements itself for comparison, such as two-phase commit.

use std::collections::HashSet;
use std::mem::discriminant;

use serde::Serialize;

use super::behaviour::{self, join_clauses};
use super::figures::{duration, longest_stall};
use super::findings::Findings;
use crate::analysis::interrupted::{InterruptedRegistration, InterruptionOutcome};
use crate::analysis::words::{enumerate, plural, servers};
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Verdict};
use crate::shared::facts::FactKind;
use crate::shared::finished::{FinishedRun, RunSet};
use crate::shared::system::Guarantees;

/// Combines the problems, the behaviour, the headline and the notes into one paragraph.
pub(super) fn summary(run: &FinishedRun, found: &Findings) -> String {
    let mut sentences: Vec<String> =
        found.problems.iter().map(|problem| problem.sentence.clone()).collect();
    sentences.push(format!("{} {}.", found.system, join_clauses(&behaviour::clauses(run, found))));
    sentences.push(format!("Verdict: {}.", headline(found)));
    sentences.extend(notes(run, found));
    sentences.join(" ")
}

/// Says what a system claims and what it allows, in words that follow its name. Without these, a
/// check mark would seem to deny the harm that the system did.
pub(super) fn claims(run: &FinishedRun) -> &'static str {
    let Guarantees { linearizable, one_order, available, converges, .. } = run.guarantees;
    // Only leases make a name a lock, and a group a list of live services.
    let has_leases = run.capabilities.leases;
    if linearizable && has_leases {
        "claims one owner and durable writes, and may stop without a majority."
    } else if linearizable {
        "claims to be linearizable, and may fail requests during a fault."
    } else if one_order {
        "claims one order of all writes, and may serve stale reads or fail writes."
    } else if available && has_leases {
        "claims that running servers keep serving, and may allow two owners and lose writes."
    } else if available {
        "claims that running servers keep serving, and may let them disagree."
    } else if converges {
        "claims that its servers agree in the end, and may fail requests or disagree meanwhile."
    } else {
        "claims neither consistency nor availability."
    }
}

/// Returns the advice of the documentation, if the report compares the two modes.
pub(super) fn advice(set: &RunSet) -> Option<&'static str> {
    let advice = "Use cp, unless services must start without a majority, or join a group without \
        waiting for another region.";
    if set.has_both_modes() { Some(advice) } else { None }
}

/// Describes the verdict in a few words.
pub(super) fn headline(found: &Findings) -> String {
    match found.verdict {
        Verdict::Holds => match count_untested(found) {
            0 => "all guarantees held".to_owned(),
            untested => format!("all tested guarantees held ({untested} not tested)"),
        },
        Verdict::Violated => {
            let violated = quoted_titles(found, Verdict::Violated);
            format!("violated {}: {}", plural(violated.len(), "guarantee"), violated.join(", "))
        }
        Verdict::Unknown => {
            let mut reasons = found.doubts.clone();
            reasons.extend(quoted_titles(found, Verdict::Unknown));
            if reasons.is_empty() {
                let reason = "the run tested none of the guarantees that the system claims";
                reasons.push(reason.to_owned());
            }
            format!("inconclusive: {}", reasons.join("; "))
        }
    }
}

/// Returns the verdict's symbol and the counts of guarantees, as in `✓ 18 held, 2 not tested`.
pub(super) fn guarantee_counts(found: &Findings) -> String {
    let held = match partly_checked(found).count() {
        0 => "held".to_owned(),
        partial => format!("held ({partial} checked in under half of the run)"),
    };
    let counts = [
        (with_verdict(found, Verdict::Violated).count(), "violated"),
        (with_verdict(found, Verdict::Unknown).count(), "unknown"),
        (with_verdict(found, Verdict::Holds).count(), held.as_str()),
        (count_untested(found), "not tested"),
    ];

    let mut parts = Vec::new();
    for (count, state) in counts {
        if count > 0 {
            parts.push(format!("{count} {state}"));
        }
    }
    if !found.doubts.is_empty() {
        parts.push("run inconclusive".to_owned());
    }

    let symbol = match found.verdict {
        Verdict::Holds if parts.len() == 1 => "✓ all",
        Verdict::Holds => "✓",
        Verdict::Unknown if parts.is_empty() => return "no guarantees claimed".to_owned(),
        Verdict::Unknown => "?",
        Verdict::Violated => "✗",
    };
    format!("{symbol} {}", parts.join(", "))
}

/// The verdict on all reads and writes of a run.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Linearizability {
    Holds,
    Violated,
    /// The run was not linearizable, but only in ways that the system's claims allow.
    NotClaimed,
}

/// Returns whether all reads and writes of the run were linearizable, if that is known.
pub(super) fn linearizability(found: &Findings) -> Option<Linearizability> {
    let checks = found.guarantees.iter().filter(|guarantee| {
        // The applications read and write too, and have checks of their own.
        let is_of_applications = matches!(
            guarantee.id,
            GuaranteeId::WritesStayDone
                | GuaranteeId::GuardsHold
                | GuaranteeId::CheckpointsAdvance
                | GuaranteeId::WholeReads
        );
        (guarantee.id.is_linearizability() || is_of_applications) && guarantee.tested
    });
    let mut violated = checks.clone().filter(|guarantee| guarantee.verdict == Verdict::Violated);
    let is_claimed = violated.any(|guarantee| found.claims(guarantee.id));

    match checks.map(|guarantee| guarantee.verdict).max()? {
        Verdict::Holds => Some(Linearizability::Holds),
        Verdict::Violated if is_claimed => Some(Linearizability::Violated),
        Verdict::Violated => Some(Linearizability::NotClaimed),
        Verdict::Unknown => None,
    }
}

/// Returns remarks about the run that neither the guarantees nor the headline cover.
pub(super) fn notes(run: &FinishedRun, found: &Findings) -> Vec<String> {
    let mut notes = Vec::new();
    let is_violated = found.verdict == Verdict::Violated;

    // With an unknown verdict, the headline has the doubts.
    if is_violated && !found.doubts.is_empty() {
        let doubts = found.doubts.join("; ");
        notes.push(format!("The run may have missed further violations: {doubts}."));
    }

    let shares: Vec<String> = partly_checked(found)
        .map(|guarantee| format!("“{}” ({})", guarantee.title, guarantee.covered_share()))
        .collect();
    if !shares.is_empty() {
        notes.push(format!("Only a part of the run could test {}.", enumerate(&shares)));
    }

    if let Some(longest_ms) = longest_stall(found) {
        notes.push(format!(
            "The figures include stalls: {} stalled {}, for up to {}.",
            run.what_stalls(),
            plural(found.stalls_ms.len(), "time"),
            duration(longest_ms)
        ));
    }

    // Violations name these groups, which the system under test knows nothing about.
    if is_violated && found.is_broadcast {
        let note = "The referee checks the messages in groups, named room-1, room-2 and so on.";
        notes.push(note.to_owned());
    }

    if let Some(time) = run.fact(FactKind::AdapterTime) {
        notes.push(format!("Its adapter adds {time} to a request."));
    }
    if is_teaching_model(run) && !found.interrupted.is_empty() {
        notes.push(describe_interruptions(run, found));
    }
    notes
}

pub(super) fn is_teaching_model(run: &FinishedRun) -> bool {
    run.fact(FactKind::Model).is_some()
}

/// Describes what partitions did to the registrations of a teaching model, with the first example
/// of each outcome.
fn describe_interruptions(run: &FinishedRun, found: &Findings) -> String {
    let mut outcomes_seen = HashSet::new();
    let mut sentences = Vec::new();
    for registration in &found.interrupted {
        let is_new_outcome = outcomes_seen.insert(discriminant(&registration.outcome));
        if !is_new_outcome {
            continue;
        }

        sentences.push(describe_interruption(registration));
        let fact_kind = FactKind::interruption(&registration.name, &registration.owner);
        if let Some(explanation) = run.fact(fact_kind) {
            sentences.push(explanation.to_owned());
        }
    }
    sentences.join(" ")
}

fn describe_interruption(registration: &InterruptedRegistration) -> String {
    let InterruptedRegistration { name, owner, outcome } = registration;
    match outcome {
        InterruptionOutcome::Split { committed, aborted } => format!(
            "A partition split the registration of {name} by {owner}: {} committed it, {} aborted \
             it, and they still differed at the end.",
            servers(committed),
            servers(aborted)
        ),
        InterruptionOutcome::Locked { node } => format!(
            "A partition left the registration of {name} by {owner} undecided: server {node} had \
             the name locked, and served no read of it during the partition."
        ),
        InterruptionOutcome::Finished => format!(
            "A partition interrupted the registration of {name} by {owner}, which still took \
             effect."
        ),
        InterruptionOutcome::Overwritten { by } => format!(
            "A partition interrupted the registration of {name} by {owner}, and {by} got the name \
             instead."
        ),
    }
}

/// Returns the claimed and tested guarantees that have this verdict.
pub(super) fn with_verdict(
    found: &Findings,
    verdict: Verdict,
) -> impl Iterator<Item = &CheckedGuarantee> {
    let counted = found.guarantees.iter().filter(|guarantee| guarantee.counts());
    counted.filter(move |guarantee| guarantee.verdict == verdict)
}

/// Returns the titles of the guarantees with this verdict, in quotes because each is a sentence.
fn quoted_titles(found: &Findings, verdict: Verdict) -> Vec<String> {
    with_verdict(found, verdict).map(|guarantee| format!("“{}”", guarantee.title)).collect()
}

/// Returns the guarantees that held, but were not checked during most of the run.
fn partly_checked(found: &Findings) -> impl Iterator<Item = &CheckedGuarantee> {
    with_verdict(found, Verdict::Holds).filter(|guarantee| guarantee.is_partial())
}

fn count_untested(found: &Findings) -> usize {
    found.guarantees.iter().filter(|guarantee| guarantee.guaranteed && !guarantee.tested).count()
}
