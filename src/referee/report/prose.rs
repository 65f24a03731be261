//! Words on one system's verdict, and on what else a reader should know about its run.

use std::mem::discriminant;

use super::figures::{duration, longest_stall};
use super::findings::Findings;
use super::opening::behaviour;
use crate::analysis::interrupted::{InterruptedRegistration, InterruptionOutcome};
use crate::analysis::words::{plural, servers};
use crate::promises::{JudgedPromise, Verdict};
use crate::run::finished::FinishedRun;
use crate::run::system::{MODEL, interruption_fact};

/// Returns the promises that count, and have this verdict.
pub(super) fn with_verdict(
    found: &Findings,
    verdict: Verdict,
) -> impl Iterator<Item = &JudgedPromise> {
    found.promises.iter().filter(move |promise| promise.counts() && promise.verdict == verdict)
}

fn not_tested(found: &Findings) -> usize {
    found.promises.iter().filter(|promise| promise.promised && !promise.tested).count()
}

/// Counts a system's promises, after the sign of its verdict: `✓ 18 kept, 2 not tested`.
pub(super) fn promise_counts(found: &Findings) -> String {
    let of = |verdict| with_verdict(found, verdict).count();
    let counts = [
        (of(Verdict::Violated), "broken"),
        (of(Verdict::Unknown), "unknown"),
        (of(Verdict::Holds), "kept"),
        (not_tested(found), "not tested"),
    ];
    let mut parts: Vec<String> =
        counts.iter().filter(|(n, _)| *n > 0).map(|(n, word)| format!("{n} {word}")).collect();
    if !found.doubts.is_empty() {
        parts.push("run in doubt".to_owned());
    }
    let sign = match found.verdict {
        Verdict::Holds if parts.len() == 1 => "✓ all",
        Verdict::Holds => "✓",
        Verdict::Unknown if parts.is_empty() => return "no promise made".to_owned(),
        Verdict::Unknown => "?",
        Verdict::Violated => "✗",
    };
    format!("{sign} {}", parts.join(", "))
}

/// Says whether all reads and writes of a run were linearizable, promised or not.
pub(super) fn linearizability(found: &Findings) -> &'static str {
    let ids = ["linearizable-names", "linearizable-groups", "linearizable-registers"];
    let promises = ids.into_iter().filter_map(|id| found.promise(id));
    let worst = promises.filter(|promise| promise.tested).max_by_key(|promise| promise.verdict);
    match worst.map(|promise| (promise.verdict, promise.promised)) {
        Some((Verdict::Holds, true)) => "linearizable",
        Some((Verdict::Holds, false)) => "linearizable\nnot promised",
        Some((Verdict::Violated, true)) => "not linearizable",
        Some((Verdict::Violated, false)) => "not linearizable\nnot promised",
        Some((Verdict::Unknown, _)) | None => "perhaps linearizable",
    }
}

/// Describes the verdict in a few words.
pub(super) fn headline(found: &Findings) -> String {
    // Titles are sentences of their own.
    let titles =
        |verdict| with_verdict(found, verdict).map(|promise| format!("“{}”", promise.title));
    match (found.verdict, not_tested(found)) {
        (Verdict::Holds, 0) => "kept every promise".to_owned(),
        (Verdict::Holds, n) => format!("kept every promise that was tested ({n} not tested)"),
        (Verdict::Violated, _) => {
            let broken: Vec<String> = titles(Verdict::Violated).collect();
            format!("broke {}: {}", plural(broken.len(), "promise"), broken.join(", "))
        }
        (Verdict::Unknown, _) => {
            let reasons: Vec<String> =
                found.doubts.iter().cloned().chain(titles(Verdict::Unknown)).collect();
            let none = "it makes no promise that the run tested".to_owned();
            format!("cannot tell: {}", if reasons.is_empty() { none } else { reasons.join("; ") })
        }
    }
}

/// Returns sentences on the run that no promise and no headline has.
pub(super) fn notes(run: &FinishedRun, found: &Findings) -> Vec<String> {
    let doubts = (found.verdict == Verdict::Violated && !found.doubts.is_empty())
        .then(|| format!("The run may have missed more: {}.", found.doubts.join("; ")));
    let stalls = longest_stall(found).map(|longest| {
        let times = plural(found.stalls_ms.len(), "time");
        format!(
            "The machine stalled {times}, for up to {}. The figures include that.",
            duration(longest)
        )
    });
    [doubts, stalls, interrupted(run, found)].into_iter().flatten().collect()
}

pub(super) fn is_teaching_model(run: &FinishedRun) -> bool {
    run.fact(MODEL).is_some()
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
                "A cut split the registration of {name} by {owner}: {} committed it, {} aborted \
                 it, and they still differed at the end.",
                servers(committed),
                servers(aborted)
            ),
            InterruptionOutcome::Locked { node } => format!(
                "A cut left the registration of {name} by {owner} undecided: server {node} had the \
                 name locked, and served no read of it during the cut."
            ),
            InterruptionOutcome::Finished => {
                format!(
                    "A cut interrupted the registration of {name} by {owner}, which took effect \
                     all the same."
                )
            }
            InterruptionOutcome::Overwritten { by } => {
                format!(
                    "A cut interrupted the registration of {name} by {owner}, and {by} got the \
                     name instead."
                )
            }
        });
    let sentences = sentences.zip(&examples).map(|(sentence, example)| {
        match run.fact(&interruption_fact(&example.name, &example.owner)) {
            Some(message) => format!("{sentence} {message}"),
            None => sentence,
        }
    });
    (!examples.is_empty()).then(|| sentences.collect::<Vec<_>>().join(" "))
}

/// Says in one paragraph what the problems, the opening, the headline and the notes say.
pub(super) fn summary(run: &FinishedRun, found: &Findings) -> String {
    let first = format!("{} {}. Verdict: {}.", found.system, behaviour(found), headline(found));
    let problems = found.problems.iter().map(|problem| problem.sentence.clone());
    problems.chain([first]).chain(notes(run, found)).collect::<Vec<_>>().join(" ")
}
