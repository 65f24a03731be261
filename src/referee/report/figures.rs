//! Figures that are measured on every system, and promised by none.
//!
//! Always true: each figure is worded here alone, for the terminal and the page. The test
//! `tests/referee/figures.rs` counts each one again from the history, and fails for a new one.

use std::collections::BTreeSet;

use serde::Serialize;

use super::JudgedRuns;
use super::findings::Findings;
use crate::analysis::availability::{OutcomeCount, Period, PeriodCounts};
use crate::analysis::latency::Quantiles;
use crate::analysis::stale::StaleReads;
use crate::analysis::words::plural;

/// Time before the last observation within which a difference counts as seen until the end.
const LAST_VIEWS_MS: f64 = 2_000.0;
const UNTIL_THE_END: &str = "until the end";

pub(super) struct Figure {
    title: &'static str,
    /// Exactly what is counted.
    rule: &'static str,
    /// Returns none if the system or the run has nothing to measure.
    measure: fn(&Findings) -> Option<Measured>,
}

#[derive(Serialize)]
pub(super) struct Measured {
    pub value: String,
    /// Smaller words below the value. May be empty.
    pub note: String,
}

#[derive(Serialize)]
pub(super) struct FigureRow {
    pub title: &'static str,
    rule: &'static str,
    /// In the order of the systems.
    pub values: Vec<Option<Measured>>,
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(judged: &JudgedRuns, figures: &[Figure]) -> Vec<FigureRow> {
    let row = |Figure { title, rule, measure }: &Figure| FigureRow {
        title,
        rule,
        values: judged.findings.iter().map(measure).collect(),
    };
    figures.iter().map(row).filter(|row| row.values.iter().any(Option::is_some)).collect()
}

/// Figures of the first screen and the terminal.
pub(super) const FIRST: &[Figure] = &[
    Figure {
        title: "Writes acknowledged, small side",
        rule: "Writes that began and ended while a cut was certainly in force, at servers without \
            a majority. Answers that change nothing, such as “taken”, are left out. The promises \
            also judge writes that ended after the heal.",
        measure: |found| writes_of_side(found.availability.of(Period::SmallSide)),
    },
    Figure {
        title: "Writes acknowledged, large side",
        rule: "The same at servers with a majority, as soon as the cut was certainly in force. So \
            an election may count here, although the promises leave its time out.",
        measure: |found| writes_of_side(found.availability.of(Period::LargeSide)),
    },
    Figure {
        title: "Writes acknowledged, faults without sides",
        rule: "The same during faults that leave no small side, such as a kill, at the servers \
            that were up.",
        measure: |found| outcomes(found.availability.of(Period::OtherFault).writes),
    },
    Figure {
        title: "Names with two owners",
        rule: "Names that had two owners at once, by what clients were granted or by the servers’ \
            own views, and the longest such time. The promises count each time, so a name may \
            count there more than once.",
        measure: |found| match time_with_two_owners(found) {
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
        title: "Median call, no fault",
        rule: "Of all answered calls that met no fault. An adapter adds the time of a call that it \
            answers itself, and that of its client library, which is not measured.",
        measure: |found| {
            let adapter = found
                .adapter_time
                .as_ref()
                .map(|time| format!("; its adapter adds {time}"))
                .unwrap_or_default();
            let Quantiles { count, p50_ms, .. } = found.latency.no_fault?;
            measured(duration(p50_ms), format!("of {}{adapter}", plural(count, "answered call")))
        },
    },
];

/// Figures that only the page's large table has. The first six add up to all calls.
pub(super) const MORE: &[Figure] = &[
    Figure {
        title: "Calls answered, no fault",
        rule: "Reads, writes and keep-alives before, between and after the faults. “Taken” and \
            “not found” are answers.",
        measure: |found| calls(found, Period::NoFault),
    },
    Figure {
        title: "Calls answered, small side",
        rule: "Calls that began and ended while a cut was certainly in force, at servers without a \
            majority.",
        measure: |found| calls(found, Period::SmallSide),
    },
    Figure {
        title: "Calls answered, large side",
        rule: "The same at servers with a majority.",
        measure: |found| calls(found, Period::LargeSide),
    },
    Figure {
        title: "Calls answered, faults without sides",
        rule: "The same during faults that leave no small side.",
        measure: |found| calls(found, Period::OtherFault),
    },
    Figure {
        title: "Calls answered, as faults changed",
        rule: "Calls under way while a fault began or ended, or may not have taken hold. They \
            count for no side.",
        measure: |found| calls(found, Period::Changing),
    },
    Figure {
        title: "Calls not counted",
        rule: "Their server was killed, paused or starting again, or the referee dropped the \
            answer.",
        measure: |found| {
            measured(found.availability.periods.get(&Period::NotCounted)?.calls.all(), "")
        },
    },
    Figure {
        title: "Longest pause of writes",
        rule: "The longest time around a fault in which no server acknowledged a write.",
        measure: |found| {
            measured(
                duration(longest(found.availability.write_gaps.iter().map(|gap| gap.gap_ms))?),
                "",
            )
        },
    },
    Figure {
        title: "Servers disagree about members",
        rule: "The longest time in which one server’s own list of a group had a member that \
            another’s lacked. Servers are observed a few times a second, so short times are \
            missed, and the true time can be half a second longer. If reads are linearizable, or a \
            server refuses them, no client gets its old list.",
        measure: disagreement,
    },
    Figure {
        title: "Conflict records",
        rule: "Different records that the servers had at the end. An owner that gave its name up \
            in time lost nothing, and needs no record. The promises count only the losers that \
            they can judge.",
        measure: |found| match found.conflict_records? {
            count if count.records == 0 => measured("none", ""),
            count => measured(count.records, format!("for {}", plural(count.names, "name"))),
        },
    },
    Figure {
        title: "Latency, no fault",
        rule: "Of all answered calls that met no fault.",
        measure: |found| quantiles(found.latency.no_fault?, "call"),
    },
    Figure {
        title: "Latency, during faults",
        rule: "Of all other answered calls that are counted above. A call without an answer has no \
            latency.",
        measure: |found| quantiles(found.latency.in_faults?, "call"),
    },
    Figure {
        title: "Watchers learn of a new name",
        rule: "From the acknowledgement to each watcher's first event of it, faults included. Zero \
            if the event came first.",
        measure: |found| quantiles(found.watch_delays.registration?, "event"),
    },
    Figure {
        title: "Watchers learn that a lease ran out",
        rule: "From its earliest possible end to the first event after that, if one came.",
        measure: |found| quantiles(found.watch_delays.expiry?, "lease"),
    },
    Figure {
        title: "Stalls of the machine",
        rule: "Times in which the referee itself did not run. No promise counts them against a \
            system, but the figures include them.",
        measure: |found| {
            measured(
                found.stalls_ms.len(),
                format!("for up to {}", duration(longest_stall(found)?)),
            )
        },
    },
];

fn measured(value: impl ToString, note: impl ToString) -> Option<Measured> {
    Some(Measured { value: value.to_string(), note: note.to_string() })
}

fn calls(found: &Findings, period: Period) -> Option<Measured> {
    outcomes(found.availability.of(period).calls)
}

fn outcomes(count: OutcomeCount) -> Option<Measured> {
    measured(format!("{} of {}", count.answered, count.all()), failures(count))
        .filter(|_| count.all() > 0)
}

fn writes_of_side(side: PeriodCounts) -> Option<Measured> {
    let Measured { value, note } = outcomes(side.writes)?;
    match some_cuts_without_ack(side) {
        Some(cuts) => measured(value, format!("none in {cuts}; {note}")),
        None => measured(value, note),
    }
}

/// Returns "1 of 2 cuts" if a side acknowledged writes in some cuts, and none in these.
pub(super) fn some_cuts_without_ack(side: PeriodCounts) -> Option<String> {
    (1..side.cuts)
        .contains(&side.cuts_without_ack)
        .then(|| format!("{} of {} cuts", side.cuts_without_ack, side.cuts))
}

/// Lists how the calls without a result ended: "535 refused, 16 unknown".
pub(super) fn failures(count: OutcomeCount) -> String {
    let kinds = [
        (count.refused, "refused"),
        (count.unknown, "unknown"),
        (count.no_answer, "got no answer"),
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
    measured(format!("{stale} of {reads}"), age).filter(|_| reads > 0)
}

fn disagreement(found: &Findings) -> Option<Measured> {
    found.member_disagreements.as_ref()?;
    let Some(time) = time_of_disagreement(found) else { return measured("none seen", "") };
    let reads = found.availability.of(Period::SmallSide).member_reads;
    let note = match reads.all() {
        _ if found.serves_no_old_list() => "no client got an old list".to_owned(),
        _ if found.availability.small_side_serves_no_list() => {
            "small side served no list".to_owned()
        }
        0 => String::new(),
        all => format!("small side served {} of {}", reads.answered, plural(all, "list")),
    };
    measured(time.trim_start_matches("for "), note)
}

fn quantiles(Quantiles { count, p50_ms, p99_ms, .. }: Quantiles, noun: &str) -> Option<Measured> {
    let note = format!("99th percentile {}, of {}", duration(p99_ms), plural(count, noun));
    measured(format!("median {}", duration(p50_ms)), note)
}

fn longest(times: impl Iterator<Item = f64>) -> Option<f64> {
    times.max_by(f64::total_cmp)
}

/// Returns whether a time in which a name or group was wrong ended only because the run did.
fn lasts_until_the_end(found: &Findings, key: &str, to_ms: f64) -> bool {
    let differs = found.convergence.differing_at_end.iter().any(|other| other == key);
    let slack = if differs { LAST_VIEWS_MS } else { 0.0 };
    found.convergence.divergence.last().is_some_and(|last| to_ms + slack >= last.at_ms)
}

/// Says how long names had two owners: "for up to 3.7 s", "until the end".
pub(super) fn time_with_two_owners(found: &Findings) -> Option<String> {
    let periods = &found.duplicates.list;
    let longest = longest(periods.iter().map(|period| period.to_ms - period.from_ms))?;
    let lasting =
        periods.iter().filter(|period| lasts_until_the_end(found, &period.name, period.to_ms));
    Some(match lasting.map(|period| &period.name).collect::<BTreeSet<_>>().len() {
        0 => format!("for up to {}", duration(longest)),
        all if all == found.duplicates.names => UNTIL_THE_END.to_owned(),
        some => format!("({some} of them {UNTIL_THE_END})"),
    })
}

/// Says in the same words how long servers disagreed about members.
pub(super) fn time_of_disagreement(found: &Findings) -> Option<String> {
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
