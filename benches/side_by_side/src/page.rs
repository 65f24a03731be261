//! The page for readers: what came out, plots, all figures, and how to measure the same.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use jiff::Timestamp;

use super::CALLS;
use super::plot::{self, Panel};
use super::report::{MEDIAN, PER_SECOND, PROCESSOR_TIME, Report, short};
use super::systems::System;

/// The figure that is plotted along each axis, besides CPU time.
const AXES: [(&str, &str); 4] =
    [("callers", PER_SECOND), ("names", MEDIAN), ("watchers of a quiet name", MEDIAN), ("voters", MEDIAN)];

/// Writes plots into a directory, and returns the lines that show them on a page there.
pub fn plots(dir: &Path, report: &Report) -> anyhow::Result<String> {
    let mut shown = String::new();
    for (axis, figure) in AXES {
        let panel = |what, label| Panel { what, label, lines: report.lines(what, axis, label) };
        let panels = report.grown(axis).into_iter().flat_map(|what| [panel(what, PROCESSOR_TIME), panel(what, figure)]);
        let panels = panels.collect::<Vec<_>>();
        if !panels.is_empty() {
            let file = format!("growth-{}.svg", axis.split(' ').next().unwrap_or_default());
            fs::write(dir.join(&file), plot::draw(axis, &panels))?;
            let _ = writeln!(shown, "![Processor time and {figure}, by {axis}]({file})\n");
        }
    }
    Ok(shown)
}

/// Returns the page. The sentence above its plots is about so many callers.
pub fn text(report: &Report, systems: &[System], callers: u64, others: f64, plots: &str) -> anyhow::Result<String> {
    let costs = CALLS.map(|(what, _)| {
        let lines = report.lines(what, "callers", PROCESSOR_TIME);
        let cost = lines.iter().filter_map(|line| {
            let (_, cost) = line.points.iter().find(|(count, _)| *count == callers)?;
            Some(format!("{} {} µs", line.name, short(*cost)))
        });
        cost.collect::<Vec<_>>().join(", ")
    });
    Ok(format!(
        "# Side by side\n\n{}\
         With {callers} callers, a registration takes this processor time on all nodes together: {}. \
         A linearizable lookup takes: {}. [Where the time goes](COSTS.md).\n\n\
         {plots}## All figures\n\n\
         Figures by callers are medians of all rounds. Figures by names, watchers and voters are from one run. \
         The number in brackets says how many times better {} is: below 1 it is behind. The floor is one \
         process without replication: bare axum, and in `cp` append + fdatasync. A lookup in ZooKeeper is `sync` and `getData`, \
         sent at once. ZooKeeper's JVMs are warmed up first, and etcd is restarted after it has been filled: both are \
         much slower otherwise.\n\n{}\n\n{}",
        report.errors(),
        costs[0],
        costs[1],
        systems[0].name,
        report.tables().trim_end(),
        how(systems, others)?
    ))
}

/// Says what was measured where, so that somebody else can do it again.
pub fn how(systems: &[System], others: f64) -> anyhow::Result<String> {
    let mut args = std::env::args().skip(1).filter(|arg| arg != "--bench").collect::<Vec<_>>();
    if args.iter().any(|arg| arg == "--write") {
        // The path of the program is of no use to a reader.
        if let Some(at) = args.iter().position(|arg| arg == "--quorate") {
            args.drain(at..at + 2);
        }
        args.retain(|arg| !arg.starts_with("--quorate="));
    }
    let command = [vec!["cargo bench --bench side_by_side --".to_owned()], args].concat().join(" ");
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let models = cpus.lines().filter_map(|line| line.strip_prefix("model name")?.split_once(": ")).collect::<Vec<_>>();
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let versions = systems.iter().map(|system| Ok(format!("- {}: {}\n", system.name, system.version()?)));
    Ok(format!(
        "## Measure it yourself\n\n\
         ```sh\n{}\n```\n\n\
         These figures are of {}, from {} × {}, Linux {}. Other programs used {others:.0} % of the processors. All nodes \
         and the callers share the machine and its disk. Each system has its usual settings, and Quorate \
         a `--memory` that holds all names. A measurement takes seconds: \
         what a system does less often, such as a snapshot, may be missing.\n\n{}",
        command.trim_end_matches(" --"),
        Timestamp::now().strftime("%-d %B %Y"),
        models.len(),
        models.first().map_or("unknown", |(_, model)| model),
        kernel.trim(),
        versions.collect::<anyhow::Result<String>>()?,
    ))
}
