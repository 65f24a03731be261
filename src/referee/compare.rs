//! Runs several systems under one schedule of faults: the library side of `quorate compare`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_check::export;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::formats::own;
use crate::plan::fault_plan::FaultPlan;
use crate::run::phase::RunPhase;
use crate::run::runner::{self, RunRecord, RunnerError};
use crate::run::workload::context::Settings;
use crate::saved::{self, HISTORY_FILE};
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::schedule::Schedule;
use crate::shared::finished::{Bounds, FinishedRun, RunSet, SkippedSystem};
use crate::shared::history::{HistoryEvent, Operation};
use crate::shared::system::{Pace, System};

/// Minimum length of a fault during which the majority must elect a leader and make progress.
const SHORTEST_CHECKED: Duration = Duration::from_millis(2_000);
/// A step of a scenario that begins later than planned by this much gets a warning.
const LATE: Duration = Duration::from_millis(500);

pub struct Comparison {
    /// Systems in the order of the report.
    pub entrants: Vec<Entrant>,
    pub skipped: Vec<SkippedSystem>,
    /// The planned faults. Each run resolves their targets relative to its own leader.
    pub plan: FaultPlan,
    pub nodes: usize,
    pub settings: Settings,
    /// Existing directory for the schedule and each system's history.
    pub out: PathBuf,
    /// The exact command that repeats these runs.
    pub command: String,
    /// When the comparison began, RFC 3339 in UTC.
    pub started_at: String,
    pub facts: Vec<Fact>,
}

pub struct Entrant {
    pub system: Box<dyn System>,
    /// True if this system's verdict counts towards the overall verdict.
    pub decides: bool,
}

/// The reason why a comparison produced no report.
#[derive(Debug, thiserror::Error)]
pub enum CompareError {
    #[error(transparent)]
    Runner(#[from] RunnerError),
    #[error("cannot write {}: {error}", path.display())]
    Unwritable { path: PathBuf, error: io::Error },
    #[error("the analysis failed: {0}")]
    Died(tokio::task::JoinError),
}

/// Runs all systems sequentially. In leaderless systems, faults hit the same nodes as in the first
/// system that has a leader. `on_progress` is called with the system and the phase as each phase
/// begins.
///
/// When `stop` becomes true, the comparison ends immediately and stops all its processes.
pub fn compare(
    comparison: Comparison,
    stop: watch::Receiver<bool>,
    on_progress: &(dyn Fn(&str, RunPhase) + Sync),
) -> BoxFuture<'_, Result<RunSet, CompareError>> {
    // An async fn is compiled in every crate that awaits it, which here would include the whole
    // workload and all faults. A boxed future is compiled only once, in this crate.
    Box::pin(run_all(comparison, stop, on_progress))
}

async fn run_all(
    comparison: Comparison,
    stop: watch::Receiver<bool>,
    on_progress: &(dyn Fn(&str, RunPhase) + Sync),
) -> Result<RunSet, CompareError> {
    let mut order = (0..comparison.entrants.len()).collect::<Vec<_>>();
    order.sort_by_key(|at| {
        let entrant = &comparison.entrants[*at];
        (!entrant.system.capabilities().leader, !entrant.decides)
    });
    let mut plan = comparison.plan.clone();
    let systems: Vec<String> =
        comparison.entrants.iter().map(|entrant| entrant.system.name().to_owned()).collect();
    let mut set = RunSet {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        seed: comparison.plan.seed,
        command: comparison.command,
        started_at: comparison.started_at,
        schedule: Value::Null,
        facts: comparison.facts,
        runs: Vec::new(),
        skipped: comparison.skipped,
    };
    for at in order {
        let entrant = &comparison.entrants[at];
        let name = entrant.system.name();
        // A system that cannot start is skipped, so that the others still get their report. If its
        // verdict counts and no run would be lost, the user gets the error immediately instead.
        let decides = entrant.decides;
        let may_skip = !decides || !set.runs.is_empty();
        // Each history lists the systems that were skipped.
        let mut skip = |reason: String| {
            set.skipped.push(SkippedSystem { system: name.to_owned(), reason, decides });
            set.runs.iter().try_for_each(|run| write_history(&comparison.out, run, &set, &systems))
        };
        if let Some(reason) = entrant.system.missing() {
            if !may_skip {
                return Err(RunnerError::Start {
                    system: name.to_owned(),
                    reason: anyhow::anyhow!(reason),
                }
                .into());
            }
            skip(reason)?;
            continue;
        }
        let nodes = comparison.nodes;
        let mut settings = comparison.settings;
        let pace = entrant.system.pace();
        settings.timeout = pace.timeout.unwrap_or(settings.timeout);
        settings.clients_per_node = pace.clients_per_node.unwrap_or(settings.clients_per_node);
        if let Some(deployment) = &plan.deployment {
            settings.timeout += distance_allowance(&plan);
            // A scenario may start a server long before the others that it needs.
            settings.restart_within += plan.length();
            settings.application_ttl = Duration::from_millis(deployment.ttl_ms);
        }
        // A failure to converge can only be proved by views taken after the convergence deadline.
        let convergence = pace.convergence.unwrap_or_default();
        settings.agree_within = settings.agree_within.max(convergence + Duration::from_secs(2));
        let on_phase = |phase| on_progress(name, phase);
        let recorded =
            match runner::run(&*entrant.system, &plan, nodes, settings, stop.clone(), &on_phase)
                .await
            {
                Ok(recorded) => recorded,
                Err(reason @ RunnerError::Start { .. }) if may_skip => {
                    skip(reason.to_string())?;
                    continue;
                }
                Err(reason) => return Err(reason.into()),
            };
        if set.schedule.is_null() {
            write_schedule(&comparison.out, &recorded.schedule)?;
            plan = recorded.schedule.clone().into();
            set.schedule = json!(recorded.schedule);
        }
        let run = finished_run(entrant, &comparison.plan, recorded);
        write_history(&comparison.out, &run, &set, &systems)?;
        set.runs.push(run);
    }
    set.runs.sort_by_key(|run| systems.iter().position(|system| *system == run.header.system));
    Ok(set)
}

fn finished_run(entrant: &Entrant, plan: &FaultPlan, recorded: RunRecord) -> FinishedRun {
    let required = recorded.schedule.kinds().iter().map(ToString::to_string).collect();
    let mut facts = vec![Fact::new(
        "took",
        format!("{:.1} s, starting and stopping included", recorded.took.as_secs_f64()),
    )];
    facts.extend(recorded.facts);
    let pace = entrant.system.pace();
    for (what, bound) in [
        ("request timeout", pace.timeout),
        ("time allowed for an election", pace.election),
        ("time allowed for convergence", pace.convergence),
    ] {
        facts.extend(bound.map(|bound| Fact::new(what, format!("{} s", bound.as_secs_f64()))));
    }
    facts.extend(late_steps(plan, &recorded.events).map(|late| Fact::of(FactKind::Warning, late)));
    facts.extend(recorded.warnings.into_iter().map(|warning| Fact::of(FactKind::Warning, warning)));
    FinishedRun {
        header: recorded.header,
        guarantees: entrant.system.guarantees(),
        capabilities: entrant.system.capabilities(),
        decides: entrant.decides,
        events: recorded.events,
        required,
        bounds: bounds(plan, pace),
        facts,
    }
}

/// Describes each step of a scenario that began late, for example after a slow restart.
fn late_steps(plan: &FaultPlan, events: &[HistoryEvent]) -> impl Iterator<Item = String> {
    let steps = if plan.deployment.is_some() { plan.faults.as_slice() } else { &[] };
    steps.iter().filter_map(|step| {
        let is_step = |event: &&HistoryEvent| {
            matches!(&event.operation, Operation::Fault(fault) if fault.id == step.id)
        };
        let began = Duration::from_nanos(events.iter().find(is_step)?.time);
        (began > step.at() + LATE).then(|| {
            let began = began.as_secs_f64();
            format!("the step \"{}\" had to wait until {began:.1}s", step.as_step())
        })
    })
}

/// Returns the time that the distance between regions adds to each limit. A request or an election
/// takes a few round trips.
fn distance_allowance(plan: &FaultPlan) -> Duration {
    4 * plan.regions().longest_round_trip()
}

/// Returns the time limits of a run. In a short run, the time allowed for an election is reduced so
/// that part of each fault remains to be checked, unless the system declares its own limit or a
/// scenario has chosen the lengths of the faults.
fn bounds(plan: &FaultPlan, pace: Pace) -> Bounds {
    let usual = Bounds::default();
    let spans = plan.faults.iter().filter_map(|fault| Some(fault.until()? - fault.at()));
    // Progress is not checked during shorter faults.
    let shortest = spans.filter(|span| *span >= SHORTEST_CHECKED).min();
    let shortened = match (shortest, &plan.deployment) {
        (Some(span), None) => usual.election.min(span - Duration::from_millis(500)),
        _ => usual.election,
    };
    let allowance = distance_allowance(plan);
    Bounds {
        election: pace.election.unwrap_or(shortened) + allowance,
        convergence: pace.convergence.unwrap_or(usual.convergence) + allowance,
        confirmation: pace.convergence.unwrap_or(usual.confirmation) + allowance,
    }
}

fn write_schedule(out: &Path, schedule: &Schedule) -> Result<(), CompareError> {
    let path = out.join("schedule.json");
    let text = serde_json::to_string_pretty(schedule).expect("numbers and fixed words are JSON");
    fs::write(&path, text + "\n").map_err(|error| CompareError::Unwritable { path, error })
}

fn write_history(
    out: &Path,
    run: &FinishedRun,
    set: &RunSet,
    systems: &[String],
) -> Result<(), CompareError> {
    let dir = out.join(&run.header.system);
    let path = dir.join(HISTORY_FILE);
    fs::create_dir_all(&dir)
        .and_then(|()| saved::write_history(&path, run, set, systems))
        .map_err(|error| CompareError::Unwritable { path, error })?;
    // If the history cannot be read as operations, the analysis reports an unknown verdict.
    let Ok(calls) = own::calls(&run.events) else { return Ok(()) };
    let path = dir.join("history.edn");
    fs::write(&path, export::edn_of_many(&export::all_registers(&calls.names, &calls.registers)))
        .map_err(|error| CompareError::Unwritable { path, error })
}
