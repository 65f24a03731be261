//! The table of the first screen, for both the terminal and the page.
//!
//! It has one point of view: a client that knows all servers, and fails over. A cell is the longest
//! period at the client that fared worst. It is never a count, which would describe the workload.

use std::ops::Range;

use quorate_api::NodeId;
use serde::Serialize;

use super::CheckedRuns;
use super::figures::duration;
use super::findings::Findings;
use super::growth::{self, Growth, Remedy};
use crate::analysis::impact::{Downtime, LostWrites, PlaceImpact};
use crate::analysis::words::enumerate;
use crate::shared::finished::FinishedRun;

/// A period is clearly worse than another if it is this much longer. Smaller differences vary
/// between runs.
pub(super) const CLEAR_DIFFERENCE_MS: f64 = 2_000.0;
/// A join or an expiry needs a few round trips to reach a local copy, even without a fault.
const ORDINARY_DELAY_MS: f64 = 1_000.0;

struct OverviewFigure {
    /// The use of a registry to which the figure matters.
    topic: &'static str,
    title: &'static str,
    /// Exactly what is measured.
    rule: &'static str,
    remedy: Remedy,
    /// Returns `None` if the system or the run cannot provide the figure.
    measure: fn(&FinishedRun, &Findings) -> Option<OverviewCell>,
}

#[derive(Serialize)]
pub(super) struct OverviewRow {
    pub topic: &'static str,
    pub title: &'static str,
    rule: &'static str,
    /// In the order of the systems.
    pub cells: Vec<Option<OverviewCell>>,
}

#[derive(Serialize)]
pub(super) struct OverviewCell {
    pub text: String,
    pub rating: Rating,
    /// `None` if the harm did not last until a heal.
    pub mark: Option<Growth>,
    /// When the harm happened, in milliseconds of the run.
    #[serde(skip)]
    period: Range<f64>,
    /// The length of an outage that would be equally bad.
    #[serde(skip)]
    severity_ms: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Rating {
    Spared,
    Affected,
    /// Another system did clearly better.
    Worse,
}

const FIGURES: [OverviewFigure; 8] = [
    OverviewFigure {
        topic: "Locks",
        title: "A held lock got a second holder",
        rule: "One lock is first held beside each server, and the other candidates wait for \
            it. A holder works until the Rust client tells it to stop, which in cp is at its \
            deadline at the latest. Two did so for this long.",
        remedy: Remedy::Nothing,
        measure: |run, found| {
            let period = longest_period(&found.lock.as_ref()?.held_twice);
            if period.is_empty() && growth::may_hide_second_holder(run, found) {
                return Some(OverviewCell {
                    text: "not yet".to_owned(),
                    rating: Rating::Affected,
                    mark: Some(Growth::WouldGrow),
                    ..never()
                });
            }
            Some(split_brain(period))
        },
    },
    OverviewFigure {
        topic: "Locks",
        title: "Two clients got one free name",
        rule: "Clients at different servers register the same names. A name had two owners for \
            this long.",
        remedy: Remedy::Nothing,
        measure: |_, found| {
            let periods = found.duplicates.acknowledged().map(|it| it.from_ms..it.to_ms);
            found.has_names().then(|| split_brain(longest(periods).unwrap_or_default()))
        },
    },
    OverviewFigure {
        topic: "Locks",
        title: "A lock was vacant",
        rule: "No candidate anywhere held a lock with a lease that it could rely on. In ap, a \
            holder may choose to work on without one.",
        remedy: Remedy::Takeover,
        measure: |_, found| Some(period_cell(longest_period(&found.lock.as_ref()?.vacant))),
    },
    OverviewFigure {
        topic: "Discovery",
        title: "A new service stayed invisible",
        rule: "When a fault has begun, an instance of a service starts beside each server. This is \
            the time until the local copies of all applications that could reach it had it.",
        remedy: Remedy::Election,
        measure: |_, found| {
            let cell = worst_place(found, |place| &place.new_service_invisible)?;
            Some(spared_below(ORDINARY_DELAY_MS, cell))
        },
    },
    OverviewFigure {
        topic: "Discovery",
        title: "A crashed service stayed listed",
        rule: "When a fault has begun, an instance beside each server crashes. An application’s \
            local copy still had one for this long. Even a perfect registry needs almost one TTL. \
            In ap, it also waits for a sure server, and none is sure in the first 10 s of a run.",
        remedy: Remedy::Expiry,
        measure: |_, found| {
            let cell = worst_place(found, |place| &place.dead_listed)?;
            Some(spared_below(found.ttl_ms? as f64 + ORDINARY_DELAY_MS, cell))
        },
    },
    OverviewFigure {
        topic: "Requests",
        title: "Writes were blocked",
        rule: "A writer waited this long for a success, if that was more than half a second. A \
            request that is lost just before a heal can add a whole timeout of 2 s. Other \
            systems cannot use our client, so their figure is the time in which no reachable \
            server acknowledged a write. It lacks the time that a client needs to fail over.",
        remedy: Remedy::Election,
        measure: |_, found| worst_place(found, |place| &place.write_outage),
    },
    OverviewFigure {
        topic: "Requests",
        title: "Reads were blocked",
        rule: "The same for reads. A stale response counts as a read.",
        remedy: Remedy::Election,
        measure: |_, found| worst_place(found, |place| &place.read_outage),
    },
    OverviewFigure {
        topic: "Requests",
        title: "Acknowledged writes were lost",
        rule: "An entry without a lease was gone at the end, although no request had deleted it. \
            “In conflicts” means that each had lost to another owner of its name.",
        remedy: Remedy::Nothing,
        measure: |_, found| {
            let text = match found.lost_writes()? {
                LostWrites { count: 0, .. } => return Some(never()),
                lost if lost.count == lost.in_conflicts => "in conflicts",
                _ => "yes",
            };
            Some(OverviewCell {
                text: text.to_owned(),
                rating: Rating::Affected,
                severity_ms: CLEAR_DIFFERENCE_MS,
                ..never()
            })
        },
    },
];

fn never() -> OverviewCell {
    OverviewCell {
        text: "never".to_owned(),
        rating: Rating::Spared,
        mark: None,
        period: Range::default(),
        severity_ms: 0.0,
    }
}

fn period_cell(period: Range<f64>) -> OverviewCell {
    if period.is_empty() {
        return never();
    }
    let severity_ms = period.end - period.start;
    OverviewCell {
        text: duration(severity_ms),
        rating: Rating::Affected,
        mark: None,
        period,
        severity_ms,
    }
}

/// Returns the cell of a period that is clearly worse than none, however short it is.
fn split_brain(period: Range<f64>) -> OverviewCell {
    if period.is_empty() {
        return never();
    }
    let cell = period_cell(period);
    OverviewCell { severity_ms: cell.severity_ms + CLEAR_DIFFERENCE_MS, ..cell }
}

fn spared_below(ordinary_ms: f64, cell: OverviewCell) -> OverviewCell {
    let rating = if cell.severity_ms < ordinary_ms { Rating::Spared } else { Rating::Affected };
    OverviewCell { rating, ..cell }
}

fn longest_period(time: &Downtime) -> Range<f64> {
    time.longest_from_ms..time.longest_from_ms + time.longest_ms
}

fn longest(periods: impl Iterator<Item = Range<f64>>) -> Option<Range<f64>> {
    periods.max_by(|one, other| (one.end - one.start).total_cmp(&(other.end - other.start)))
}

fn worst_place(
    found: &Findings,
    of: fn(&PlaceImpact) -> &Option<Downtime>,
) -> Option<OverviewCell> {
    longest(found.impact.iter().flat_map(of).map(longest_period)).map(period_cell)
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<OverviewRow> {
    let mut rows = Vec::new();
    for OverviewFigure { topic, title, rule, remedy, measure } in FIGURES {
        let cell = |(run, found)| {
            let mut cell = measure(run, found)?;
            if run.early_end().is_some() {
                cell.mark = Some(Growth::EndedEarly);
            } else if cell.mark.is_none() && cell.rating != Rating::Spared {
                cell.mark = growth::mark(run, found, &cell.period, remedy);
            }
            Some(cell)
        };
        let mut cells = Vec::from_iter(checked.set.runs.iter().zip(&checked.findings).map(cell));
        if cells.iter().all(Option::is_none) {
            continue;
        }

        // A system that crashed before the harm could happen must not set the standard.
        let complete = cells.iter().flatten().filter(|cell| cell.mark != Some(Growth::EndedEarly));
        let best_ms = complete.map(|cell| cell.severity_ms).fold(f64::INFINITY, f64::min);
        for cell in cells.iter_mut().flatten() {
            if cell.severity_ms >= best_ms + CLEAR_DIFFERENCE_MS {
                cell.rating = Rating::Worse;
            }
        }
        rows.push(OverviewRow { topic, title, rule, cells });
    }
    rows
}

/// Explains the marks, says whose figures the table has, and names the first leaders, on which the
/// figures depend.
pub(super) fn caption(checked: &CheckedRuns) -> String {
    let mut caption = explain_marks(checked);

    let ttl = checked.findings.iter().find_map(|found| found.ttl_ms);
    let ttl = ttl.map(|ms| format!(", with a TTL of {}", duration(ms as f64))).unwrap_or_default();
    caption += &format!(
        "Each time is the longest for any client that fails over to the servers on its side{ttl}."
    );

    let mut positions = Vec::new();
    for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
        let place = |node: NodeId| match run.header.regions.of(node) {
            Some(region) => format!("{} in {}", run.server_name(node), region.name),
            None => run.server_name(node),
        };
        if let Some(leader) = found.first_leader {
            positions.push(format!("the leader of {} was {}", found.system, place(leader)));
        }
    }
    if !positions.is_empty() {
        caption += &format!(" At first, {}.", enumerate(&positions));
    }
    let has_applications = |found: &Findings| found.ttl_ms.is_some();
    if checked.findings.iter().any(has_applications)
        && !checked.findings.iter().all(has_applications)
    {
        caption += " Only Quorate’s times include the failover of a real client.";
    }
    if checked.findings.len() > 1 {
        caption += " ▲ marks a clearly worse result.";
    }
    caption
}

/// Returns a sentence for each kind of mark in the table, each followed by a space.
fn explain_marks(checked: &CheckedRuns) -> String {
    let mut text = String::new();
    for run in &checked.set.runs {
        if let Some(reason) = run.early_end() {
            text += &format!("The run of {} ended early ({reason}). ", run.header.system);
        }
    }

    let cells = rows(checked).into_iter().flat_map(|row| row.cells).flatten();
    let marks = Vec::from_iter(cells.filter_map(|cell| cell.mark));
    if marks.contains(&Growth::UntilHeal) || marks.contains(&Growth::PastHeal) {
        text += "A harm that lasts until the heal grows with the fault. ";
    }
    if marks.contains(&Growth::WouldGrow) || marks.contains(&Growth::WouldNotGrow) {
        text += "“Would” is a prediction for a longer partition, and was not measured. ";
    }
    if marks.contains(&Growth::Unknown) {
        text +=
            "Where the fault was too short, only a longer one can show whether the harm grows. ";
    }
    text
}
