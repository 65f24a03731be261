//! Runs several systems under one schedule of faults: the library side of `quorate compare`.
//!
//! The systems run one after the other, and each history is saved as soon as its run ends. For the
//! comparison to be fair, the faults have to hit every system in the same way. A plan therefore
//! chooses nodes relative to the leader, and each run aims the faults at its own leader. A system
//! without a leader has nothing to aim at, so it gets the very nodes that were hit in the first
//! run.
//!
//! A violated claim of any system counts towards the overall verdict. A system *decides* if its
//! unknown verdict or unfinished run counts too.

use std::cmp::Reverse;
use std::fs;
use std::io;
use std::path::PathBuf;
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
use crate::shared::faults::schedule::{Fault, Schedule};
use crate::shared::finished::{Bounds, FinishedRun, RunSet, SkippedSystem};
use crate::shared::history::{HistoryEvent, Operation};
use crate::shared::system::{Pace, System};

/// Minimum length of a fault during which the majority must elect a leader and make progress.
const SHORTEST_CHECKED: Duration = Duration::from_millis(2_000);
/// The part of the shortest checked fault that must remain after the time allowed for an election.
const PROGRESS_MIN: Duration = Duration::from_millis(500);
/// The time for which the nodes are still observed after the deadline for convergence.
const CONVERGENCE_MARGIN: Duration = Duration::from_secs(2);
/// The delay after which a step of a scenario gets a warning.
const LATE: Duration = Duration::from_millis(500);

/// The input of [`compare()`].
pub struct Comparison {
    /// Systems in the order of the report.
    pub entrants: Vec<Entrant>,
    /// Systems that were requested, but are already known not to run. The report lists them.
    pub skipped: Vec<SkippedSystem>,
    /// The planned faults. Each run resolves their targets relative to its own leader.
    pub plan: FaultPlan,
    /// Number of nodes in each cluster.
    pub nodes: usize,
    /// The settings of the workload. A system may override some of them with its [`Pace`].
    pub settings: Settings,
    /// Existing directory for the schedule and each system's history.
    pub out: PathBuf,
    /// The exact command that repeats these runs.
    pub command: String,
    /// The start of the comparison, as RFC 3339 in UTC.
    pub started_at: String,
    /// Details that apply to all runs, such as the machine.
    pub facts: Vec<Fact>,
}

/// A system that takes part in a comparison.
pub struct Entrant {
    pub system: Box<dyn System>,
    /// True if even an unknown verdict of this system counts towards the overall verdict.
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

/// Runs all systems sequentially, and saves their histories. `on_progress` is called with the
/// system and the phase as each phase begins.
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
    let mut output = ComparisonOutput::new(&comparison);
    let mut plan = comparison.plan.clone();

    for entrant in running_order(&comparison.entrants) {
        let system = &*entrant.system;
        let settings = adapt_settings(comparison.settings, system.pace(), &plan);
        let on_phase = |phase| on_progress(system.name(), phase);

        // A system that cannot start is skipped, so that the others still get their report. If it
        // decides and no run would be lost, the user gets the error immediately instead.
        let may_skip = !entrant.decides || output.has_runs();
        if let Some(reason) = system.missing() {
            if !may_skip {
                let system = system.name().to_owned();
                return Err(RunnerError::Start { system, reason: anyhow::anyhow!(reason) }.into());
            }
            output.add_skipped(entrant, reason)?;
            continue;
        }

        let run = runner::run(system, &plan, comparison.nodes, settings, stop.clone(), &on_phase);
        let record = match run.await {
            Ok(record) => record,
            Err(error @ RunnerError::Start { .. }) if may_skip => {
                output.add_skipped(entrant, error.to_string())?;
                continue;
            }
            Err(error) => return Err(error.into()),
        };

        // The first run shows which nodes the faults really hit. All later runs start from those.
        if !output.has_runs() {
            output.set_schedule(&record.schedule)?;
            plan = record.schedule.clone().into();
        }
        output.add_run(finished_run(entrant, &comparison.plan, record))?;
    }

    Ok(output.finish())
}

/// Puts the systems with a leader first, so that leaderless systems can copy their targets. Within
/// each of the two groups, the systems that decide come first.
fn running_order(entrants: &[Entrant]) -> Vec<&Entrant> {
    let mut order: Vec<&Entrant> = entrants.iter().collect();
    order.sort_by_key(|entrant| {
        let has_leader = entrant.system.capabilities().leader;
        Reverse((has_leader, entrant.decides))
    });
    order
}

/// Adapts the settings of the comparison to one system, and to the scenario if there is one.
fn adapt_settings(mut settings: Settings, pace: Pace, plan: &FaultPlan) -> Settings {
    settings.timeout = pace.timeout.unwrap_or(settings.timeout);
    settings.clients_per_node = pace.clients_per_node.unwrap_or(settings.clients_per_node);

    if let Some(deployment) = &plan.deployment {
        settings.timeout += distance_allowance(plan);
        // A scenario may start a server long before the others that it needs.
        settings.restart_within += plan.length();
        settings.application_ttl = Duration::from_millis(deployment.ttl_ms);
    }

    // A failure to converge can only be proved by views taken after the convergence deadline.
    let convergence = pace.convergence.unwrap_or_default();
    settings.agree_within = settings.agree_within.max(convergence + CONVERGENCE_MARGIN);
    settings
}

/// Returns the time that the distance between regions adds to each limit. A request or an election
/// takes a few round trips.
fn distance_allowance(plan: &FaultPlan) -> Duration {
    4 * plan.regions().longest_round_trip()
}

/// Adds to the record of a run everything else that its verdict and the report depend on.
fn finished_run(entrant: &Entrant, plan: &FaultPlan, record: RunRecord) -> FinishedRun {
    let pace = entrant.system.pace();

    let took = format!("{:.1} s, starting and stopping included", record.took.as_secs_f64());
    let mut facts = vec![Fact::new("took", took)];
    facts.extend(record.facts);
    facts.extend(pace_facts(pace));
    for warning in late_steps(plan, &record.events).into_iter().chain(record.warnings) {
        facts.push(Fact::of(FactKind::Warning, warning));
    }

    FinishedRun {
        header: record.header,
        guarantees: entrant.system.guarantees(),
        capabilities: entrant.system.capabilities(),
        decides: entrant.decides,
        events: record.events,
        required: record.schedule.kinds().iter().map(ToString::to_string).collect(),
        bounds: bounds(plan, pace),
        facts,
    }
}

/// Describes the time limits that a system has chosen for itself.
fn pace_facts(pace: Pace) -> Vec<Fact> {
    let limits = [
        ("request timeout", pace.timeout),
        ("time allowed for an election", pace.election),
        ("time allowed for convergence", pace.convergence),
    ];

    let mut facts = Vec::new();
    for (label, limit) in limits {
        if let Some(limit) = limit {
            facts.push(Fact::new(label, format!("{} s", limit.as_secs_f64())));
        }
    }
    facts
}

/// Describes each step of a scenario that began late, for example after a slow restart.
fn late_steps(plan: &FaultPlan, events: &[HistoryEvent]) -> Vec<String> {
    let is_scenario = plan.deployment.is_some();
    if !is_scenario {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for step in &plan.faults {
        if let Some(began) = actual_start(step, events)
            && began > step.at() + LATE
        {
            let seconds = began.as_secs_f64();
            warnings
                .push(format!("the step \"{}\" had to wait until {seconds:.1}s", step.as_step()));
        }
    }
    warnings
}

/// Returns the time of the first event of a step, or `None` if the step never began.
fn actual_start(step: &Fault, events: &[HistoryEvent]) -> Option<Duration> {
    let first = events
        .iter()
        .find(|event| matches!(&event.operation, Operation::Fault(fault) if fault.id == step.id))?;
    Some(Duration::from_nanos(first.time))
}

/// Returns the time limits by which a run is judged. A system's own limits replace the usual ones.
fn bounds(plan: &FaultPlan, pace: Pace) -> Bounds {
    let mut usual = Bounds::default();

    // In a short run, the usual time for an election could cover a whole fault, and leave nothing
    // to check. A scenario keeps the usual time, because its author has chosen the faults' lengths.
    let is_scenario = plan.deployment.is_some();
    if !is_scenario && let Some(shortest) = shortest_checked_fault(plan) {
        usual.election = usual.election.min(shortest - PROGRESS_MIN);
    }

    let allowance = distance_allowance(plan);
    Bounds {
        election: pace.election.unwrap_or(usual.election) + allowance,
        convergence: pace.convergence.unwrap_or(usual.convergence) + allowance,
        confirmation: pace.convergence.unwrap_or(usual.confirmation) + allowance,
    }
}

/// Returns the length of the shortest fault during which progress is checked.
fn shortest_checked_fault(plan: &FaultPlan) -> Option<Duration> {
    let lengths = plan.faults.iter().filter_map(|fault| Some(fault.until()? - fault.at()));
    lengths.filter(|length| *length >= SHORTEST_CHECKED).min()
}

/// The results of a comparison so far. Each change is also written to the comparison's directory,
/// so that the finished runs survive if a later run fails or is interrupted.
struct ComparisonOutput {
    dir: PathBuf,
    /// The names of all entrants, in the order of the report.
    systems: Vec<String>,
    set: RunSet,
}

impl ComparisonOutput {
    fn new(comparison: &Comparison) -> Self {
        let entrants = &comparison.entrants;
        Self {
            dir: comparison.out.clone(),
            systems: entrants.iter().map(|entrant| entrant.system.name().to_owned()).collect(),
            set: RunSet {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                seed: comparison.plan.seed,
                command: comparison.command.clone(),
                started_at: comparison.started_at.clone(),
                schedule: Value::Null,
                facts: comparison.facts.clone(),
                runs: Vec::new(),
                skipped: comparison.skipped.clone(),
            },
        }
    }

    fn has_runs(&self) -> bool {
        !self.set.runs.is_empty()
    }

    fn set_schedule(&mut self, schedule: &Schedule) -> Result<(), CompareError> {
        self.set.schedule = json!(schedule);

        let path = self.dir.join("schedule.json");
        let text =
            serde_json::to_string_pretty(schedule).expect("numbers and fixed words are JSON");
        fs::write(&path, text + "\n").map_err(|error| CompareError::Unwritable { path, error })
    }

    fn add_run(&mut self, run: FinishedRun) -> Result<(), CompareError> {
        debug_assert!(!self.set.schedule.is_null(), "a history is saved without its schedule");
        self.write_history(&run)?;
        self.set.runs.push(run);
        Ok(())
    }

    fn add_skipped(&mut self, entrant: &Entrant, reason: String) -> Result<(), CompareError> {
        let system = entrant.system.name().to_owned();
        self.set.skipped.push(SkippedSystem { system, reason, decides: entrant.decides });

        // Each history lists the skipped systems, so the earlier histories are now out of date.
        for run in &self.set.runs {
            self.write_history(run)?;
        }
        Ok(())
    }

    /// Writes the history of a run in Quorate's format, and as EDN for other checkers.
    fn write_history(&self, run: &FinishedRun) -> Result<(), CompareError> {
        let dir = self.dir.join(&run.header.system);
        let path = dir.join(HISTORY_FILE);
        fs::create_dir_all(&dir)
            .and_then(|()| saved::write_history(&path, run, &self.set, &self.systems))
            .map_err(|error| CompareError::Unwritable { path, error })?;

        // If the history cannot be read as operations, the analysis reports an unknown verdict.
        let Ok(calls) = own::calls(&run.events) else { return Ok(()) };
        let edn = export::edn_of_many(&export::all_registers(&calls.names, &calls.registers));
        let path = dir.join("history.edn");
        fs::write(&path, edn).map_err(|error| CompareError::Unwritable { path, error })
    }

    fn finish(mut self) -> RunSet {
        saved::sort_runs(&mut self.set.runs, &self.systems);
        self.set
    }
}
