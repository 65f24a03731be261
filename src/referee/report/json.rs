//! Writes `report.json` for scripts: the verdict, a summary, and the findings of each system.

use std::io;

use serde::Serialize;
use serde_json::Value;

use super::findings::Findings;
use super::opening::Opening;
use super::{CheckedRuns, prose};
use crate::guarantees::Verdict;
use crate::shared::facts::Fact;
use crate::shared::finished::{Bounds, SkippedSystem};

/// The version of the file's layout.
const FORMAT: u32 = 1;

#[derive(Serialize)]
struct Report<'a> {
    format: u32,
    /// The version of Quorate that made the runs.
    version: &'a str,
    seed: u64,
    command: &'a str,
    started_at: &'a str,
    /// The result of [`CheckedRuns::verdict`].
    verdict: Option<Verdict>,
    summary: String,
    facts: &'a [Fact],
    systems: Vec<System<'a>>,
    skipped: &'a [SkippedSystem],
    schedule: &'a Value,
}

#[derive(Serialize)]
struct System<'a> {
    summary: String,
    nodes: &'a [u64],
    /// Systems with equal hashes ran under the same schedule. `faults` lists what was actually
    /// injected into each.
    schedule_hash: &'a str,
    bounds_ms: Bounds,
    facts: &'a [Fact],
    #[serde(flatten)]
    findings: &'a Findings,
}

pub(super) fn text(checked: &CheckedRuns) -> io::Result<String> {
    let set = &checked.set;
    let systems = checked.runs().map(|(run, findings)| System {
        summary: prose::summary(run, findings),
        nodes: &run.header.nodes,
        schedule_hash: &run.header.schedule,
        bounds_ms: run.bounds,
        facts: &run.facts,
        findings,
    });
    let report = Report {
        format: FORMAT,
        version: &set.version,
        seed: set.seed,
        command: &set.command,
        started_at: &set.started_at,
        verdict: checked.verdict(),
        summary: summary(checked),
        facts: &set.facts,
        systems: systems.collect(),
        skipped: &set.skipped,
        schedule: &set.schedule,
    };

    let mut text = serde_json::to_string_pretty(&report)?;
    text.push('\n');
    Ok(text)
}

/// Returns the most fundamental problem of each system that has one, followed by the opening.
fn summary(checked: &CheckedRuns) -> String {
    let problems = checked.findings.iter().filter_map(|found| found.problems.first());
    let mut sentences: Vec<String> = problems.map(|problem| problem.sentence.clone()).collect();
    sentences.push(Opening::of(checked).text());
    sentences.join(" ")
}
