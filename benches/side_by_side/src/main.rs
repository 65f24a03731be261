//! Measures three nodes of Quorate beside three of etcd and of ZooKeeper: same machine, same disk,
//! same calls. `cargo bench --bench side_by_side -- --write` writes `benches/RESULTS.md`, and
//! `--growth` writes `benches/GROWTH.md`.
//!
//! [`systems`] starts each system, and [`floor`] is the baseline. [`load`] runs callers over
//! [`connection`]s, and [`growth`] repeats that at growing sizes. [`watchers`] runs a writer beside
//! many readers of [`events`]. [`report`] collects the figures, and [`plot`] draws them. [`page`]
//! writes the long page, and [`summary`] measures and writes the short one.

mod connection;
mod events;
mod floor;
mod growth;
mod load;
mod page;
mod plot;
mod report;
mod summary;
mod systems;
mod watchers;
mod zookeeper;

use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use connection::Work;
use load::Load;
use quorate_api::Mode;
use report::{MEMORY, Report, Setting};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use systems::{Cluster, Kind, System};

/// The calls that every system is measured with.
const CALLS: [(&str, &[Work]); 2] =
    [("register a new name", &[Work::Register]), ("linearizable lookup", &[Work::Lookup])];
/// The calls of `ap`, each with the number of nodes that it goes to. They are compared with the
/// floor alone.
const AP_CALLS: [(&str, &[Work], usize); 2] = [
    ("lookup in ap, at one node", &[Work::Lookup], 1),
    ("register a new name in ap", &[Work::Register], VOTERS as usize),
];
const WRITER: &str = "one writer";
const AP_WRITER: &str = "one writer in ap";
const JUST_STARTED: Setting = Setting { what: "just started", axis: "voters", count: VOTERS };
/// The number of callers while another parameter is varied.
const CALLERS: usize = 64;
const VOTERS: u64 = 3;
/// The number of names that are registered before a measurement.
const FIRST_NAMES: u64 = 10_000;
const KILLS_PER_ROUND: usize = 2;

#[derive(Parser)]
struct Args {
    /// Measure only these, instead of all that are installed.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Kind>,
    /// Measure another build of quorate, too. With --write: measure only that build.
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// The number of concurrent callers; one measurement for each value.
    #[arg(long, value_delimiter = ',', default_values = ["1", "4", "16", "64", "256", "1024"])]
    callers: Vec<NonZeroUsize>,
    /// How long each measurement takes.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// How often everything is measured. The median counts.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Measure only cp, ap and etcd, and write benches/RESULTS.md and benches/summary.svg.
    #[arg(long, conflicts_with_all = ["only", "growth"])]
    write: bool,
    /// Measure also how the cost grows with names, watchers and voters, and write
    /// benches/GROWTH.md.
    #[arg(long)]
    growth: bool,
    /// With --growth: the most names.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    names: u64,
    /// Cargo passes this flag.
    #[arg(long, hide = true)]
    bench: bool,
    /// Run as the floor, and serve at this address.
    #[arg(long, hide = true)]
    floor: Option<SocketAddr>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(at) = args.floor {
        return floor::serve(at).await;
    }
    // The usual limit of 1,024 open files is too low for the watchers. The nodes inherit this one.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let systems = if args.write { summary::systems(args.quorate.as_deref())? } else { chosen(&args)? };
    let mut report = Report::new(systems.iter().map(|system| system.name.clone()).collect());
    let before = processors()?;
    for round in 0..args.rounds {
        let mut order = systems.iter().enumerate().collect::<Vec<_>>();
        if round % 2 == 1 {
            order.reverse();
        }
        for (at, system) in order {
            let result = if args.write {
                summary::measure(&mut report, at, system, &args).await
            } else {
                measure(&mut report, at, system, &args).await
            };
            result.with_context(|| system.name.clone())?;
        }
    }
    if args.growth {
        for (at, system) in systems.iter().enumerate().filter(|(_, system)| system.kind != Kind::Floor) {
            growth::measure(&mut report, at, system, args.names, Duration::from_secs(args.seconds)).await;
        }
    }
    let after = processors()?;
    let others = 100.0 * after.0.saturating_sub(before.0) as f64 / (after.1 - before.1) as f64;
    let callers = args.callers[args.callers.len() / 2].get() as u64;
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches");
    if args.write {
        fs::write(dir.join("summary.svg"), summary::picture(&report, &args))?;
        fs::write(dir.join("RESULTS.md"), summary::text(&report, &systems, &args, others)?)?;
    } else if args.growth {
        let plots = page::plots(&dir, &report)?;
        fs::write(dir.join("GROWTH.md"), page::text(&report, &systems, callers, others, &plots)?)?;
    } else {
        println!("{}", page::text(&report, &systems, callers, others, "")?.trim_end());
    }
    ensure!(report.errors().is_empty(), "a measurement failed; the page says why");
    Ok(())
}

/// Returns the systems to measure. Those that the others are compared with come first.
fn chosen(args: &Args) -> anyhow::Result<Vec<System>> {
    let mut systems = Vec::new();
    for kind in Kind::value_variants().iter().filter(|kind| args.only.is_empty() || args.only.contains(kind)) {
        let system = System::new(*kind)?;
        match system.missing() {
            Some(why) => eprintln!("{}: skipped: {why}", system.name),
            None => systems.push(system),
        }
    }
    if let Some(program) = &args.quorate {
        let own = systems.iter().take_while(|system| system.kind == Kind::Quorate).count();
        let name = program.display().to_string();
        systems.insert(own, System { name, kind: Kind::Quorate, program: program.clone() });
    }
    ensure!(!systems.is_empty(), "there is nothing to measure");
    Ok(systems)
}

/// Measures one system under every load, and its downtime after losing the leader.
async fn measure(report: &mut Report, at: usize, system: &System, args: &Args) -> anyhow::Result<()> {
    let time = Duration::from_secs(args.seconds);
    let cluster = start_idle(report, at, system).await?;
    if matches!(system.kind, Kind::Quorate | Kind::Etcd) {
        watchers::measure(report, at, &cluster, Mode::Cp, WRITER, time).await?;
    }
    if system.kind == Kind::Quorate {
        watchers::measure(report, at, &cluster, Mode::Ap, AP_WRITER, time).await?;
    }
    // Fresh nodes, so that their memory use does not include the watchers.
    drop(cluster);
    let cluster = system.start(VOTERS).await?;
    load::prepare(&cluster, 0..FIRST_NAMES).await?;
    for (what, works) in CALLS {
        for callers in args.callers.iter().map(|callers| callers.get()) {
            let load = Load::new(works, callers, FIRST_NAMES, time);
            let setting = Setting { what, axis: "callers", count: callers as u64 };
            report.add(at, setting, &load::run(&cluster, load).await?);
        }
    }
    for _ in (0..KILLS_PER_ROUND).filter(|_| system.kind != Kind::Floor) {
        let took = cluster.replace_leader().await?;
        let setting = Setting { what: "kill -9 of the leader", axis: "voters", count: VOTERS };
        report.add(at, setting, &[("no writes for, s", took.as_secs_f64())]);
    }
    if matches!(system.kind, Kind::Quorate | Kind::Floor) {
        // Fresh nodes, so that their memory use does not include `cp`.
        drop(cluster);
        let cluster = system.start(VOTERS).await?;
        load::fill(&cluster, Mode::Ap, 0..FIRST_NAMES).await?;
        for (what, works, nodes_max) in AP_CALLS {
            let load = Load { mode: Mode::Ap, nodes_max, ..Load::new(works, CALLERS, FIRST_NAMES, time) };
            let setting = Setting { what, axis: "callers", count: CALLERS as u64 };
            report.add(at, setting, &load::run(&cluster, load).await?);
        }
    }
    Ok(())
}

/// Starts empty nodes, and records their memory.
async fn start_idle(report: &mut Report, at: usize, system: &System) -> anyhow::Result<Cluster> {
    let cluster = system.start_idle(VOTERS).await?;
    report.add(at, JUST_STARTED, &[(MEMORY, cluster.memory()?)]);
    Ok(cluster)
}

/// Returns the CPU time that other programs have used since boot, and the total CPU time, in ticks.
fn processors() -> anyhow::Result<(u64, u64)> {
    let sum = |text: &str, first, count| {
        let words = text.split_whitespace().skip(first).take(count);
        words.map(str::parse::<u64>).sum::<Result<u64, _>>()
    };
    // cpu user nice system idle iowait irq softirq steal …
    let stat = fs::read_to_string("/proc/stat")?;
    let (all, idle) = (sum(&stat, 1, 8)?, sum(&stat, 4, 2)?);
    let own = fs::read_to_string("/proc/self/stat")?;
    // The name may contain anything. After it come the times of this process and of its ended
    // children.
    let own = sum(own.rsplit(')').next().unwrap_or_default(), 11, 4)?;
    Ok((all - idle - own, all))
}
