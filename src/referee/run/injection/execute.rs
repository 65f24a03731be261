//! Begins and ends each action on the system under test.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use quorate_api::{DiskFault, NodeId};
use tokio::time::{Instant, sleep, timeout};

use crate::run::workload::context::RunContext;
use crate::shared::faults::actions::FaultAction;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::faults::schedule::Fault;
use crate::shared::history::{FailedStart, FaultState};
use crate::shared::system::{CorruptionOutcome, StartFailure};

/// Default timeout for injecting a fault into the system under test.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long it may take to remove a member and to add another one.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long to retry before aborting the run. A busy node may not accept link faults immediately.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// The outcome of the beginning or the end of an action, as the history records it.
pub(super) struct ActionOutcome {
    pub state: FaultState,
    pub detail: String,
    pub failed_starts: Vec<FailedStart>,
}

impl ActionOutcome {
    pub fn new(state: FaultState, detail: impl Into<String>) -> Self {
        Self { state, detail: detail.into(), failed_starts: Vec::new() }
    }
}

pub(super) type ActionResult = Result<ActionOutcome, NemesisError>;

/// A fault that could not begin or end. That is a failure of the referee, not of the system.
#[derive(Debug, thiserror::Error)]
#[error("{doing}: {error:#}")]
pub struct NemesisError {
    doing: String,
    error: anyhow::Error,
}

impl NemesisError {
    pub(super) fn new(doing: impl Into<String>, error: anyhow::Error) -> Self {
        Self { doing: doing.into(), error }
    }
}

/// Begins the action of a fault. The fault must already be among the active faults.
pub(super) async fn begin(run: &RunContext, fault: &Fault) -> ActionResult {
    match &fault.action {
        // `ActiveFaults::links` defines how these actions change the links.
        FaultAction::Partition(_) | FaultAction::Lose(_) | FaultAction::Delay(_) => {
            set_links(run, "cutting").await
        }
        FaultAction::DropResponses(_) => {
            // The referee's clients drop the responses themselves, so only the counter is reset
            // here.
            run.responses_dropped();
            installed("")
        }
        FaultAction::Kill(action) => kill(run, &action.nodes).await,
        FaultAction::Terminate(action) => {
            let limit = run.settings.restart_within;
            on_all(&action.nodes, "stopping", limit, |node| run.running.terminate(node)).await
        }
        FaultAction::Pause(action) => {
            on_all(&action.nodes, "pausing", TIMEOUT, |node| run.running.pause(node)).await
        }
        FaultAction::Skew(_) => set_clocks(run, fault.action.nodes()).await,
        FaultAction::Replace(action) => remove_members(run, &action.nodes).await,
        FaultAction::Transfer(action) => {
            match within(TIMEOUT, run.running.transfer(action.to)).await {
                Ok(()) => installed(""),
                Err(error) => uncertain(format!("{error:#}")),
            }
        }
        FaultAction::PowerFailure(action) => {
            fail_power(run, &action.nodes, action.before_sync).await
        }
        FaultAction::FillDisk(action) => {
            on_all(&action.nodes, "filling the disk of", TIMEOUT, |node| {
                run.running.fill_disk(node)
            })
            .await
        }
        FaultAction::Corrupt(action) => corrupt_disks(run, &action.nodes, action.seed).await,
        FaultAction::HangDisk(action) => {
            set_disks(run, &action.nodes, DiskFault { hang: true, ..DiskFault::default() }).await
        }
        FaultAction::SlowDisk(action) => {
            set_disks(
                run,
                &action.nodes,
                DiskFault { sync_delay_ms: action.ms.into(), ..DiskFault::default() },
            )
            .await
        }
    }
}

/// Undoes the action of a fault. The caller removes the fault from the active faults afterwards.
pub(super) async fn end(run: &RunContext, fault: &Fault) -> ActionResult {
    match &fault.action {
        FaultAction::Partition(_) | FaultAction::Lose(_) | FaultAction::Delay(_) => {
            run.active_faults().end(fault.id);
            set_links(run, "healing").await
        }
        FaultAction::DropResponses(_) => match run.responses_dropped() {
            0 => uncertain("there was no response to drop"),
            _ => installed(""),
        },
        FaultAction::Kill(action) => restart(run, &action.nodes).await,
        FaultAction::Terminate(action) => restart(run, &action.nodes).await,
        FaultAction::Pause(action) => {
            on_all(&action.nodes, "resuming", TIMEOUT, |node| run.running.resume(node)).await
        }
        FaultAction::Skew(_) => {
            run.active_faults().end(fault.id);
            set_clocks(run, fault.action.nodes()).await
        }
        FaultAction::Replace(action) => {
            on_all(&action.nodes, "replacing", REPLACE_TIMEOUT, |node| run.running.replace(node))
                .await
        }
        FaultAction::Transfer(_) => installed(""),
        FaultAction::PowerFailure(action) => restart(run, &action.nodes).await,
        FaultAction::FillDisk(action) => empty_disks(run, &action.nodes).await,
        FaultAction::Corrupt(action) => repair_disks(run, &action.nodes).await,
        FaultAction::HangDisk(action) => set_disks(run, &action.nodes, DiskFault::default()).await,
        FaultAction::SlowDisk(action) => set_disks(run, &action.nodes, DiskFault::default()).await,
    }
}

/// Applies the active faults to all links.
pub(super) async fn set_links(run: &RunContext, doing: &str) -> ActionResult {
    // Each call sets all links, so concurrent calls could undo each other.
    let _turn = run.turn.lock().await;
    let began = Instant::now();
    loop {
        let links = BrokenLinks { latency: run.regions.latency(), ..run.active_faults().links() };
        match within(RETRY_FOR, run.running.set_links(&links)).await {
            Ok(()) => break,
            Err(_) if began.elapsed() < RETRY_FOR => sleep(Duration::from_millis(100)).await,
            Err(error) => return Err(NemesisError::new(doing, error)),
        }
    }

    // Liveness is not checked while links change, so a server that hung meanwhile must not pass.
    if began.elapsed() > TIMEOUT {
        run.doubts().insert(format!(
            "changing the links took more than {} s. If the machine is overloaded, lower --rate or \
             try again when it is idle",
            TIMEOUT.as_secs()
        ));
    }
    installed("")
}

/// Kills the nodes concurrently. Otherwise the last ones would have time to flush their data.
async fn kill(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    try_join_all(
        nodes.chunks(1).map(|one| on_all(one, "killing", TIMEOUT, |node| run.running.kill(node))),
    )
    .await?;
    installed("")
}

/// Restarts killed nodes concurrently, because a node may need the others to become ready.
///
/// A node that exits instead stays down for the rest of the run. The others may then never serve,
/// so they get only a few more seconds.
async fn restart(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    let restart = async |node: NodeId| {
        // The system's own error comes first, because it may quote the logs.
        let limit = run.settings.restart_within;
        (node, within(limit, run.running.restart(node, limit.saturating_sub(TIMEOUT))).await)
    };
    let mut restarts = nodes.iter().copied().map(restart).collect::<FuturesUnordered<_>>();
    let mut failed_starts = Vec::new();
    let mut limit = Duration::MAX;
    while let Ok(Some((node, result))) = timeout(limit, restarts.next()).await {
        let Err(error) = result else { continue };
        let StartFailure(last_message) = error
            .downcast()
            .map_err(|error| NemesisError::new(format!("restarting node {node}"), error))?;
        run.active_faults().set_failed(node);
        failed_starts.push(FailedStart { node, is_corrupted: false, last_message });
        limit = TIMEOUT;
    }
    Ok(ActionOutcome { failed_starts, ..installed("")? })
}

/// Applies the active faults to the clocks of these nodes.
async fn set_clocks(run: &RunContext, nodes: Vec<NodeId>) -> ActionResult {
    // One fault may end while another one begins.
    let _turn = run.turn.lock().await;
    for node in nodes {
        let offset_ms = run.active_faults().clock_offset(node);
        if let Err(error) = within(TIMEOUT, run.running.skew(node, offset_ms)).await {
            return uncertain(format!("the clock of node {node}: {error:#}"));
        }
    }
    installed("")
}

async fn remove_members(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    kill(run, nodes).await?;
    match on_all(nodes, "removing", TIMEOUT, |node| run.running.remove(node)).await {
        // The removal needs a majority. Without one, it is retried when the replacement joins.
        Err(error) => installed(format!("not removed yet: {error}")),
        removed => removed,
    }
}

async fn fail_power(run: &RunContext, nodes: &[NodeId], before_sync: bool) -> ActionResult {
    let blocked = match before_sync {
        true => within(run.settings.restart_within, run.running.block_syncs(nodes)).await,
        false => Ok(0),
    };
    let blocked = blocked.map_err(|error| NemesisError::new("blocking syncs", error))?;
    kill(run, nodes).await?;
    on_all(nodes, "cutting the power of", TIMEOUT, |node| run.running.fail_power(node)).await?;
    match blocked {
        0 => installed(""),
        _ => installed(format!("{blocked} of {} servers were just about to sync", nodes.len())),
    }
}

async fn empty_disks(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    let empty = |node| run.running.empty_disk(node);
    let last_messages = on_each(nodes, "emptying the disk of", TIMEOUT, empty).await?;
    Ok(ActionOutcome { detail: last_messages.join("; "), ..restart(run, nodes).await? })
}

async fn corrupt_disks(run: &RunContext, nodes: &[NodeId], seed: u64) -> ActionResult {
    kill(run, nodes).await?;
    let corrupt = |node| run.running.corrupt(node, seed);
    let results = on_each(nodes, "corrupting", run.settings.restart_within, corrupt).await?;
    let details = nodes.iter().zip(results).map(|(node, result)| match result {
        CorruptionOutcome::Rejected(detail) => detail,
        CorruptionOutcome::Runs(detail) => {
            run.active_faults().set_running(*node);
            detail
        }
    });
    installed(details.collect::<Vec<_>>().join("; "))
}

async fn repair_disks(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    // A node that started successfully may have exited later, when it read the corrupted data.
    let has_ended = |node: &NodeId| !run.active_faults().is_up(*node) || !run.running.runs(*node);
    let ended = nodes.iter().copied().filter(has_ended).collect::<Vec<_>>();
    let mut failed_starts = Vec::new();
    for node in ended {
        let Err(error) = within(REPLACE_TIMEOUT, run.running.repair(node)).await else { continue };
        let StartFailure(last_message) = error
            .downcast()
            .map_err(|error| NemesisError::new(format!("repairing node {node}"), error))?;
        run.active_faults().set_failed(node);
        failed_starts.push(FailedStart { node, is_corrupted: true, last_message });
    }
    Ok(ActionOutcome { failed_starts, ..installed("")? })
}

async fn set_disks(run: &RunContext, nodes: &[NodeId], fault: DiskFault) -> ActionResult {
    // A node may receive its link faults and disk faults in one request, so changes must not race.
    let _turn = run.turn.lock().await;
    on_all(nodes, "setting the disk of", TIMEOUT, |node| run.running.set_disk(node, fault)).await
}

fn installed(detail: impl Into<String>) -> ActionResult {
    Ok(ActionOutcome::new(FaultState::Installed, detail))
}

fn uncertain(detail: impl Into<String>) -> ActionResult {
    Ok(ActionOutcome::new(FaultState::Indeterminate, detail))
}

/// Applies `call` to each node in turn, and stops at the first error.
async fn on_each<T, F: Future<Output = anyhow::Result<T>>>(
    nodes: &[NodeId],
    doing: &str,
    limit: Duration,
    call: impl Fn(NodeId) -> F,
) -> Result<Vec<T>, NemesisError> {
    let mut results = Vec::new();
    for node in nodes {
        let result = within(limit, call(*node)).await;
        results.push(
            result.map_err(|error| NemesisError::new(format!("{doing} node {node}"), error))?,
        );
    }
    Ok(results)
}

/// Like [`on_each`], for actions that return no details.
async fn on_all<F: Future<Output = anyhow::Result<()>>>(
    nodes: &[NodeId],
    doing: &str,
    limit: Duration,
    call: impl Fn(NodeId) -> F,
) -> ActionResult {
    on_each(nodes, doing, limit, call).await?;
    installed("")
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    timeout(limit, call)
        .await
        .unwrap_or_else(|_| Err(anyhow::anyhow!("did not finish within {limit:?}")))
}
