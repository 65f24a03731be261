//! Runs one system from its start to its stop, and returns the history. A run has these steps:
//!
//! 1. Start the system's nodes.
//! 2. Run the workload, and inject the plan's faults at the same time.
//! 3. Wait until the nodes have recovered and converged.
//! 4. Read every key, so that the history shows the final state.
//! 5. End the history, and stop the tasks and the system.
//!
//! Steps 2 to 4 may be cut short, for example by a crash, but step 5 always follows. The runner
//! does not judge the history. It only notes *doubts*, which are reasons why the run has tested too
//! little to count as a pass.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::adapters::AdapterMonitor;
use super::injection::nemesis;
use super::phase::RunPhase;
use super::tasks::{FinishedWorkload, Tasks};
use super::workload::clients::RunClients;
use super::workload::context::{RunContext, Settings};
use super::workload::task_context::TaskContext;
use super::workload::{final_reads, observer};
use crate::plan::fault_plan::FaultPlan;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::faults::schedule::Schedule;
use crate::shared::finished::Bounds;
use crate::shared::history::{HISTORY_FORMAT, Header, HistoryEvent, Operation};
use crate::shared::system::{Running, System};

const TOO_LONG: &str = "the history exceeds its size limit; lower --rate, or shorten the run";
/// The last tenth of a run, but at most this much, is for the final reads.
const FINAL_READS_TIME_MAX: Duration = Duration::from_millis(1_500);

/// Record of a run, before it is analysed.
#[derive(Clone, Debug)]
pub struct RunRecord {
    /// The first line of the history, which describes the run.
    pub header: Header,
    /// The history.
    pub events: Vec<HistoryEvent>,
    /// The plan's faults, aimed at the leaders that the run found.
    pub schedule: Schedule,
    /// Facts that the system reports: program, version, settings.
    pub facts: Vec<Fact>,
    /// Problems that the report mentions, but that do not affect the verdict.
    pub warnings: Vec<String>,
    /// Time from the start of the system to the end of the run.
    pub took: Duration,
}

/// The reason why a run produced no history to check. This never counts as a pass.
#[derive(Debug, thiserror::Error)]
pub enum RunnerError {
    #[error("interrupted")]
    Interrupted,
    #[error("{system} did not start: {reason:#}")]
    Start { system: String, reason: anyhow::Error },
}

/// Runs a system. `on_phase` is called with each phase as it begins.
///
/// Once the workload has begun, a failure ends the run early but is not an error, because the
/// history may already prove a violation. The record then has a fact [`FactKind::Unfinished`].
///
/// When `stop` becomes true, the run is aborted with [`RunnerError::Interrupted`]. However the run
/// ends, its tasks are aborted, and the system is stopped or dropped, which kills its nodes.
pub async fn run(
    system: &dyn System,
    plan: &FaultPlan,
    nodes: usize,
    settings: Settings,
    mut stop: watch::Receiver<bool>,
    on_phase: &(dyn Fn(RunPhase) + Sync),
) -> Result<RunRecord, RunnerError> {
    let started_at = Instant::now();
    on_phase(RunPhase::Starting);
    let running = start_unless_stopped(system, plan, nodes, &mut stop).await?;
    let context = Arc::new(RunContext::new(running, system.capabilities(), plan, settings));

    let recording = record_history(&context, system, plan, &mut stop, on_phase).await?;
    let Recording { events, facts, mut warnings, has_failed } = recording;
    let schedule = nemesis::resolved_schedule(plan, context.running.nodes(), &events);
    let header = create_header(&context, system, plan, &schedule);

    // After a failure, nodes may still be paused or partitioned, so the system is only dropped,
    // which kills them.
    on_phase(RunPhase::Stopping);
    if has_failed {
        drop(context);
    } else if let Err(reason) = stop_system(context).await {
        warnings.push(format!("it did not shut down cleanly: {reason:#}"));
    }
    Ok(RunRecord { header, events, schedule, facts, warnings, took: started_at.elapsed() })
}

async fn start_unless_stopped(
    system: &dyn System,
    plan: &FaultPlan,
    nodes: usize,
    stop: &mut watch::Receiver<bool>,
) -> Result<Box<dyn Running>, RunnerError> {
    let started = tokio::select! {
        started = start(system, plan, nodes) => started,
        () = wait_for_stop(stop) => return Err(RunnerError::Interrupted),
    };
    started.map_err(|reason| RunnerError::Start { system: system.name().to_owned(), reason })
}

/// Starts a system, and adds the latency between the plan's regions to its links.
async fn start(
    system: &dyn System,
    plan: &FaultPlan,
    nodes: usize,
) -> anyhow::Result<Box<dyn Running>> {
    let running = system.start_led_by(plan.first_leader(), nodes, plan.seed).await?;
    let latency = plan.regions().latency();
    if !latency.is_empty() {
        // Figures without the latency would not be comparable with those of other systems.
        if let Some(reason) = running.cannot(ActionName::Delay) {
            anyhow::bail!("the latency between regions is impossible ({reason})");
        }
        running.set_links(&BrokenLinks { latency, ..BrokenLinks::default() }).await?;
    }
    Ok(running)
}

/// The reason why the phases of a run are over.
enum RunEnd {
    Completed { warnings: Vec<String> },
    Failed(anyhow::Error),
    Interrupted,
}

/// Everything that was observed while the system ran.
struct Recording {
    events: Vec<HistoryEvent>,
    facts: Vec<Fact>,
    warnings: Vec<String>,
    /// True if the run is unfinished. One of the facts then gives the reason.
    has_failed: bool,
}

/// Runs the phases until they are complete or something cuts them short. Then ends the history and
/// the tasks, but leaves the system running.
async fn record_history(
    context: &Arc<RunContext>,
    system: &dyn System,
    plan: &FaultPlan,
    stop: &mut watch::Receiver<bool>,
    on_phase: &(dyn Fn(RunPhase) + Sync),
) -> Result<Recording, RunnerError> {
    // The first branch that completes cancels the others. The tasks are kept outside of the
    // branches, so that they can be shut down in order however the run ends.
    let mut tasks = Tasks::new(context.clone());
    let mut adapters = AdapterMonitor::default();
    let end = tokio::select! {
        result = run_phases(system, plan, &mut tasks, on_phase) => match result {
            Ok(warnings) => RunEnd::Completed { warnings },
            Err(reason) => RunEnd::Failed(reason),
        },
        reason = context.running.breakdown() => RunEnd::Failed(reason),
        () = context.recorder.wait_until_full() => RunEnd::Failed(anyhow!(TOO_LONG)),
        () = wait_for_stop(stop) => RunEnd::Interrupted,
        never = adapters.watch(context) => never,
    };

    // The history ends before the tasks are aborted, because an aborted application gives up its
    // lock without recording that.
    let events = end_history(context, &mut tasks, &end).await;
    tasks.shut_down().await;

    add_facts(context, &adapters, events, end).await
}

/// Completes the recording with the facts of the system, the reason for a failure, and the doubts.
/// An interrupted run has no recording.
async fn add_facts(
    context: &RunContext,
    adapters: &AdapterMonitor,
    events: Vec<HistoryEvent>,
    end: RunEnd,
) -> Result<Recording, RunnerError> {
    let (warnings, mut failure) = match end {
        RunEnd::Completed { warnings } => (warnings, None),
        RunEnd::Failed(reason) => (Vec::new(), Some(reason)),
        RunEnd::Interrupted => return Err(RunnerError::Interrupted),
    };

    let mut facts = context.running.facts().await;
    facts.extend(adapters.latency());

    // A program may have crashed since `breakdown` was last polled.
    if failure.is_none() {
        failure = context.running.breakdown().now_or_never();
    }
    if let Some(reason) = &failure {
        facts.push(Fact::of(FactKind::Unfinished, format!("{reason:#}")));
    }

    facts.extend(context.doubts().iter().map(|doubt| Fact::of(FactKind::Doubt, doubt)));
    Ok(Recording { events, facts, warnings, has_failed: failure.is_some() })
}

/// Runs the workload and the faults, and reads the final state. Returns warnings for the report.
async fn run_phases(
    system: &dyn System,
    plan: &FaultPlan,
    tasks: &mut Tasks,
    on_phase: &(dyn Fn(RunPhase) + Sync),
) -> anyhow::Result<Vec<String>> {
    let context = &tasks.context();
    let capabilities = system.capabilities();
    let workload_end = plan.length() - (plan.length() / 10).min(FINAL_READS_TIME_MAX);

    on_phase(RunPhase::Calm);
    tasks.start(capabilities, plan.seed, workload_end);
    nemesis::carry_out(context, plan, capabilities, on_phase).await?;
    let FinishedWorkload { mut callers, held } = tasks.finish_workload().await?;
    let outage = context.throttle().longest_outage(workload_end);

    on_phase(RunPhase::Settling);
    if let Some(caller) = callers.first_mut() {
        final_reads::wait_for_recovery(context, caller).await;
    }
    let warnings = wait_for_convergence(context, system).await;

    on_phase(RunPhase::Reading);
    let unread = final_reads::read_everything(context, callers, held, system.guarantees()).await;
    tasks.finish_watchers().await?;

    doubt_if_unread(context, unread);
    if capabilities.registers {
        doubt_if_mostly_down(context, outage, plan.length());
    }
    Ok(warnings)
}

/// Waits until all nodes have the same local state, if the system shows that state. Returns a
/// warning if the time runs out.
async fn wait_for_convergence(context: &Arc<TaskContext>, system: &dyn System) -> Vec<String> {
    if !system.capabilities().views {
        return Vec::new();
    }

    // In an eventually consistent system, nodes may at first agree merely because none of them has
    // applied the last write.
    let min_wait = if system.guarantees().is_only_eventual() {
        system.pace().convergence.unwrap_or(Bounds::default().confirmation)
    } else {
        Duration::ZERO
    };
    if observer::wait_for_agreement(context, min_wait).await {
        return Vec::new();
    }

    let within = context.settings.agree_within.as_secs();
    vec![format!("its servers did not converge within {within} s of the last operation")]
}

/// Notes a doubt if some keys were not read at the end, because a lost write could hide in them.
fn doubt_if_unread(context: &RunContext, unread: usize) {
    if unread > 0 {
        context.doubts().insert(format!(
            "the nodes were too slow or unavailable for {unread} of the final reads"
        ));
    }
}

/// Notes a doubt if the longest outage took up most of the run, which then tested little.
fn doubt_if_mostly_down(context: &RunContext, outage: Duration, run_length: Duration) {
    if outage > run_length / 2 {
        context.doubts().insert(format!(
            "no request succeeded for {} s, which is most of the run. If followers are slow to \
             catch up, lower --rate or make the run longer",
            outage.as_secs()
        ));
    }
}

/// Records the last events, and returns the history. Only a complete run gets the event `End`.
async fn end_history(context: &RunContext, tasks: &mut Tasks, end: &RunEnd) -> Vec<HistoryEvent> {
    // A tick checks whether the referee's own machine has stalled. The last one records a stall
    // that may have caused a failure.
    tasks.stop_ticks().await;
    context.tick();

    if let RunEnd::Completed { .. } = end {
        context.recorder.nemesis(Operation::End);
    }
    context.recorder.take()
}

fn create_header(
    context: &RunContext,
    system: &dyn System,
    plan: &FaultPlan,
    schedule: &Schedule,
) -> Header {
    Header {
        format: HISTORY_FORMAT,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        system: system.name().to_owned(),
        seed: plan.seed,
        nodes: context.running.nodes(),
        regions: plan.regions(),
        schedule: schedule.hash(),
        concurrency: RunClients::count(context, system.capabilities()) as u64,
    }
}

/// Shuts the system down cleanly. That is impossible if a task has not ended in time and still has
/// the context. The nodes are then killed when that task drops the context.
async fn stop_system(context: Arc<RunContext>) -> anyhow::Result<()> {
    match Arc::into_inner(context) {
        Some(context) => context.running.stop().await,
        None => Ok(()),
    }
}

/// Returns when `stop` becomes true. Never returns if nobody can change it any more.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    if stop.wait_for(|stop| *stop).await.is_err() {
        std::future::pending().await
    }
}
