//! Figures that are measured on every system, but belong to no region or side, and do not
//! affect the verdict.
//!
//! Each figure is worded only here. The test
//! `tests/system/referee/figures.rs` recomputes every figure from the history, and fails if it does
//! not know one.

use std::collections::BTreeSet;

use serde::Serialize;

use super::CheckedRuns;
use super::findings::Findings;
use crate::analysis::availability::OutcomeCount;
use crate::analysis::latency::Quantiles;
use crate::analysis::owners::Duplicate;
use crate::analysis::stale::StaleReads;
use crate::analysis::words::plural;

/// A difference that ends this close to the last observation counts as lasting until the end of the
/// run.
const LAST_VIEWS_MS: f64 = 2_000.0;
const UNTIL_THE_END: &str = "until the end";

struct Figure {
    title: &'static str,
    /// Exactly what is counted.
    rule: &'static str,
    /// Returns `None` if the system or the run has nothing to measure.
    measure: fn(&Findings) -> Option<Measured>,
}

#[derive(Serialize)]
pub(super) struct Measured {
    pub value: String,
    /// A note in small print below the value. It may be empty.
    pub note: String,
}

#[derive(Serialize)]
pub(super) struct FigureRow {
    pub title: &'static str,
    pub rule: &'static str,
    /// In the order of the systems.
    pub values: Vec<Option<Measured>>,
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<FigureRow> {
    let row = |Figure { title, rule, measure }: &Figure| FigureRow {
        title,
        rule,
        values: checked.findings.iter().map(measure).collect(),
    };
    FIGURES.iter().map(row).filter(|row| row.values.iter().any(Option::is_some)).collect()
}

const FIGURES: &[Figure] = &[
    Figure {
        title: "Names with two owners",
        rule: "Names that had two owners at the same time, according to the clients or to the \
            servers’ local state, and the longest such period. The guarantees count periods, so a \
            name can appear there more than once.",
        measure: |found| match time_with_two_owners(found, found.duplicates.list.iter()) {
            _ if !found.has_names() => None,
            None => measured("none", ""),
            Some(time) => measured(found.duplicates.names, time),
        },
    },
    Figure {
        title: "Stale reads",
        rule: "Reads that missed a write which had been acknowledged before they began. A read’s \
            age is the time since that acknowledgement.",
        measure: stale_reads,
    },
    Figure {
        title: "Replica divergence",
        rule: "The longest period in which one server’s local copy of a group had an entry that \
            another server’s copy lacked. Clients do not see the difference if reads are \
            linearizable, or if the stale server rejects them. Servers are sampled a few times a \
            second, so short periods are missed, and the true period can be half a second longer.",
        measure: disagreement,
    },
    Figure {
        title: "Conflict records",
        rule: "Distinct records that the servers had at the end. An owner that released its name \
            before the conflict was detected needs no record. The guarantees count only the losers \
            that they can check.",
        measure: |found| match found.conflict_records? {
            count if count.records == 0 => measured("none", ""),
            count => measured(count.records, format!("for {}", plural(count.names, "name"))),
        },
    },
    Figure {
        title: "Watch delay, new name",
        rule: "Time from the acknowledgement of a registration until each watcher first receives \
            it, including during faults. Zero if the event arrived first.",
        measure: |found| quantiles(found.watch_delays.registration?, "event"),
    },
    Figure {
        title: "Watch delay, lease expiry",
        rule: "Time from the earliest possible expiry of a lease until the first expiry event \
            after that, if one arrived.",
        measure: |found| quantiles(found.watch_delays.expiry?, "lease"),
    },
    Figure {
        title: "Stalls of the test machine",
        rule: "Periods in which the referee itself was not scheduled. The guarantees allow for \
            them, but the figures include them.",
        measure: |found| {
            measured(
                found.stalls_ms.len(),
                format!("for up to {}", duration(longest_stall(found)?)),
            )
        },
    },
];

pub(super) fn measured(value: impl ToString, note: impl ToString) -> Option<Measured> {
    Some(Measured { value: value.to_string(), note: note.to_string() })
}

/// Summarises the requests of an outage, as in "535 rejected, 16 unknown".
pub(super) fn failures(count: OutcomeCount) -> String {
    let kinds = [
        (count.responded, "slow"),
        (count.rejected, "rejected"),
        (count.unknown, "unknown"),
        (count.no_response, "no response"),
    ];
    kinds
        .iter()
        .filter(|(n, _)| *n > 0)
        .map(|(n, words)| format!("{n} {words}"))
        .collect::<Vec<_>>()
        .join(", ")
}

fn stale_reads(found: &Findings) -> Option<Measured> {
    let StaleReads { reads, stale, age_max_ms, .. } = found.stale_reads;
    let age = if stale > 0 { format!("up to {} old", duration(age_max_ms)) } else { String::new() };
    if reads > 0 { measured(format!("{stale} of {reads}"), age) } else { None }
}

fn disagreement(found: &Findings) -> Option<Measured> {
    found.member_disagreements.as_ref()?;
    let Some(time) = time_of_disagreement(found) else { return measured("none seen", "") };
    let note = if found.serves_no_old_list() { "never visible to clients" } else { "" };
    measured(time.trim_start_matches("for "), note)
}

fn quantiles(Quantiles { count, p50_ms, p99_ms, .. }: Quantiles, noun: &str) -> Option<Measured> {
    let note = format!("99th percentile {}, of {}", duration(p99_ms), plural(count, noun));
    measured(format!("median {}", duration(p50_ms)), note)
}

pub(super) fn longest(times: impl Iterator<Item = f64>) -> Option<f64> {
    times.max_by(f64::total_cmp)
}

/// Returns whether a name or group was still inconsistent when the run ended.
fn lasts_until_the_end(found: &Findings, key: &str, to_ms: f64) -> bool {
    let differs = found.convergence.differing_at_end.iter().any(|other| other == key);
    let slack = if differs { LAST_VIEWS_MS } else { 0.0 };
    found.convergence.divergence.last().is_some_and(|last| to_ms + slack >= last.at_ms)
}

/// Says how long names had two owners: "for up to 3.7 s", "until the end".
pub(super) fn time_with_two_owners<'a>(
    found: &Findings,
    periods: impl Iterator<Item = &'a Duplicate> + Clone,
) -> Option<String> {
    let names = BTreeSet::from_iter(periods.clone().map(|period| &period.name)).len();
    let longest = longest(periods.clone().map(|period| period.to_ms - period.from_ms))?;
    let lasting = periods.filter(|period| lasts_until_the_end(found, &period.name, period.to_ms));
    Some(match lasting.map(|period| &period.name).collect::<BTreeSet<_>>().len() {
        0 => format!("for up to {}", duration(longest)),
        all if all == names => UNTIL_THE_END.to_owned(),
        some => format!("({some} of them {UNTIL_THE_END})"),
    })
}

/// Describes how long servers disagreed about members, in the same format.
fn time_of_disagreement(found: &Findings) -> Option<String> {
    let periods = found.member_disagreements.as_ref()?;
    let longest = longest(periods.iter().map(|period| period.to_ms - period.from_ms))?;
    Some(
        match periods.iter().any(|period| lasts_until_the_end(found, &period.group, period.to_ms)) {
            true => UNTIL_THE_END.to_owned(),
            false => format!("for up to {}", duration(longest)),
        },
    )
}

pub(super) fn longest_stall(found: &Findings) -> Option<f64> {
    longest(found.stalls_ms.iter().map(|(from, to)| to - from))
}

/// Writes a time that is given in milliseconds: `0.4 ms`, `63 ms`, `4.6 s`.
pub(super) fn duration(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1} ms"),
        ..1_000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1e3),
    }
}
