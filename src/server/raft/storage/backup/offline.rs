//! Reads and writes a data directory while no node runs on it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use quorate_api::NodeId;

use crate::cluster::ClusterMember;
use crate::env::Env;
use crate::feed::Feed;
use crate::raft::state_machine::{StateMachine, StateView};
use crate::raft::storage::log::durable::{DataOwner, Fdatasync, RaftStartError};
use crate::raft::storage::log::store::{LogLimits, LogStore};
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::storage::snapshot_format::SnapshotContent;
use crate::raft::table::Table;
use crate::raft::types::{LogId, RaftMembership, SnapshotMeta, StoredMembership, Vote};

/// The time to wait for the log store to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the [`Env`] for a command that runs without a node. Fatal errors are only logged,
/// because the failed operation returns an error too.
pub(super) fn offline_env() -> Env {
    Env::system().on_fatal(|line| tracing::error!("{line}"))
}

/// The content of a stopped node's data directory.
pub struct Survivor {
    pub table: Table,
    /// The last term that the node has seen.
    pub term: u64,
}

/// Reads the table of a stopped node. All log entries are applied, even those that are not known to
/// be committed, because they may have been acknowledged.
pub async fn read_survivor(data: &Path, owner: &DataOwner) -> Result<Survivor, RaftStartError> {
    let unreadable = |source| RaftStartError::of_read(data, source);
    let env = &offline_env();
    if !owner.check(&*env.disk, data)? {
        return Err(unreadable(io::Error::other("it has no table")));
    }

    // Opening the log locks the directory, so that a running node is not read.
    let (mut log, closed) =
        LogStore::open(env, &data.join("raft"), true, Box::new(Fdatasync), LogLimits::default())?;
    let snapshots = SnapshotStore::open(env, &data.join("snap"), true, Box::new(Fdatasync))?;
    snapshots.check_log(&log)?;

    let (mut machine, view) =
        StateMachine::new(snapshots.clone(), None, Feed::new(1, 1), Arc::default());
    let survivor = replay(&snapshots, &mut log, &mut machine, &view).await.map_err(unreadable);

    // The directory stays locked until the writer's thread has closed the log.
    drop(log);
    closed.wait(CLOSE_TIMEOUT);
    survivor
}

/// Applies the snapshot and all later log entries to a new state machine.
async fn replay(
    snapshots: &Arc<SnapshotStore>,
    log: &mut LogStore,
    machine: &mut StateMachine,
    view: &StateView,
) -> io::Result<Survivor> {
    if let Some(snapshot) = snapshots.current() {
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await?;
    }

    let entries = log.try_get_log_entries(view.now().next_index()..).await?;
    let without_responders = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(futures_util::stream::iter(without_responders)).await?;
    if let Some(reason) = view.failure() {
        return Err(io::Error::other(reason));
    }

    let vote_term = log.read_vote().await?.map_or(0, |vote| vote.leader_id().term);
    let table = view.now().table.clone();
    let applied_term = view.now().applied_term();
    Ok(Survivor { table, term: vote_term.max(applied_term) })
}

/// Writes a table to an empty data directory, for a node that will first lead in a term after
/// `term`. Reads the data back to verify it.
pub async fn restore(
    data: &Path,
    owner: &DataOwner,
    member: &ClusterMember,
    table: Table,
    term: u64,
) -> Result<(), RaftStartError> {
    let unusable = |source| RaftStartError::Unusable { path: data.to_owned(), source };
    let env = &offline_env();

    env.disk.create_directory(data).map_err(unusable)?;
    let at = LogId::new_term_index(term, 1);
    write_snapshot(data, owner.node, member, table, at).map_err(unusable)?;

    // Create an empty log that begins after the snapshot, as if the earlier entries had been
    // purged. Nobody waits for a purge, but the sync of the vote makes it durable too.
    let (mut log, closed) =
        LogStore::open(env, &data.join("raft"), false, Box::new(Fdatasync), LogLimits::default())?;
    log.purge(at).await.map_err(unusable)?;
    log.save_vote(&Vote::new(term, owner.node)).await.map_err(unusable)?;
    drop(log);
    closed.wait(CLOSE_TIMEOUT);

    // The claim comes last, because it states that both databases are complete.
    owner.claim(&*env.disk, data).map_err(unusable)
}

/// Writes the table as a snapshot that ends at the entry `at`, with this node as the only voter.
fn write_snapshot(
    data: &Path,
    node: NodeId,
    member: &ClusterMember,
    table: Table,
    at: LogId,
) -> io::Result<()> {
    let open = |required| {
        SnapshotStore::open(&offline_env(), &data.join("snap"), required, Box::new(Fdatasync))
    };

    let nodes = BTreeMap::from([(node, member.clone())]);
    let membership = RaftMembership::new(vec![[node].into()], nodes).map_err(io::Error::other)?;
    let meta = SnapshotMeta {
        last_log_id: Some(at),
        last_membership: StoredMembership::new(Some(at), membership),
    };
    let content = SnapshotContent { table, ..SnapshotContent::default() };

    let store = open(false).map_err(io::Error::other)?;
    store.build(&meta, &content)?;
    drop(store);

    // A restore counts only if it can be read back, so reopen the store and compare its content.
    let store = open(true).map_err(io::Error::other)?;
    let found = store.current().ok_or_else(|| io::Error::other("the snapshot is missing"))?;
    if found.meta != meta || store.install(&found.meta, &found.snapshot)? != content {
        return Err(io::Error::other("the data that was read back differs from what was written"));
    }
    Ok(())
}
