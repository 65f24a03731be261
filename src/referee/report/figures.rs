//! Figures that are measured on every system, but do not affect its verdict.
//!
//! Each figure is worded only here, for both the terminal and the page. The test
//! `tests/referee/figures.rs` recomputes every figure from the history, and fails if it does not
//! know one.

use std::collections::BTreeSet;

use serde::Serialize;

use super::CheckedRuns;
use super::findings::Findings;
use crate::analysis::availability::{OutcomeCount, Period, PeriodCounts};
use crate::analysis::latency::Quantiles;
use crate::analysis::stale::StaleReads;
use crate::analysis::words::plural;

/// A difference that ends this close to the last observation counts as lasting until the end of the
/// run.
const LAST_VIEWS_MS: f64 = 2_000.0;
const UNTIL_THE_END: &str = "until the end";

pub(super) struct Figure {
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
    rule: &'static str,
    /// In the order of the systems.
    pub values: Vec<Option<Measured>>,
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns, figures: &[Figure]) -> Vec<FigureRow> {
    let row = |Figure { title, rule, measure }: &Figure| FigureRow {
        title,
        rule,
        values: checked.findings.iter().map(measure).collect(),
    };
    figures.iter().map(row).filter(|row| row.values.iter().any(Option::is_some)).collect()
}

/// Figures of the first screen and the terminal.
pub(super) const FIRST: &[Figure] = &[
    Figure {
        title: "Writes acknowledged, minority",
        rule: "Writes that started and finished during a partition, at servers that could not \
            reach a majority. Responses that change nothing, such as “taken”, are excluded. The \
            guarantees also cover writes that finished after the partition healed.",
        measure: |found| writes_of_side(found.availability.of(Period::SmallSide)),
    },
    Figure {
        title: "Writes acknowledged, majority",
        rule: "Writes that started and finished during a partition, at servers that could reach a \
            majority. Unlike the guarantees, this figure includes writes that failed during an \
            election.",
        measure: |found| writes_of_side(found.availability.of(Period::LargeSide)),
    },
    Figure {
        title: "Writes acknowledged, other faults",
        rule: "Writes at running servers during faults that do not isolate a minority, such as a \
            killed server.",
        measure: |found| outcomes(found.availability.of(Period::OtherFault).writes),
    },
    Figure {
        title: "Names with two owners",
        rule: "Names that had two owners at the same time, according to the clients or to the \
            servers’ local state, and the longest such period. The guarantees count periods, so a \
            name can appear there more than once.",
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
        title: "Median latency, no fault",
        rule: "Covers all requests that were served while no fault was active. An adapter adds its \
            own round trip, which is shown, and the overhead of its client library, which is not \
            measured.",
        measure: |found| {
            let adapter = found
                .adapter_time
                .as_ref()
                .map(|time| format!("; its adapter adds {time}"))
                .unwrap_or_default();
            let Quantiles { count, p50_ms, .. } = found.latency.no_fault?;
            measured(duration(p50_ms), format!("of {}{adapter}", plural(count, "request")))
        },
    },
];

/// Figures that only the page's large table has. The first six add up to all operations.
pub(super) const MORE: &[Figure] = &[
    Figure {
        title: "Requests served, no fault",
        rule: "Reads, writes and keep-alives before, between and after the faults. “Taken” and \
            “not found” count as served.",
        measure: |found| calls(found, Period::NoFault),
    },
    Figure {
        title: "Requests served, minority",
        rule: "Requests that started and finished during a partition, at servers that could not \
            reach a majority.",
        measure: |found| calls(found, Period::SmallSide),
    },
    Figure {
        title: "Requests served, majority",
        rule: "Requests that started and finished during a partition, at servers that could reach \
            a majority.",
        measure: |found| calls(found, Period::LargeSide),
    },
    Figure {
        title: "Requests served, other faults",
        rule: "Requests during faults that do not isolate a minority.",
        measure: |found| calls(found, Period::OtherFault),
    },
    Figure {
        title: "Requests served, fault transitions",
        rule: "Requests in flight while a fault began or ended, or during a fault that may not \
            have taken effect. They are not assigned to either side.",
        measure: |found| calls(found, Period::Changing),
    },
    Figure {
        title: "Requests not counted",
        rule: "Requests to a server that was killed, paused or restarting, and requests whose \
            response the referee dropped.",
        measure: |found| {
            measured(found.availability.periods.get(&Period::NotCounted)?.calls.all(), "")
        },
    },
    Figure {
        title: "Longest write outage",
        rule: "The longest time around a fault in which no server acknowledged a write.",
        measure: |found| {
            measured(
                duration(longest(found.availability.write_gaps.iter().map(|gap| gap.gap_ms))?),
                "",
            )
        },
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
        title: "Latency, no fault",
        rule: "Covers all requests that were served while no fault was active.",
        measure: |found| quantiles(found.latency.no_fault?, "request"),
    },
    Figure {
        title: "Latency, during faults",
        rule: "Covers all other served requests that are counted above. Failed requests are \
            excluded.",
        measure: |found| quantiles(found.latency.in_faults?, "request"),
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

fn measured(value: impl ToString, note: impl ToString) -> Option<Measured> {
    Some(Measured { value: value.to_string(), note: note.to_string() })
}

fn calls(found: &Findings, period: Period) -> Option<Measured> {
    outcomes(found.availability.of(period).calls)
}

fn outcomes(count: OutcomeCount) -> Option<Measured> {
    measured(format!("{} of {}", count.responded, count.all()), failures(count))
        .filter(|_| count.all() > 0)
}

fn writes_of_side(side: PeriodCounts) -> Option<Measured> {
    let Measured { value, note } = outcomes(side.writes)?;
    match some_partitions_without_ack(side) {
        Some(partitions) => measured(value, format!("none in {partitions}; {note}")),
        None => measured(value, note),
    }
}

/// Returns a phrase such as "1 of 2 partitions" if a side acknowledged no write in some, but not
/// all, partitions.
pub(super) fn some_partitions_without_ack(side: PeriodCounts) -> Option<String> {
    (1..side.partitions)
        .contains(&side.partitions_without_ack)
        .then(|| format!("{} of {} partitions", side.partitions_without_ack, side.partitions))
}

/// Summarises the requests without a result, as in "535 rejected, 16 unknown".
pub(super) fn failures(count: OutcomeCount) -> String {
    let kinds = [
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
    measured(format!("{stale} of {reads}"), age).filter(|_| reads > 0)
}

fn disagreement(found: &Findings) -> Option<Measured> {
    found.member_disagreements.as_ref()?;
    let Some(time) = time_of_disagreement(found) else { return measured("none seen", "") };
    let reads = found.availability.of(Period::SmallSide).member_reads;
    let note = match reads.all() {
        _ if found.serves_no_old_list() => "never visible to clients".to_owned(),
        _ if found.availability.minority_serves_no_list() => {
            "the minority served no reads".to_owned()
        }
        0 => String::new(),
        all => format!("the minority served {} of {}", reads.responded, plural(all, "read")),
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

/// Returns whether a name or group was still inconsistent when the run ended.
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

/// Describes how long servers disagreed about members, in the same format.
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
