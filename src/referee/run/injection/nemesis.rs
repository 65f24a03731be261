//! Executes a fault plan. Each fault is injected at its time, and faults may overlap. Every change
//! in a fault's state is recorded in the history.
//!
//! A fault *may* be active from its first event to its last. It is *certainly* active from the last
//! event of its beginning, if that event says `installed`, to the first event of its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_api::NodeId;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::execute::{self, ActionOutcome, ActionResult, NemesisError, set_links};
use super::probes::{self, ProbedPartition};
use crate::plan::fault_plan::FaultPlan;
use crate::run::phase::RunPhase;
use crate::run::workload::context::RunContext;
use crate::shared::faults::actions::{ActionName, NodeEffect};
use crate::shared::faults::schedule::{FORMAT, Fault, Schedule};
use crate::shared::history::{FaultEvent, FaultState, HistoryEvent, Operation};
use crate::shared::system::Capabilities;

/// The window around a fault's planned start in which the nemesis looks for the leader.
const LEADER_BEFORE: Duration = Duration::from_millis(100);
const LEADER_AFTER: Duration = Duration::from_millis(1_000);
/// How long to wait for a node that another fault has stopped.
const UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Begins and ends all faults of the plan. Permanent faults are still active afterwards, and after
/// an error any fault may be. `report` is called with each phase.
pub async fn carry_out(
    run: &Arc<RunContext>,
    plan: &FaultPlan,
    capabilities: Capabilities,
    report: &(dyn Fn(RunPhase) + Sync),
) -> Result<(), NemesisError> {
    let (phases, mut new_phases) = unbounded_channel();
    let mut groups = BTreeMap::<u64, Vec<Fault>>::new();
    plan.faults.iter().for_each(|fault| groups.entry(fault.group).or_default().push(fault.clone()));
    let mut tasks = JoinSet::new();
    for steps in groups.into_values() {
        // A simple Raft restarts the repair of its followers' logs after each leader change, so it
        // would never recover without a break. The first fault of each kind is always injected.
        let is_repeated = plan
            .faults
            .iter()
            .any(|other| other.kind == steps[0].kind && other.group < steps[0].group);
        let spares_backlog = capabilities.registers && is_repeated;
        tasks.spawn(carry_out_steps(
            run.clone(),
            steps,
            capabilities.leader,
            spares_backlog,
            phases.clone(),
        ));
    }
    drop(phases);
    loop {
        tokio::select! {
            Some(phase) = new_phases.recv() => report(phase),
            done = tasks.join_next() => match done {
                Some(Ok(outcome)) => outcome?,
                Some(Err(panic)) => return Err(NemesisError::new("a fault", panic.into())),
                None => return Ok(()),
            },
        }
    }
}

/// Returns the plan's faults, aimed at the leaders that a run found. A fault that the run did not
/// reach keeps its planned targets.
pub fn resolved_schedule(
    plan: &FaultPlan,
    nodes: Vec<NodeId>,
    events: &[HistoryEvent],
) -> Schedule {
    let mut leader_of_group = BTreeMap::new();
    for event in events {
        if let Operation::Fault(FaultEvent { id, leader: Some(leader), .. }) = event.operation
            && let Some(step) = plan.faults.iter().find(|step| step.id == id)
        {
            leader_of_group.insert(step.group, leader);
        }
    }

    let resolve = |step: &Fault| match leader_of_group.get(&step.group) {
        Some(leader) => step.aimed_at(*leader, nodes.len()),
        None => step.clone(),
    };
    let mut faults: Vec<Fault> = plan.faults.iter().map(resolve).collect();
    faults.sort_by_key(|fault| fault.id);

    let length_ms = plan.length_ms;
    let deployment = plan.deployment.clone();
    Schedule { format: FORMAT, seed: plan.seed, nodes, length_ms, deployment, faults }
}

/// Aims all steps of one fault at the system's leader, and executes them. The leader is looked up
/// only once, because the steps must agree on their nodes. If there is no leader, the steps keep
/// their planned targets.
async fn carry_out_steps(
    run: Arc<RunContext>,
    mut steps: Vec<Fault>,
    has_leader: bool,
    spares_backlog: bool,
    phases: UnboundedSender<RunPhase>,
) -> Result<(), NemesisError> {
    let first = steps.iter().map(Fault::at).min().unwrap_or_default();
    let search = find_leader(&run, first);
    let leader = match steps[0].leader {
        _ if !has_leader => None,
        Some(_) => search.await,
        // This fault only records the leader, so it does not wait for one.
        None => timeout_at(run.instant(first), search).await.ok().flatten(),
    };
    if let Some(leader) = leader {
        steps = steps.iter().map(|step| step.aimed_at(leader, run.running.nodes().len())).collect();
    }
    if spares_backlog && run.throttle().has_backlog(run.now()) {
        for fault in &steps {
            Injection { run: &run, fault, leader }
                .skip("the cluster had not recovered from earlier faults");
        }
        return Ok(());
    }
    steps
        .iter_mut()
        .for_each(|step| step.action.move_to_servers(|node| run.running.server_of(node)));
    try_join_all(
        steps.iter().map(|fault| Injection { run: &run, fault, leader }.carry_out(&phases)),
    )
    .await?;
    Ok(())
}

/// Returns the leader at a time of the run, and waits a little if there is none.
async fn find_leader(run: &RunContext, at: Duration) -> Option<NodeId> {
    sleep_until(run.instant(at.saturating_sub(LEADER_BEFORE))).await;
    loop {
        match run.running.leader().await {
            None if run.now() < at + LEADER_AFTER => sleep(Duration::from_millis(50)).await,
            leader => return leader,
        }
    }
}

/// One step of a fault in one run.
#[derive(Clone, Copy)]
struct Injection<'a> {
    run: &'a Arc<RunContext>,
    fault: &'a Fault,
    /// The leader that was found.
    leader: Option<NodeId>,
}

impl Injection<'_> {
    async fn carry_out(self, phases: &UnboundedSender<RunPhase>) -> Result<(), NemesisError> {
        let Self { run, fault, .. } = self;
        sleep_until(run.instant(fault.at())).await;
        if let Some(reason) = run.running.cannot(fault.action.name()) {
            self.skip(&reason);
            return Ok(());
        }
        let _ = phases.send(RunPhase::Fault { kind: fault.kind.clone() });
        if let Err(reason) = wait_until_up(run, fault).await {
            self.skip(&reason);
            return Ok(());
        }
        // A fault that had to wait lasts as long as planned.
        let delay = run.now().saturating_sub(fault.at());
        let until = fault.until().map(|until| run.instant(until + delay));
        self.begin(until).await?;
        if let Some(until) = until {
            sleep_until(until).await;
            self.end().await?;
            let _ = phases.send(RunPhase::Healed);
        }
        Ok(())
    }

    fn skip(self, reason: &str) {
        self.record(true, FaultState::Skipped, reason);
        self.record(false, FaultState::Skipped, reason);
    }

    async fn begin(self, until: Option<Instant>) -> Result<(), NemesisError> {
        let Self { run, fault, .. } = self;
        self.record(true, FaultState::Indeterminate, "under way");
        // Requests to a node that is being stopped must not count as requests to a healthy node.
        run.active_faults().begin(fault);
        let ActionOutcome { state, detail, .. } = execute::begin(run, fault).await?;
        self.record(true, state, &detail);
        run.fault_began.send_replace(());
        let active = run.active_faults().clone();
        run.contest().began(fault, &active, run.now());
        if fault.action.name() == ActionName::Partition {
            // A short fault is probed for as long as it lasts.
            match probes::probe(run, fault.action.partition(), until).await {
                Ok(ProbedPartition::Held) => {}
                Ok(ProbedPartition::Leaked) => {
                    self.record(true, state, "the links let probes through at first")
                }
                Err(difference) => self.record(true, FaultState::Indeterminate, &difference),
            }
        }
        Ok(())
    }

    async fn end(self) -> Result<(), NemesisError> {
        let Self { run, fault, .. } = self;
        self.record(false, FaultState::Indeterminate, "under way");
        self.record_outcome(false, undo(run, fault).await?);
        run.contest().ended(fault, run.now());
        if fault.action.name() == ActionName::Partition
            && let Err(difference) = probes::probe(run, &[], None).await
        {
            self.record(false, FaultState::Indeterminate, &difference);
        }
        Ok(())
    }

    fn record(self, begins: bool, state: FaultState, detail: &str) {
        self.record_outcome(begins, ActionOutcome::new(state, detail));
    }

    fn record_outcome(self, begins: bool, outcome: ActionOutcome) {
        let ActionOutcome { state, detail, failed_starts } = outcome;
        let Self { run, fault, leader } = self;
        run.recorder.nemesis(Operation::Fault(FaultEvent {
            id: fault.id,
            kind: fault.kind.clone(),
            action: fault.action.name(),
            begins,
            lasts: fault.until_ms.is_none(),
            partition: fault.action.partition().to_vec(),
            nodes: fault.action.nodes(),
            leader,
            state,
            detail,
            failed_starts,
        }));
    }
}

async fn undo(run: &Arc<RunContext>, fault: &Fault) -> ActionResult {
    let result = execute::end(run, fault).await?;
    run.active_faults().end(fault.id);
    // Nodes that were stopped have forgotten or missed the faults of their links.
    if fault.action.name().effect() >= NodeEffect::Pauses
        && run.running.cannot(ActionName::Partition).is_none()
    {
        set_links(run, "setting the links of restarted or resumed nodes").await?;
    }
    Ok(result)
}

/// Waits until no other fault stops this fault's nodes. Like an operator, an orderly restart also
/// waits for the previous one. The error is the reason to skip the fault.
async fn wait_until_up(run: &RunContext, fault: &Fault) -> Result<(), String> {
    let end = Instant::now() + UP_TIMEOUT;
    let is_orderly = |fault: &Fault| fault.action.name() == ActionName::Terminate;
    loop {
        // The plan assumes that all nodes work, so another fault might break the quorum and never
        // end.
        if let Some(node) = run.active_faults().failed() {
            return Err(format!("server {node} has been down since an earlier fault"));
        }
        let active = run.active_faults().all();
        let restarting = active.iter().filter(|other| is_orderly(fault) && is_orderly(other));
        let mut needed = restarting.chain([fault]).flat_map(|fault| fault.action.nodes());
        match needed.find(|node| !run.active_faults().is_up(*node)) {
            None => return Ok(()),
            Some(node) if Instant::now() >= end => {
                return Err(format!("server {node} was already stopped by another fault"));
            }
            Some(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}
