//! Reads and writes a data directory while no node runs on it, for `quorate restore`.
//!
//! A cluster that has permanently lost its majority cannot repair itself through Raft. The operator
//! starts a new cluster of one node instead, with the table from a backup file, or from a
//! *survivor*: a stopped node whose data directory is still there.
//!
//! - [`read_survivor`] rebuilds a survivor's table from its snapshot and its log.
//! - [`restore`] writes a table to a new data directory, which then looks like that of an ordinary
//!   node that has just compacted its log:
//!
//! ```text
//! snap/       a snapshot of the table that ends at entry 1, with this node as the only voter
//! raft/       an empty log that is purged up to entry 1, and this node's vote for itself
//! cp.owner    the cluster and the node that the directory belongs to
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use quorate_api::NodeId;
use quorate_table::{SnapshotContent, Table};

use crate::cluster::ClusterMember;
use crate::env::Env;
use crate::feed::Feed;
use crate::raft::state_machine::StateMachine;
use crate::raft::storage::log::durable::{DataOwner, Fdatasync, RaftStartError};
use crate::raft::storage::log::store::{LogLimits, LogStore};
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::types::{LogId, RaftMembership, SnapshotMeta, StoredMembership, Vote};

/// The time to wait for the log store to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a store that must exist, so that a lost database is not replaced by an empty one.
const MUST_EXIST: bool = true;
/// Opens a store, and creates it if it does not exist.
const MAY_CREATE: bool = false;

/// Returns the [`Env`] for a command that runs without a node. Fatal errors are only logged,
/// because the failed operation returns an error too.
pub(super) fn offline_env() -> Env {
    Env::system().on_fatal(|line| tracing::error!("{line}"))
}

/// The state that was read from a stopped node's data directory.
pub struct Survivor {
    pub table: Table,
    /// The last term that the node has seen.
    pub term: u64,
}

/// Reads the table of a stopped node. All log entries are applied, even those that are not known to
/// be committed, because they may have been acknowledged.
pub async fn read_survivor(data: &Path, owner: &DataOwner) -> Result<Survivor, RaftStartError> {
    let unreadable = |source| RaftStartError::from_read_error(data, source);
    let env = &offline_env();

    let has_databases = owner.check(&*env.disk, data)?;
    if !has_databases {
        return Err(unreadable(io::Error::other("it has no table")));
    }

    // Opening the log locks the directory, so that a running node is not read.
    let (mut log, closed) = LogStore::open(
        env,
        &data.join("raft"),
        MUST_EXIST,
        Box::new(Fdatasync),
        LogLimits::default(),
    )?;
    let snapshots = SnapshotStore::open(env, &data.join("snap"), MUST_EXIST, Box::new(Fdatasync))?;
    snapshots.check_log(&log)?;

    let survivor = replay(&snapshots, &mut log).await.map_err(unreadable);

    // The directory stays locked until the writer's thread has closed the log.
    drop(log);
    closed.wait(CLOSE_TIMEOUT);
    survivor
}

/// Applies the snapshot and all later log entries to a new state machine.
async fn replay(snapshots: &Arc<SnapshotStore>, log: &mut LogStore) -> io::Result<Survivor> {
    // Every entry is on disk already, so the machine need not watch the log's durable index. Nobody
    // reads its events or expires its leases, so it gets an unused clock, and a feed that begins at
    // revision 1 and keeps one event.
    let durable_index = None;
    let events = Feed::new(1, 1);
    let lease_clock = Arc::default();
    let (mut machine, view) =
        StateMachine::new(snapshots.clone(), durable_index, events, lease_clock);

    if let Some(snapshot) = snapshots.current() {
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await?;
    }

    let entries = log.try_get_log_entries(view.now().next_index()..).await?;
    // openraft pairs each entry with the client that waits for its result. Here there are none.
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
/// `term`.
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
    let snapshot_end = LogId::new_term_index(term, 1);
    write_snapshot(data, owner.node, member, table, snapshot_end).map_err(unusable)?;

    // Create an empty log that begins after the snapshot, as if the earlier entries had been
    // purged. Nobody waits for a purge, but the sync of the vote makes it durable too.
    let (mut log, closed) = LogStore::open(
        env,
        &data.join("raft"),
        MAY_CREATE,
        Box::new(Fdatasync),
        LogLimits::default(),
    )?;
    log.purge(snapshot_end).await.map_err(unusable)?;
    log.save_vote(&Vote::new(term, owner.node)).await.map_err(unusable)?;
    drop(log);
    closed.wait(CLOSE_TIMEOUT);

    // The owner file comes last, because its existence tells a node that both databases are
    // complete.
    owner.claim(&*env.disk, data).map_err(unusable)
}

/// Writes the table as a snapshot with this node as the only voter, and reads it back.
fn write_snapshot(
    data: &Path,
    node: NodeId,
    member: &ClusterMember,
    table: Table,
    snapshot_end: LogId,
) -> io::Result<()> {
    let open = |must_exist| {
        SnapshotStore::open(&offline_env(), &data.join("snap"), must_exist, Box::new(Fdatasync))
    };

    let nodes = BTreeMap::from([(node, member.clone())]);
    let membership = RaftMembership::new(vec![[node].into()], nodes).map_err(io::Error::other)?;
    let meta = SnapshotMeta {
        last_log_id: Some(snapshot_end),
        last_membership: StoredMembership::new(Some(snapshot_end), membership),
    };
    let content = SnapshotContent { table, ..SnapshotContent::default() };

    let store = open(MAY_CREATE).map_err(io::Error::other)?;
    store.build(&meta, &content)?;
    drop(store);

    // The operator may discard the source after a restore, so reopen the store and compare its
    // content now.
    let store = open(MUST_EXIST).map_err(io::Error::other)?;
    let found = store.current().ok_or_else(|| io::Error::other("the snapshot is missing"))?;
    let is_identical =
        found.meta == meta && store.install(&found.meta, &found.snapshot)? == content;
    if !is_identical {
        return Err(io::Error::other("the data that was read back differs from what was written"));
    }
    Ok(())
}
