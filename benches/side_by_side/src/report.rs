//! The figures of all systems, and their tables in Markdown.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Instant;

use super::systems::{Kind, System};
use super::watchers::{WATCHERS, WRITES_PER_SECOND};
use super::workloads::{CLIENTS, IDLE_WATCHERS};

/// The mark of a figure of Quorate that is worse than that of etcd or ZooKeeper.
pub const LOSS: &str = "▼";
/// Smaller figures are shown as 0.
const LEAST: f64 = 0.005;

/// The workloads, in the order of the page.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    Registrations { clients: usize },
    Lookups { clients: usize },
    LibraryRegistrations { callers: usize },
    LibraryLookups { callers: usize },
    Watchers,
    JustStarted,
    KilledLeader,
    SilentLeader,
    LargeWrites { names: u64 },
    LargeLookups { names: u64 },
    Restart { names: u64 },
    FiveServerRegistrations,
    FiveServerLookups,
    IdleWatchers,
}

impl Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Registrations { clients: 1 } => write!(f, "Registrations, 1 client"),
            Self::Registrations { clients } => write!(f, "Registrations, {clients} clients"),
            Self::Lookups { clients } => write!(f, "Lookups, {clients} clients"),
            Self::LibraryRegistrations { callers: 1 } => {
                write!(f, "Rust client: registrations, 1 caller")
            }
            Self::LibraryRegistrations { callers } => {
                write!(f, "Rust client: registrations, {callers} callers")
            }
            Self::LibraryLookups { callers: 1 } => write!(f, "Rust client: lookups, 1 caller"),
            Self::LibraryLookups { callers } => {
                write!(f, "Rust client: lookups, {callers} callers")
            }
            Self::Watchers => {
                write!(f, "{WRITES_PER_SECOND} writes a second, {} watchers", grouped(WATCHERS))
            }
            Self::JustStarted => write!(f, "Just started"),
            Self::KilledLeader => write!(f, "Writes after the leader is killed"),
            Self::SilentLeader => write!(f, "Writes after the leader goes silent"),
            Self::LargeWrites { names } => {
                write!(
                    f,
                    "{} names: registrations and deletions, {CLIENTS} clients",
                    grouped(names)
                )
            }
            Self::LargeLookups { names } => {
                write!(f, "{} names: lookups, {CLIENTS} clients", grouped(names))
            }
            Self::Restart { names } => {
                write!(f, "{} names: a follower that restarts", grouped(names))
            }
            Self::FiveServerRegistrations => {
                write!(f, "Five servers: registrations, {CLIENTS} clients")
            }
            Self::FiveServerLookups => write!(f, "Five servers: lookups, {CLIENTS} clients"),
            Self::IdleWatchers => {
                write!(
                    f,
                    "{} idle watchers: registrations, {CLIENTS} clients",
                    grouped(IDLE_WATCHERS)
                )
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Metric {
    Throughput,
    Median,
    P99,
    P999,
    Cpu,
    Disk,
    Memory,
    EventDelay,
    Resyncs,
    Unavailable,
    Failures,
}

impl Metric {
    pub fn label(self) -> &'static str {
        match self {
            Self::Throughput => "requests per second",
            Self::Median => "median latency, ms",
            Self::P99 => "p99 latency, ms",
            Self::P999 => "p99.9 latency, ms",
            Self::Cpu => "CPU time per request, µs",
            Self::Disk => "disk writes per request, kB",
            Self::Memory => "memory of a server, MB",
            Self::EventDelay => "p99 delay of a change, ms",
            Self::Resyncs => "`resync` events",
            Self::Unavailable => "unavailable for, s",
            Self::Failures => "failed requests",
        }
    }

    pub fn more_is_better(self) -> bool {
        self == Self::Throughput
    }

    /// Returns how many times better our figure is.
    fn advantage(self, ours: f64, theirs: f64) -> f64 {
        if self.more_is_better() { ours / theirs } else { theirs / ours }
    }

    /// Combines the figures of all rounds. Failures are added up, because a median would hide them.
    fn combine(self, rounds: &[f64]) -> f64 {
        if self == Self::Failures {
            return rounds.iter().sum();
        }
        let mut sorted = rounds.to_vec();
        sorted.sort_by(f64::total_cmp);
        f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
    }
}

pub type Value = (Metric, f64);
pub type Row = (Workload, Metric);

/// The figures so far. The first system is the one that is compared with etcd.
pub struct Report {
    pub systems: Vec<System>,
    /// The figures of all rounds, by the name of the system.
    rows: BTreeMap<Row, BTreeMap<&'static str, Vec<f64>>>,
    failed: Vec<(&'static str, Workload)>,
    errors: String,
    began: Instant,
}

impl Report {
    pub fn new(systems: Vec<System>) -> Self {
        Self {
            systems,
            rows: BTreeMap::new(),
            failed: Vec::new(),
            errors: String::new(),
            began: Instant::now(),
        }
    }

    /// Records and prints the result of one measurement.
    pub fn add(&mut self, system: &System, workload: Workload, result: anyhow::Result<Vec<Value>>) {
        let Some(values) = self.check(system, workload, result) else {
            self.failed.push((system.name, workload));
            return;
        };
        let mut shown = Vec::new();
        for (metric, value) in values {
            self.rows
                .entry((workload, metric))
                .or_default()
                .entry(system.name)
                .or_default()
                .push(value);
            shown.push(format!("{}: {}", metric.label(), short(value)));
        }
        eprintln!(
            "[{} s] {}: {workload}: {}",
            self.began.elapsed().as_secs(),
            system.name,
            shown.join("; ")
        );
    }

    /// Returns the value of a result, or records and prints its error.
    pub fn check<T>(
        &mut self,
        system: &System,
        what: impl Display,
        result: anyhow::Result<T>,
    ) -> Option<T> {
        if let Err(reason) = &result {
            let error = format!("**Error:** {}: {what}: {reason:#}\n\n", system.name);
            eprint!("{error}");
            self.errors += &error;
        }
        result.ok()
    }

    /// Returns a paragraph for each measurement that failed.
    pub fn errors(&self) -> &str {
        &self.errors
    }

    /// Returns the figure of all rounds, or none if any round failed: a median would hide that.
    pub fn figure(&self, system: &System, (workload, metric): Row) -> Option<f64> {
        let rounds = self.rows.get(&(workload, metric))?.get(system.name)?;
        (!self.has_failed(system, workload)).then(|| metric.combine(rounds))
    }

    pub fn has_failed(&self, system: &System, workload: Workload) -> bool {
        self.failed.contains(&(system.name, workload))
    }

    fn loses(&self, system: &System, row: Row) -> bool {
        if system.kind != Kind::Quorate {
            return false;
        }
        let Some(ours) = self.figure(system, row) else { return false };
        let (_, metric) = row;
        let others =
            self.systems.iter().filter(|other| matches!(other.kind, Kind::Etcd | Kind::ZooKeeper));
        let mut figures = others.filter_map(|other| self.figure(other, row));
        figures.any(|theirs| metric.advantage(ours, theirs) < 1.0 && short(ours) != short(theirs))
    }

    /// Returns the rows in which etcd or ZooKeeper is better than a mode of Quorate.
    pub fn lost_rows(&self) -> Vec<Row> {
        self.rows
            .keys()
            .copied()
            .filter(|row| self.systems.iter().any(|system| self.loses(system, *row)))
            .collect()
    }

    /// Returns a table of all figures, without the rows in which every figure is zero.
    pub fn full_table(&self) -> String {
        let shown = self
            .rows
            .iter()
            .filter(|(_, figures)| figures.values().flatten().any(|figure| *figure >= LEAST));
        self.table(&shown.map(|(row, _)| *row).collect::<Vec<_>>())
    }

    /// Returns the figures of every round as tab-separated values, with a header.
    pub fn data(&self) -> String {
        let mut data = "workload\tmetric\tsystem\tresult\trounds\n".to_owned();
        for (&row @ (workload, metric), figures) in &self.rows {
            for system in &self.systems {
                let Some(rounds) = figures.get(system.name) else { continue };
                let plain = |figure: f64| short(figure).replace(',', "");
                let result = self.figure(system, row).map_or("failed".to_owned(), plain);
                let rounds = rounds.iter().copied().map(plain).collect::<Vec<_>>().join(" ");
                let label = metric.label();
                data += &format!("{workload}\t{label}\t{}\t{result}\t{rounds}\n", system.name);
            }
        }
        data
    }

    pub fn table(&self, rows: &[Row]) -> String {
        let names = self.systems.iter().map(|system| system.name).collect::<Vec<_>>();
        let mut table = format!("| | | {} | cp vs. etcd |\n", names.join(" | "));
        table += &format!("|---|---|{}\n", "--:|".repeat(names.len() + 1));

        let mut previous = None;
        for &row @ (workload, metric) in rows {
            let title =
                if previous == Some(workload) { String::new() } else { workload.to_string() };
            let cells =
                self.systems.iter().map(|system| self.cell(system, row)).collect::<Vec<_>>();
            let advantage =
                self.advantage_over_etcd(row).map_or(String::new(), |times| short(times) + " ×");
            table += &format!(
                "| {title} | {} | {} | {advantage} |\n",
                metric.label(),
                cells.join(" | ")
            );
            previous = Some(workload);
        }
        table
    }

    fn cell(&self, system: &System, row @ (workload, _): Row) -> String {
        match self.figure(system, row) {
            Some(figure) if self.loses(system, row) => format!("**{LOSS} {}**", short(figure)),
            Some(figure) => short(figure),
            None if self.has_failed(system, workload) => "**failed**".to_owned(),
            None => String::new(),
        }
    }

    fn advantage_over_etcd(&self, row @ (_, metric): Row) -> Option<f64> {
        let figure =
            |kind| self.figure(self.systems.iter().find(|system| system.kind == kind)?, row);
        let ours = figure(Kind::Quorate)?;
        let theirs = figure(Kind::Etcd)?;
        (ours.min(theirs) >= LEAST).then(|| metric.advantage(ours, theirs))
    }
}

/// Formats a figure, with fewer decimal places for larger values.
pub fn short(figure: f64) -> String {
    match figure {
        _ if figure.fract() == 0.0 => grouped(figure as u64),
        100.0.. => grouped(figure.round() as u64),
        10.0.. => format!("{figure:.1}"),
        LEAST.. => format!("{figure:.2}"),
        _ => "0".to_owned(),
    }
}

/// Formats a number with commas as thousands separators.
pub fn grouped(number: u64) -> String {
    if number < 1_000 {
        number.to_string()
    } else {
        format!("{},{:03}", grouped(number / 1_000), number % 1_000)
    }
}
