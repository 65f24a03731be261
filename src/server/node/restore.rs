//! The restore of a cluster, offline: a new data directory with the table of a backup, or of the
//! last node that is left.

use std::path::Path;
use std::{fs, io};

use futures_util::future::BoxFuture;
use quorate_api::NodeId;

use super::identity::{self, IdentityError, InitialCluster, StoredIdentity};
use crate::raft::RaftStartError;
use crate::raft::backup::{self, BackupError, Survivor};
use crate::raft::log::durable::DataOwner;

/// The source of a new cluster's table.
pub enum Source<'a> {
    /// A file that `quorate backup` wrote.
    Backup(&'a Path),
    /// The data directory of a stopped node, whose cluster has lost its majority.
    Survivor(&'a Path),
}

/// The new cluster, and the source of its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The new cluster's id.
    pub cluster: String,
    /// The old cluster's id, and the revision of the table there.
    pub from: (String, u64),
    /// The first revision of the new cluster.
    pub revision: u64,
}

/// The reason for which nothing was restored: one line with the way to fix it.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("{dir} is not empty: restore into an empty directory, which is then the first node's of a new cluster")]
    NotEmpty { dir: String },
    #[error("cannot use the directory {dir}: {source}; choose another with --data")]
    Unusable { dir: String, source: io::Error },
    #[error("{dir} is in use: stop its node first, or choose another survivor with --from")]
    SurvivorRuns { dir: String },
    #[error("cannot restore from {dir} ({why}): choose another node's directory with --from, or restore a backup")]
    SurvivorUnreadable { dir: String, why: String },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Raft(#[from] RaftStartError),
}

/// Makes `dir` the data directory of the first node of a new cluster. Other nodes reach the node at
/// `peer`.
pub fn restore<'a>(
    source: Source<'a>,
    dir: &'a Path,
    node: NodeId,
    peer: &'a str,
) -> BoxFuture<'a, Result<Restored, RestoreError>> {
    // Boxed, so that it is compiled in this crate alone.
    Box::pin(make_directory(source, dir, node, peer))
}

async fn make_directory(source: Source<'_>, dir: &Path, node: NodeId, peer: &str) -> Result<Restored, RestoreError> {
    let shown = || dir.display().to_string();
    match fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
        Ok(true) => {}
        Ok(false) => return Err(RestoreError::NotEmpty { dir: shown() }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(RestoreError::Unusable { dir: shown(), source }),
    }
    let (from, term, mut table) = match source {
        Source::Backup(file) => {
            let (head, table) = backup::read(file)?;
            (head.cluster, head.term, table)
        }
        Source::Survivor(data) => {
            let (cluster, Survivor { table, term }) = read_survivor(data).await?;
            (cluster, term, table)
        }
    };
    let from = (from, table.revision());
    // Tokens and revisions go on far above the source's: the old cluster may have given out later
    // ones, and none may come again.
    table.skip_revisions();
    let revision = table.revision();
    let cluster = format!("{:016x}", rand::random::<u64>());
    let owner = DataOwner { cluster: cluster.clone(), node };
    backup::restore(dir, &owner, peer, table, term + 1).await?;
    // The identity comes last: a directory without one, from an unfinished restore, is refused.
    let members = [(node, peer.to_owned())].into();
    identity::create(dir, node, &InitialCluster { cluster: Some(cluster.clone()), members })?;
    Ok(Restored { cluster, from, revision })
}

/// Reads a stopped node's directory, and the id of its cluster. The errors of a node's start would
/// send the operator to `--data`, or back to this command.
async fn read_survivor(data: &Path) -> Result<(String, Survivor), RestoreError> {
    let dir = || data.display().to_string();
    let unreadable = |why: String| RestoreError::SurvivorUnreadable { dir: dir(), why };
    let StoredIdentity { cluster, node, .. } = identity::read(data).map_err(|error| match error {
        IdentityError::Damaged { why, .. } => unreadable(format!("its identity.json is damaged: {why}")),
        IdentityError::Missing { .. } => unreadable("it has no identity.json".to_owned()),
        IdentityError::Unusable { source, .. } => unreadable(source.to_string()),
        other => other.into(),
    })?;
    let survivor = backup::read_survivor(data, &DataOwner { cluster: cluster.clone(), node }).await;
    let survivor = survivor.map_err(|error| match error {
        RaftStartError::InUse { .. } => RestoreError::SurvivorRuns { dir: dir() },
        RaftStartError::Damaged { why, .. } => unreadable(format!("it is damaged: {why}")),
        RaftStartError::Unusable { source, .. } => unreadable(source.to_string()),
        RaftStartError::OtherNode { .. } | RaftStartError::OtherCluster { .. } => {
            unreadable("its files are of different nodes".to_owned())
        }
        other @ (RaftStartError::OtherVersion { .. } | RaftStartError::Raft(_)) => other.into(),
    })?;
    Ok((cluster, survivor))
}
