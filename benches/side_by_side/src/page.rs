//! The page of results and its picture. `page.md` has the text of the page.

use std::fs;

use anyhow::{Context, ensure};

use super::Args;
use super::plot::{self, Bar, BarGroup};
use super::process::{first_line, number_of};
use super::report::{LOSS, Metric, Report, Row, Workload, short};
use super::systems::{Kind, System};
use super::workloads::{CLIENTS, MANY_CLIENTS};

pub const PATH: &str = "benches/README.md";

/// Returns the rows of the picture. Their choice does not depend on which system wins.
fn picture_rows(args: &Args) -> [Row; 10] {
    [
        (Workload::Registrations { clients: MANY_CLIENTS }, Metric::Throughput),
        (Workload::Lookups { clients: MANY_CLIENTS }, Metric::Throughput),
        (Workload::LibraryRegistrations { callers: CLIENTS }, Metric::Throughput),
        (Workload::LibraryLookups { callers: CLIENTS }, Metric::Throughput),
        (Workload::Registrations { clients: 1 }, Metric::Median),
        (Workload::Registrations { clients: MANY_CLIENTS }, Metric::Disk),
        (Workload::Watchers, Metric::EventDelay),
        (Workload::LargeLookups { names: args.names }, Metric::Memory),
        (Workload::KilledLeader, Metric::Unavailable),
        (Workload::SilentLeader, Metric::Unavailable),
    ]
}

/// The part of the page that is read before the run, so that an error does not waste the run.
pub struct Page {
    setup: String,
}

impl Page {
    pub fn prepare(systems: &[System]) -> anyhow::Result<Self> {
        fs::metadata(PATH).with_context(|| format!("cannot find {PATH}"))?;
        Ok(Self { setup: describe_setup(systems)? })
    }

    /// Returns the page. `others` is the percentage of the processors that other programs used.
    pub fn text(&self, report: &Report, args: &Args, others: f64) -> String {
        let pictured = picture_rows(args);
        let mut losses = report.lost_rows();
        losses.retain(|row| !pictured.contains(row));
        let losses = match losses.as_slice() {
            [] => "Neither etcd nor ZooKeeper had another better figure in this run.\n".to_owned(),
            rows => report.table(rows),
        };
        format!(
            include_str!("page.md"),
            setup = self.setup,
            others = others,
            LOSS = LOSS,
            errors = report.errors(),
            summary = report.table(&pictured),
            losses = losses,
            seconds = args.time.as_secs_f64(),
            rounds = args.rounds,
            names = args.names,
            jvm_warm_up = args.jvm_warm_up.as_secs_f64(),
        )
    }
}

pub fn picture(report: &Report, args: &Args) -> String {
    plot::draw(&picture_rows(args).map(|row| bar_group(report, row)))
}

fn bar_group(report: &Report, row @ (workload, metric): Row) -> BarGroup {
    let bar = |system: &System| {
        let figure = report.figure(system, row);
        let absence = if report.has_failed(system, workload) { "failed" } else { "not measured" };
        Bar { name: system.name, value: figure, label: figure.map_or(absence.to_owned(), short) }
    };
    let better = if metric.more_is_better() { "more" } else { "less" };
    BarGroup {
        title: workload.to_string(),
        caption: format!("{} ({better} is better)", metric.label()),
        bars: report.systems.iter().filter(|system| system.kind != Kind::Floor).map(bar).collect(),
    }
}

/// Describes the measured versions, the date and the machine.
fn describe_setup(systems: &[System]) -> anyhow::Result<String> {
    let version = |kind| {
        systems.iter().find(|system| system.kind == kind).context("a system is missing")?.version()
    };
    let quorate = version(Kind::Quorate)?;
    let zookeeper = version(Kind::ZooKeeper)?;

    // The etcd that Debian 12 installs writes much more slowly than later releases.
    let etcd = version(Kind::Etcd)?;
    ensure!(
        !etcd.starts_with("3.4."),
        "etcd {etcd} is too old for a fair comparison: run \
         `PATH=$(benches/side_by_side/fetch-etcd):$PATH` first"
    );

    let commit = first_line("git", &["describe", "--always", "--dirty", "--exclude=*"])?;
    let date = first_line("date", &["--utc", "+%F"])?;

    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("unknown model", |(_, model)| model);
    let cores = std::thread::available_parallelism()?;
    let gibibytes =
        number_of(&fs::read_to_string("/proc/meminfo")?, "MemTotal")? as f64 / 1024.0 / 1024.0;
    let kernel = first_line("uname", &["--kernel-release"])?;
    Ok(format!(
        "One run on {date} measured Quorate {quorate} (commit `{commit}`, release build), etcd \
         {etcd} and ZooKeeper {zookeeper}.\n\
         The machine had {cores} cores ({model}), {gibibytes:.0} GiB of memory and Linux {kernel}."
    ))
}
