//! The state that the tasks of one run share, and the run's [`Settings`].
//!
//! Clients, observers and faults all run as concurrent tasks. They reach the system under test, the
//! history and each other through one [`RunContext`]. Every client operation goes through
//! [`RunContext::call`], which records it.
//!
//! The context also detects *stalls*, which are times in which the referee's own machine did not
//! run. A stall looks like an outage of the system, so it is recorded and not held against it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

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
use crate::shared::system::{Capabilities, Completion, Running, SystemClient};

/// The time that the referee waits beyond an operation's deadline for the client to return.
const MARGIN: Duration = Duration::from_millis(500);

/// The time between two checks for a stall.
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

        // On average, a view lists the entries of half of the run's requests.
        let views = plan.nodes as f64 * plan.length().div_duration_f64(self.view_period);
        let mean_entries_per_rate = entries_per_request * plan.length().as_secs_f64() / 2.0;

        // The last third is for all other events, and for the keys that faults use up.
        let budget = WEIGHT_MAX as f64 * 2.0 / 3.0;
        (budget / (views * mean_entries_per_rate)).max(1.0) as u32
    }
}

/// The shared state of a run. Times are measured from its creation.
///
/// Only `configuration_lock` may be held across an await. The other locks block their thread.
pub struct RunContext {
    /// The system under test.
    pub running: Box<dyn Running>,
    pub recorder: Recorder,
    pub settings: Settings,
    pub regions: Regions,
    /// The reasons why the run cannot count as a pass, even if it shows no violation.
    doubts: Mutex<BTreeSet<String>>,
    last_tick: Mutex<Duration>,

    active_faults: Mutex<ActiveFaults>,
    /// Held while links, clocks or disks are set, so that overlapping faults take turns.
    pub configuration_lock: tokio::sync::Mutex<()>,
    /// Notified when a fault has taken effect.
    pub fault_began: watch::Sender<()>,
    /// Chooses the responses that a fault drops.
    drop_rng: Mutex<Xoshiro256PlusPlus>,
    dropped_responses: AtomicU64,

    generator: Mutex<Generator>,
    contest: Mutex<Contest>,
    throttle: Mutex<Throttle>,
    pub resources: Resources,
    pub immediate_reads: ImmediateReads,
}

/// A process in the history, and the client that performs its operations.
///
/// The checkers assume that a process has at most one operation in flight. An operation with an
/// unknown outcome stays in flight forever, so the client then continues as a new process.
pub struct ClientProcess {
    /// The current number of the process in the history.
    pub process: u64,
    /// The number of all clients. It is added to `process` to get a number that nobody else uses.
    pub client_count: u64,
    pub node: NodeId,
    pub client: Box<dyn SystemClient>,
}

impl RunContext {
    /// Creates the shared state, and starts the clock of the run.
    pub fn new(
        running: Box<dyn Running>,
        capabilities: Capabilities,
        plan: &FaultPlan,
        settings: Settings,
    ) -> Self {
        let nodes = running.nodes();
        let contest = Contest::for_plan(nodes.clone(), capabilities, plan);
        let generator = Generator::new(plan.seed, capabilities);
        Self {
            running,
            recorder: Recorder::start(),
            settings,
            regions: plan.regions(),
            doubts: Mutex::default(),
            last_tick: Mutex::default(),

            active_faults: Mutex::new(ActiveFaults::new(nodes.clone())),
            configuration_lock: tokio::sync::Mutex::default(),
            fault_began: watch::Sender::default(),
            drop_rng: Mutex::new(Xoshiro256PlusPlus::seed_from_u64(plan.seed)),
            dropped_responses: AtomicU64::new(0),

            generator: Mutex::new(generator),
            contest: Mutex::new(contest),
            throttle: Mutex::new(Throttle::new(settings.rate)),
            resources: Resources::default(),
            immediate_reads: ImmediateReads::new(&nodes),
        }
    }

    /// Performs one client operation, and records it in the history.
    pub async fn call(&self, caller: &mut ClientProcess, operation: &Operation) -> Completion {
        let process = Process::Client(caller.process);
        let invoked = self.recorder.invoke(process, caller.node, self.side(caller.node), operation);

        // The client should observe the deadline itself, but the run must go on if it does not.
        let deadline = Instant::now() + self.settings.timeout;
        let request = caller.client.call(operation, deadline);
        let mut completion = match timeout_at(deadline + MARGIN, request).await {
            Ok(completion) => completion,
            Err(_) => {
                let failure = FailureCause::NoResponse.with("the client never returned");
                Completion::unknown(operation, failure)
            }
        };

        if matches!(completion, Completion::Ok(_)) && self.drops_response(caller.node) {
            self.dropped_responses.fetch_add(1, Ordering::Relaxed);
            let failure = FailureCause::ResponseDropped.with("a fault dropped the response");
            completion = Completion::unknown(operation, failure);
        }

        // The operation may take effect at any later time, so its process number is retired.
        if let Completion::Info(_) = completion {
            caller.process += caller.client_count;
            self.connect(caller, caller.node);
        }

        self.recorder.complete(invoked, completion.clone());
        completion
    }

    /// Gives a process a new client, which sends its requests to `node`.
    pub fn connect(&self, caller: &mut ClientProcess, node: NodeId) {
        caller.node = node;
        caller.client = self.running.client(node);
    }

    /// Decides whether a fault drops the next response from this node.
    fn drops_response(&self, node: NodeId) -> bool {
        let percent = self.active_faults().responses_lost(node);
        percent > 0 && self.drop_rng.lock().random_ratio(percent.into(), 100)
    }

    /// Returns the number of dropped responses, and resets the counter.
    pub fn take_dropped_responses(&self) -> u64 {
        self.dropped_responses.swap(0, Ordering::Relaxed)
    }

    /// Calls [`tick`](Self::tick) regularly, until the task is aborted.
    pub async fn tick_forever(&self) {
        loop {
            sleep(TICK).await;
            self.tick();
        }
    }

    /// Records what has happened since the last tick that no client can notice: a stall, and wrong
    /// responses that arrived after their timeout.
    pub fn tick(&self) {
        let mut last_tick = self.last_tick.lock();
        let now = self.now();
        let since = std::mem::replace(&mut *last_tick, now);

        // A late tick means that the referee itself did not run.
        if now - since >= TICK + STALL {
            self.recorder.nemesis(Operation::Stall { since: since.as_nanos() as u64 });
        }

        for description in self.running.take_late_mismatches() {
            self.recorder.nemesis(Operation::LateMismatch { description });
        }
    }

    /// Returns the time since the start of the run.
    pub fn now(&self) -> Duration {
        self.recorder.began().elapsed()
    }

    /// Converts a time since the start of the run to an instant.
    pub fn instant(&self, since: Duration) -> Instant {
        self.recorder.began() + since
    }

    pub fn side(&self, node: NodeId) -> Side {
        self.active_faults().side(node)
    }

    /// Returns the nodes that are up, which means neither killed nor paused.
    pub fn live_nodes(&self) -> Vec<NodeId> {
        let active = self.active_faults();
        active.nodes().iter().copied().filter(|node| active.is_up(*node)).collect()
    }

    /// Returns the nodes that are up and reach a majority. Without faults, these are all nodes.
    pub fn majority_nodes(&self) -> Vec<NodeId> {
        let active = self.active_faults();
        let nodes = active.nodes().iter().copied();
        nodes.filter(|node| matches!(active.side(*node), Side::Whole | Side::Majority)).collect()
    }

    pub fn active_faults(&self) -> MutexGuard<'_, ActiveFaults> {
        self.active_faults.lock()
    }

    pub fn generator(&self) -> MutexGuard<'_, Generator> {
        self.generator.lock()
    }

    pub fn contest(&self) -> MutexGuard<'_, Contest> {
        self.contest.lock()
    }

    pub fn throttle(&self) -> MutexGuard<'_, Throttle> {
        self.throttle.lock()
    }

    pub fn doubts(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.doubts.lock()
    }
}

/// Returns the node that follows `current` among the sorted `nodes`, and wraps around after the
/// last one. Returns `current` if there are no nodes.
pub fn next_node(nodes: &[NodeId], current: NodeId) -> NodeId {
    let Some(&first) = nodes.first() else { return current };
    nodes.iter().copied().find(|node| *node > current).unwrap_or(first)
}
