//! `quorate compare`: runs the same workload and faults on several systems, and writes a report.
//!
//! The crate `quorate_referee` does the testing. This file prepares a [`Comparison`] for it, and
//! presents the result:
//!
//! 1. Turn the flags into a [fault plan](super::plan) and *entrants*, the systems to compare.
//! 2. [Run](super::execution) the entrants one after another, and check their recorded histories.
//! 3. Write the HTML report, and print the [verdicts](super::verdicts).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use jiff::Timestamp;
use quorate_process::shell_word;
use quorate_referee::{
    Comparison, Entrant, Fact, FaultChoice, FaultPlan, Settings, TestEnvironment, decides,
    is_in_memory, leftovers, machine_facts, network, system_named, write_report,
};
use rustix::process::{Resource, getrlimit};

use super::compare_args::{CompareArgs, Net};
use super::execution::run_with_progress;
use super::plan::{default_rate, fault_choice, fault_plan, read_scenario};
use super::verdicts::print_report;
use crate::cli::servers::process_limits::raise_descriptor_limit;
use crate::cli::{Exit, usage};

/// The lowest acceptable limit of open files. A default run uses about 400.
const OPEN_FILES_MIN: u64 = 1_024;

/// Runs the comparison, and prints its verdicts and the path of its report.
pub fn run(args: CompareArgs) -> anyhow::Result<Exit> {
    if let Some(name) = &args.print_scenario {
        let scenario = read_scenario(name).map_err(anyhow::Error::msg)?;
        println!("{}", scenario.trim_end());
        return Ok(Exit::Yes);
    }

    let plan = match check_and_plan(&args) {
        Ok(plan) => plan,
        Err(error) => return Ok(usage(&error)),
    };
    let started = Timestamp::now();
    let out = args.out.clone().unwrap_or_else(|| default_directory(started, plan.seed));

    // A connection that the referee cannot open would count against the system under test.
    raise_descriptor_limit();
    if let Some(limit) = getrlimit(Resource::Nofile).current
        && limit < OPEN_FILES_MIN
    {
        return Ok(usage(&format!(
            "this process is limited to {limit} open files; allow {OPEN_FILES_MIN} or more \
             (`ulimit -n`)"
        )));
    }

    // The environment is what the entrants need to start: a directory, and perhaps a network and
    // disks. Preparing it may move this process into new namespaces, so no other thread may exist.
    let program = std::env::current_exe().context("cannot find the quorate executable")?;
    let environment = TestEnvironment::new(program, out.clone());
    let environment =
        environment.prepare(&plan.actions(), args.net.has_namespaces(), plan.nodes)?;
    let entrants = match create_entrants(&args.systems, &environment) {
        Ok(entrants) => entrants,
        Err(error) => return Ok(usage(&error)),
    };

    if let Err(error) = check_directory(&out) {
        return Ok(usage(&error));
    }
    let is_new_directory = !out.exists();
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;

    let comparison = build_comparison(&args, plan, entrants, &out, started)?;
    let Some(Reported { page, exit }) = run_and_report(comparison)? else {
        eprintln!("quorate: interrupted; all started processes have been stopped");
        if is_new_directory {
            fs::remove_dir_all(&out).with_context(|| format!("cannot remove {}", out.display()))?;
        }
        return Ok(Exit::NotDone);
    };

    if args.open {
        open_in_browser(&page);
    }
    Ok(exit)
}

/// A comparison whose report has been written and printed.
struct Reported {
    /// The path of the HTML report.
    page: PathBuf,
    /// The exit code for the verdicts.
    exit: Exit,
}

/// Runs the comparison, and reports its verdicts. Returns `None` if a signal interrupted it.
fn run_and_report(comparison: Comparison) -> anyhow::Result<Option<Reported>> {
    // A marker file lets `quorate clean` recognise the directory if this process is killed. Until
    // then, the open file protects the run from being cleaned.
    let out = comparison.out.clone();
    let _mark = leftovers::mark(&out, &comparison.command)
        .with_context(|| format!("cannot write to {}", out.display()))?;

    let Some(checked) = run_with_progress(comparison)? else { return Ok(None) };

    let page = write_report(&checked, &out)
        .with_context(|| format!("cannot write the report to {}", out.display()))?;
    let exit = print_report(&checked, &page);
    Ok(Some(Reported { page, exit }))
}

/// Checks that the systems and this machine can do what the flags ask, and returns the fault plan.
fn check_and_plan(args: &CompareArgs) -> Result<FaultPlan, String> {
    // The plan depends on what the systems support, but their real environment depends on the plan.
    // So these entrants get a placeholder environment, and are never started.
    let placeholder = TestEnvironment::new(PathBuf::new(), PathBuf::new());
    let entrants = create_entrants(&args.systems, &placeholder)?;
    let plan = fault_plan(args, &entrants)?;

    if args.net.has_namespaces()
        && let Some(error) = network::missing()
    {
        return Err(error);
    }
    Ok(plan)
}

/// Creates an entrant for each item of `--systems`, without starting it.
fn create_entrants(
    names: &[String],
    environment: &TestEnvironment,
) -> Result<Vec<Entrant>, String> {
    let mut entrants = Vec::<Entrant>::new();
    for name in names {
        let system = system_named(name, environment).map_err(|error| error.to_string())?;
        if entrants.iter().any(|other| other.system.name() == system.name()) {
            let advice = "to rename one of your own systems, prefix it with NAME=";
            return Err(format!("{} is given twice; {advice}", system.name()));
        }

        entrants.push(Entrant { system, decides: decides(name) });
    }
    Ok(entrants)
}

fn default_directory(started: Timestamp, seed: u64) -> PathBuf {
    let time = started.strftime("%Y%m%dT%H%M%SZ");
    Path::new("quorate-runs").join(format!("{time}-{seed}"))
}

/// Checks that a directory can hold the results and the servers' data.
fn check_directory(out: &Path) -> Result<(), String> {
    if fs::read_dir(out).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} already exists and is not empty", out.display()));
    }
    if is_in_memory(out) {
        return Err(format!(
            "{} is in memory, so writes would not be durable: use --out to choose a directory on a \
             disk",
            out.display()
        ));
    }
    Ok(())
}

/// Gathers the referee's input. The directory `out` must exist, because its disk is measured.
fn build_comparison(
    args: &CompareArgs,
    plan: FaultPlan,
    entrants: Vec<Entrant>,
    out: &Path,
    started: Timestamp,
) -> anyhow::Result<Comparison> {
    let choice = fault_choice(args, &entrants);
    let rate = args.rate.unwrap_or_else(|| default_rate(&entrants, &plan, &choice));
    Ok(Comparison {
        entrants,
        skipped: Vec::new(),
        settings: Settings { rate, ..Settings::default() },
        out: out.to_owned(),
        command: command_to_repeat(args, &plan, &choice, rate),
        started_at: started.to_string(),
        facts: describe_setup(out, args.net)?,
        nodes: plan.nodes,
        plan,
    })
}

/// Returns the command line that repeats this comparison, with all defaults filled in.
fn command_to_repeat(
    args: &CompareArgs,
    plan: &FaultPlan,
    choice: &FaultChoice,
    rate: u32,
) -> String {
    let seed = plan.seed;
    let fault_flags = match (&args.schedule, &args.scenario) {
        (Some(path), _) => format!("--schedule {}", shell_word(&path.to_string_lossy())),
        (None, Some(name)) => format!("--scenario {} --seed {seed}", shell_word(name)),
        (None, None) => format!(
            "--nodes {} --seconds-per-system {} --seed {seed} --faults {choice}",
            args.nodes,
            plan.length_ms / 1_000,
        ),
    };

    let systems = shell_word(&args.systems.join(","));
    let net = args.net.as_str();
    format!("quorate compare --systems {systems} {fault_flags} --net {net} --rate {rate}")
}

/// Describes the machine, the disk under `out`, and how partitions are created, for the report.
fn describe_setup(out: &Path, net: Net) -> anyhow::Result<Vec<Fact>> {
    let mut facts = machine_facts(out)
        .with_context(|| format!("cannot measure the disk under {}", out.display()))?;
    let mechanism = match net {
        Net::Loopback => {
            "in Quorate, by the servers' transport layer, which gossip, Raft and forwarding all use"
        }
        Net::Netns => {
            "by the kernel: each server has its own network namespace, and packets are dropped at \
             the receiver"
        }
    };
    facts.push(Fact::new("links are cut", mechanism));
    Ok(facts)
}

/// Opens the report in a browser. A failure is not fatal, because the path has been printed.
fn open_in_browser(page: &Path) {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let spawned = Command::new(opener)
        .arg(page)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    if let Err(error) = spawned {
        eprintln!("quorate: cannot open the page ({opener}: {error})");
    }
}
