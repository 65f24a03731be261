//! State shared by the tasks of one run: the system, history, active faults and workload.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;

use super::contest::Contest;
use super::generator::Generator;
use super::immediate_reads::ImmediateReads;
use super::recorder::{Recorder, WEIGHT_MAX};
use super::resources::Resources;
use super::throttle::Throttle;
use crate::plan::fault_plan::FaultPlan;
use crate::shared::deployment::{DEFAULT_TTL_MS, Regions};
use crate::shared::faults::active::ActiveFaults;
use crate::shared::history::{FailureCause, Operation, Process, Side};
use crate::shared::noticed::{ApplicationHost, Noticed};
use crate::shared::system::{Capabilities, Completion, Running, SystemClient};

/// How long the referee waits beyond an operation's deadline for the client to return.
const MARGIN: Duration = Duration::from_millis(500);

/// How often the referee checks whether it has stalled itself.
const TICK: Duration = Duration::from_millis(20);
/// The shortest delay that is recorded as a stall. All time limits tolerate shorter delays.
const STALL: Duration = Duration::from_millis(100);

/// Settings of a run. They are the same for all systems, unless a system's `Pace` overrides them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Total operations per second, over all clients.
    pub rate: u32,
    /// Timeout of an operation.
    pub timeout: Duration,
    /// Number of clients per node that perform random operations.
    pub clients_per_node: usize,
    /// Time between two observations of each node.
    pub view_period: Duration,
    /// Time allowed for all nodes to converge after the last operation.
    pub agree_within: Duration,
    /// Time allowed for a restart. It outlasts any fault that may keep a node from becoming ready.
    pub restart_within: Duration,
    /// The TTL of the applications' leases.
    pub application_ttl: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            rate: 200,
            timeout: Duration::from_millis(1_000),
            clients_per_node: 2,
            view_period: Duration::from_millis(250),
            agree_within: Duration::from_secs(10),
            restart_within: Duration::from_secs(30),
            application_ttl: Duration::from_millis(DEFAULT_TTL_MS),
        }
    }
}

impl Settings {
    /// Returns the highest rate at which the history of a run stays well within its size limit.
    /// Entries accumulate, and every view lists them all, so the size grows with the square of the
    /// run's length.
    pub fn rate_max(&self, plan: &FaultPlan, capabilities: Capabilities) -> u32 {
        if !capabilities.views {
            return u32::MAX;
        }

        // A group keeps its members when the workload replaces it, but most names are released.
        // In a broadcast, every second request adds a member that never leaves.
        let entries_per_request = match capabilities {
            Capabilities { names: true, .. } => 0.02,
            Capabilities { leaves: true, .. } => 0.06,
            _ => 0.5,
        };
        let views = plan.nodes as f64 * plan.length().div_duration_f64(self.view_period);
        let mean_entries_per_rate = entries_per_request * plan.length().as_secs_f64() / 2.0;

        // The last third is for all other events, and for the keys that faults use up.
        let budget = WEIGHT_MAX as f64 * 2.0 / 3.0;
        (budget / (views * mean_entries_per_rate)).max(1.0) as u32
    }
}

pub struct RunContext {
    pub running: Box<dyn Running>,
    pub recorder: Recorder,
    pub settings: Settings,
    pub regions: Regions,
    /// Held while links or clocks are set.
    pub turn: tokio::sync::Mutex<()>,
    /// Notified when a fault has taken effect.
    pub fault_began: watch::Sender<()>,
    active_faults: Mutex<ActiveFaults>,
    /// Chooses the responses that a fault drops.
    rng: Mutex<Xoshiro256PlusPlus>,
    dropped: AtomicU64,
    last_tick: Mutex<Duration>,
    doubts: Mutex<BTreeSet<String>>,
    generator: Mutex<Generator>,
    contest: Mutex<Contest>,
    throttle: Mutex<Throttle>,
    pub resources: Resources,
    pub immediate_reads: ImmediateReads,
}

impl RunContext {
    /// Creates the shared state. The seed of the plan determines which responses are dropped.
    pub fn new(
        running: Box<dyn Running>,
        settings: Settings,
        generator: Generator,
        contest: Contest,
        plan: &FaultPlan,
    ) -> Self {
        let active_faults = Mutex::new(ActiveFaults::new(running.nodes()));
        let rng = Mutex::new(Xoshiro256PlusPlus::seed_from_u64(plan.seed));
        let generator = Mutex::new(generator);
        let contest = Mutex::new(contest);
        let recorder = Recorder::start();
        let turn = tokio::sync::Mutex::default();
        let dropped = AtomicU64::new(0);
        let resources = Resources::default();
        let immediate_reads = ImmediateReads::new(&running.nodes());
        let throttle = Mutex::new(Throttle::new(settings.rate));
        Self {
            running,
            recorder,
            settings,
            regions: plan.regions(),
            turn,
            fault_began: watch::Sender::default(),
            active_faults,
            rng,
            dropped,
            last_tick: Mutex::default(),
            doubts: Mutex::default(),
            generator,
            contest,
            throttle,
            resources,
            immediate_reads,
        }
    }

    /// Returns the active faults. The locks of this type must not be held across an await.
    /// Poisoning is ignored, because a panic aborts the run anyway.
    pub fn active_faults(&self) -> MutexGuard<'_, ActiveFaults> {
        self.active_faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn generator(&self) -> MutexGuard<'_, Generator> {
        self.generator.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn contest(&self) -> MutexGuard<'_, Contest> {
        self.contest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn throttle(&self) -> MutexGuard<'_, Throttle> {
        self.throttle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reasons why the run cannot be a pass.
    pub fn doubts(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.doubts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn side(&self, node: NodeId) -> Side {
        self.active_faults().side(node)
    }

    /// Returns the nodes that are neither killed nor paused.
    pub fn up(&self) -> Vec<NodeId> {
        let active_faults = self.active_faults();
        active_faults.nodes().iter().copied().filter(|node| active_faults.is_up(*node)).collect()
    }

    /// Returns the nodes that are up and reach a majority. Without faults, these are all nodes.
    pub fn core(&self) -> Vec<NodeId> {
        let active_faults = self.active_faults();
        let inside =
            |node: &NodeId| matches!(active_faults.side(*node), Side::Whole | Side::Majority);
        active_faults.nodes().iter().copied().filter(inside).collect()
    }

    /// Returns the number of dropped responses, and resets the counter.
    pub fn responses_dropped(&self) -> u64 {
        self.dropped.swap(0, Ordering::Relaxed)
    }

    /// Decides whether a fault drops the next response from this node.
    fn drops_response(&self, node: NodeId) -> bool {
        let percent = self.active_faults().responses_lost(node);
        percent > 0
            && self
                .rng
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .random_ratio(percent.into(), 100)
    }

    /// Calls [`tick`](Self::tick) regularly, until the task is aborted.
    pub async fn tick_forever(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK).await;
            self.tick();
        }
    }

    /// Records what has happened since the last tick that no client can notice.
    pub fn tick(&self) {
        // A late tick means that the referee itself did not run.
        let mut last_tick = self.last_tick.lock().unwrap_or_else(PoisonError::into_inner);
        let since = std::mem::replace(&mut *last_tick, self.now());
        if *last_tick - since >= TICK + STALL {
            self.recorder.nemesis(Operation::Stall { since: since.as_nanos() as u64 });
        }

        for description in self.running.take_late_mismatches() {
            self.recorder.nemesis(Operation::LateMismatch { description });
        }
    }

    pub fn now(&self) -> Duration {
        self.recorder.began().elapsed()
    }

    /// Converts a time since the start of the run to an instant.
    pub fn instant(&self, since: Duration) -> Instant {
        self.recorder.began() + since
    }

    /// Performs one client operation, and records it in the history.
    pub async fn call(&self, caller: &mut ClientProcess, operation: &Operation) -> Completion {
        let process = Process::Client(caller.process);
        let invoked = self.recorder.invoke(process, caller.node, self.side(caller.node), operation);
        let deadline = Instant::now() + self.settings.timeout;
        let response =
            tokio::time::timeout_at(deadline + MARGIN, caller.client.call(operation, deadline))
                .await;
        let mut completion = response.unwrap_or_else(|_| {
            Completion::unknown(
                operation,
                FailureCause::NoResponse.with("the client never returned"),
            )
        });
        if matches!(completion, Completion::Ok(_)) && self.drops_response(caller.node) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            let failure = FailureCause::ResponseDropped.with("a fault dropped the response");
            completion = Completion::unknown(operation, failure);
        }
        if let Completion::Info(_) = completion {
            // The operation may take effect at any later time, so its process number is retired.
            caller.process += caller.step;
            caller.client = self.running.client(caller.node);
        }
        self.recorder.complete(invoked, completion.clone());
        completion
    }
}

impl ApplicationHost for RunContext {
    fn ttl(&self) -> Duration {
        self.settings.application_ttl
    }

    fn regions(&self) -> &Regions {
        &self.regions
    }

    fn elapsed(&self) -> Duration {
        self.now()
    }

    fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.active_faults().is_linked(one, other)
    }

    fn faults(&self) -> watch::Receiver<()> {
        self.fault_began.subscribe()
    }

    fn record(&self, noticed: Noticed) {
        self.recorder.application(noticed);
    }
}

/// A process in the history, and the client that performs its operations.
pub struct ClientProcess {
    pub process: u64,
    /// Added to the process's number when it has to be replaced.
    pub step: u64,
    pub node: NodeId,
    pub client: Box<dyn SystemClient>,
}
