//! The short run behind `benches/RESULTS.md`: both modes beside etcd, in one picture and one table.

use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use quorate_api::Mode;

use super::load::{self, Load};
use super::plot::{self, BarGroup, grouped};
use super::report::{EVENT_DELAY, MEMORY, PER_SECOND, Report, Setting, short};
use super::systems::{Kind, System};
use super::watchers::{self, WATCHERS};
use super::{Args, CALLS, FIRST_NAMES, JUST_STARTED, VOTERS, WRITER, page, start_idle};

const COLUMNS: [(&str, Kind, Mode); 3] =
    [("Quorate cp", Kind::Quorate, Mode::Cp), ("Quorate ap", Kind::Quorate, Mode::Ap), ("etcd", Kind::Etcd, Mode::Cp)];
const REGISTER: &str = CALLS[0].0;
/// Not "linearizable", because a lookup in `ap` is not.
const LOOKUP: &str = "look up a name";

/// Returns a system for each column. `quorate` replaces the program that Cargo has built.
pub fn systems(quorate: Option<&Path>) -> anyhow::Result<Vec<System>> {
    let mut systems = Vec::new();
    for (name, kind, _) in COLUMNS {
        let mut system = System::new(kind)?;
        if let Some(why) = system.missing() {
            bail!("--write needs {name}: {why}");
        }
        if let (Kind::Quorate, Some(program)) = (kind, quorate) {
            system.program = program.to_owned();
        }
        systems.push(System { name: name.to_owned(), ..system });
    }
    Ok(systems)
}

/// Measures one column.
pub async fn measure(report: &mut Report, at: usize, system: &System, args: &Args) -> anyhow::Result<()> {
    let (mode, time) = (COLUMNS[at].2, Duration::from_secs(args.seconds));
    let cluster = start_idle(report, at, system).await?;
    watchers::measure(report, at, &cluster, mode, WRITER, time).await?;
    // Fresh nodes, so that their memory use does not include the watchers.
    drop(cluster);
    let cluster = system.start(VOTERS).await?;
    match mode {
        Mode::Cp => load::prepare(&cluster, 0..FIRST_NAMES).await?,
        Mode::Ap => load::fill(&cluster, mode, 0..FIRST_NAMES).await?,
    }
    for (what, (_, works)) in [REGISTER, LOOKUP].into_iter().zip(CALLS) {
        for callers in args.callers.iter().map(|callers| callers.get()) {
            let load = Load { mode, ..Load::new(works, callers, FIRST_NAMES, time) };
            let setting = Setting { what, axis: "callers", count: callers as u64 };
            report.add(at, setting, &load::run(&cluster, load).await?);
        }
    }
    Ok(())
}

/// Returns the rows of the table, which are also the groups of the picture. The choice does not
/// depend on who wins.
fn groups(report: &Report, args: &Args) -> Vec<BarGroup> {
    let callers = args.callers.iter().map(|callers| callers.get() as u64);
    let (few, many) = (callers.clone().min().unwrap_or(1), callers.max().unwrap_or(1));
    let group = |title: String, unit, setting, label| BarGroup {
        title,
        unit,
        more_is_better: label == PER_SECOND,
        values: (0..COLUMNS.len()).map(|at| report.figure(at, setting, label)).collect(),
    };
    let calls = |title: &str, what, count| {
        let title = format!("{title}, {} caller{}", grouped(count), if count == 1 { "" } else { "s" });
        group(title, "per second", Setting { what, axis: "callers", count }, PER_SECOND)
    };
    let (watched, watchers) = (watchers::setting(WRITER, WATCHERS), grouped(WATCHERS));
    vec![
        calls("Writes", REGISTER, few),
        calls("Writes", REGISTER, many),
        group(format!("Writes, 1 caller beside {watchers} watchers"), "per second", watched, PER_SECOND),
        group("Delay of their events, 99th percentile".to_owned(), "ms", watched, EVENT_DELAY),
        calls("Lookups", LOOKUP, many),
        group("Memory of a node that has just started".to_owned(), "MB", JUST_STARTED, MEMORY),
    ]
}

pub fn picture(report: &Report, args: &Args) -> String {
    plot::draw_bars(&COLUMNS.map(|(name, ..)| name), &groups(report, args))
}

/// Returns the page. `others` is the share of the processors that other programs used, in percent.
pub fn text(report: &Report, systems: &[System], args: &Args, others: f64) -> anyhow::Result<String> {
    let mut table = format!("| | | {} |\n|---|---|--:|--:|--:|\n", COLUMNS.map(|(name, ..)| name).join(" | "));
    for group in groups(report, args) {
        let cells = group.values.iter().map(|value| value.map_or("failed".to_owned(), short));
        let _ =
            writeln!(table, "| {} | {} | {} |", group.title, group.caption(), cells.collect::<Vec<_>>().join(" | "));
    }
    Ok(format!(
        "# How fast?\n\n\
         ![Quorate in both modes beside etcd. The table below has the same figures](summary.svg)\n\n\
         {table}\n{}\
         Each system has three nodes, which share one machine with the callers. `cp` and etcd make the same promises: \
         a write is on disk on a majority, and a lookup is linearizable. `ap` answers from the memory of one node.\n\n\
         More: [growth with callers, names and voters, also beside ZooKeeper](GROWTH.md), and \
         [where the time goes](COSTS.md).\n\n\
         ## All figures\n\n\
         Figures are medians of all rounds. The number in brackets says how many times better `cp` is: below 1 it is \
         behind. Each watcher has a connection of its own, and the watchers are spread over the nodes. Every watcher \
         must get every event, or the measurement fails. An event's delay counts from the start of its write. Memory is \
         resident memory.\n\n{}\n\n{}",
        report.errors(),
        report.tables().trim_end(),
        page::how(systems, others)?
    ))
}
