//! The table of the first screen, for both the terminal and the page.
//!
//! It has one point of view: a client that knows all servers, and fails over. A cell is the longest
//! period at the client that fared worst. It is never a count, which would describe the workload.

use quorate_api::NodeId;
use serde::Serialize;

use super::CheckedRuns;
use super::figures::{duration, longest};
use super::findings::Findings;
use crate::analysis::impact::{Downtime, LostWrites, PlaceImpact};
use crate::analysis::words::enumerate;

/// A period is clearly worse than another if it is this much longer. Smaller differences vary
/// between runs.
pub(super) const CLEAR_DIFFERENCE_MS: f64 = 2_000.0;
/// A join and its event take a few round trips even without a fault, so that time does not count.
const ORDINARY_JOIN_MS: f64 = 1_000.0;

struct OverviewFigure {
    /// The use of a registry to which the figure matters.
    topic: &'static str,
    title: &'static str,
    /// Exactly what is measured.
    rule: &'static str,
    /// Returns `None` if the system or the run cannot provide the figure.
    measure: fn(&Findings) -> Option<OverviewCell>,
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
        measure: |found| Some(split_brain(found.lock.as_ref()?.held_twice.longest_ms)),
    },
    OverviewFigure {
        topic: "Locks",
        title: "Two clients got one free name",
        rule: "Clients at different servers register the same names. A name had two owners for \
            this long.",
        measure: |found| {
            let periods = found.duplicates.acknowledged().map(|it| it.to_ms - it.from_ms);
            found.has_names().then(|| split_brain(longest(periods).unwrap_or(0.0)))
        },
    },
    OverviewFigure {
        topic: "Locks",
        title: "A lock was vacant",
        rule: "No candidate anywhere held a lock with a lease that it could rely on. In ap, a \
            holder may choose to work on without one.",
        measure: |found| Some(period(found.lock.as_ref()?.vacant.longest_ms)),
    },
    OverviewFigure {
        topic: "Discovery",
        title: "A new service stayed invisible",
        rule: "When a fault has begun, an instance of a service starts beside each server. This is \
            the time until the local copies of all applications that could reach it had it.",
        measure: |found| {
            let cell = worst_place(found, |place| &place.new_service_invisible)?;
            let rating =
                if cell.severity_ms < ORDINARY_JOIN_MS { Rating::Spared } else { Rating::Affected };
            Some(OverviewCell { rating, ..cell })
        },
    },
    OverviewFigure {
        topic: "Discovery",
        title: "A reachable service went missing",
        rule: "An application’s local copy had lost a running instance. The time in which a \
            partition separated the two does not count.",
        measure: |found| worst_place(found, |place| &place.reachable_service_missing),
    },
    OverviewFigure {
        topic: "Requests",
        title: "Writes were blocked",
        rule: "A writer waited this long for a success, if that was more than half a second. A \
            request that is lost just before a heal can add a whole timeout of 2 s. Other \
            systems cannot use our client, so their figure is the time in which no reachable \
            server acknowledged a write. It lacks the time that a client needs to fail over.",
        measure: |found| worst_place(found, |place| &place.write_outage),
    },
    OverviewFigure {
        topic: "Requests",
        title: "Reads were blocked",
        rule: "The same for reads. A stale response counts as a read.",
        measure: |found| worst_place(found, |place| &place.read_outage),
    },
    OverviewFigure {
        topic: "Requests",
        title: "Acknowledged writes were lost",
        rule: "An entry without a lease was gone at the end, although no request had deleted it. \
            “In conflicts” means that each had lost to another owner of its name.",
        measure: |found| {
            let text = match found.lost_writes()? {
                LostWrites { count: 0, .. } => return Some(period(0.0)),
                lost if lost.count == lost.in_conflicts => "in conflicts",
                _ => "yes",
            };
            Some(OverviewCell { text: text.to_owned(), ..period(CLEAR_DIFFERENCE_MS) })
        },
    },
];

fn period(ms: f64) -> OverviewCell {
    match ms {
        0.0 => OverviewCell { text: "never".to_owned(), rating: Rating::Spared, severity_ms: ms },
        _ => OverviewCell { text: duration(ms), rating: Rating::Affected, severity_ms: ms },
    }
}

/// Returns the cell of a period that is clearly worse than none, however short it is.
fn split_brain(ms: f64) -> OverviewCell {
    let severity_ms = if ms > 0.0 { ms + CLEAR_DIFFERENCE_MS } else { 0.0 };
    OverviewCell { severity_ms, ..period(ms) }
}

fn worst_place(
    found: &Findings,
    of: fn(&PlaceImpact) -> &Option<Downtime>,
) -> Option<OverviewCell> {
    longest(found.impact.iter().flat_map(of).map(|time| time.longest_ms)).map(period)
}

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<OverviewRow> {
    let mut rows = Vec::new();
    for OverviewFigure { topic, title, rule, measure } in FIGURES {
        let mut cells = Vec::from_iter(checked.findings.iter().map(measure));
        let Some(best_ms) = cells.iter().flatten().map(|cell| cell.severity_ms).reduce(f64::min)
        else {
            continue;
        };
        for cell in cells.iter_mut().flatten() {
            if cell.severity_ms >= best_ms + CLEAR_DIFFERENCE_MS {
                cell.rating = Rating::Worse;
            }
        }
        rows.push(OverviewRow { topic, title, rule, cells });
    }
    rows
}

/// Says whose figures the table has, and names the first leaders, on which they depend.
pub(super) fn caption(checked: &CheckedRuns) -> String {
    let ttl = checked.findings.iter().find_map(|found| found.ttl_ms);
    let ttl = ttl.map(|ms| format!(", with a TTL of {}", duration(ms as f64))).unwrap_or_default();
    let mut caption = format!(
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
