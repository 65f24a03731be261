//! `quorate compare`: runs the same workload and fault schedule on several systems, and writes a
//! report.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use jiff::Timestamp;
use quorate_referee::{
    CheckedRuns, CompareError, Comparison, Entrant, Fact, FaultChoice, FaultPlan, Pace,
    RunnerError, Settings, TestEnvironment, check_runs, compare, decides, is_in_memory, leftovers,
    machine_facts, network, shell_word, system_named, write_report,
};
use tokio::sync::watch;

use super::compare_args::{CompareArgs, Net};
use super::plan::{default_rate, fault_choice, plan, read_scenario, slowest};
use super::progress::Progress;
use super::verdicts::print_report;
use crate::cli::{Exit, usage};

/// Runs the comparison, prints the table and the page's path.
pub fn run(args: CompareArgs) -> anyhow::Result<Exit> {
    if let Some(name) = &args.print_scenario {
        print!("{}", read_scenario(name).map_err(anyhow::Error::msg)?);
        return Ok(Exit::Yes);
    }
    let plan = match describe(&args.systems).and_then(|systems| plan(&args, &systems)) {
        Ok(plan) => plan,
        Err(error) => return Ok(usage(&error)),
    };
    let seed = plan.seed;
    let started = Timestamp::now();
    let out = args.out.clone().unwrap_or_else(|| {
        PathBuf::from("quorate-runs").join(format!("{}-{seed}", started.strftime("%Y%m%dT%H%M%SZ")))
    });
    if args.net == Net::Netns
        && let Some(error) = network::missing()
    {
        return Ok(usage(&error));
    }
    let place = place(&out)?.prepare(&plan.actions(), args.net == Net::Netns, plan.nodes)?;
    let entrants = match entrants(&args.systems, &place) {
        Ok(entrants) => entrants,
        Err(error) => return Ok(usage(&error)),
    };
    if fs::read_dir(&out).is_ok_and(|mut dir| dir.next().is_some()) {
        return Ok(usage(&format!("{} already exists and is not empty", out.display())));
    }
    if is_in_memory(&out) {
        return Ok(usage(&format!(
            "{} is in memory, so writes would not be durable: use --out to choose a directory on a \
             disk",
            out.display()
        )));
    }
    let made = !out.exists();
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    if let Some(exit) = run_in(&args, plan, entrants, &out, started)? {
        return Ok(exit);
    }
    if made {
        fs::remove_dir_all(&out).with_context(|| format!("cannot remove {}", out.display()))?;
    }
    Ok(Exit::NotDone)
}

/// Runs the comparison in the existing directory `out`. Returns `None` if it was interrupted and
/// produced nothing worth keeping.
fn run_in(
    args: &CompareArgs,
    plan: FaultPlan,
    entrants: Vec<Entrant>,
    out: &Path,
    started: Timestamp,
) -> anyhow::Result<Option<Exit>> {
    let choice = fault_choice(args, &entrants);
    // `stress` needs many requests in flight, and lin-kv lowers the rate if the nodes fall behind.
    let is_adaptive = choice == FaultChoice::Stress
        && entrants.iter().any(|entrant| entrant.system.capabilities().registers);
    let pace = if is_adaptive { Pace::default() } else { slowest(&entrants) };
    let rate = args.rate.unwrap_or_else(|| default_rate(&entrants, &plan, pace));
    let command = command(args, &plan, &choice, rate);
    let comparison = Comparison {
        entrants,
        skipped: Vec::new(),
        settings: Settings { rate, ..Settings::default() },
        out: out.to_owned(),
        command,
        started_at: started.to_string(),
        facts: facts(out, args.net)?,
        nodes: plan.nodes,
        plan,
    };
    leftovers::mark(out, &comparison.command)
        .with_context(|| format!("cannot write to {}", out.display()))?;
    let progress = Progress::new(comparison.entrants.len(), comparison.plan.length_ms);
    let runtime = crate::cli::runtime()?;
    let checked = runtime.block_on(async {
        tokio::select! {
            checked = compare_and_check(comparison, &progress) => checked,
            never = progress.tick() => match never {},
        }
    });
    // Do not wait for an analysis that was interrupted.
    runtime.shutdown_background();
    let checked = match checked {
        Ok(checked) => checked,
        Err(CompareError::Runner(RunnerError::Interrupted)) => {
            progress.finish();
            eprintln!("quorate: interrupted; all started processes have been stopped");
            return Ok(None);
        }
        Err(error) => {
            progress.finish();
            anyhow::bail!(
                "{error}\nThe referee could not finish, so there is no verdict. The logs are in {}",
                out.display()
            );
        }
    };
    progress.finish();
    let page = write_report(&checked, out)
        .with_context(|| format!("cannot write the report to {}", out.display()))?;
    let exit = print_report(&checked, &page);
    if args.open {
        open(&page);
    }
    Ok(Some(exit))
}

/// Creates the systems without running them, to validate their names and query their capabilities.
fn describe(systems: &[String]) -> Result<Vec<Entrant>, String> {
    entrants(systems, &TestEnvironment::new(PathBuf::new(), PathBuf::new()))
}

/// Creates an environment in which systems store their data under `out`.
fn place(out: &Path) -> anyhow::Result<TestEnvironment> {
    let program = std::env::current_exe().context("cannot find the quorate executable")?;
    Ok(TestEnvironment::new(program, out.to_owned()))
}

/// Describes the machine, the disk under `out`, and how partitions are created.
fn facts(out: &Path, net: Net) -> anyhow::Result<Vec<Fact>> {
    let facts = machine_facts(out);
    let mut facts =
        facts.with_context(|| format!("cannot measure the disk under {}", out.display()))?;
    let cutter = match net {
        Net::Loopback => {
            "in Quorate, by the servers' transport layer, which gossip, Raft and forwarding all use"
        }
        Net::Netns => {
            "by the kernel: each server has its own network namespace, and packets are dropped at \
             the receiver"
        }
    };
    facts.push(Fact::new("links are cut", cutter));
    Ok(facts)
}

async fn compare_and_check(
    comparison: Comparison,
    progress: &Progress,
) -> Result<CheckedRuns, CompareError> {
    let mut stop = interrupted();
    let set =
        compare(comparison, stop.clone(), &|system, phase| progress.tell(system, phase)).await?;
    progress.tell("all", "checking");
    tokio::select! {
        checked = tokio::task::spawn_blocking(|| check_runs(set)) => {
            checked.map_err(CompareError::Died)
        }
        _ = stop.wait_for(|stop| *stop) => Err(CompareError::Runner(RunnerError::Interrupted)),
    }
}

fn entrants(names: &[String], place: &TestEnvironment) -> Result<Vec<Entrant>, String> {
    let mut entrants = Vec::<Entrant>::new();
    for name in names {
        let system = system_named(name, place).map_err(|error| error.to_string())?;
        if entrants.iter().any(|other| other.system.name() == system.name()) {
            let advice = "to rename one of your own systems, prefix it with NAME=";
            return Err(format!("{} is given twice; {advice}", system.name()));
        }
        entrants.push(Entrant { system, decides: decides(name) });
    }
    Ok(entrants)
}

fn command(args: &CompareArgs, plan: &FaultPlan, choice: &FaultChoice, rate: u32) -> String {
    let systems = shell_word(&args.systems.join(","));
    let seed = plan.seed;
    let faults = match (&args.schedule, &args.scenario) {
        (Some(path), _) => format!("--schedule {}", path.display()),
        (None, Some(name)) => format!("--scenario {} --seed {seed}", shell_word(name)),
        (None, None) => format!(
            "--nodes {} --seconds-per-system {} --seed {seed} --faults {choice}",
            args.nodes,
            plan.length_ms / 1_000,
        ),
    };
    format!(
        "quorate compare --systems {systems} {faults} --net {} --rate {rate}",
        args.net.as_str()
    )
}

/// Returns a channel whose value becomes true on SIGINT or SIGTERM.
fn interrupted() -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        crate::cli::servers::serve::stop_signal().await;
        let _ = sender.send(true);
        sender.closed().await;
    });
    receiver
}

/// Opens the report in a browser. A failure is not fatal, because the path has been printed.
fn open(page: &Path) {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let quiet = Command::new(opener)
        .arg(page)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    if let Err(error) = quiet {
        eprintln!("quorate: cannot open the page ({opener}: {error})");
    }
}
