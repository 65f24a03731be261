//! Periodically reads the local state (the *view*) of every node while the workload runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::context::RunContext;
use crate::shared::history::{Conflict, FailureCause, Operation, Process, View};
use crate::shared::noticed::APPLICATION_PREFIX;
use crate::shared::system::Completion;

const OBSERVATION_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Time between two observations of nodes that do not agree yet.
const RETRY_PERIOD: Duration = Duration::from_millis(150);

/// Observes one node until the task is aborted, except while the node is stopped.
pub async fn observe_forever(run: Arc<RunContext>, node: NodeId) {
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
/// node's conflicts, and returns whether the nodes agreed. Agreement counts only after
/// `min_wait`.
pub async fn wait_for_agreement(run: &Arc<RunContext>, min_wait: Duration) -> bool {
    let end = Instant::now() + run.settings.agree_within;
    let earliest = Instant::now() + min_wait;
    let mut agreed = 0;
    let mut conflicts;
    loop {
        let views = at_all(run, |run, node| async move { observe(&run, node).await }).await;
        conflicts = at_all(run, |run, node| async move {
            run.running.conflicts(node, Instant::now() + OBSERVATION_TIMEOUT).await.ok()
        })
        .await;
        // Permanently partitioned nodes cannot converge.
        let core = run.core();
        let views = views.iter().filter(|(node, _)| core.contains(node));
        let agree =
            all_equal(views.map(|(_, view)| view.as_ref().map(|view| (&view.names, &view.groups))))
                && all_equal(
                    conflicts
                        .iter()
                        .filter(|(node, _)| core.contains(node))
                        .map(|(_, records)| records.as_ref().map(as_set)),
                );
        agreed = if agree && Instant::now() >= earliest { agreed + 1 } else { 0 };
        if agreed == 2 || Instant::now() >= end {
            break;
        }
        sleep(RETRY_PERIOD).await;
    }
    for (node, records) in conflicts {
        if let Some(Some(mut records)) = records {
            records.retain(|record| !record.name.starts_with(APPLICATION_PREFIX));
            run.recorder.conflicts(node, run.side(node), records);
        }
    }
    agreed == 2
}

/// Returns the records as a set, because nodes list them in different orders.
fn as_set(records: &Option<Vec<Conflict>>) -> BTreeSet<&Conflict> {
    records.iter().flatten().collect()
}

async fn observe(run: &RunContext, node: NodeId) -> Option<View> {
    let nothing = View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
    let pending =
        run.recorder.invoke(Process::Observer, node, run.side(node), &Operation::View(nothing));
    match run.running.view(node, Instant::now() + OBSERVATION_TIMEOUT).await {
        Ok(mut view) => {
            view.names.retain(|name, _| !name.starts_with(APPLICATION_PREFIX));
            view.groups.retain(|group, _| !group.starts_with(APPLICATION_PREFIX));
            run.recorder.complete(pending, Completion::Ok(Operation::View(view.clone())));
            Some(view)
        }
        Err(error) => {
            let other = |error| FailureCause::NoResponse.with(format!("{error:#}"));
            run.recorder
                .complete(pending, Completion::Fail(error.downcast().unwrap_or_else(other)));
            None
        }
    }
}

/// Returns whether all values exist and are equal.
fn all_equal<T: PartialEq>(mut all: impl Iterator<Item = Option<T>>) -> bool {
    let first = all.next();
    first.as_ref().is_some_and(Option::is_some) && all.all(|other| Some(other) == first)
}

/// Runs `operation` concurrently for every node that is up.
pub async fn at_all<T, F>(
    run: &Arc<RunContext>,
    operation: impl Fn(Arc<RunContext>, NodeId) -> F,
) -> Vec<(NodeId, T)>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for node in run.up() {
        let done = operation(run.clone(), node);
        tasks.spawn(async move { (node, done.await) });
    }
    let mut all = tasks.join_all().await;
    all.sort_by_key(|(node, _)| *node);
    all
}
