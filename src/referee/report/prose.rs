//! Describes one system's verdict, and adds notes about its run.

use std::mem::discriminant;

use super::figures::{duration, longest_stall};
use super::findings::Findings;
use super::opening::{behaviour, join_clauses};
use crate::analysis::interrupted::{InterruptedRegistration, InterruptionOutcome};
use crate::analysis::words::{enumerate, plural, servers};
use crate::guarantees::{CheckedGuarantee, Verdict};
use crate::shared::facts::FactKind;
use crate::shared::finished::{FinishedRun, RunSet};
use crate::shared::system::Guarantees;

/// Returns the claimed and tested guarantees that have this verdict.
pub(super) fn with_verdict(
    found: &Findings,
    verdict: Verdict,
) -> impl Iterator<Item = &CheckedGuarantee> {
    found
        .guarantees
        .iter()
        .filter(move |guarantee| guarantee.counts() && guarantee.verdict == verdict)
}

fn not_tested(found: &Findings) -> usize {
    found.guarantees.iter().filter(|guarantee| guarantee.guaranteed && !guarantee.tested).count()
}

/// Returns the verdict's symbol and the counts of guarantees, as in `✓ 18 held, 2 not tested`.
pub(super) fn guarantee_counts(found: &Findings) -> String {
    let of = |verdict| with_verdict(found, verdict).count();
    let held = match partly_checked(found).count() {
        0 => "held".to_owned(),
        partial => format!("held ({partial} checked in under half of the run)"),
    };
    let counts = [
        (of(Verdict::Violated), "violated"),
        (of(Verdict::Unknown), "unknown"),
        (of(Verdict::Holds), held.as_str()),
        (not_tested(found), "not tested"),
    ];
    let mut parts: Vec<String> =
        counts.iter().filter(|(n, _)| *n > 0).map(|(n, word)| format!("{n} {word}")).collect();
    if !found.doubts.is_empty() {
        parts.push("run inconclusive".to_owned());
    }
    let sign = match found.verdict {
        Verdict::Holds if parts.len() == 1 => "✓ all",
        Verdict::Holds => "✓",
        Verdict::Unknown if parts.is_empty() => return "no guarantees claimed".to_owned(),
        Verdict::Unknown => "?",
        Verdict::Violated => "✗",
    };
    format!("{sign} {}", parts.join(", "))
}

fn partly_checked(found: &Findings) -> impl Iterator<Item = &CheckedGuarantee> {
    with_verdict(found, Verdict::Holds).filter(|guarantee| guarantee.is_partial())
}

/// Says how much of the run each check covered that skipped most of it.
fn coverage(found: &Findings) -> Option<String> {
    let shares: Vec<String> = partly_checked(found)
        .map(|guarantee| format!("“{}” ({} %)", guarantee.title, guarantee.covered_percent))
        .collect();
    (!shares.is_empty())
        .then(|| format!("Only a part of the run could test {}.", enumerate(&shares)))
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
    set.has_both_modes().then_some(
        "Use cp, unless services must start without a majority, or joins must not leave their \
         region.",
    )
}

/// Says whether all reads and writes of the run were linearizable.
pub(super) fn linearizability(found: &Findings) -> Option<&'static str> {
    let tested = found.guarantees.iter().filter(|it| it.id.is_linearizability() && it.tested);
    match tested.map(|guarantee| guarantee.verdict).max() {
        Some(Verdict::Holds) => Some("The run was linearizable."),
        Some(Verdict::Violated) => Some("The run was not linearizable."),
        Some(Verdict::Unknown) | None => None,
    }
}

/// Describes the verdict in a few words.
pub(super) fn headline(found: &Findings) -> String {
    // Titles are quoted because they are complete sentences.
    let titles =
        |verdict| with_verdict(found, verdict).map(|guarantee| format!("“{}”", guarantee.title));
    match (found.verdict, not_tested(found)) {
        (Verdict::Holds, 0) => "all guarantees held".to_owned(),
        (Verdict::Holds, n) => format!("all tested guarantees held ({n} not tested)"),
        (Verdict::Violated, _) => {
            let broken: Vec<String> = titles(Verdict::Violated).collect();
            format!("violated {}: {}", plural(broken.len(), "guarantee"), broken.join(", "))
        }
        (Verdict::Unknown, _) => {
            let reasons: Vec<String> =
                found.doubts.iter().cloned().chain(titles(Verdict::Unknown)).collect();
            let none = "the run tested none of the guarantees that the system claims".to_owned();
            format!("inconclusive: {}", if reasons.is_empty() { none } else { reasons.join("; ") })
        }
    }
}

/// Returns remarks about the run that neither the guarantees nor the headline cover.
pub(super) fn notes(run: &FinishedRun, found: &Findings) -> Vec<String> {
    let doubts = (found.verdict == Verdict::Violated && !found.doubts.is_empty()).then(|| {
        format!("The run may have missed further violations: {}.", found.doubts.join("; "))
    });
    let stalls = longest_stall(found).map(|longest| {
        let times = plural(found.stalls_ms.len(), "time");
        format!(
            "The figures include stalls: {} stalled {times}, for up to {}.",
            run.what_stalls(),
            duration(longest)
        )
    });
    let grouping = (found.is_broadcast && found.verdict == Verdict::Violated).then(|| {
        "The referee checks the messages in groups, named room-1, room-2 and so on.".to_owned()
    });
    let adapter = run
        .fact(FactKind::AdapterTime)
        .map(|time| format!("Its adapter adds {time} to a request."));
    [doubts, coverage(found), stalls, grouping, adapter, interrupted(run, found)]
        .into_iter()
        .flatten()
        .collect()
}

pub(super) fn is_teaching_model(run: &FinishedRun) -> bool {
    run.fact(FactKind::Model).is_some()
}

/// Describes what partitions did to registrations of a teaching model, with an example of each
/// kind.
fn interrupted(run: &FinishedRun, found: &Findings) -> Option<String> {
    if !is_teaching_model(run) {
        return None;
    }
    let mut examples = Vec::<&InterruptedRegistration>::new();
    for registration in &found.interrupted {
        let kind = discriminant(&registration.outcome);
        if examples.iter().all(|known| discriminant(&known.outcome) != kind) {
            examples.push(registration);
        }
    }
    let sentences =
        examples.iter().map(|InterruptedRegistration { name, owner, outcome }| match outcome {
            InterruptionOutcome::Split { committed, aborted } => format!(
                "A partition split the registration of {name} by {owner}: {} committed it, {} \
                 aborted it, and they still differed at the end.",
                servers(committed),
                servers(aborted)
            ),
            InterruptionOutcome::Locked { node } => format!(
                "A partition left the registration of {name} by {owner} undecided: server {node} \
                 had the name locked, and served no read of it during the partition."
            ),
            InterruptionOutcome::Finished => {
                format!(
                    "A partition interrupted the registration of {name} by {owner}, which still \
                     took effect."
                )
            }
            InterruptionOutcome::Overwritten { by } => {
                format!(
                    "A partition interrupted the registration of {name} by {owner}, and {by} got \
                     the name instead."
                )
            }
        });
    let sentences = sentences.zip(&examples).map(|(sentence, example)| {
        match run.fact(FactKind::interruption(&example.name, &example.owner)) {
            Some(message) => format!("{sentence} {message}"),
            None => sentence,
        }
    });
    (!examples.is_empty()).then(|| sentences.collect::<Vec<_>>().join(" "))
}

/// Combines the problems, the opening, the headline and the notes into one paragraph.
pub(super) fn summary(run: &FinishedRun, found: &Findings) -> String {
    let first = format!(
        "{} {}. Verdict: {}.",
        found.system,
        join_clauses(&behaviour(run, found)),
        headline(found)
    );
    let problems = found.problems.iter().map(|problem| problem.sentence.clone());
    problems.chain([first]).chain(notes(run, found)).collect::<Vec<_>>().join(" ")
}
