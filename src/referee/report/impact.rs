//! The figures of each region or side, in words, for the page's section of further figures.

use quorate_api::NodeId;

use super::CheckedRuns;
use super::figures::{FigureRow, Measured, duration, measured};
use super::findings::Findings;
use crate::analysis::impact::{Downtime, LatencyChange, LostWrites, PlaceImpact};
use crate::shared::finished::FinishedRun;

enum ImpactFigure {
    Time(fn(&PlaceImpact) -> &Option<Downtime>),
    Latency(fn(&PlaceImpact) -> Option<LatencyChange>),
    Losses,
}

/// The title of each figure, exactly what it measures, and its value.
const FIGURES: [(&str, &str, ImpactFigure); 11] = [
    (
        "Writes failed at a single server",
        "The total time in which a running server here acknowledged no write, or no server here \
         was running. An outage lasts from the first to the last request that failed, or that took \
         half a second longer than twice the server’s median.",
        ImpactFigure::Time(|place| &place.no_writes),
    ),
    (
        "Reads failed at a single server",
        "The same for reads. A stale response counts as a read.",
        ImpactFigure::Time(|place| &place.no_reads),
    ),
    (
        "Write latency",
        "The median time of a write that changed something: without a fault, under whichever \
         leader, and during the fault in which it was highest.",
        ImpactFigure::Latency(|place| place.write_latency),
    ),
    (
        "Latency of a new name",
        "The same for registrations alone.",
        ImpactFigure::Latency(|place| place.register_latency),
    ),
    (
        "Latency of a join",
        "The same for new members of a group.",
        ImpactFigure::Latency(|place| place.join_latency),
    ),
    ("Read latency", "The same for reads.", ImpactFigure::Latency(|place| place.read_latency)),
    (
        "Writes lost",
        "Entries that a server here acknowledged, and that no connected server had at the end. \
         Entries that had a lease, or that a request may have deleted, do not count. The number \
         depends on the workload, and varies between runs.",
        ImpactFigure::Losses,
    ),
    (
        "New service invisible",
        "The total time in which an application here waited for a new, reachable instance.",
        ImpactFigure::Time(|place| &place.new_service_invisible),
    ),
    (
        "Running service missing",
        "The total time in which an application’s local copy here had lost a running instance, \
         including one behind a partition.",
        ImpactFigure::Time(|place| &place.service_missing),
    ),
    (
        "Reachable service missing",
        "The same without the time in which a partition separated the two.",
        ImpactFigure::Time(|place| &place.reachable_service_missing),
    ),
    (
        "Dead service listed",
        "When a fault has begun, an instance beside each server crashes. This is the total time in \
         which a local copy here still had one. Even a perfect registry needs almost one TTL.",
        ImpactFigure::Time(|place| &place.dead_listed),
    ),
];

/// Returns the figures that any system has, with a line for each place in each cell.
pub(super) fn rows(checked: &CheckedRuns) -> Vec<FigureRow> {
    let row = |(title, rule, figure)| {
        let runs = checked.set.runs.iter().zip(&checked.findings);
        FigureRow { title, rule, values: runs.map(|(run, it)| cell(run, it, &figure)).collect() }
    };
    FIGURES.into_iter().map(row).filter(|row| row.values.iter().any(Option::is_some)).collect()
}

fn cell(run: &FinishedRun, found: &Findings, figure: &ImpactFigure) -> Option<Measured> {
    let line = |place: &PlaceImpact| {
        let Measured { value, note } = match figure {
            ImpactFigure::Time(of) => time(run, of(place).as_ref()?),
            ImpactFigure::Latency(of) => latency(of(place)?, found.has_faults()),
            ImpactFigure::Losses => match place.lost_writes? {
                LostWrites { count, in_conflicts: 0 } => measured(count, ""),
                lost => measured(lost.count, format!("{} in conflicts", lost.in_conflicts)),
            },
        }?;
        let note = if note.is_empty() { note } else { format!(" ({note})") };
        Some(format!("{}: {value}{note}", place.place))
    };
    measured(found.impact.iter().filter_map(line).reduce(|all, next| all + "\n" + &next)?, "")
}

fn time(
    run: &FinishedRun,
    Downtime { total_ms, longest_ms, only_at, .. }: &Downtime,
) -> Option<Measured> {
    if *total_ms == 0.0 {
        return measured("never", "");
    }
    let total = duration(*total_ms);
    let longest = Some(duration(*longest_ms)).filter(|longest| *longest != total);
    let servers = (!only_at.is_empty()).then(|| format!("at {}", server_list(run, only_at)));
    let note: Vec<String> =
        longest.map(|time| format!("longest {time}")).into_iter().chain(servers).collect();
    measured(total, note.join(", "))
}

fn latency(
    LatencyChange { no_fault, in_faults }: LatencyChange,
    has_faults: bool,
) -> Option<Measured> {
    let [no_fault, in_faults] = [no_fault, in_faults].map(|it| it.map(|it| duration(it.p50_ms)));
    let note = match in_faults {
        Some(median) => format!("{median} in faults"),
        None if has_faults => "none served in faults".to_owned(),
        None => String::new(),
    };
    measured(no_fault.as_deref().unwrap_or("not measured"), note)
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
