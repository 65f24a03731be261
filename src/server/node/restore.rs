//! Offline restore: creates the data directory of a new cluster from a backup, or from a surviving
//! node.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a restore runs offline, and not as a part of a node"
)]

use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures_util::future::BoxFuture;
use quorate_api::{LeaseStatus, Page, Query, QueryResult};

use super::directory::{IDENTITY_FILE, RESTORE_MARK, RESTORED, SURVIVOR_COPY};
use super::flags::{default_name, host_name};
use super::identity::{self, IdentityError, StoredIdentity};
use crate::env::disk::{Disk, advice, is_disk_full};
use crate::env::system_disk::SystemDisk;
use crate::net::identity::{PROTOCOL_VERSION_MIN, Versions};
use crate::raft::RaftStartError;
use crate::raft::storage::backup::{self, BackupError, BackupHead, Survivor};
use crate::raft::storage::log::durable::DataOwner;
use crate::raft::table::Table;
use crate::raft::types::ClusterMember;

/// The greatest revision that a restore continues from. Doubles are exact up to 2^53, and that
/// leaves room for 7 * 10^12 changes.
pub const RESTORED_REVISION_MAX: u64 = 9_000_000_000_000_000;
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
    #[error("another restore into {dir} is running: wait for it, or stop it")]
    Running { dir: String },
    #[error("cannot use the directory {dir}: {source}; {}", advice(source))]
    Unusable { dir: String, source: io::Error },
    #[error("{dir} is in use: stop its server first, or choose another survivor with --from")]
    SurvivorRuns { dir: String },
    #[error("the cluster of {dir} has version {version}: run this command with release 0.5.0")]
    SurvivorTooOld { dir: String, version: u16 },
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
    Box::pin(async move {
        let target = RestoreTarget::claim(dir)?;
        let restored = fill(source, &target, name, peer, revision_above).await;
        // The first error is the one to report. Whatever remains is rejected at startup.
        restored.inspect_err(|_| drop(target.abandon()))
    })
}

/// The directory that a restore writes (protocol S6).
///
/// - Its mark is durable before the source is read, so a node never takes the directory of an
///   interrupted restore for a new one.
/// - The mark becomes the identity in one rename. No node has ever run in a marked directory, so
///   the next restore may delete what it finds there.
/// - The mark is locked, so that the files of a running restore are not deleted.
struct RestoreTarget<'a> {
    dir: &'a Path,
    mark: File,
    had_directory: bool,
    had_mark: bool,
}

impl<'a> RestoreTarget<'a> {
    /// Marks a directory that is missing or empty, or has only an interrupted restore.
    fn claim(dir: &'a Path) -> Result<Self, RestoreError> {
        let shown = || dir.display().to_string();
        let unusable = |source| RestoreError::Unusable { dir: shown(), source };
        let had_directory = SystemDisk.exists(dir).map_err(unusable)?;
        SystemDisk.create_directory(dir).map_err(unusable)?;
        let found = SystemDisk.list(dir).map_err(unusable)?;
        let path = dir.join(RESTORE_MARK);
        let had_mark = found.contains(&path);
        let is_leftover = |file: &Path| {
            had_mark && (file == path || RESTORED.iter().any(|name| file.ends_with(name)))
        };
        // A new volume has the directory `lost+found`.
        if !found.iter().all(|file| file.ends_with("lost+found") || is_leftover(file)) {
            return Err(RestoreError::NotEmpty { dir: shown() });
        }

        let mark = File::options().append(true).create(true).open(&path).map_err(unusable)?;
        let is_locked = match mark.try_lock() {
            Ok(()) => true,
            Err(TryLockError::WouldBlock) => false,
            Err(TryLockError::Error(source)) => return Err(unusable(source)),
        };
        // The other restore may also have finished since the directory was listed.
        if !is_locked || SystemDisk.exists(&dir.join(IDENTITY_FILE)).map_err(unusable)? {
            return Err(RestoreError::Running { dir: shown() });
        }
        SystemDisk.sync_directory(dir).map_err(unusable)?;
        let target = Self { dir, mark, had_directory, had_mark };
        target.clear().map_err(unusable)?;
        Ok(target)
    }

    fn clear(&self) -> io::Result<()> {
        for path in RESTORED.map(|name| self.dir.join(name)) {
            if path.is_dir() { fs::remove_dir_all(path)? } else { SystemDisk.remove(&path)? }
        }
        self.mark.set_len(0)
    }

    /// Turns the mark into the identity, after which a node can start.
    fn finish(&self, cluster: String, member: ClusterMember) -> io::Result<()> {
        (&self.mark).write_all(&identity::encode_restored(cluster, member)?)?;
        self.mark.sync_data()?;
        fs::rename(self.dir.join(RESTORE_MARK), self.dir.join(IDENTITY_FILE))?;
        SystemDisk.sync_directory(self.dir)
    }

    /// Removes what this restore has created. The mark of an earlier restore stays.
    fn abandon(&self) -> io::Result<()> {
        self.clear()?;
        if !self.had_mark {
            SystemDisk.remove(&self.dir.join(RESTORE_MARK))?;
        }
        if self.had_directory { Ok(()) } else { fs::remove_dir(self.dir) }
    }
}

async fn fill(
    source: Source<'_>,
    target: &RestoreTarget<'_>,
    name: Option<String>,
    peer: &str,
    revision_above: Option<u64>,
) -> Result<Restored, RestoreError> {
    let dir = target.dir;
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
    let unusable = |source| RestoreError::Unusable { dir: dir.display().to_string(), source };
    target.finish(cluster.clone(), member).map_err(unusable)?;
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
    let inaccessible = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => unreadable(source.to_string()),
        _ => RestoreError::Unusable { dir: dir(), source },
    };
    let StoredIdentity { cluster, node, name, version, .. } =
        identity::read(data).map_err(|error| match error {
            IdentityError::Damaged { reason, .. } => {
                unreadable(format!("its identity.json is damaged: {reason}"))
            }
            IdentityError::Missing { .. } => unreadable("it has no identity.json".to_owned()),
            IdentityError::Unusable { source, .. } => inaccessible(source),
            other => other.into(),
        })?;
    if cluster.is_empty() {
        return Err(unreadable("its server has never been in a cluster".to_owned()));
    }
    // The usual advice, to upgrade the cluster, needs the majority that has been lost.
    if version < PROTOCOL_VERSION_MIN {
        return Err(RestoreError::SurvivorTooOld { dir: dir(), version });
    }
    identity::check_version(data, version, Versions::default())?;
    let owner = DataOwner { cluster: cluster.clone(), node };
    let copy = new.join(SURVIVOR_COPY);
    let unusable = |source| RestoreError::Unusable { dir: new.display().to_string(), source };
    fs::create_dir_all(&copy).map_err(unusable)?;
    let survivor = match copy_survivor(data, &copy, &owner) {
        Ok(()) => backup::read_survivor(&copy, &owner).await,
        Err(error) => Err(error),
    };
    fs::remove_dir_all(&copy).map_err(unusable)?;
    let survivor = survivor.map_err(|error| match error {
        RaftStartError::InUse { .. } => RestoreError::SurvivorRuns { dir: dir() },
        RaftStartError::Damaged { reason, .. } => unreadable(format!("it is damaged: {reason}")),
        RaftStartError::Unusable { source, .. } if is_disk_full(&source) => unusable(source),
        RaftStartError::Unusable { source, .. } => inaccessible(source),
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
