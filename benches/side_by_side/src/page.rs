//! The page of results and its picture. `page.md` has the text of the page.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Context;

use super::Args;
use super::plot::{self, Bar, BarGroup};
use super::process::{first_line, number_of};
use super::report::{LOSS, Metric, Report, Row, Workload, grouped, short};
use super::systems::{Kind, System};
use super::workloads::{CLIENTS, FIRST_NAMES, MANY_CLIENTS, SUSTAINED_FACTOR, WATCHED_FACTOR};

pub const PATH: &str = "benches/README.md";
/// The heading of the last section, which has the results of other runs and is kept unchanged.
const DEPLOYMENTS: &str = "\n## Deployments\n";
const INSTRUCTIONS: &str = "benches/instructions/recorded.json";

/// The rows of the picture. Their choice does not depend on which system wins.
const PICTURE: [Row; 8] = [
    (Workload::Registrations { clients: MANY_CLIENTS }, Metric::Throughput),
    (Workload::Lookups { clients: MANY_CLIENTS }, Metric::Throughput),
    (Workload::Registrations { clients: 1 }, Metric::Median),
    (Workload::Sustained, Metric::Disk),
    (Workload::Watchers, Metric::Throughput),
    (Workload::Watchers, Metric::EventDelay),
    (Workload::JustStarted, Metric::Memory),
    (Workload::Failover, Metric::Unavailable),
];
/// The rows that the first table has besides those of the picture.
const SUMMARY: [Row; 8] = [
    (Workload::Registrations { clients: CLIENTS }, Metric::Throughput),
    (Workload::Registrations { clients: CLIENTS }, Metric::Cpu),
    (Workload::Registrations { clients: MANY_CLIENTS }, Metric::Cpu),
    (Workload::Sustained, Metric::Throughput),
    (Workload::Lookups { clients: CLIENTS }, Metric::Throughput),
    (Workload::Lookups { clients: CLIENTS }, Metric::Cpu),
    (Workload::Lookups { clients: MANY_CLIENTS }, Metric::Cpu),
    (Workload::Watchers, Metric::Resyncs),
];

/// The parts of the page that are read before the run, so that an error does not waste the run.
pub struct Page {
    setup: String,
    instructions: String,
    deployments: String,
}

impl Page {
    pub fn prepare(systems: &[System]) -> anyhow::Result<Self> {
        let instructions =
            instruction_table().with_context(|| format!("cannot read {INSTRUCTIONS}"))?;
        let old = fs::read_to_string(PATH).with_context(|| format!("cannot read {PATH}"))?;
        let start =
            old.find(DEPLOYMENTS).with_context(|| format!("{PATH} lacks {DEPLOYMENTS:?}"))?;
        let deployments = old[start..].trim_end().to_owned();
        Ok(Self { setup: describe_setup(systems)?, instructions, deployments })
    }

    /// Returns the page. `others` is the percentage of the processors that other programs used.
    pub fn text(&self, report: &Report, args: &Args, others: f64) -> String {
        let mut summary = [PICTURE, SUMMARY].concat();
        summary.sort_unstable();
        let losses = match report.lost_rows().as_slice() {
            [] => "Neither etcd nor ZooKeeper had a better figure in this run.\n".to_owned(),
            rows => report.table(rows),
        };
        format!(
            include_str!("page.md"),
            setup = self.setup,
            others = others,
            LOSS = LOSS,
            errors = report.errors(),
            summary = report.table(&summary),
            losses = losses,
            instructions = self.instructions,
            deployments = self.deployments,
            all = report.full_table(),
            seconds = args.time.as_secs_f64(),
            rounds = args.rounds,
            names = args.names,
            jvm_warm_up = args.jvm_warm_up.as_secs_f64(),
            first_names = grouped(FIRST_NAMES),
            sustained = (args.time * SUSTAINED_FACTOR).as_secs_f64(),
            watched = (args.time * WATCHED_FACTOR).as_secs_f64(),
        )
    }
}

pub fn picture(report: &Report) -> String {
    plot::draw(&PICTURE.map(|row| bar_group(report, row)))
}

fn bar_group(report: &Report, row @ (workload, metric): Row) -> BarGroup {
    let bar = |system: &System| {
        let figure = report.figure(system, row);
        let absence = if report.has_failed(system, workload) { "failed" } else { "not measured" };
        Bar { name: system.name, value: figure, label: figure.map_or(absence.to_owned(), short) }
    };
    let better = if metric.more_is_better() { "more" } else { "less" };
    BarGroup {
        title: workload.to_string().replace('`', ""),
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
    let etcd = version(Kind::Etcd)?;
    let zookeeper = version(Kind::ZooKeeper)?;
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

fn instruction_table() -> anyhow::Result<String> {
    let recorded: BTreeMap<String, BTreeMap<String, f64>> =
        serde_json::from_slice(&fs::read(INSTRUCTIONS)?)?;
    let mut recorded = Vec::from_iter(recorded);
    // A name is a system and an operation. Equal operations are listed together.
    recorded.sort_by_key(|(name, _)| name.rsplit(' ').next().map(str::to_owned));

    let mut table = "| | instructions | allocations |\n|---|--:|--:|\n".to_owned();
    for (name, counts) in recorded {
        let count =
            |field| counts.get(field).copied().with_context(|| format!("{name} has no {field}"));
        table += &format!(
            "| {name} | {} | {:.1} |\n",
            short(count("instructions")?),
            count("allocations")?
        );
    }
    Ok(table)
}
