//! The clients of a run. Each is a task that sends its operations to one node at a time, and has at
//! most one operation in flight.
//!
//! There are several kinds of client, so that slow operations of one kind do not hold up the
//! others. This file has a loop for each kind, which decides *when* to send. Other modules decide
//! *what* to send. Each loop runs until `end`, which is a time since the start of the run, and then
//! returns its process for the final reads. A *process* is a client as the history sees it: see
//! [`ClientProcess`].

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::agenda::PlannedKind;
use super::context::{ClientProcess, RunContext};
use super::generator::client_rng;
use super::holders::{FencedWrite, HolderStep, HoldingClient};
use super::task_context::TaskContext;
use super::used_keys::UsedKeys;
use crate::shared::system::{Capabilities, Completion};

/// The time between two checks whether a planned operation is due.
const PLANNED_PERIOD: Duration = Duration::from_millis(20);
/// A fault that lasts longer than this leaves nodes with a backlog.
const LONG_FAULT_MS: u64 = 4_000;

/// The processes of a run, by their kind.
pub struct RunClients {
    /// Clients for random operations, spread over all nodes.
    pub random: Vec<ClientProcess>,
    /// One client on each node for planned writes.
    pub planned_writers: Vec<ClientProcess>,
    /// One client on each node that holds names under leases, if the system has leases.
    pub lease_holders: Vec<ClientProcess>,
    /// One client on each node for planned reads.
    pub planned_readers: Vec<ClientProcess>,
    /// One client on each node for the reads that immediately follow a write at another node.
    pub immediate_readers: Vec<ClientProcess>,
}

impl RunClients {
    /// Creates the processes, and numbers them from 0 in the order of the fields.
    pub fn new(run: &RunContext, capabilities: Capabilities) -> Self {
        let nodes = run.running.nodes();
        let client_count = Self::count(run, capabilities) as u64;
        let mut process = 0;
        let mut on_each_node = |per_node: usize| {
            let mut callers = Vec::new();
            for node in nodes.repeat(per_node) {
                let client = run.running.client(node);
                callers.push(ClientProcess { process, client_count, node, client });
                process += 1;
            }
            callers
        };

        let clients = Self {
            random: on_each_node(run.settings.clients_per_node),
            planned_writers: on_each_node(1),
            lease_holders: on_each_node(usize::from(capabilities.leases)),
            planned_readers: on_each_node(1),
            immediate_readers: on_each_node(1),
        };
        debug_assert_eq!(process, client_count, "`count` must include every client");
        clients
    }

    /// Returns the number of clients of all kinds.
    pub fn count(run: &RunContext, capabilities: Capabilities) -> usize {
        // Every node has a planned writer, a planned reader and an immediate reader.
        const ALWAYS_PRESENT: usize = 3;

        let lease_holders = usize::from(capabilities.leases);
        let per_node = run.settings.clients_per_node + lease_holders + ALWAYS_PRESENT;
        run.running.nodes().len() * per_node
    }
}

/// The settings that all random clients share.
#[derive(Clone, Copy)]
pub struct RandomLoad {
    pub seed: u64,
    /// The number of random clients, among which the run's rate is divided.
    pub clients: usize,
    /// True if the throttle may lower the rate.
    pub is_throttled: bool,
}

/// Performs random operations. Their times do not depend on response times: an operation that falls
/// due while another is in flight is skipped, and not sent late.
pub async fn make_random_calls(
    run: Arc<TaskContext>,
    mut caller: ClientProcess,
    load: RandomLoad,
    end: Duration,
) -> ClientProcess {
    let mut rng = client_rng(load.seed, caller.process + 1);
    let mean_gap_seconds = load.clients as f64 / f64::from(run.settings.rate);

    let end = run.instant(end);
    let mut due = run.instant(Duration::ZERO);
    loop {
        due += random_gap(mean_gap_seconds, &mut rng);
        if due < Instant::now() {
            continue;
        }
        if due >= end {
            return caller;
        }
        sleep_until(due).await;

        if load.is_throttled {
            let is_long_fault = run.active_faults().separates_for(LONG_FAULT_MS);
            let share = run.throttle().share(is_long_fault);
            if !rng.random_bool(share) {
                continue;
            }
        }
        make_random_call(&run, &mut caller).await;
    }
}

/// Returns the time from one operation of a client to the next. Exponential gaps form a Poisson
/// process, as if each operation came from an independent client.
fn random_gap(mean_seconds: f64, rng: &mut Xoshiro256PlusPlus) -> Duration {
    let exponential = -mean_seconds * (1.0 - rng.random::<f64>()).ln();

    // The limit is generous, because a limit close to the mean would raise the rate.
    let longest = (mean_seconds * 4.0).max(1.0);
    Duration::from_secs_f64(exponential.min(longest))
}

/// Performs the generator's next operation, and passes the result to all who depend on it.
async fn make_random_call(run: &RunContext, caller: &mut ClientProcess) {
    let operation = run.generator().next_call();
    let sent = run.now();
    let completion = run.call(caller, &operation).await;

    run.generator().learn(&operation, &completion);
    if let Completion::Ok(acknowledged) = completion {
        run.immediate_reads.on_acknowledged(caller.node, &acknowledged);
        run.throttle().on_success(run.now());
    } else if run.now() >= sent + run.settings.timeout {
        run.throttle().on_timeout(sent, run.now());
    }
}

/// Reads the keys that other nodes have just written.
pub async fn make_immediate_reads(
    run: Arc<TaskContext>,
    mut caller: ClientProcess,
    end: Duration,
) -> ClientProcess {
    while let Ok(read) = timeout_at(run.instant(end), run.immediate_reads.next(caller.node)).await {
        run.call(&mut caller, &read).await;
    }
    caller
}

/// Performs the reads or the writes that are planned for the client's node.
pub async fn make_planned_calls(
    run: Arc<TaskContext>,
    mut caller: ClientProcess,
    kind: PlannedKind,
    end: Duration,
) -> ClientProcess {
    while run.now() < end {
        let planned = run.contest().agenda.take_due(caller.node, kind, run.now());
        let Some(planned) = planned else {
            sleep(PLANNED_PERIOD).await;
            continue;
        };

        let completion = run.call(&mut caller, &planned.operation).await;
        run.contest().agenda.learn(caller.node, planned, &completion, run.now());
    }
    caller
}

/// Holds names under successive leases. Also returns the names and groups that it used.
pub async fn hold_names(
    run: Arc<TaskContext>,
    mut caller: ClientProcess,
    capabilities: Capabilities,
    seed: u64,
    end: Duration,
) -> (ClientProcess, UsedKeys) {
    let home = caller.node;
    let nodes = run.running.nodes();
    let mut holder = HoldingClient::new(caller.process, home, nodes, capabilities, seed);

    while run.now() < end {
        match holder.next(run.now()) {
            HolderStep::Wait(duration) => sleep(duration).await,
            HolderStep::Write(FencedWrite { name, owner, token }) => {
                run.resources.write(&run.recorder, &name, &owner, &token)
            }
            HolderStep::Call { operation, node } => {
                if caller.node != node {
                    run.connect(&mut caller, node);
                }
                let sent = run.now();
                let completion = run.call(&mut caller, &operation).await;
                holder.learn(&operation, &completion, sent, run.now());
            }
        }
    }

    // The last request may have gone to another node, but the final reads start from home.
    if caller.node != home {
        run.connect(&mut caller, home);
    }
    (caller, holder.into_used_keys())
}
