//! Rows of the page's large table: promises and figures.

use super::JudgedRuns;
use super::findings::Findings;
use super::opening::Figure;
use crate::analysis::latency::Phase;
use crate::run::history::Side;

/// Returns the id and title of every promise that any system was checked for.
pub(super) fn titles(judged: &JudgedRuns) -> Vec<(&'static str, &'static str)> {
    let mut titles: Vec<(&'static str, &'static str)> = Vec::new();
    for found in &judged.findings {
        let mut after = 0;
        for promise in &found.promises {
            match titles.iter().position(|(id, _)| *id == promise.id) {
                Some(at) => after = at + 1,
                None => {
                    titles.insert(after, (promise.id, promise.title));
                    after += 1;
                }
            }
        }
    }
    titles
}

/// Figures that are measured on every system, and promised by none.
pub(super) const FIGURES: [(&str, Figure); 11] = [
    ("Answered, majority side", |found| answered(found, Side::Majority)),
    ("Answered, minority side", |found| answered(found, Side::Minority)),
    ("Answered, no fault", |found| answered(found, Side::Whole)),
    ("Two owners, seconds in sum", |found| Some(format!("{:.1}", found.duplicates.seconds))),
    ("Leases seen to end after they were due", |found| {
        found.watch_delays.expiry.map(|delay| format!("{:.0} ms, at most {:.0} ms", delay.p50_ms, delay.max_ms))
    }),
    ("Watchers notified after, p50 / p99", |found| {
        found.watch_delays.registration.map(|delay| format!("{:.1} / {:.1} ms", delay.p50_ms, delay.p99_ms))
    }),
    ("Stale reads", |found| {
        let stale = &found.stale_reads;
        Some(match stale.stale {
            0 => format!("0 of {}", stale.reads),
            n => format!("{n} of {}, up to {:.1} s old", stale.reads, stale.age_max_ms / 1e3),
        })
    }),
    ("Agreement after the heals, slowest", |found| {
        found.convergence.slowest_ms().map(|slowest| format!("{slowest:.0} ms"))
    }),
    ("Longest pause of writes", |found| {
        let gaps = found.availability.write_gaps.iter().map(|gap| gap.gap_ms);
        gaps.max_by(f64::total_cmp).map(|gap| format!("{gap:.0} ms"))
    }),
    ("Latency without faults, p50 / p99", |found| latency(found, &[Phase::Before, Phase::After])),
    ("Latency during faults, p50 / p99", |found| latency(found, &[Phase::During])),
];

fn answered(found: &Findings, side: Side) -> Option<String> {
    let count = found.availability.sides.get(&side)?;
    Some(format!("{:.1} % of {}", count.percent()?, count.all()))
}

fn latency(found: &Findings, phases: &[Phase]) -> Option<String> {
    let quantiles = phases.iter().find_map(|phase| found.latency.phases.get(phase))?;
    Some(format!("{:.1} / {:.1} ms", quantiles.p50_ms, quantiles.p99_ms))
}
