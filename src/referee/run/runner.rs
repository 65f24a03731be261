//! Runs one system. The workload and the faults run concurrently. The runner then heals the faults,
//! waits for convergence, and reads every key.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::adapters::AdapterMonitor;
use super::injection::nemesis::{carry_out, resolved_schedule};
use super::phase::RunPhase;
use super::workload::clients::{self, RunClients, UsedKeys};
use super::workload::contest::{Contest, ExpectedFault, PlannedKind};
use super::workload::context::{ClientProcess, RunContext, Settings};
use super::workload::generator::Generator;
use super::workload::{holders, observer, watchers};
use crate::plan::fault_plan::FaultPlan;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::faults::schedule::Schedule;
use crate::shared::finished::Bounds;
use crate::shared::history::{HISTORY_FORMAT, Header, HistoryEvent, Operation};
use crate::shared::system::{Capabilities, Running, System};

const TOO_LONG: &str = "the history exceeds its size limit; lower --rate, or shorten the run";
const TASK_FAILED: &str = "a task of the referee failed";

/// Record of a run, before it is analysed.
#[derive(Clone, Debug)]
pub struct RunRecord {
    pub header: Header,
    pub events: Vec<HistoryEvent>,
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
/// When `stop` becomes true, the run is aborted with [`RunnerError::Interrupted`]. No process or
/// task outlives the run, regardless of how it ends.
pub async fn run(
    system: &dyn System,
    plan: &FaultPlan,
    nodes: usize,
    settings: Settings,
    mut stop: watch::Receiver<bool>,
    on_phase: &(dyn Fn(RunPhase) + Sync),
) -> Result<RunRecord, RunnerError> {
    let ordered = tokio::time::Instant::now();
    let name = || system.name().to_owned();
    on_phase(RunPhase::Starting);
    let running = tokio::select! {
        started = start(system, plan, nodes) => {
            started.map_err(|reason| RunnerError::Start { system: name(), reason })?
        }
        () = wait_for_stop(&mut stop) => return Err(RunnerError::Interrupted),
    };
    let context = Arc::new(create_context(running, system.capabilities(), plan, settings));

    let mut tasks = Tasks::default();
    let mut adapters = AdapterMonitor::default();
    let outcome = tokio::select! {
        outcome = run_phases(&context, plan, system, &mut tasks, on_phase) => Some(outcome),
        reason = context.running.breakdown() => Some(Err(reason)),
        () = context.recorder.wait_until_full() => Some(Err(anyhow!(TOO_LONG))),
        () = wait_for_stop(&mut stop) => None,
        never = adapters.watch(&context) => never,
    };

    // The history ends before the tasks are aborted, because an aborted application gives up its
    // lock without recording that. The tick records a stall that may have caused a failure.
    tasks.ticks.shutdown().await;
    context.tick();
    if let Some(Ok(_)) = outcome {
        context.recorder.nemesis(Operation::End);
    }
    let events = context.recorder.take();
    tasks.shut_down(&context).await;
    let outcome = outcome.ok_or(RunnerError::Interrupted)?;

    let mut facts = context.running.facts().await;
    facts.extend(adapters.latency());
    let (mut warnings, failure) = match outcome {
        // A program may have crashed since it was last polled.
        Ok(warnings) => (warnings, context.running.breakdown().now_or_never()),
        Err(reason) => (Vec::new(), Some(reason)),
    };
    if let Some(reason) = &failure {
        facts.push(Fact::of(FactKind::Unfinished, format!("{reason:#}")));
    }
    facts.extend(context.doubts().iter().map(|doubt| Fact::of(FactKind::Doubt, doubt)));

    let schedule = resolved_schedule(plan, context.running.nodes(), &events);
    let header = Header {
        format: HISTORY_FORMAT,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        system: name(),
        seed: plan.seed,
        nodes: context.running.nodes(),
        regions: plan.regions(),
        schedule: schedule.hash(),
        concurrency: clients::count_clients(&context, system.capabilities()) as u64,
    };

    // All tasks have ended, so nobody else holds the context. After a failure, nodes may still be
    // paused or partitioned, so the system is only dropped, which kills them.
    on_phase(RunPhase::Stopping);
    if let Some(context) = Arc::into_inner(context)
        && failure.is_none()
        && let Err(reason) = context.running.stop().await
    {
        warnings.push(format!("it did not shut down cleanly: {reason:#}"));
    }
    Ok(RunRecord { header, events, schedule, facts, warnings, took: ordered.elapsed() })
}

/// Starts a system, and puts the plan's distances between its nodes.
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

#[derive(Default)]
struct Tasks {
    clients: JoinSet<ClientProcess>,
    /// Each holder also returns the names and groups that it used.
    holders: JoinSet<(ClientProcess, Vec<String>, Vec<String>)>,
    applications: JoinSet<()>,
    watchers: JoinSet<()>,
    observers: JoinSet<()>,
    ticks: JoinSet<()>,
}

impl Tasks {
    /// Aborts the workload, and waits until its tasks and subtasks have let go of the system.
    async fn shut_down(mut self, context: &Arc<RunContext>) {
        self.clients.shutdown().await;
        self.holders.shutdown().await;
        self.applications.shutdown().await;
        self.watchers.shutdown().await;
        self.observers.shutdown().await;

        let aborted = tokio::time::Instant::now();
        while Arc::strong_count(context) > 1 && aborted.elapsed() < Duration::from_secs(2) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

fn create_context(
    running: Box<dyn Running>,
    capabilities: Capabilities,
    plan: &FaultPlan,
    settings: Settings,
) -> RunContext {
    let mut calm_since = Duration::ZERO;
    let mut ahead = Vec::new();
    // The steps of a fault share their kept names, which must be registered before the first step.
    for fault in &plan.faults {
        if fault.group == fault.id {
            ahead.push(ExpectedFault {
                id: fault.id,
                at: fault.at(),
                calm_since: calm_since.min(fault.at()),
            });
        }
        calm_since = calm_since.max(fault.until().unwrap_or(fault.at()));
    }
    // Contests are about names, so systems without names have none.
    let contest = match capabilities.names {
        true => Contest::new(running.nodes(), capabilities, &ahead),
        false => Contest::new(Vec::new(), capabilities, &[]),
    };
    let generator = Generator::new(plan.seed, capabilities);
    RunContext::new(running, settings, generator, contest, plan)
}

/// Runs the workload and the faults, and reads the final state. Returns warnings for the report.
async fn run_phases(
    context: &Arc<RunContext>,
    plan: &FaultPlan,
    system: &dyn System,
    tasks: &mut Tasks,
    on_phase: &(dyn Fn(RunPhase) + Sync),
) -> anyhow::Result<Vec<String>> {
    let capabilities = system.capabilities();
    on_phase(RunPhase::Calm);
    if capabilities.views {
        for node in context.running.nodes() {
            tasks.observers.spawn(observer::observe_forever(context.clone(), node));
        }
    }
    tasks.ticks.spawn(context.clone().tick_forever());
    // The last tenth of the run is for the final reads.
    let end = plan.length() - (plan.length() / 10).min(Duration::from_millis(1_500));
    let RunClients { random, writing, holding, reading, verifying } =
        clients::create_clients(context, capabilities);
    let clients = random.len();
    for caller in holding {
        tasks.holders.spawn(clients::hold_names(
            context.clone(),
            caller,
            capabilities,
            plan.seed,
            end,
        ));
    }
    let host = context.clone();
    tasks
        .applications
        .spawn(async move { host.running.run_applications(host.clone(), host.instant(end)).await });
    let (finish, finished) = watch::channel(false);
    if capabilities.watch {
        for settings in watchers::for_nodes(&context.running.nodes(), holders::PREFIX) {
            tasks.watchers.spawn(watchers::follow(context.clone(), settings, finished.clone()));
        }
    }
    for caller in random {
        tasks.clients.spawn(clients::make_random_calls(
            context.clone(),
            caller,
            plan.seed,
            clients,
            capabilities.registers,
            end,
        ));
    }
    for caller in writing {
        tasks.clients.spawn(clients::make_planned_calls(
            context.clone(),
            caller,
            PlannedKind::Writes,
            end,
        ));
    }
    for caller in reading {
        tasks.clients.spawn(clients::make_planned_calls(
            context.clone(),
            caller,
            PlannedKind::Reads,
            end,
        ));
    }
    for caller in verifying {
        tasks.clients.spawn(clients::make_immediate_reads(context.clone(), caller, end));
    }
    carry_out(context, plan, capabilities, on_phase).await?;

    let mut callers = Vec::new();
    let mut held = UsedKeys::default();
    while let Some(done) = tasks.clients.join_next().await {
        callers.push(done.context(TASK_FAILED)?);
    }
    while let Some(done) = tasks.applications.join_next().await {
        done.context(TASK_FAILED)?;
    }
    while let Some(done) = tasks.holders.join_next().await {
        let (caller, names, groups) = done.context(TASK_FAILED)?;
        callers.push(caller);
        held.names.extend(names);
        held.groups.extend(groups);
    }
    tasks.observers.shutdown().await;
    let outage = context.throttle().longest_outage(end);
    on_phase(RunPhase::Settling);
    if let Some(caller) = callers.first_mut() {
        clients::wait_for_recovery(context, caller).await;
    }
    // Before that bound, nodes may agree merely because none of them has applied the last write.
    let min_wait = match system.guarantees().is_only_eventual() {
        true => system.pace().convergence.unwrap_or(Bounds::default().confirmation),
        false => Duration::ZERO,
    };
    let agreed = !capabilities.views || observer::wait_for_agreement(context, min_wait).await;
    on_phase(RunPhase::Reading);
    let unread =
        clients::read_everything(context, callers, &held, system.guarantees().leader_only).await;
    finish.send_replace(true);
    while let Some(done) = tasks.watchers.join_next().await {
        done.context(TASK_FAILED)?;
    }

    let mut warnings = Vec::new();
    if unread > 0 {
        context.doubts().insert(format!(
            "the nodes were too slow or unavailable for {unread} of the final reads"
        ));
    }
    if capabilities.registers && outage > plan.length() / 2 {
        context.doubts().insert(format!(
            "no request succeeded for {} s, which is most of the run. If followers are slow to \
             catch up, lower --rate or make the run longer",
            outage.as_secs()
        ));
    }
    if !agreed {
        let within = context.settings.agree_within.as_secs();
        warnings
            .push(format!("its servers did not converge within {within} s of the last operation"));
    }
    Ok(warnings)
}

/// Returns when `stop` becomes true. Never returns if nobody can change it any more.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    if stop.wait_for(|stop| *stop).await.is_err() {
        std::future::pending().await
    }
}
