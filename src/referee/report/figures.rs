//! The page's figures for a whole run, such as stale reads and watch delays.
//!
//! A *figure* is a measurement with a title and an exact definition, and does not affect the
//! verdict. [`FIGURES`] lists those that belong to no region or side, and `impact` has the others.
//! Each figure is worded only here. The test `tests/system/referee/figures.rs` recomputes every
//! figure from the history, and fails if it does not know one.

use std::collections::BTreeSet;

use serde::Serialize;

use super::CheckedRuns;
use super::findings::Findings;
use crate::analysis::latency::Quantiles;
use crate::analysis::owners::Duplicate;
use crate::analysis::stale::StaleReads;
use crate::analysis::words::plural;

/// If the servers still differ on a key at the end of the run, a period of that key that ends this
/// close to the last observation counts as lasting until the end.
const LAST_VIEWS_MS: f64 = 2_000.0;
const UNTIL_THE_END: &str = "until the end";

struct Figure {
    title: &'static str,
    /// The exact definition of what is counted.
    rule: &'static str,
    /// Returns `None` if the system or the run has nothing to measure.
    measure: fn(&Findings) -> Option<Measured>,
}

/// The value of a figure for one system.
#[derive(Serialize)]
pub(super) struct Measured {
    pub value: String,
    /// A note in small print below the value. It may be empty.
    pub note: String,
}

impl Measured {
    pub fn plain(value: impl ToString) -> Self {
        Self::with_note(value, "")
    }

    pub fn with_note(value: impl ToString, note: impl ToString) -> Self {
        Self { value: value.to_string(), note: note.to_string() }
    }
}

#[derive(Serialize)]
pub(super) struct FigureRow {
    pub title: &'static str,
    pub rule: &'static str,
    /// A value for each system, in the order of the runs.
    pub values: Vec<Option<Measured>>,
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<FigureRow> {
    let mut rows = Vec::new();
    for Figure { title, rule, measure } in FIGURES {
        let values: Vec<_> = checked.findings.iter().map(measure).collect();
        if values.iter().any(Option::is_some) {
            rows.push(FigureRow { title, rule, values });
        }
    }
    rows
}

const FIGURES: &[Figure] = &[
    Figure {
        title: "Names with two owners",
        rule: "Names that had two owners at the same time, according to the clients or to the \
            servers’ local state, and the longest such period. The guarantees count periods, so a \
            name can appear there more than once.",
        measure: names_with_two_owners,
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
        measure: replica_divergence,
    },
    Figure {
        title: "Conflict records",
        rule: "Distinct records that the servers had at the end. An owner that released its name \
            before the conflict was detected needs no record. The guarantees count only the losers \
            that they can check.",
        measure: conflict_records,
    },
    Figure {
        title: "Watch delay, new name",
        rule: "Time from the acknowledgement of a registration until each watcher first receives \
            it, including during faults. Zero if the event arrived first.",
        measure: |found| Some(delays(found.watch_delays.registration?, "event")),
    },
    Figure {
        title: "Watch delay, lease expiry",
        rule: "Time from the earliest possible expiry of a lease until the first expiry event \
            after that, if one arrived.",
        measure: |found| Some(delays(found.watch_delays.expiry?, "lease")),
    },
    Figure {
        title: "Stalls of the test machine",
        rule: "Periods in which the referee itself was not scheduled. The guarantees allow for \
            them, but the figures include them.",
        measure: stalls,
    },
];

fn names_with_two_owners(found: &Findings) -> Option<Measured> {
    if !found.has_names() {
        return None;
    }
    match time_with_two_owners(found, found.duplicates.list.iter()) {
        Some(time) => Some(Measured::with_note(found.duplicates.names, time)),
        None => Some(Measured::plain("none")),
    }
}

fn stale_reads(found: &Findings) -> Option<Measured> {
    let StaleReads { reads, stale, age_max_ms, .. } = found.stale_reads;
    if reads == 0 {
        return None;
    }
    let age = if stale > 0 { format!("up to {} old", duration(age_max_ms)) } else { String::new() };
    Some(Measured::with_note(format!("{stale} of {reads}"), age))
}

fn replica_divergence(found: &Findings) -> Option<Measured> {
    let periods = found.member_disagreements.as_ref()?;
    let Some(longest_ms) = longest(periods.iter().map(|period| period.to_ms - period.from_ms))
    else {
        return Some(Measured::plain("none seen"));
    };

    let is_lasting =
        periods.iter().any(|period| lasts_until_the_end(found, &period.group, period.to_ms));
    let time = if is_lasting {
        UNTIL_THE_END.to_owned()
    } else {
        format!("up to {}", duration(longest_ms))
    };
    let note = if found.serves_no_old_list() { "never visible to clients" } else { "" };
    Some(Measured::with_note(time, note))
}

fn conflict_records(found: &Findings) -> Option<Measured> {
    let count = found.conflict_records?;
    if count.records == 0 {
        return Some(Measured::plain("none"));
    }
    Some(Measured::with_note(count.records, format!("for {}", plural(count.names, "name"))))
}

/// Describes a distribution of delays. `noun` names the thing that each sample was measured on.
fn delays(quantiles: Quantiles, noun: &str) -> Measured {
    let Quantiles { count, p50_ms, p99_ms, .. } = quantiles;
    let note = format!("99th percentile {}, of {}", duration(p99_ms), plural(count, noun));
    Measured::with_note(format!("median {}", duration(p50_ms)), note)
}

fn stalls(found: &Findings) -> Option<Measured> {
    let note = format!("for up to {}", duration(longest_stall(found)?));
    Some(Measured::with_note(found.stalls_ms.len(), note))
}

/// Says how long names had two owners, as in "for up to 3.7 s", "until the end", or "(2 of them
/// until the end)". Returns `None` if there are no periods.
pub(super) fn time_with_two_owners<'a>(
    found: &Findings,
    periods: impl Iterator<Item = &'a Duplicate> + Clone,
) -> Option<String> {
    let longest_ms = longest(periods.clone().map(|period| period.to_ms - period.from_ms))?;

    let mut names = BTreeSet::new();
    let mut lasting_names = BTreeSet::new();
    for period in periods {
        names.insert(&period.name);
        if lasts_until_the_end(found, &period.name, period.to_ms) {
            lasting_names.insert(&period.name);
        }
    }

    if lasting_names.is_empty() {
        Some(format!("for up to {}", duration(longest_ms)))
    } else if lasting_names == names {
        Some(UNTIL_THE_END.to_owned())
    } else {
        Some(format!("({} of them {UNTIL_THE_END})", lasting_names.len()))
    }
}

/// Returns whether a name or group was still inconsistent when the run ended. `to_ms` is the last
/// time at which it was seen to be.
fn lasts_until_the_end(found: &Findings, key: &str, to_ms: f64) -> bool {
    let Some(last_observation) = found.convergence.divergence.last() else {
        return false;
    };
    let differs_at_end = found.convergence.differing_at_end.iter().any(|other| other == key);
    let slack_ms = if differs_at_end { LAST_VIEWS_MS } else { 0.0 };
    to_ms + slack_ms >= last_observation.at_ms
}

pub(super) fn longest(times: impl Iterator<Item = f64>) -> Option<f64> {
    times.max_by(f64::total_cmp)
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
