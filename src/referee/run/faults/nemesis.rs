//! Carries out a plan: each fault at its time, several at once where they overlap. The history gets
//! an event whenever something becomes known about a fault.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_api::NodeId;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::actions::{ActionName, NemesisError, NodeEffect};
use super::links::set_links;
use super::plan::{FaultPlan, PlannedFault};
use super::probes;
use super::schedule::{FORMAT, Fault, Schedule};
use crate::run::history::{FaultEvent, Installed, What};
use crate::run::workload::context::RunContext;

/// How long before a fault the search for the leader begins, and how long after its time it ends.
const LEADER_BEFORE: Duration = Duration::from_millis(100);
const LEADER_AFTER: Duration = Duration::from_millis(1_000);
/// How long to wait for a node that another fault has stopped.
const UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Begins and ends all faults of the plan, and returns them with their targets. Faults without an
/// end are still in force then. `report` gets the name of each phase.
pub async fn carry_out(
    run: &Arc<RunContext>,
    plan: &FaultPlan,
    report: &(dyn Fn(&str) + Sync),
) -> Result<Schedule, NemesisError> {
    let (phases, mut new_phases) = unbounded_channel();
    let mut tasks = JoinSet::new();
    for fault in plan.faults.iter().cloned() {
        tasks.spawn(carry_out_one(run.clone(), fault, plan.seed, phases.clone()));
    }
    drop(phases);
    let mut faults = Vec::new();
    loop {
        tokio::select! {
            Some(phase) = new_phases.recv() => report(phase),
            done = tasks.join_next() => match done {
                Some(Ok(fault)) => faults.push(fault?),
                Some(Err(panic)) => return Err(NemesisError::new("a fault", panic.into())),
                None => break,
            },
        }
    }
    faults.sort_by_key(|fault| fault.id);
    let (nodes, length_ms) = (run.running.nodes(), plan.length_ms);
    Ok(Schedule { format: FORMAT, seed: plan.seed, nodes, length_ms, faults })
}

async fn carry_out_one(
    run: Arc<RunContext>,
    planned: PlannedFault,
    seed: u64,
    phases: UnboundedSender<&'static str>,
) -> Result<Fault, NemesisError> {
    let mut leader = None;
    if planned.needs_leader() {
        sleep_until(run.instant(planned.at().saturating_sub(LEADER_BEFORE))).await;
        leader = find_leader(&run, planned.at() + LEADER_AFTER).await;
    }
    let fault = planned.resolve(seed, &run.running.nodes(), leader);
    sleep_until(run.instant(planned.at())).await;
    if let Some(reason) = run.running.cannot(fault.action.name()) {
        skip(&run, &fault, &reason);
        return Ok(fault);
    }
    let _ = phases.send(fault.kind.as_str());
    let Some(delay) = begin(&run, &fault).await? else { return Ok(fault) };
    if let Some(until) = planned.until() {
        // A fault that had to wait for another one lasts as long as planned.
        sleep_until(run.instant(until + delay)).await;
        end(&run, &fault).await?;
        let _ = phases.send("healed");
    }
    Ok(fault)
}

/// Returns the leader, and waits for one if need be: otherwise the fault would hit a random node.
async fn find_leader(run: &RunContext, latest: Duration) -> Option<NodeId> {
    loop {
        match run.running.leader().await {
            None if run.running.has_leader() && run.now() < latest => sleep(Duration::from_millis(50)).await,
            leader => return leader,
        }
    }
}

fn skip(run: &RunContext, fault: &Fault, reason: &str) {
    record(run, fault, true, Installed::Skipped, reason);
    record(run, fault, false, Installed::Skipped, reason);
}

/// Returns how late the fault began, or none if it was skipped.
async fn begin(run: &Arc<RunContext>, fault: &Fault) -> Result<Option<Duration>, NemesisError> {
    if let Some(node) = wait_until_up(run, fault).await {
        skip(run, fault, &format!("node {node} was stopped already"));
        return Ok(None);
    }
    let delay = run.now().saturating_sub(Duration::from_millis(fault.at_ms));
    record(run, fault, true, Installed::Indeterminate, "under way");
    // Calls to a node that is just being stopped must not count as calls to a healthy node.
    run.active_faults().begin(fault);
    let (state, detail) = fault.action.begin(run).await?;
    record(run, fault, true, state, &detail);
    let active = run.active_faults().clone();
    run.contest().began(fault, &active, run.now());
    // A short fault is probed for as long as it lasts.
    let until = fault.until_ms.map(|until| run.instant(Duration::from_millis(until) + delay).into_std());
    probe_cut(run, fault, true, until).await;
    Ok(Some(delay))
}

async fn end(run: &Arc<RunContext>, fault: &Fault) -> Result<(), NemesisError> {
    record(run, fault, false, Installed::Indeterminate, "under way");
    let (state, detail) = undo(run, fault).await?;
    record(run, fault, false, state, &detail);
    run.contest().ended(fault, run.now());
    probe_cut(run, fault, false, None).await;
    Ok(())
}

async fn undo(run: &Arc<RunContext>, fault: &Fault) -> Result<(Installed, String), NemesisError> {
    let result = fault.action.end(run, fault).await?;
    run.active_faults().end(fault.id);
    // Nodes that were stopped have forgotten or missed the faults of their links.
    if fault.action.name().effect() >= NodeEffect::Pauses {
        set_links(run, "setting the links of nodes that came back").await?;
    }
    Ok(result)
}

/// Ends all faults that are still in force, except those that outlast the run.
pub async fn end_all(run: &Arc<RunContext>) -> Result<(), NemesisError> {
    let active = run.active_faults().all();
    for fault in active.into_iter().filter(|fault| fault.until_ms.is_some()) {
        undo(run, &fault).await?;
    }
    Ok(())
}

/// Waits until no other fault stops the nodes of this one. Returns a node that is still down.
async fn wait_until_up(run: &RunContext, fault: &Fault) -> Option<NodeId> {
    let end = Instant::now() + UP_TIMEOUT;
    loop {
        let down = fault.action.nodes().into_iter().find(|node| !run.active_faults().is_up(*node));
        if down.is_none() || Instant::now() >= end {
            return down;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Checks the links after a cut began or ended.
async fn probe_cut(run: &Arc<RunContext>, fault: &Fault, begins: bool, until: Option<Instant>) {
    if fault.action.name() == ActionName::Cut
        && let Err(difference) = probes::probe(run, until).await
    {
        record(run, fault, begins, Installed::Indeterminate, &difference);
    }
}

fn record(run: &RunContext, fault: &Fault, begins: bool, state: Installed, detail: &str) {
    run.recorder.nemesis(What::Fault(FaultEvent {
        id: fault.id,
        kind: fault.kind.to_string(),
        action: fault.action.name(),
        begins,
        lasts: fault.until_ms.is_none(),
        cut: fault.action.cut().to_vec(),
        nodes: fault.action.nodes(),
        state,
        detail: detail.to_owned(),
    }));
}
