//! The table of what an application would have noticed, in words. Each figure is worded only here,
//! for both the terminal and the page.

use quorate_api::NodeId;
use serde::Serialize;

use super::CheckedRuns;
use super::figures::{Measured, duration, measured};
use super::findings::Findings;
use crate::analysis::impact::{Downtime, LatencyChange, LostWrites, PlaceImpact};
use crate::analysis::words::enumerate;
use crate::run::finished::FinishedRun;

pub(super) const NEVER: &str = "never";
pub(super) const NOT_MEASURED: &str = "not measured";

#[derive(Serialize)]
pub(super) struct ImpactColumn {
    pub title: &'static str,
    /// Exactly what is measured.
    rule: &'static str,
    #[serde(skip)]
    figure: ImpactFigure,
}

enum ImpactFigure {
    Time(fn(&PlaceImpact) -> &Option<Downtime>),
    Latency(fn(&PlaceImpact) -> Option<LatencyChange>),
    Losses,
}

/// The figures of one region or side, in the order of [`COLUMNS`].
#[derive(Serialize)]
pub(super) struct ImpactRow {
    pub place: String,
    pub cells: Vec<Option<Measured>>,
}

pub(super) const COLUMNS: [ImpactColumn; 9] = [
    ImpactColumn {
        title: "No writes",
        rule: "The time in which a running server here acknowledged no write, or no server here \
            was running. It counts from the first to the last request that failed or was slow, so \
            an outage between two requests is missed. A slow request takes half a second longer \
            than twice the server's median. A paused server does not count as running.",
        figure: ImpactFigure::Time(|place| &place.no_writes),
    },
    ImpactColumn {
        title: "No reads",
        rule: "The same time for reads. A stale response counts as a read.",
        figure: ImpactFigure::Time(|place| &place.no_reads),
    },
    ImpactColumn {
        title: "Write latency",
        rule: "The median time of an acknowledged write here, without a fault, and during the \
            fault in which it was highest. A response that changes nothing, such as “taken”, does \
            not count as a write.",
        figure: ImpactFigure::Latency(|place| place.write_latency),
    },
    ImpactColumn {
        title: "Read latency",
        rule: "The median time of a served read here, in the same periods.",
        figure: ImpactFigure::Latency(|place| place.read_latency),
    },
    ImpactColumn {
        title: "Writes lost",
        rule: "Names and memberships that a server here acknowledged, and that no connected \
            server had at the end. Entries that had a lease, or that a request may have deleted, \
            do not count, so more writes may have been lost.",
        figure: ImpactFigure::Losses,
    },
    ImpactColumn {
        title: "No leader",
        rule: "A candidate for one election runs beside each server. It leads until its lease may \
            have expired, or until it learns that it has lost. This is the time in which no \
            candidate led, or every leader was on another side of a partition.",
        figure: ImpactFigure::Time(|place| &place.no_leader),
    },
    ImpactColumn {
        title: "Two leaders",
        rule: "The time in which two candidates led, and at least one was on this side.",
        figure: ImpactFigure::Time(|place| &place.two_leaders),
    },
    ImpactColumn {
        title: "Healthy service missing",
        rule: "An instance of one service runs beside each server, and a client there lists the \
            instances four times a second. It believes every response, and keeps its last list \
            while its lookups fail. This is the time in which such a list lacked a healthy \
            instance, including one behind a partition.",
        figure: ImpactFigure::Time(|place| &place.service_missing),
    },
    ImpactColumn {
        title: "Dead service listed",
        rule: "When a fault begins, a further instance beside each server crashes. This is the \
            time in which a client's list here still had one of them. Even a perfect registry \
            needs almost one TTL for each fault.",
        figure: ImpactFigure::Time(|place| &place.dead_listed),
    },
];

/// Says which kind of client each figure is for, and in which region each cluster had its leader,
/// because the latencies and the outages depend on that.
pub(super) fn caption(checked: &CheckedRuns) -> String {
    let mut caption = "Outages and latencies are for a client that stays with its server while \
        that server runs."
        .to_owned();
    if let Some(ttl_ms) = checked.findings.iter().find_map(|found| found.ttl_ms) {
        let ttl = duration(ttl_ms as f64);
        caption += " Leaders and services are those of applications that fail over";
        caption += &format!(", with a TTL of {ttl}.");
    }
    let leaders = checked.set.runs.iter().zip(&checked.findings).filter_map(|(run, found)| {
        let region = run.header.regions.of(found.faults.first()?.leader?)?;
        Some(format!("{} was led from {}", found.system, region.name))
    });
    let leaders: Vec<String> = leaders.collect();
    if !leaders.is_empty() {
        caption += &format!(" Before the first fault, {}.", enumerate(&leaders));
        caption += " The latency without a fault also covers the time after faults, when the \
            leader may be elsewhere.";
    }
    caption
}

pub(super) fn rows(run: &FinishedRun, found: &Findings) -> Vec<ImpactRow> {
    let cell = |place: &PlaceImpact, column: &ImpactColumn| match column.figure {
        ImpactFigure::Time(of) => time(run, of(place).as_ref()?),
        ImpactFigure::Latency(of) => latency(of(place)?, found.has_faults()),
        ImpactFigure::Losses => match place.lost_writes? {
            LostWrites { count, in_conflicts: 0 } => measured(count, ""),
            LostWrites { count, in_conflicts } => {
                measured(count, format!("{in_conflicts} in conflicts"))
            }
        },
    };
    let row = |place: &PlaceImpact| ImpactRow {
        place: place.place.clone(),
        cells: COLUMNS.iter().map(|column| cell(place, column)).collect(),
    };
    found.impact.iter().map(row).collect()
}

fn time(
    run: &FinishedRun,
    Downtime { total_ms, longest_ms, only_at }: &Downtime,
) -> Option<Measured> {
    if *total_ms == 0.0 {
        return measured(NEVER, "");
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
    measured(no_fault.as_deref().unwrap_or(NOT_MEASURED), note)
}

/// Returns "server 2", or "servers 2, 3".
pub(super) fn server_list(run: &FinishedRun, nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| run.server_name(*node)).collect();
    let list = names.join(", ");
    match list.strip_prefix("server ") {
        Some(rest) if nodes.len() > 1 => format!("servers {}", rest.replace("server ", "")),
        _ => list,
    }
}
