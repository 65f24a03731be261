//! Rows of the page's large table: promises and figures.

use super::JudgedRuns;
use super::opening::Figure;
use crate::analysis::Findings;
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
pub(super) const FIGURES: [(&str, Figure); 15] = [
    ("Answered, majority side", |found| answered(found, Side::Majority)),
    ("Answered, minority side", |found| answered(found, Side::Minority)),
    ("Answered, no fault", |found| answered(found, Side::Whole)),
    ("Two owners, seconds in sum", |found| Some(format!("{:.1}", found.duplicates.seconds))),
    ("Two certain owners, times", |found| {
        (found.certainties.owners > 0).then(|| found.certainties.overlaps.len().to_string())
    }),
    ("Former owners' writes stopped", |found| {
        let fencing = &found.fencing;
        (fencing.writes > 0).then(|| format!("{} of {}", fencing.saves, fencing.writes))
    }),
    ("Leases seen to end after they were due", |found| {
        let expiry = &found.expiry;
        let (p50, max) = (expiry.shown_after_p50_ms, expiry.shown_after_max_ms);
        (max > 0.0).then(|| format!("{p50:.0} ms, at most {max:.0} ms"))
    }),
    ("Watchers notified after, p50 / p99", |found| {
        let watches = &found.watches;
        (watches.reported > 0).then(|| format!("{:.1} / {:.1} ms", watches.lag_p50_ms, watches.lag_p99_ms))
    }),
    (
        "Session anomalies per 10,000 reads: own writes missed / going back / writes out of order / before what was read",
        |found| {
            let sessions = &found.sessions;
            let kinds = [
                sessions.read_your_writes,
                sessions.monotonic_reads,
                sessions.monotonic_writes,
                sessions.writes_follow_reads,
            ];
            (sessions.reads > 0).then(|| kinds.map(|kind| sessions.per_10_000(kind).to_string()).join(" / "))
        },
    ),
    ("Memberships that nobody ended", |found| {
        let sets = &found.sets;
        (sets.members > 0).then(|| match (sets.lost, sets.never_read, sets.stale) {
            (0, 0, 0) => format!("{} in every list", sets.stable),
            (lost, unread, _) => {
                let after =
                    format!("after {:.0} / {:.0} ms (p50 / p99)", sets.stable_after_p50_ms, sets.stable_after_p99_ms);
                let stable = format!("{} of {} in every list {after}", sets.stable, sets.members);
                let others = [(lost, "gone from the last lists"), (unread, "in no list")];
                let others = others.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!(", {n} {what}"));
                stable + &others.collect::<String>()
            }
        })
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
