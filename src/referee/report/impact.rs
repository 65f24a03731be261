//! The page's figures for each place, such as outages and latencies.
//!
//! A *place* is a region or a side of a partition, and "here" in the definitions means that place.
//! `analysis::impact` has measured everything, and this file only puts it into words. A cell of the
//! table has one line for each place, as in `minority: 5.2 s (longest 3.1 s)`.

use quorate_api::NodeId;

use super::CheckedRuns;
use super::figures::{FigureRow, Measured, duration};
use super::findings::Findings;
use crate::analysis::impact::{Downtime, LatencyChange, LostWrites, PlaceImpact};
use crate::shared::finished::FinishedRun;

struct ImpactFigure {
    title: &'static str,
    /// The exact definition of what is measured.
    rule: &'static str,
    quantity: Quantity,
}

/// The kind of a figure's value, with the function that reads the value from a place.
enum Quantity {
    Time(fn(&PlaceImpact) -> &Option<Downtime>),
    Latency(fn(&PlaceImpact) -> Option<LatencyChange>),
    LostWrites,
}

const FIGURES: &[ImpactFigure] = &[
    ImpactFigure {
        title: "Writes failed at a single server",
        rule: "The total time in which a running server here acknowledged no write, or no server \
            here was running. An outage lasts from the first to the last request that failed, or \
            that took half a second longer than twice the server’s median.",
        quantity: Quantity::Time(|place| &place.no_writes),
    },
    ImpactFigure {
        title: "Reads failed at a single server",
        rule: "The same for reads. A stale response counts as a read.",
        quantity: Quantity::Time(|place| &place.no_reads),
    },
    ImpactFigure {
        title: "Write latency",
        rule: "The median time of a write that changed something: without a fault, under whichever \
            leader, and during the fault in which it was highest.",
        quantity: Quantity::Latency(|place| place.write_latency),
    },
    ImpactFigure {
        title: "Latency of a new name",
        rule: "The same for registrations alone.",
        quantity: Quantity::Latency(|place| place.register_latency),
    },
    ImpactFigure {
        title: "Latency of a join",
        rule: "The same for new members of a group.",
        quantity: Quantity::Latency(|place| place.join_latency),
    },
    ImpactFigure {
        title: "Read latency",
        rule: "The same for reads.",
        quantity: Quantity::Latency(|place| place.read_latency),
    },
    ImpactFigure {
        title: "Writes lost",
        rule: "Entries that a server here acknowledged, and that no connected server had at the \
            end. Entries that had a lease, or that a request may have deleted, do not count. The \
            number depends on the workload, and varies between runs.",
        quantity: Quantity::LostWrites,
    },
    ImpactFigure {
        title: "New service invisible",
        rule: "The total time in which an application here waited for a new, reachable instance.",
        quantity: Quantity::Time(|place| &place.new_service_invisible),
    },
    ImpactFigure {
        title: "Running service missing",
        rule: "The total time in which an application’s local copy here had lost a running \
            instance, including one behind a partition.",
        quantity: Quantity::Time(|place| &place.service_missing),
    },
    ImpactFigure {
        title: "Reachable service missing",
        rule: "The same without the time in which a partition separated the two.",
        quantity: Quantity::Time(|place| &place.reachable_service_missing),
    },
    ImpactFigure {
        title: "Dead service listed",
        rule: "When a fault has begun, an instance beside each server crashes. This is the total \
            time in which a local copy here still had one. Even a perfect registry needs almost \
            one TTL.",
        quantity: Quantity::Time(|place| &place.dead_listed),
    },
];

/// Measures all systems, and leaves out the figures that none of them has.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<FigureRow> {
    let mut rows = Vec::new();
    for ImpactFigure { title, rule, quantity } in FIGURES {
        let values: Vec<_> =
            checked.runs().map(|(run, found)| cell(run, found, quantity)).collect();
        if values.iter().any(Option::is_some) {
            rows.push(FigureRow { title, rule, values });
        }
    }
    rows
}

/// Returns a line for each place that has the quantity, or `None` if no place has it.
fn cell(run: &FinishedRun, found: &Findings, quantity: &Quantity) -> Option<Measured> {
    let mut lines = Vec::new();
    for impact in &found.impact {
        let measured = match quantity {
            Quantity::Time(read) => read(impact).as_ref().map(|time| describe_time(run, time)),
            Quantity::Latency(read) => read(impact).map(|change| describe_latency(found, change)),
            Quantity::LostWrites => impact.lost_writes.map(describe_losses),
        };
        let Some(Measured { value, note }) = measured else { continue };

        if note.is_empty() {
            lines.push(format!("{}: {value}", impact.place));
        } else {
            lines.push(format!("{}: {value} ({note})", impact.place));
        }
    }

    if lines.is_empty() {
        return None;
    }
    Some(Measured::plain(lines.join("\n")))
}

fn describe_time(run: &FinishedRun, time: &Downtime) -> Measured {
    if time.total_ms == 0.0 {
        return Measured::plain("never");
    }

    // The rounded texts are compared, so that the note never repeats the value.
    let total = duration(time.total_ms);
    let longest = duration(time.longest_ms);
    let mut notes = Vec::new();
    if longest != total {
        notes.push(format!("longest {longest}"));
    }
    if !time.only_at.is_empty() {
        notes.push(format!("at {}", server_list(run, &time.only_at)));
    }
    Measured::with_note(total, notes.join(", "))
}

fn describe_latency(found: &Findings, change: LatencyChange) -> Measured {
    let without_fault = match change.no_fault {
        Some(quantiles) => duration(quantiles.p50_ms),
        None => "not measured".to_owned(),
    };
    let in_faults = match change.in_faults {
        Some(quantiles) => format!("{} in faults", duration(quantiles.p50_ms)),
        None if found.has_faults() => "none served in faults".to_owned(),
        None => String::new(),
    };
    Measured::with_note(without_fault, in_faults)
}

fn describe_losses(lost: LostWrites) -> Measured {
    if lost.in_conflicts == 0 {
        return Measured::plain(lost.count);
    }
    Measured::with_note(lost.count, format!("{} in conflicts", lost.in_conflicts))
}

/// Returns "server 2", or "servers 2, 3".
fn server_list(run: &FinishedRun, nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| run.server_name(*node)).collect();
    let list = names.join(", ");
    match list.strip_prefix("server ") {
        Some(rest) if nodes.len() > 1 => format!("servers {}", rest.replace("server ", "")),
        _ => list,
    }
}
