//! The overview table, which compares the systems below the page's timelines and in the terminal.
//!
//! Each row is a *harm* that an application can notice, such as blocked writes, and each column is
//! a system. The table has one point of view: a client that knows all servers, and fails over. A
//! cell is the longest period at the client that fared worst, or says only whether writes were
//! lost. It is never a count, which would describe the workload.
//!
//! A cell also has a *rating*, which compares it with the other systems, and may have a *mark*,
//! which says whether a longer fault would prolong the harm (see `growth`).

use std::ops::Range;

use serde::Serialize;

use super::CheckedRuns;
use super::figures::duration;
use super::findings::Findings;
use super::growth::{self, Growth, Remedy};
use crate::analysis::impact::{Downtime, PlaceImpact};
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
    /// The exact definition of what is measured.
    rule: &'static str,
    /// The event that can end the harm while its fault continues.
    remedy: Remedy,
    /// Returns `None` if the system or the run cannot provide the figure.
    measure: fn(&FinishedRun, &Findings) -> Option<OverviewCell>,
}

#[derive(Serialize)]
pub(super) struct OverviewRow {
    pub topic: &'static str,
    pub title: &'static str,
    rule: &'static str,
    /// A cell for each system, in the order of the runs.
    pub cells: Vec<Option<OverviewCell>>,
}

#[derive(Serialize)]
pub(super) struct OverviewCell {
    pub text: String,
    pub rating: Rating,
    /// `None` if the harm did not last until a heal.
    pub mark: Option<Growth>,
    /// The time of the harm, in milliseconds of the run.
    #[serde(skip)]
    period: Range<f64>,
    /// The length of an outage that would be equally bad.
    #[serde(skip)]
    severity_ms: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Rating {
    /// The harm did not happen, or was no worse than it is without a fault.
    Spared,
    Affected,
    /// Another system did clearly better.
    Worse,
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<OverviewRow> {
    let mut rows = Vec::new();
    for figure in FIGURES {
        let mut cells: Vec<_> =
            checked.runs().map(|(run, found)| marked_cell(&figure, run, found)).collect();
        if cells.iter().all(Option::is_none) {
            continue;
        }

        rate_against_best(&mut cells);
        let OverviewFigure { topic, title, rule, .. } = figure;
        rows.push(OverviewRow { topic, title, rule, cells });
    }
    rows
}

fn marked_cell(
    figure: &OverviewFigure,
    run: &FinishedRun,
    found: &Findings,
) -> Option<OverviewCell> {
    let mut cell = (figure.measure)(run, found)?;
    if run.early_end().is_some() {
        cell.mark = Some(Growth::EndedEarly);
    } else if cell.mark.is_none() && cell.rating != Rating::Spared {
        cell.mark = growth::mark(run, found, &cell.period, figure.remedy);
    }
    Some(cell)
}

/// Rates each cell of a row that is clearly worse than the best one as [`Rating::Worse`].
fn rate_against_best(cells: &mut [Option<OverviewCell>]) {
    // A system that crashed before the harm could happen must not set the standard.
    let complete = cells.iter().flatten().filter(|cell| cell.mark != Some(Growth::EndedEarly));
    let best_ms = complete.map(|cell| cell.severity_ms).fold(f64::INFINITY, f64::min);

    for cell in cells.iter_mut().flatten() {
        if cell.severity_ms >= best_ms + CLEAR_DIFFERENCE_MS {
            cell.rating = Rating::Worse;
        }
    }
}

const FIGURES: [OverviewFigure; 8] = [
    OverviewFigure {
        topic: "Locks",
        title: "A held lock got a second holder",
        rule: "One lock is first held beside each server, and the other candidates wait for \
            it. A holder works until the Rust client tells it to stop, which in cp is at its \
            deadline at the latest. Two did so for this long.",
        remedy: Remedy::Nothing,
        measure: second_holder,
    },
    OverviewFigure {
        topic: "Locks",
        title: "Two clients got one free name",
        rule: "Clients at different servers register the same names. A name had two owners for \
            this long.",
        remedy: Remedy::Nothing,
        measure: |_, found| two_owners(found),
    },
    OverviewFigure {
        topic: "Locks",
        title: "A lock was vacant",
        rule: "No candidate anywhere held a lock with a lease that it could rely on. In ap, a \
            holder may choose to work on without one.",
        remedy: Remedy::Takeover,
        measure: |_, found| vacant_lock(found),
    },
    OverviewFigure {
        topic: "Discovery",
        title: "A new service stayed invisible",
        rule: "When a fault has begun, an instance of a service starts beside each server. This is \
            the time until the local copies of all applications that could reach it had it.",
        remedy: Remedy::Election,
        measure: |_, found| {
            let cell = worst_place(found, |place| &place.new_service_invisible)?;
            Some(cell.spared_below(ORDINARY_DELAY_MS))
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
            Some(cell.spared_below(found.ttl_ms? as f64 + ORDINARY_DELAY_MS))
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
        measure: |_, found| lost_writes(found),
    },
];

fn second_holder(run: &FinishedRun, found: &Findings) -> Option<OverviewCell> {
    let period = longest_period(&found.lock.as_ref()?.held_twice);

    // "Never" would be misleading if the partitions were merely too short.
    if period.is_empty() && growth::may_hide_second_holder(run, found) {
        return Some(OverviewCell {
            text: "not yet".to_owned(),
            rating: Rating::Affected,
            mark: Some(Growth::WouldGrow),
            ..OverviewCell::never()
        });
    }
    Some(OverviewCell::of_split_brain(period))
}

fn two_owners(found: &Findings) -> Option<OverviewCell> {
    if !found.has_names() {
        return None;
    }
    let periods = found.duplicates.acknowledged().map(|period| period.from_ms..period.to_ms);
    Some(OverviewCell::of_split_brain(longest(periods).unwrap_or_default()))
}

fn vacant_lock(found: &Findings) -> Option<OverviewCell> {
    let lock = found.lock.as_ref()?;
    Some(OverviewCell::of_period(longest_period(&lock.vacant)))
}

fn lost_writes(found: &Findings) -> Option<OverviewCell> {
    let lost = found.lost_writes()?;
    if lost.count == 0 {
        return Some(OverviewCell::never());
    }

    let text = if lost.count == lost.in_conflicts { "in conflicts" } else { "yes" };
    Some(OverviewCell {
        text: text.to_owned(),
        rating: Rating::Affected,
        severity_ms: CLEAR_DIFFERENCE_MS,
        ..OverviewCell::never()
    })
}

/// Returns the cell of the region or side that had the longest period of a harm.
fn worst_place(
    found: &Findings,
    downtime_of: fn(&PlaceImpact) -> &Option<Downtime>,
) -> Option<OverviewCell> {
    let periods = found.impact.iter().flat_map(downtime_of).map(longest_period);
    longest(periods).map(OverviewCell::of_period)
}

fn longest_period(time: &Downtime) -> Range<f64> {
    time.longest_from_ms..time.longest_from_ms + time.longest_ms
}

fn longest(periods: impl Iterator<Item = Range<f64>>) -> Option<Range<f64>> {
    periods.max_by(|one, other| (one.end - one.start).total_cmp(&(other.end - other.start)))
}

impl OverviewCell {
    fn never() -> Self {
        Self {
            text: "never".to_owned(),
            rating: Rating::Spared,
            mark: None,
            period: Range::default(),
            severity_ms: 0.0,
        }
    }

    fn of_period(period: Range<f64>) -> Self {
        if period.is_empty() {
            return Self::never();
        }
        let severity_ms = period.end - period.start;
        Self {
            text: duration(severity_ms),
            rating: Rating::Affected,
            mark: None,
            period,
            severity_ms,
        }
    }

    /// Returns the cell of a period that is clearly worse than none, however short it is.
    fn of_split_brain(period: Range<f64>) -> Self {
        if period.is_empty() {
            return Self::never();
        }
        let cell = Self::of_period(period);
        Self { severity_ms: cell.severity_ms + CLEAR_DIFFERENCE_MS, ..cell }
    }

    /// Rates the cell as spared if it is below the time that is needed even without a fault.
    fn spared_below(self, ordinary_ms: f64) -> Self {
        let rating = if self.severity_ms < ordinary_ms { Rating::Spared } else { Rating::Affected };
        Self { rating, ..self }
    }
}

/// Explains the marks, says whose figures the table has, and names the first leaders, on which the
/// figures depend.
pub(super) fn caption(checked: &CheckedRuns) -> String {
    let mut sentences = explain_marks(checked);

    let ttl = match checked.findings.iter().find_map(|found| found.ttl_ms) {
        Some(ttl_ms) => format!(", with a TTL of {}", duration(ttl_ms as f64)),
        None => String::new(),
    };
    sentences.push(format!(
        "Each time is the longest for any client that fails over to the servers on its side{ttl}."
    ));
    sentences.extend(name_first_leaders(checked));

    // Only the runs of Quorate have applications, and only those have a TTL.
    let systems = checked.findings.len();
    let with_applications = checked.findings.iter().filter(|found| found.ttl_ms.is_some()).count();
    if 0 < with_applications && with_applications < systems {
        sentences.push("Only Quorate’s times include the failover of a real client.".to_owned());
    }
    if systems > 1 {
        sentences.push("▲ marks a clearly worse result.".to_owned());
    }
    sentences.join(" ")
}

/// Returns a sentence for each kind of mark in the table.
fn explain_marks(checked: &CheckedRuns) -> Vec<String> {
    let mut sentences = Vec::new();
    for run in &checked.set.runs {
        if let Some(reason) = run.early_end() {
            sentences.push(format!("The run of {} ended early ({reason}).", run.header.system));
        }
    }

    let cells = rows(checked).into_iter().flat_map(|row| row.cells).flatten();
    let marks: Vec<Growth> = cells.filter_map(|cell| cell.mark).collect();
    if marks.contains(&Growth::UntilHeal) || marks.contains(&Growth::PastHeal) {
        sentences.push("A harm that lasts until the heal grows with the fault.".to_owned());
    }
    if marks.contains(&Growth::WouldGrow) || marks.contains(&Growth::WouldNotGrow) {
        let sentence = "“Would” is a prediction for a longer partition, and was not measured.";
        sentences.push(sentence.to_owned());
    }
    if marks.contains(&Growth::Unknown) {
        let sentence =
            "Where the fault was too short, only a longer one can show whether the harm grows.";
        sentences.push(sentence.to_owned());
    }
    sentences
}

fn name_first_leaders(checked: &CheckedRuns) -> Option<String> {
    let mut clauses = Vec::new();
    for (run, found) in checked.runs() {
        let Some(leader) = found.first_leader else { continue };
        let mut clause = format!("the leader of {} was {}", found.system, run.server_name(leader));
        if let Some(region) = run.header.regions.of(leader) {
            clause += &format!(" in {}", region.name);
        }
        clauses.push(clause);
    }

    if clauses.is_empty() {
        return None;
    }
    Some(format!("At first, {}.", enumerate(&clauses)))
}
