//! The clients of a run. Each is bound to a node, and has at most one operation in flight.
//! Operations are scheduled independently of response times.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::contest::PlannedKind;
use super::context::{ClientProcess, RunContext};
use super::holders::{HolderStep, HoldingClient};
use crate::shared::conventions::{READ_TRIES, RECOVERY_TIMEOUT};
use crate::shared::history::Operation;
use crate::shared::system::{Capabilities, Completion};

/// How often a client checks whether a planned operation is due.
const PLANNED_PERIOD: Duration = Duration::from_millis(20);
/// The pause between two attempts at a final read.
const READ_PAUSE: Duration = Duration::from_millis(250);
/// Clients on each node that make the final reads. More could overload a cluster that has just
/// recovered.
const READERS_PER_NODE: usize = 5;
/// A fault that lasts longer than this leaves nodes with a backlog.
const LONG_FAULT_MS: u64 = 4_000;

pub struct RunClients {
    /// Clients for random operations, spread over all nodes.
    pub random: Vec<ClientProcess>,
    /// One client on each node for planned writes.
    pub writing: Vec<ClientProcess>,
    /// One client on each node that holds names under leases, if the system has leases.
    pub holding: Vec<ClientProcess>,
    /// One client on each node for planned reads.
    pub reading: Vec<ClientProcess>,
    /// One client on each node for the reads that immediately follow a write at another node.
    pub verifying: Vec<ClientProcess>,
}

/// Returns the number of all [`RunClients`].
pub fn count_clients(run: &RunContext, capabilities: Capabilities) -> usize {
    let holders = usize::from(capabilities.leases);
    let per_node = run.settings.clients_per_node + 3 + holders;
    run.running.nodes().len() * per_node
}

pub fn create_clients(run: &RunContext, capabilities: Capabilities) -> RunClients {
    let nodes = run.running.nodes();
    let step = count_clients(run, capabilities) as u64;
    let mut callers = (0..).zip(nodes.iter().copied().cycle()).map(|(process, node)| {
        ClientProcess { process, step, node, client: run.running.client(node) }
    });
    let mut on_each_node = |count| callers.by_ref().take(count * nodes.len()).collect::<Vec<_>>();
    RunClients {
        random: on_each_node(run.settings.clients_per_node),
        writing: on_each_node(1),
        holding: on_each_node(usize::from(capabilities.leases)),
        reading: on_each_node(1),
        verifying: on_each_node(1),
    }
}

/// Performs random operations until `end`. Skips any that fall due while another is in flight.
pub async fn make_random_calls(
    run: Arc<RunContext>,
    mut caller: ClientProcess,
    seed: u64,
    clients: usize,
    is_throttled: bool,
    end: Duration,
) -> ClientProcess {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(
        seed ^ (caller.process + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15),
    );
    let mean = clients as f64 / f64::from(run.settings.rate);
    // A limit close to the mean would raise the rate.
    let longest_gap = (mean * 4.0).max(1.0);
    let end = run.instant(end);
    let mut next = run.instant(Duration::ZERO);
    loop {
        // Exponential gaps form a Poisson process, as if each operation came from an independent
        // client.
        next +=
            Duration::from_secs_f64((-mean * (1.0 - rng.random::<f64>()).ln()).min(longest_gap));
        if next < Instant::now() {
            continue;
        }
        if next >= end {
            return caller;
        }
        sleep_until(next).await;
        if is_throttled {
            let is_long_fault = run.active_faults().separates_for(LONG_FAULT_MS);
            if !rng.random_bool(run.throttle().share(is_long_fault)) {
                continue;
            }
        }

        let operation = run.generator().next_call();
        let sent = run.now();
        let completion = run.call(&mut caller, &operation).await;
        run.generator().learn(&operation, &completion);
        match completion {
            Completion::Ok(acknowledged) => {
                run.immediate_reads.on_acknowledged(caller.node, &acknowledged);
                run.throttle().on_success(run.now());
            }
            _ if run.now() >= sent + run.settings.timeout => {
                run.throttle().on_timeout(sent, run.now())
            }
            _ => {}
        }
    }
}

/// Reads the keys that other nodes have just written, until `end`.
pub async fn make_immediate_reads(
    run: Arc<RunContext>,
    mut caller: ClientProcess,
    end: Duration,
) -> ClientProcess {
    while let Ok(read) = timeout_at(run.instant(end), run.immediate_reads.next(caller.node)).await {
        run.call(&mut caller, &read).await;
    }
    caller
}

/// Performs the reads or writes that are planned for the client's node, until `end`.
pub async fn make_planned_calls(
    run: Arc<RunContext>,
    mut caller: ClientProcess,
    kind: PlannedKind,
    end: Duration,
) -> ClientProcess {
    while run.now() < end {
        let planned = run.contest().next(caller.node, kind, run.now());
        let Some(planned) = planned else {
            sleep(PLANNED_PERIOD).await;
            continue;
        };
        let completion = run.call(&mut caller, &planned.operation).await;
        run.contest().learn(caller.node, planned, &completion, run.now());
    }
    caller
}

/// Holds names under successive leases until `end`. Returns the names and groups that it used.
pub async fn hold_names(
    run: Arc<RunContext>,
    mut caller: ClientProcess,
    capabilities: Capabilities,
    seed: u64,
    end: Duration,
) -> (ClientProcess, Vec<String>, Vec<String>) {
    let home = caller.node;
    let mut holder =
        HoldingClient::new(caller.process, home, run.running.nodes(), capabilities, seed);
    while run.now() < end {
        match holder.next(run.now()) {
            HolderStep::Wait(long) => sleep(long).await,
            HolderStep::Write { name, owner, token } => {
                run.resources.write(&run.recorder, &name, &owner, &token)
            }
            HolderStep::Call { operation, node } => {
                if caller.node != node {
                    caller.node = node;
                    caller.client = run.running.client(node);
                }
                let sent = run.now();
                let completion = run.call(&mut caller, &operation).await;
                holder.learn(&operation, &completion, sent, run.now());
            }
        }
    }
    if caller.node != home {
        caller.node = home;
        caller.client = run.running.client(home);
    }
    let (names, groups) = holder.used();
    (caller, names.to_vec(), groups.to_vec())
}

/// Waits until some node responds to a read of a register, or until the time for that is up.
pub async fn wait_for_recovery(run: &RunContext, caller: &mut ClientProcess) {
    let Some(read) = run.generator().register_reads().next() else { return };
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !matches!(run.call(caller, &read).await, Completion::Ok(_)) && Instant::now() < deadline {
        move_to_next_node(run, caller);
        sleep(READ_PAUSE).await;
    }
}

fn move_to_next_node(run: &RunContext, caller: &mut ClientProcess) {
    let core = run.core();
    caller.node =
        *core.iter().find(|node| **node > caller.node).or(core.first()).unwrap_or(&caller.node);
    caller.client = run.running.client(caller.node);
}

/// Reads every key once through the majority, with retries. Healing a partition may cause another
/// election, so retries continue for `agree_within`.
///
/// No request starts after twice that time. Returns the number of keys that remained unread for
/// this reason. With `finds_leader`, a client moves to the next node after a failure.
pub async fn read_everything(
    run: &Arc<RunContext>,
    callers: Vec<ClientProcess>,
    held: &UsedKeys,
    finds_leader: bool,
) -> usize {
    let core = run.core();
    let mut shares = callers
        .into_iter()
        .filter(|c| core.contains(&c.node))
        .map(|c| (c, VecDeque::new()))
        .collect::<Vec<_>>();
    shares.truncate(READERS_PER_NODE * core.len());
    if shares.is_empty() {
        return 0;
    }
    for (at, operation) in final_reads(run, held).into_iter().enumerate() {
        let share = at % shares.len();
        shares[share].1.push_back(operation);
    }

    let retry_until = Instant::now() + run.settings.agree_within;
    let deadline = retry_until + run.settings.agree_within;
    let mut tasks = JoinSet::new();
    for (mut caller, mut reads) in shares {
        let run = run.clone();
        tasks.spawn(async move {
            let mut failures = 0;
            while let Some(read) = reads.front()
                && Instant::now() < deadline
            {
                if !matches!(run.call(&mut caller, read).await, Completion::Ok(_)) {
                    failures += 1;
                    if finds_leader {
                        move_to_next_node(&run, &mut caller);
                    }
                    sleep(READ_PAUSE).await;
                    if failures < READ_TRIES || Instant::now() < retry_until {
                        continue;
                    }
                }
                reads.pop_front();
                failures = 0;
            }
            reads.len()
        });
    }
    tasks.join_all().await.into_iter().sum()
}

/// Names and groups that holders used.
#[derive(Debug, Default)]
pub struct UsedKeys {
    pub names: BTreeSet<String>,
    pub groups: BTreeSet<String>,
}

fn final_reads(run: &RunContext, held: &UsedKeys) -> Vec<Operation> {
    let mut names = run.contest().used().clone();
    names.extend(held.names.iter().cloned());
    let generator = run.generator();
    let (more, groups) = generator.used();
    names.extend(more.iter().cloned());
    let names = names.into_iter().map(|name| Operation::Whereis { name, result: None });
    let groups = groups
        .union(&held.groups)
        .map(|group| Operation::Members { group: group.clone(), result: None });
    names.chain(groups).chain(generator.register_reads()).collect()
}
