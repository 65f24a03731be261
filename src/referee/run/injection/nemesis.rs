//! The *nemesis*, which is Jepsen's name for the part of a test that injects faults. It executes a
//! fault plan, and records every change in a fault's state in the history.
//!
//! A fault consists of one or more *steps*, each of which is a [`Fault`] with its own times. Faults
//! may overlap, so each fault has a task. The task looks up the leader, aims the steps at it, and
//! runs them concurrently. Each step waits for its time, begins its action, and later ends it.
//!
//! An action takes time, so its beginning and its end each have at least two events:
//!
//! ```text
//! begins: under way    begins: installed    ends: under way    ends: installed
//!         |                    |-- certainly active --|                |
//!         |------------------------- may be active --------------------|
//! ```
//!
//! A step *may* be active from its first event to its last. It is *certainly* active from the last
//! event of its beginning, if that event says `installed`, to the first event of its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_api::NodeId;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::execute::{self, ActionOutcome, NemesisError};
use super::probes::{self, ProbedPartition};
use crate::plan::fault_plan::FaultPlan;
use crate::run::phase::RunPhase;
use crate::run::workload::context::RunContext;
use crate::run::workload::task_context::TaskContext;
use crate::shared::faults::actions::{ActionName, NodeEffect};
use crate::shared::faults::schedule::{FORMAT, Fault, Schedule};
use crate::shared::history::{FaultEvent, FaultState, HistoryEvent, Operation};
use crate::shared::system::Capabilities;

/// The window around a fault's planned start in which the nemesis looks for the leader.
const LEADER_BEFORE: Duration = Duration::from_millis(100);
const LEADER_AFTER: Duration = Duration::from_millis(1_000);
const LEADER_POLL_PERIOD: Duration = Duration::from_millis(50);
/// The time for which a step waits for a node that another fault has stopped.
const UP_TIMEOUT: Duration = Duration::from_secs(15);
const UP_POLL_PERIOD: Duration = Duration::from_millis(20);

/// Begins and ends all faults of the plan. Permanent faults are still active afterwards, and after
/// an error any fault may be. `on_phase` is called with each phase.
pub async fn carry_out(
    run: &Arc<TaskContext>,
    plan: &FaultPlan,
    capabilities: Capabilities,
    on_phase: &(dyn Fn(RunPhase) + Sync),
) -> Result<(), NemesisError> {
    let mut steps_by_group = BTreeMap::<u64, Vec<Fault>>::new();
    for step in &plan.faults {
        steps_by_group.entry(step.group).or_default().push(step.clone());
    }

    // The tasks cannot borrow `on_phase`, so they send their phases through a channel.
    let (phases, mut new_phases) = unbounded_channel();
    let mut tasks = JoinSet::new();
    for steps in steps_by_group.into_values() {
        let task = FaultTask {
            run: run.clone(),
            has_leader: capabilities.leader,
            skips_on_backlog: capabilities.registers && repeats_a_kind(plan, &steps[0]),
            phases: phases.clone(),
        };
        tasks.spawn(task.carry_out(steps));
    }
    drop(phases);

    // An early return drops `tasks`, which aborts the other faults without ending them.
    loop {
        tokio::select! {
            Some(phase) = new_phases.recv() => on_phase(phase),
            done = tasks.join_next() => match done {
                Some(Ok(outcome)) => outcome?,
                Some(Err(panic)) => return Err(NemesisError::new("a fault", panic.into())),
                None => return Ok(()),
            },
        }
    }
}

/// Returns true if an earlier fault of the plan has the same kind as this step.
fn repeats_a_kind(plan: &FaultPlan, step: &Fault) -> bool {
    plan.faults.iter().any(|other| other.kind == step.kind && other.group < step.group)
}

/// The task that executes all steps of one fault.
struct FaultTask {
    run: Arc<TaskContext>,
    /// True if the system has a leader to aim at.
    has_leader: bool,
    /// True if the fault is skipped while the cluster has a backlog. A simple Raft restarts the
    /// repair of its followers' logs after each leader change, so it would never recover without a
    /// break. The first fault of each kind is always injected.
    skips_on_backlog: bool,
    phases: UnboundedSender<RunPhase>,
}

impl FaultTask {
    async fn carry_out(self, mut steps: Vec<Fault>) -> Result<(), NemesisError> {
        let run = &self.run;

        // The leader is looked up only once, because the steps must agree on their nodes. Without
        // a leader, the steps keep their planned targets.
        let leader = self.leader_for(&steps).await;
        if let Some(leader) = leader {
            for step in &mut steps {
                *step = step.aimed_at(leader, run.running.nodes().len());
            }
        }

        if self.skips_on_backlog && run.throttle().has_backlog(run.now()) {
            for fault in &steps {
                let injection = Injection { run, fault, leader };
                injection.skip("the cluster had not recovered from earlier faults");
            }
            return Ok(());
        }

        // A system may have fewer servers than nodes.
        for step in &mut steps {
            step.action.move_to_servers(|node| run.running.server_of(node));
        }

        let injections = steps.iter().map(|fault| Injection { run, fault, leader });
        try_join_all(injections.map(|injection| injection.carry_out(&self.phases))).await?;
        Ok(())
    }

    /// Returns the leader at about the time of the first step.
    async fn leader_for(&self, steps: &[Fault]) -> Option<NodeId> {
        if !self.has_leader {
            return None;
        }

        let begins_at = steps.iter().map(Fault::at).min().unwrap_or_default();
        let search = find_leader(&self.run, begins_at);
        if steps[0].leader.is_some() {
            return search.await;
        }

        // This fault names its nodes and only records the leader, so it does not wait for one.
        timeout_at(self.run.instant(begins_at), search).await.unwrap_or(None)
    }
}

/// Sleeps until just before a time of the run, and returns the leader. Waits a little if there is
/// none.
async fn find_leader(run: &RunContext, at: Duration) -> Option<NodeId> {
    sleep_until(run.instant(at.saturating_sub(LEADER_BEFORE))).await;
    loop {
        let leader = run.running.leader().await;
        if leader.is_some() || run.now() >= at + LEADER_AFTER {
            return leader;
        }
        sleep(LEADER_POLL_PERIOD).await;
    }
}

/// One step of a fault in one run.
#[derive(Clone, Copy)]
struct Injection<'a> {
    run: &'a Arc<TaskContext>,
    fault: &'a Fault,
    /// The leader that was found before the fault's first step.
    leader: Option<NodeId>,
}

/// The subject of an event: the beginning of a step, or its end.
#[derive(Clone, Copy, PartialEq)]
enum Edge {
    Begin,
    End,
}

impl Injection<'_> {
    /// Waits for the step's time, begins the step, and ends it unless it is permanent.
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

    async fn begin(self, until: Option<Instant>) -> Result<(), NemesisError> {
        let Self { run, fault, .. } = self;
        self.record(Edge::Begin, FaultState::Indeterminate, "under way");

        // The fault becomes active before its action, because requests to a node that is being
        // stopped must not count as requests to a healthy node.
        run.active_faults().begin(fault);
        let ActionOutcome { state, detail, .. } = execute::begin(run, fault).await?;
        self.record(Edge::Begin, state, &detail);

        // Parts of the workload react to the fault.
        run.fault_began.send_replace(());
        let active = run.active_faults().clone();
        run.contest().on_fault_began(fault, &active, run.now());

        // Another event moves or withdraws the time from which the partition is certain. A short
        // partition is probed only for as long as it lasts.
        if fault.action.name() == ActionName::Partition {
            match probes::probe(run, fault.action.partition(), until).await {
                Ok(ProbedPartition::Held) => {}
                Ok(ProbedPartition::Leaked) => {
                    self.record(Edge::Begin, state, "the links let probes through at first")
                }
                Err(difference) => self.record(Edge::Begin, FaultState::Indeterminate, &difference),
            }
        }
        Ok(())
    }

    async fn end(self) -> Result<(), NemesisError> {
        let Self { run, fault, .. } = self;
        self.record(Edge::End, FaultState::Indeterminate, "under way");

        let outcome = execute::end(run, fault).await?;
        run.active_faults().end(fault.id);

        // Nodes that were stopped have forgotten or missed the faults of their links.
        let had_stopped_nodes = fault.action.name().effect() >= NodeEffect::Pauses;
        if had_stopped_nodes && run.running.cannot(ActionName::Partition).is_none() {
            execute::set_links(run, "setting the links of restarted or resumed nodes").await?;
        }

        self.record_outcome(Edge::End, outcome);
        run.contest().on_fault_ended(fault, run.now());

        if fault.action.name() == ActionName::Partition
            && let Err(difference) = probes::probe(run, &[], None).await
        {
            self.record(Edge::End, FaultState::Indeterminate, &difference);
        }
        Ok(())
    }

    fn skip(self, reason: &str) {
        self.record(Edge::Begin, FaultState::Skipped, reason);
        self.record(Edge::End, FaultState::Skipped, reason);
    }

    fn record(self, edge: Edge, state: FaultState, detail: &str) {
        self.record_outcome(edge, ActionOutcome::new(state, detail));
    }

    fn record_outcome(self, edge: Edge, outcome: ActionOutcome) {
        let ActionOutcome { state, detail, failed_starts } = outcome;
        let Self { run, fault, leader } = self;
        run.recorder.nemesis(Operation::Fault(FaultEvent {
            id: fault.id,
            kind: fault.kind.clone(),
            action: fault.action.name(),
            begins: edge == Edge::Begin,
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

/// Waits until no other fault stops the nodes that this fault needs. The error is the reason to
/// skip the fault.
async fn wait_until_up(run: &RunContext, fault: &Fault) -> Result<(), String> {
    let deadline = Instant::now() + UP_TIMEOUT;
    loop {
        // The plan assumes that all nodes work, so another fault might break the quorum and never
        // end.
        if let Some(node) = run.active_faults().failed() {
            return Err(format!("server {node} has been down since an earlier fault"));
        }

        let needed = needed_nodes(run, fault);
        let Some(node) = needed.into_iter().find(|node| !run.active_faults().is_up(*node)) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(format!("server {node} was already stopped by another fault"));
        }
        sleep(UP_POLL_PERIOD).await;
    }
}

/// Returns the nodes that must be up before a fault begins. These are its own nodes. Like an
/// operator, an orderly restart also waits for the nodes of the previous one.
fn needed_nodes(run: &RunContext, fault: &Fault) -> Vec<NodeId> {
    let mut needed = Vec::new();
    if fault.action.name() == ActionName::Terminate {
        let active = run.active_faults().all();
        for other in active {
            if other.action.name() == ActionName::Terminate {
                needed.extend(other.action.nodes());
            }
        }
    }
    needed.extend(fault.action.nodes());
    needed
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

    let mut faults = Vec::new();
    for step in &plan.faults {
        match leader_of_group.get(&step.group) {
            Some(leader) => faults.push(step.aimed_at(*leader, nodes.len())),
            None => faults.push(step.clone()),
        }
    }
    faults.sort_by_key(|fault| fault.id);

    let length_ms = plan.length_ms;
    let deployment = plan.deployment.clone();
    Schedule { format: FORMAT, seed: plan.seed, nodes, length_ms, deployment, faults }
}
