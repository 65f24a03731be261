//! Describes the findings in plain English, with one paragraph for each system.

use std::mem::discriminant;

use quorate_api::NodeId;

use super::findings::Findings;
use super::opening::enumerate;
use crate::analysis::interrupted::{InterruptedRegistration, InterruptionOutcome};
use crate::analysis::words::plural;
use crate::promises::{JudgedPromise, Verdict};
use crate::run::finished::FinishedRun;
use crate::run::history::Side;
use crate::run::system::MODEL;

/// Describes the verdict in a few words.
pub(super) fn headline(found: &Findings) -> String {
    let of = |verdict| found.promises.iter().filter(move |promise| promise.counts() && promise.verdict == verdict);
    // Titles are sentences of their own.
    let quoted = |promise: &JudgedPromise| format!("“{}”", promise.title);
    let titles = |verdict| of(verdict).map(quoted).collect::<Vec<_>>().join(", ");
    match found.verdict {
        Verdict::Holds => "kept every promise".to_owned(),
        Verdict::Violated => {
            format!("broke {}: {}", plural(of(Verdict::Violated).count(), "promise"), titles(Verdict::Violated))
        }
        Verdict::Unknown => {
            let reasons = found.doubts.iter().cloned().chain(of(Verdict::Unknown).map(quoted));
            format!("cannot tell: {}", reasons.collect::<Vec<_>>().join("; "))
        }
    }
}

pub(super) fn is_teaching_model(run: &FinishedRun) -> bool {
    run.facts.iter().any(|fact| fact.what == MODEL)
}

/// Describes what partitions did to registrations of a teaching model, with an example of each
/// kind.
pub(super) fn interrupted(run: &FinishedRun, found: &Findings) -> Option<String> {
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
    let sentences = examples.iter().map(|InterruptedRegistration { name, owner, outcome }| match outcome {
        InterruptionOutcome::Split { committed, aborted } => format!(
            "A cut split the registration of {name} by {owner}: {} committed it, {} aborted it, and they never agreed.",
            servers(committed),
            servers(aborted)
        ),
        InterruptionOutcome::Locked { node } => format!(
            "A cut left the registration of {name} by {owner} undecided: server {node} kept the name locked until the heal."
        ),
        InterruptionOutcome::Finished => {
            format!("A cut interrupted the registration of {name} by {owner}, which took effect all the same.")
        }
        InterruptionOutcome::Overwritten { by } => {
            format!("A cut interrupted the registration of {name} by {owner}, and {by} got the name instead.")
        }
    });
    (!examples.is_empty()).then(|| sentences.collect::<Vec<_>>().join(" "))
}

/// Lists servers in words: "servers 1, 2 and 3".
fn servers(nodes: &[NodeId]) -> String {
    let ids = nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
    format!("server{} {}", if ids.len() == 1 { "" } else { "s" }, enumerate(&ids))
}

pub(super) fn summary(run: &FinishedRun, found: &Findings) -> String {
    let mut sentences = vec![format!(
        "{}{} got {} during a run with {}.",
        found.system,
        if is_teaching_model(run) { ", a teaching model," } else { "" },
        plural(found.operations, "call"),
        plural(found.faults.len(), "fault")
    )];
    sentences.extend(sides(found));
    sentences.extend(owners(found));
    sentences.extend(after_heal(run, found));
    sentences.extend(interrupted(run, found));
    sentences.push(match found.verdict {
        Verdict::Holds => "It kept every promise it makes.".to_owned(),
        Verdict::Violated | Verdict::Unknown => capital(&format!("{}.", headline(found))),
    });
    sentences.join(" ")
}

fn sides(found: &Findings) -> Option<String> {
    let percent = |side| found.availability.sides.get(&side).and_then(|count| count.percent());
    let text = |percent: f64| match percent {
        p if p >= 100.0 => "every call".to_owned(),
        p if p <= 0.0 => "no call".to_owned(),
        p => format!("{p:.1} % of the calls"),
    };
    match (percent(Side::Majority), percent(Side::Minority)) {
        (Some(majority), Some(minority)) if majority >= 100.0 && minority >= 100.0 => {
            Some("During the faults every node that was up answered every call, on both sides.".to_owned())
        }
        (Some(majority), Some(minority)) => Some(format!(
            "During the faults the majority side answered {}, the minority side {}.",
            text(majority),
            text(minority)
        )),
        (Some(majority), None) => {
            Some(format!("During the faults the nodes that were up answered {}.", text(majority)))
        }
        (None, _) => None,
    }
}

fn owners(found: &Findings) -> Option<String> {
    // Systems without names have no owners.
    found.has_names().then(|| match found.duplicates.names {
        0 => "No name ever had two owners.".to_owned(),
        n => {
            let longest = found.duplicates.list.iter().map(|dup| dup.to_ms - dup.from_ms).fold(0.0, f64::max) / 1e3;
            format!("{} had two owners at once, for up to {longest:.1} s.", capital(&plural(n, "name")))
        }
    })
}

fn after_heal(run: &FinishedRun, found: &Findings) -> Option<String> {
    if !run.promises.converges || found.convergence.heals.is_empty() {
        return None;
    }
    let heals = &found.convergence.heals;
    let agreed = heals.iter().filter(|heal| heal.agreed_after_ms.is_some()).count();
    let text = match found.convergence.slowest_ms() {
        Some(slowest) if agreed == heals.len() => {
            format!("After each heal all nodes agreed again, at the latest {:.1} s later", slowest / 1e3)
        }
        _ => format!("After {agreed} of {} all nodes were seen to agree again", plural(heals.len(), "heal")),
    };
    Some(text + ".")
}

pub(super) fn capital(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}
