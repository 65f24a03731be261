//! Checks that run during faults: each node must make progress, and stay within its limits.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_api::{Action, FailureReason, Meta, Mode, Name, NodeId, quorum_of};
use quorate_client::{Call, CallOptions, Cause, CommandError};
use quorate_server::internals::Budget;
use quorate_server::internals::raft::BACKLOG_BYTES_MAX;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD, REQUEST_TIMEOUT};
use crate::scenario::pick;

/// The time within which a healthy quorum must accept a `cp` write, and any running node an `ap`
/// write.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_PERIOD: Duration = Duration::from_millis(500);

fn registration(name: &Name) -> Action {
    Action::register(name.clone(), "probe".parse().unwrap(), Meta::empty(), None)
}

/// If there is a healthy quorum, checks that each of its nodes accepts a write in time. Beside a
/// half-broken link, the leader may have another quorum, so any quorum will do.
pub async fn write_at_quorum(cluster: &Cluster, may_be_full: bool) -> anyhow::Result<()> {
    let truth = cluster.truth();
    let voters = Vec::from_iter(cluster.nodes.keys().copied());
    let Some(quorum) = truth.healthy_quorum(&voters) else { return Ok(()) };
    let (needed, servers) = match truth.has_intact_side(quorum[0]) {
        true => (quorum.len(), quorum),
        false => (quorum_of(voters.len()), voters),
    };
    let write = |id| write_in_time(cluster, id, may_be_full);
    let writes = FuturesUnordered::from_iter(servers.into_iter().map(write));
    writes.take(needed).collect::<Vec<_>>().await.into_iter().collect()
}

/// Checks that `can-stop` says no for a random server, if its stop would leave no quorum.
pub async fn ask_can_stop(cluster: &Cluster) -> anyhow::Result<()> {
    let voters = Vec::from_iter(cluster.nodes.keys().copied());
    let id = pick(&mut cluster.simulation.fork(), &voters);
    if !cluster.truth().allows_stop(&voters, id)
        && let Ok(verdict) = cluster.client.can_stop(Some(&format!("node-{id}"))).await
    {
        ensure!(!verdict.can_stop, "can-stop says yes, but leaves no quorum: {verdict:?}");
    }
    Ok(())
}

/// Checks that a node accepts a new `cp` name in time. If `may_be_full`, a delete is enough.
pub async fn write_in_time(cluster: &Cluster, id: NodeId, may_be_full: bool) -> anyhow::Result<()> {
    let name: Name = format!("probe-{}", cluster.simulation.fork().random::<u32>()).parse()?;
    let caller = &cluster.nodes[&id].caller;
    let options = CallOptions::with_timeout(REQUEST_TIMEOUT);
    let mut action = registration(&name);
    let mut last = None;
    let writing = async {
        while let Err(error) = caller.call(Call::execute(Mode::Cp, &action), &options).await {
            if may_be_full && error == CommandError::NotApplied(Cause::Server(FailureReason::Full))
            {
                action = Action::Unregister { name: name.clone(), token: None };
            }
            last = Some(error);
            sleep(POLL_PERIOD).await;
        }
    };
    let written = timeout(PROGRESS_TIMEOUT, writing).await;
    written.with_context(|| {
        format!("no progress of a healthy quorum: node {id} accepts no writes: {last:?}")
    })
}

/// Continuously checks that a node serves `ap`, regardless of its peers and its free disk space,
/// unless it restarts on a disk that could not store the credentials. Returns the first failure.
pub async fn watch_ap(
    cluster: Arc<Cluster>,
    id: NodeId,
    changes_credentials: bool,
) -> anyhow::Error {
    let action = registration(&format!("probe-{id}").parse().unwrap());
    let caller = &cluster.nodes[&id].caller;
    let options = CallOptions::with_timeout(REQUEST_TIMEOUT);
    let first_incarnation = cluster.nodes[&id].machine.health().incarnation;
    let mut served = Instant::now();
    loop {
        sleep(WATCH_PERIOD).await;
        let reply = caller.call(Call::execute(Mode::Ap, &action), &options).await;
        let now = cluster.nodes[&id].machine.health();

        // A restarted node cannot serve until its disk responds.
        let cannot_start = !now.runs || (now.disk_hangs && now.incarnation > first_incarnation);

        // A node that could not store a revocation restarts without a copy (protocol T16).
        let starting = CommandError::NotApplied(Cause::Server(FailureReason::Starting));
        let lacks_credentials = changes_credentials
            && now.disk_is_filled
            && now.incarnation > first_incarnation
            && reply.as_ref().err() == Some(&starting);

        if reply.is_ok() || cannot_start || lacks_credentials {
            served = Instant::now();
        }
        if served.elapsed() > PROGRESS_TIMEOUT {
            return anyhow!("no progress in ap: node {id} accepts no writes: {reply:?}");
        }
    }
}

/// Continuously checks that a node's process is alive and within its memory and disk budgets.
/// Returns the first failure.
pub async fn watch_limits(cluster: Arc<Cluster>, id: NodeId, memory: usize) -> anyhow::Error {
    let node = &cluster.nodes[&id];
    let budget = Budget::new(memory);
    // A follower may hold the backlogs of both a former leader and the current leader.
    let log_max = budget.log_cache() + 2 * BACKLOG_BYTES_MAX;
    let table_max = budget.table() + 2 * BACKLOG_BYTES_MAX;
    loop {
        sleep(POLL_PERIOD).await;
        let health = node.machine.health();
        if health.has_exited {
            return anyhow!("a node has exited: server {id}: {}", node.machine.exit_message());
        }
        if !health.disk_is_filled && node.machine.disk_space().free < 1 << 20 {
            return anyhow!("a node has filled its own disk: node {id}");
        }
        let Some(insight) = node.insight() else { continue };
        let log = insight.log_bytes;
        let table = insight.table.bytes();
        if log > log_max || table > table_max {
            return anyhow!(
                "a node is above its memory budget: server {id} has a log of {log} and a table of \
                 {table} bytes"
            );
        }
    }
}
