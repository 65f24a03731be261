//! Measures Quorate beside etcd and ZooKeeper, on the same machine and with the same requests.
//! `benches/side_by_side/run --write` builds everything, and writes `benches/README.md`.
//!
//! - [`workloads`] lists what is measured.
//! - [`systems`] starts clusters, with one [`process`] for each server. [`floor`] is HTTP alone.
//! - [`load`] runs clients over [`connection`]s. [`zookeeper`] implements ZooKeeper's protocol.
//! - [`library`] lets callers share one client library instead.
//! - [`watchers`] runs a writer beside many readers of [`events`].
//! - [`overload`], [`regions`] and [`arbiters`] are separate runs. [`delay`] slows the links.
//! - [`report`] collects the figures, [`plot`] draws them, and [`page`] writes the page.

mod arbiters;
mod connection;
mod delay;
mod events;
mod floor;
mod library;
mod load;
mod overload;
mod page;
mod plot;
mod process;
mod regions;
mod report;
mod systems;
mod watchers;
mod workloads;
mod zookeeper;

use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Parser;
use connection::Mode;
use process::MachineTicks;
use report::Report;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use systems::{Kind, System};
use workloads::FIRST_NAMES;

/// The allocator of Quorate, so that the bare server is comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures Quorate beside etcd and ZooKeeper. Run it in the root of the repository.
#[derive(Parser)]
struct Args {
    /// The program to measure.
    #[arg(long, value_name = "PATH", default_value = "target/release/quorate")]
    quorate: PathBuf,
    /// Measure another build of Quorate too, in cp.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Measure only these systems, instead of all that are installed.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Kind>,
    /// Measure only registrations and lookups.
    #[arg(long)]
    requests_only: bool,
    /// Measure only registrations and lookups through the Rust client, in cp and beside etcd.
    #[arg(long, conflicts_with_all = ["overload", "regions", "arbiters", "write"])]
    library_only: bool,
    /// Measure only cp and etcd under open-loop overload, beside lock holders.
    #[arg(long, conflicts_with_all = ["requests_only", "regions", "write"])]
    overload: bool,
    /// Measure only cp and etcd with a round trip of 200 ms between the servers.
    #[arg(long, conflicts_with_all = ["requests_only", "write"])]
    regions: bool,
    /// Measure only how often ap grants a contested name twice, and what preventing that costs.
    #[arg(long, conflicts_with_all = ["requests_only", "overload", "regions", "write"])]
    arbiters: bool,
    /// The duration of one measurement.
    #[arg(
        long = "seconds",
        value_name = "SECONDS",
        default_value = "10",
        value_parser = parse_seconds
    )]
    time: Duration,
    /// How often registrations, lookups and failovers are measured. The median is reported.
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// The number of names in the large registry.
    #[arg(
        long,
        default_value_t = 500_000,
        value_parser = clap::value_parser!(u64).range(FIRST_NAMES..)
    )]
    names: u64,
    /// How long ZooKeeper is under load before it is measured, so that its JVMs compile its code.
    #[arg(long, value_name = "SECONDS", default_value = "45", value_parser = parse_seconds)]
    jvm_warm_up: Duration,
    /// Write README.md, summary.svg and results.tsv in benches/, besides printing the figures.
    #[arg(long, conflicts_with_all = ["only", "baseline", "requests_only"])]
    write: bool,
    /// Run the bare hyper server at this address.
    #[arg(long, hide = true)]
    floor: Option<SocketAddr>,
}

fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    let duration = Duration::try_from_secs_f64(text.parse()?)?;
    ensure!(!duration.is_zero(), "the duration must be positive");
    Ok(duration)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(at) = args.floor {
        return floor::serve(at).await;
    }
    // Dropping the run kills the servers and removes their data.
    tokio::select! {
        result = run(&args) => result,
        _ = tokio::signal::ctrl_c() => bail!("the benchmark was interrupted"),
    }
}

async fn run(args: &Args) -> anyhow::Result<()> {
    // The usual limit of 1,024 open files is too low for the watchers. Servers inherit this limit.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;

    let systems = choose_systems(args)?;
    if args.overload {
        return overload::measure(&systems, args.time).await;
    }
    if args.regions {
        return regions::measure(&systems, args.time).await;
    }
    if args.arbiters {
        return arbiters::measure(&systems, args.time).await;
    }

    let mut page = None;
    if args.write {
        check_builds(&args.quorate)?;
        page = Some(page::Page::prepare(&systems)?);
    }

    let mut report = Report::new(systems.clone());
    let ticks = MachineTicks::now()?;
    workloads::measure(&mut report, &systems, args).await;
    println!("{}\n{}", report.full_table(), report.errors());

    if let Some(page) = page {
        fs::write("benches/summary.svg", page::picture(&report, args))?;
        fs::write("benches/results.tsv", report.data())?;
        fs::write(page::PATH, page.text(&report, args, ticks.percent_of_others_since()?))?;
    }
    ensure!(report.errors().is_empty(), "a measurement failed; the errors are listed above");
    Ok(())
}

/// Rejects builds that would perform differently from a release.
fn check_builds(quorate: &Path) -> anyhow::Result<()> {
    const HINT: &str = "use benches/side_by_side/run";
    let is_optimised = env!("OPT_LEVEL") == "3" && !cfg!(debug_assertions);
    ensure!(is_optimised, "--write needs an optimised load generator: {HINT}");
    ensure!(
        quorate.ends_with("release/quorate"),
        "--write needs a release build of the program: {HINT}"
    );

    // `--features system-tests` leaves a test build at the same path. Every build rejects this
    // flag, but a test build gives another reason.
    let output = Command::new(quorate).args(["serve", "--inject-bug=unknown"]).output();
    let output = output.with_context(|| format!("cannot run {}", quorate.display()))?;
    let is_for_users = String::from_utf8_lossy(&output.stderr).contains("unexpected argument");
    ensure!(
        is_for_users,
        "--write needs a program without the test feature `injected-bugs`: {HINT}"
    );
    Ok(())
}

/// Returns the systems to measure, in the order of their columns.
fn choose_systems(args: &Args) -> anyhow::Result<Vec<System>> {
    let cp = System::new("Quorate cp", Kind::Quorate, &args.quorate);
    let ap = System { name: "Quorate ap", mode: Mode::Ap, has_large_budget: true, ..cp.clone() };
    let mut candidates = vec![
        cp,
        ap,
        System::new("etcd", Kind::Etcd, "etcd"),
        System::new("ZooKeeper", Kind::ZooKeeper, "java"),
        System::new("HTTP alone", Kind::Floor, std::env::current_exe()?),
    ];
    candidates.extend(
        args.baseline.iter().map(|program| System::new("baseline cp", Kind::Quorate, program)),
    );
    candidates.retain(|system| args.only.is_empty() || args.only.contains(&system.kind));
    if args.overload || args.regions || args.library_only {
        candidates
            .retain(|it| matches!((it.kind, it.mode), (Kind::Quorate | Kind::Etcd, Mode::Cp)));
    }
    if args.arbiters {
        candidates.retain(|it| it.kind == Kind::Quorate);
    }

    let mut systems = Vec::new();
    for system in candidates {
        match system.version() {
            Ok(_) => systems.push(system),
            Err(error) if args.write => return Err(error),
            Err(error) => eprintln!("{}: skipped: {error:#}", system.name),
        }
    }
    ensure!(!systems.is_empty(), "there is nothing to measure");
    Ok(systems)
}
