//! Reads the local state of every node, which is called its *view*. A client's read shows one key,
//! and may be served by another node. A view shows everything that one node has, so the analysis
//! can tell when a change reached each node.
//!
//! Each node is observed periodically while the workload runs. Afterwards, all nodes are observed
//! together until they have converged. The entries of the applications are left out of the history,
//! because the history does not have the operations that created them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::context::RunContext;
use super::task_context::TaskContext;
use crate::shared::history::{Conflict, FailureCause, OpFailure, Operation, Process, View};
use crate::shared::noticed::APPLICATION_PREFIX;
use crate::shared::system::Completion;

const OBSERVATION_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Time between two observations of nodes that do not agree yet.
const RETRY_PERIOD: Duration = Duration::from_millis(150);
/// The number of observations in a row in which the nodes have to agree.
const AGREEMENTS_NEEDED: u32 = 2;

/// Observes one node until the task is aborted, except while the node is stopped.
pub async fn observe_forever(run: Arc<TaskContext>, node: NodeId) {
    let mut ticks = interval(run.settings.view_period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        if run.active_faults().is_up(node) {
            observe(&run, node).await;
        }
    }
}

/// Observes all nodes until they agree twice in a row, or until the timeout. Then records every
/// node's conflicts, and returns whether the nodes agreed. Agreement counts only after `min_wait`.
pub async fn wait_for_agreement(run: &Arc<TaskContext>, min_wait: Duration) -> bool {
    let deadline = Instant::now() + run.settings.agree_within;
    let earliest = Instant::now() + min_wait;
    let mut agreements = 0;
    loop {
        let views = on_live_nodes(run, |run, node| async move { observe(&run, node).await }).await;
        let conflicts = on_live_nodes(run, read_conflicts).await;

        // Permanently partitioned nodes cannot converge, so only the majority is compared.
        let majority = run.majority_nodes();
        let agree = all_agree(&views, &majority, have_same_entries)
            && all_agree(&conflicts, &majority, have_same_conflicts);
        if agree && Instant::now() >= earliest {
            agreements += 1;
        } else {
            agreements = 0;
        }

        let has_converged = agreements == AGREEMENTS_NEEDED;
        if has_converged || Instant::now() >= deadline {
            record_conflicts(run, conflicts);
            return has_converged;
        }
        sleep(RETRY_PERIOD).await;
    }
}

/// Reads the view of a node, and records it. Returns `None` if the read fails.
async fn observe(run: &RunContext, node: NodeId) -> Option<View> {
    let empty = View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
    let pending =
        run.recorder.invoke(Process::Observer, node, run.side(node), &Operation::View(empty));

    match run.running.view(node, Instant::now() + OBSERVATION_TIMEOUT).await {
        Ok(mut view) => {
            view.names.retain(|name, _| !name.starts_with(APPLICATION_PREFIX));
            run.recorder.complete(pending, Completion::Ok(Operation::View(view.clone())));
            Some(view)
        }
        Err(error) => {
            // A system that knows the cause of the failure returns an `OpFailure`.
            let failure = match error.downcast::<OpFailure>() {
                Ok(failure) => failure,
                Err(error) => FailureCause::NoResponse.with(format!("{error:#}")),
            };
            run.recorder.complete(pending, Completion::Fail(failure));
            None
        }
    }
}

/// The conflict records of a node, or `None` if the system does not record conflicts.
type NodeConflicts = Option<Vec<Conflict>>;

/// Returns `None` if the read fails.
async fn read_conflicts(run: Arc<TaskContext>, node: NodeId) -> Option<NodeConflicts> {
    run.running.conflicts(node, Instant::now() + OBSERVATION_TIMEOUT).await.ok()
}

fn record_conflicts(run: &RunContext, responses: BTreeMap<NodeId, Option<NodeConflicts>>) {
    for (node, response) in responses {
        let Some(mut records) = response.flatten() else { continue };
        records.retain(|record| !record.name.starts_with(APPLICATION_PREFIX));
        run.recorder.conflicts(node, run.side(node), records);
    }
}

/// Returns true if at least one of `nodes` was read, no read of them failed, and all their
/// responses are the same according to `is_same`.
fn all_agree<T>(
    responses: &BTreeMap<NodeId, Option<T>>,
    nodes: &[NodeId],
    is_same: fn(&T, &T) -> bool,
) -> bool {
    let mut compared = Vec::new();
    for response in nodes.iter().filter_map(|node| responses.get(node)) {
        let Some(response) = response else { return false };
        compared.push(response);
    }

    let Some((first, others)) = compared.split_first() else { return false };
    others.iter().all(|other| is_same(first, other))
}

fn have_same_entries(one: &View, other: &View) -> bool {
    one.names == other.names && one.groups == other.groups
}

/// Compares the records as sets, because nodes list them in different orders.
fn have_same_conflicts(one: &NodeConflicts, other: &NodeConflicts) -> bool {
    let one: BTreeSet<&Conflict> = one.iter().flatten().collect();
    let other: BTreeSet<&Conflict> = other.iter().flatten().collect();
    one == other
}

/// Runs `operation` concurrently for every node that is up, and returns each node's result.
pub async fn on_live_nodes<T, F>(
    run: &Arc<TaskContext>,
    operation: impl Fn(Arc<TaskContext>, NodeId) -> F,
) -> BTreeMap<NodeId, T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for node in run.live_nodes() {
        let result = operation(run.clone(), node);
        tasks.spawn(async move { (node, result.await) });
    }
    tasks.join_all().await.into_iter().collect()
}
