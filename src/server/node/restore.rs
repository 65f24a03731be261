//! Offline restore: creates the data directory of a new cluster from a backup, or from a surviving
//! node.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a restore runs offline, and not as a part of a node"
)]

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures_util::future::BoxFuture;
use quorate_api::{LeaseStatus, Page, Query, QueryResult};

use super::flags::{default_name, host_name};
use super::identity::{self, IdentityError, StoredIdentity};
use crate::env::system_disk::SystemDisk;
use crate::net::identity::Versions;
use crate::raft::RaftStartError;
use crate::raft::storage::backup::{self, BackupError, BackupHead, Survivor};
use crate::raft::storage::log::durable::DataOwner;
use crate::raft::table::Table;
use crate::raft::types::ClusterMember;

/// The greatest revision that a restore continues from. Doubles are exact up to 2^53, and that
/// leaves room for 7 * 10^12 changes.
pub const RESTORED_REVISION_MAX: u64 = 9_000_000_000_000_000;
/// The directory, within the new one, in which a survivor's files are opened.
const SURVIVOR_COPY: &str = "survivor";
/// The number of leases that a restore lists, and the number of entries for each of them.
const LISTED_LEASES: usize = 5;
const LISTED_ENTRIES: usize = 3;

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
    /// The leases with the longest TTLs, longest first, each with its first entries.
    pub longest_leases: Vec<LeaseStatus>,
    /// The number of all leases in the table.
    pub leases: u64,
}

/// A summary of a backup that this release can restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedBackup {
    pub head: BackupHead,
    pub names: u64,
    pub members: u64,
    pub leases: u64,
}

/// Reads a backup with the same checks as a restore, and writes nothing.
pub fn verify_backup(file: &Path) -> Result<VerifiedBackup, BackupError> {
    let (head, table) = backup::read(file)?;
    Ok(VerifiedBackup {
        head,
        names: table.names_len(),
        members: table.members_len(),
        leases: table.leases_len(),
    })
}

/// The reason why nothing was restored, as one line that says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(
        "{dir} is not empty: restore into an empty directory, which becomes the data directory of \
         a new cluster's first server"
    )]
    NotEmpty { dir: String },
    #[error("cannot use the directory {dir}: {source}; choose another with --data")]
    Unusable { dir: String, source: io::Error },
    #[error("{dir} is in use: stop its server first, or choose another survivor with --from")]
    SurvivorRuns { dir: String },
    #[error(
        "cannot restore from {dir} ({reason}): choose another server's directory with --from, or \
         restore a backup"
    )]
    SurvivorUnreadable { dir: String, reason: String },
    #[error(
        "this machine's clock is behind the source, whose revision is {revision}, so fencing \
         tokens could be issued twice: set the clock, or pass --revision-above with a number that \
         is greater than that revision and than every fencing token issued since"
    )]
    ClockBehind { revision: u64 },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Raft(#[from] RaftStartError),
}

/// Makes `dir` the data directory of the first node of a new cluster. Other nodes reach the node at
/// `peer`. Without a `name` it gets the survivor's, or one as in `quorate serve`. Its revisions
/// continue from the clock, or from `revision_above` if that is greater (protocol C11).
pub fn restore<'a>(
    source: Source<'a>,
    dir: &'a Path,
    name: Option<String>,
    peer: &'a str,
    revision_above: Option<u64>,
) -> BoxFuture<'a, Result<Restored, RestoreError>> {
    // Boxed, so that it is compiled only in this crate.
    Box::pin(make_directory(source, dir, name, peer, revision_above))
}

async fn make_directory(
    source: Source<'_>,
    dir: &Path,
    name: Option<String>,
    peer: &str,
    revision_above: Option<u64>,
) -> Result<Restored, RestoreError> {
    let shown = || dir.display().to_string();
    // A new volume has this directory.
    let is_unused = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| entry.file_name() == "lost+found")
    };
    match fs::read_dir(dir).map(|mut entries| entries.all(is_unused)) {
        Ok(true) => {}
        Ok(false) => return Err(RestoreError::NotEmpty { dir: shown() }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(RestoreError::Unusable { dir: shown(), source }),
    }
    let (from, former_name, term, written_at, mut table) = match source {
        Source::Backup(file) => {
            let (head, table) = backup::read(file)?;
            (
                head.cluster,
                None,
                head.term,
                UNIX_EPOCH.checked_add(Duration::from_millis(head.taken_at.0)),
                table,
            )
        }
        Source::Survivor(data) => {
            let (cluster, name, Survivor { table, term }) = read_survivor(data, dir).await?;
            let written_at = fs::metadata(data.join("raft/journal")).and_then(|wal| wal.modified());
            (cluster, Some(name), term, written_at.ok(), table)
        }
    };
    let from = (from, table.revision());
    let revision = first_revision(SystemTime::now(), written_at, table.revision(), revision_above)?;
    table.skip_to(revision);
    let longest_leases = longest_leases(&table);
    let leases = table.leases_len();
    let cluster = format!("{:016x}", rand::random::<u64>());
    let port = peer.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
    let name = name.or(former_name).unwrap_or_else(|| default_name(&host_name(), port));
    let member = ClusterMember {
        name,
        disk: rand::random(),
        stays_learner: false,
        ..ClusterMember::new(peer)
    };
    backup::restore(
        dir,
        &DataOwner { cluster: cluster.clone(), node: 1 },
        &member,
        table,
        term + 1,
    )
    .await?;
    // Write the identity last, so that the directory of an unfinished restore is rejected at
    // startup.
    identity::create(dir, cluster.clone(), member)?;
    Ok(Restored { cluster, from, revision, longest_leases, leases })
}

/// Returns the leases whose holders may work for the longest time after the old cluster stops.
fn longest_leases(table: &Table) -> Vec<LeaseStatus> {
    let status = |lease| {
        let page = Page { limit: LISTED_ENTRIES, ..Page::default() };
        let QueryResult::Lease(status) = table.query(&Query::Lease { lease, page }) else {
            return None;
        };
        Some(status)
    };
    table.longest_leases(LISTED_LEASES).into_iter().filter_map(status).collect()
}

/// Returns the first revision of a new cluster. No cluster makes a change every microsecond, so the
/// time in microseconds exceeds every revision that was previously derived from this source.
fn first_revision(
    now: SystemTime,
    written_at: Option<SystemTime>,
    revision: u64,
    above: Option<u64>,
) -> Result<u64, RestoreError> {
    let micros = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
    let is_clock_ahead = micros > revision && written_at.is_none_or(|at| at <= now);
    match above.filter(|above| *above >= revision) {
        Some(above) => Ok(above.max(micros)),
        None if is_clock_ahead => Ok(micros),
        None => Err(RestoreError::ClockBehind { revision }),
    }
}

/// Reads a stopped node's directory, with its cluster id and node name. Startup errors are
/// translated, because their advice would point the operator to `--data` or back to this command.
///
/// sled writes to whatever it opens, and this may be the last copy of the data. So the files are
/// copied into the directory `new` first.
async fn read_survivor(
    data: &Path,
    new: &Path,
) -> Result<(String, String, Survivor), RestoreError> {
    let dir = || data.display().to_string();
    let unreadable = |reason: String| RestoreError::SurvivorUnreadable { dir: dir(), reason };
    let StoredIdentity { cluster, node, name, version, .. } =
        identity::read(data).map_err(|error| match error {
            IdentityError::Damaged { reason, .. } => {
                unreadable(format!("its identity.json is damaged: {reason}"))
            }
            IdentityError::Missing { .. } => unreadable("it has no identity.json".to_owned()),
            IdentityError::Unusable { source, .. } => unreadable(source.to_string()),
            other => other.into(),
        })?;
    if cluster.is_empty() {
        return Err(unreadable("its server has never been in a cluster".to_owned()));
    }
    identity::check_version(data, version, Versions::default())?;
    let owner = DataOwner { cluster: cluster.clone(), node };
    let copy = new.join(SURVIVOR_COPY);
    let is_new = !new.exists();
    let unusable = |source| RestoreError::Unusable { dir: new.display().to_string(), source };
    fs::create_dir_all(&copy).map_err(unusable)?;
    let survivor = match copy_survivor(data, &copy, &owner) {
        Ok(()) => backup::read_survivor(&copy, &owner).await,
        Err(error) => Err(error),
    };
    fs::remove_dir_all(if is_new { new } else { &copy }).map_err(unusable)?;
    let survivor = survivor.map_err(|error| match error {
        RaftStartError::InUse { .. } => RestoreError::SurvivorRuns { dir: dir() },
        RaftStartError::Damaged { reason, .. } => unreadable(format!("it is damaged: {reason}")),
        RaftStartError::Unusable { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
            unusable(source)
        }
        RaftStartError::Unusable { source, .. } => unreadable(source.to_string()),
        RaftStartError::OtherNode { .. } | RaftStartError::OtherCluster { .. } => {
            unreadable("its files belong to different servers".to_owned())
        }
        other @ (RaftStartError::OtherVersion { .. } | RaftStartError::Raft(_)) => other.into(),
    })?;
    Ok((cluster, name, survivor))
}

/// Copies the log and the snapshot of a node, unless the node runs.
fn copy_survivor(data: &Path, copy: &Path, owner: &DataOwner) -> Result<(), RaftStartError> {
    let unusable = |source| RaftStartError::Unusable { path: data.to_owned(), source };
    // The lock is held until the copy is complete. If the file is missing, no node is running.
    let lock = File::open(data.join("raft/lock"));
    if let Ok(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
        return Err(RaftStartError::InUse { path: data.to_owned() });
    }
    if owner.check(&SystemDisk, data)? {
        ["raft", "snap"]
            .iter()
            .try_for_each(|part| copy_all(&data.join(part), &copy.join(part)))
            .map_err(unusable)?;
        owner.claim(&SystemDisk, copy).map_err(unusable)?;
    }
    Ok(())
}

/// Copies a file or a directory, without its permissions: the source may be read-only.
fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return io::copy(&mut File::open(from)?, &mut File::create(to)?).map(drop);
    }
    fs::create_dir(to)?;
    fs::read_dir(from)?.try_for_each(|entry| {
        let name = entry?.file_name();
        copy_all(&from.join(&name), &to.join(&name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c11_a_clock_behind_the_source_is_not_trusted() {
        let at = |micros| UNIX_EPOCH + Duration::from_micros(micros);
        let first =
            |now, revision, above| first_revision(at(now), Some(at(500)), revision, above).ok();
        assert_eq!(first(900, 7, None), Some(900));
        assert_eq!(
            [first(900, 7, Some(800)), first(900, 7, Some(1_000))],
            [Some(900), Some(1_000)]
        );
        // Behind the time of the source, and behind its revision.
        assert_eq!(
            [first(400, 7, None), first(900, 950, None), first(900, 950, Some(940))],
            [None; 3]
        );
        assert_eq!([first(400, 7, Some(1_000)), first(900, 950, Some(1_000))], [Some(1_000); 2]);
    }
}
