//! Offline restore: creates the data directory of a new cluster of one node.
//!
//! A cluster that has permanently lost its majority cannot commit anything, not even a change of
//! membership. A restore copies its `cp` table into a new cluster, which other nodes can then join.
//! The source is a backup file or a *survivor*: the data directory of one of the old nodes.
//! [`verify_backup`] checks a backup file without restoring it. A restore has four problems:
//!
//! - The old cluster may have issued fencing tokens after the source was written, and new tokens
//!   must be greater. Tokens are revisions, so the revision jumps to the current time in
//!   microseconds, for example from 52,000 to 1,800,000,000,000,000 (protocol C11).
//! - A holder that the source lacks may still be working. The directory becomes usable only after
//!   the caller has waited for such holders.
//! - Old nodes may come back. The new cluster has a new id, so they cannot connect to it.
//! - The restore may crash, and no node may start from half of the data. A marker file therefore
//!   shows that the directory is unfinished, until all data is durable. See [`RestoreTarget`].

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a restore runs offline, and not as a part of a node"
)]

use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures_util::future::BoxFuture;
use quorate_api::{LeaseStatus, NodeId, Page, Query, QueryResult, UnixMillis};
use quorate_table::{ClusterCredentials, CredentialEdit, Events, LogCommand, Table};

use super::directory::{IDENTITY_FILE, RESTORE_MARK, RESTORED, SURVIVOR_COPY};
use super::flags::{default_name, host_name};
use super::identity::{self, IdentityError, StoredIdentity};
use crate::cluster::ClusterMember;
use crate::credentials::{CredentialChange, CredentialRejection, CredentialsFile, NewToken, plan};
use crate::env::disk::{Disk, advice, is_disk_full};
use crate::env::system_disk::SystemDisk;
use crate::net::identity::{READABLE_VERSION_MIN, Versions};
use crate::raft::RaftStartError;
use crate::raft::storage::backup::{self, BackupError, BackupHeader, Survivor};
use crate::raft::storage::log::durable::DataOwner;

/// The number of leases in [`Restored::longest_leases`].
const LISTED_LEASES: usize = 5;
/// The number of entries that are listed for each of those leases.
const LISTED_ENTRIES: usize = 3;
/// The id of the new cluster's only node.
const FIRST_NODE: NodeId = 1;

/// The source of a new cluster's table.
pub enum Source<'a> {
    /// A file that `quorate backup` wrote.
    Backup(&'a Path),
    /// The data directory of a stopped node, whose cluster has lost its majority.
    Survivor(&'a Path),
}

/// The result of a restore, for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The new cluster's id.
    pub cluster: String,
    /// The old cluster's id, and the revision of the table there.
    pub from: (String, u64),
    /// The first revision of the new cluster.
    pub revision: u64,
    /// The leases with names or permits that have the longest TTLs, longest first, each with its
    /// first entries.
    pub longest_leases: Vec<LeaseStatus>,
    /// The time for which a holder may keep working after the old cluster has stopped.
    pub longest_ttl_ms: u64,
    /// The number of access tokens that the source has.
    pub access_tokens: usize,
    /// The number of those that the restore has added.
    pub imported_tokens: usize,
}

/// The header of a backup that this release can restore, and the numbers of items in its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedBackup {
    pub head: BackupHeader,
    pub names: u64,
    pub members: u64,
    pub leases: u64,
    pub credentials: Arc<ClusterCredentials>,
}

/// Reads a backup with the same checks as a restore, and writes nothing.
pub fn verify_backup(file: &Path) -> Result<VerifiedBackup, BackupError> {
    let (head, table) = backup::read(file)?;
    Ok(VerifiedBackup {
        head,
        names: table.names_len(),
        members: table.members_len(),
        leases: table.leases_len(),
        credentials: table.credentials().clone(),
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
    #[error("cannot add the access tokens of --import: {0}")]
    Import(#[from] CredentialRejection),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Raft(#[from] RaftStartError),
}

impl RestoreError {
    fn unusable(dir: &Path, source: io::Error) -> Self {
        Self::Unusable { dir: dir.display().to_string(), source }
    }

    fn unreadable(survivor: &Path, reason: impl Into<String>) -> Self {
        Self::SurvivorUnreadable { dir: survivor.display().to_string(), reason: reason.into() }
    }

    /// Classifies an I/O error in a survivor's directory. Only a missing file leads to the advice
    /// to choose another survivor. After any other error, the data may be intact (protocol S6).
    fn inaccessible(survivor: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                Self::unreadable(survivor, source.to_string())
            }
            _ => Self::unusable(survivor, source),
        }
    }
}

/// Makes `dir` the data directory of the first node of a new cluster.
///
/// - `name` is the node's name. The default is the survivor's name, or else the default of `quorate
///   serve`.
/// - `peer` is the address at which other nodes will dial the node.
/// - `revision_above` is the operator's upper bound for the old cluster's revisions. It is used if
///   it is greater than the time in microseconds (protocol C11).
/// - `imported` has the access tokens to add to those of the source.
/// - `wait_for_holders` is called when the data is written. No node can start before it returns.
pub fn restore<'a>(
    source: Source<'a>,
    dir: &'a Path,
    name: Option<String>,
    peer: &'a str,
    revision_above: Option<u64>,
    imported: &'a CredentialsFile,
    wait_for_holders: &'a (dyn Fn(&Restored) + Sync),
) -> BoxFuture<'a, Result<Restored, RestoreError>> {
    // An async fn would be compiled again in each crate that awaits it, unlike a boxed future.
    Box::pin(async move {
        let target = RestoreTarget::lock(dir)?;
        let restored = write_new_cluster(
            source,
            &target,
            name,
            peer,
            revision_above,
            imported,
            wait_for_holders,
        )
        .await;

        // The first error is the one to report. If the cleanup fails too, no node will start from
        // what remains.
        if restored.is_err() {
            let _ = target.roll_back();
        }
        restored
    })
}

/// The directory that a restore writes. Its *marker* is the file [`RESTORE_MARK`], which is created
/// first, and renamed to the node's identity file last (protocol S6).
///
/// - The marker is durable before the source is read. Otherwise a node could mistake the directory
///   of an interrupted restore for an empty one.
/// - The rename is atomic, so no node has ever run in a directory that still has a marker. The next
///   restore may therefore delete what it finds there.
/// - The marker is locked, so that the files of a running restore are not deleted.
struct RestoreTarget<'a> {
    dir: &'a Path,
    /// The open marker, which holds the lock.
    marker: File,
    /// True if the directory existed before this restore.
    had_directory: bool,
    /// True if an interrupted restore had left its marker.
    had_marker: bool,
}

impl<'a> RestoreTarget<'a> {
    /// Creates and locks the marker. The directory must be missing or empty, or hold only the files
    /// of an interrupted restore, which are deleted.
    fn lock(dir: &'a Path) -> Result<Self, RestoreError> {
        let unusable = |source| RestoreError::unusable(dir, source);
        let had_directory = SystemDisk.exists(dir).map_err(unusable)?;
        SystemDisk.create_directory(dir).map_err(unusable)?;

        // Without a marker, files such as `raft` may be the data of a node, and must be kept.
        // `lost+found` is ignored, because a new volume has it.
        let files = SystemDisk.list(dir).map_err(unusable)?;
        let marker_path = dir.join(RESTORE_MARK);
        let had_marker = files.contains(&marker_path);
        for file in &files {
            let is_written_by_restore =
                *file == marker_path || RESTORED.iter().any(|name| file.ends_with(name));
            let is_leftover = had_marker && is_written_by_restore;
            if !is_leftover && !file.ends_with("lost+found") {
                return Err(RestoreError::NotEmpty { dir: dir.display().to_string() });
            }
        }

        let marker =
            File::options().append(true).create(true).open(&marker_path).map_err(unusable)?;
        let is_locked = match marker.try_lock() {
            Ok(()) => true,
            Err(TryLockError::WouldBlock) => false,
            Err(TryLockError::Error(source)) => return Err(unusable(source)),
        };

        // Another restore holds the lock, or has finished since the directory was listed.
        if !is_locked || SystemDisk.exists(&dir.join(IDENTITY_FILE)).map_err(unusable)? {
            return Err(RestoreError::Running { dir: dir.display().to_string() });
        }

        // The marker must be durable before any other file is written.
        SystemDisk.sync_directory(dir).map_err(unusable)?;
        let target = Self { dir, marker, had_directory, had_marker };
        target.clear().map_err(unusable)?;
        Ok(target)
    }

    /// Deletes what a restore has written, including an unfinished identity in the marker.
    fn clear(&self) -> io::Result<()> {
        for path in RESTORED.map(|name| self.dir.join(name)) {
            if path.is_dir() { fs::remove_dir_all(path)? } else { SystemDisk.remove(&path)? }
        }
        self.marker.set_len(0)
    }

    /// Turns the marker into the identity, after which a node can start.
    fn commit(&self, cluster: String, member: ClusterMember) -> io::Result<()> {
        // The content is synced before the rename, so that a power failure cannot leave an empty
        // identity.
        (&self.marker).write_all(&identity::encode_restored(cluster, member)?)?;
        self.marker.sync_data()?;

        fs::rename(self.dir.join(RESTORE_MARK), self.dir.join(IDENTITY_FILE))?;
        SystemDisk.sync_directory(self.dir)
    }

    /// Removes what this restore has created. The marker of an earlier restore stays.
    fn roll_back(&self) -> io::Result<()> {
        // If `commit` has failed after its rename, the marker is already the identity. Rename it
        // back first, because an identity without data would block both a node and the next
        // restore.
        let marker_path = self.dir.join(RESTORE_MARK);
        if !SystemDisk.exists(&marker_path)? {
            fs::rename(self.dir.join(IDENTITY_FILE), &marker_path)?;
            SystemDisk.sync_directory(self.dir)?;
        }

        // The marker is removed after the data, so that a crash in between leaves a directory that
        // the next restore can clean up.
        self.clear()?;
        if !self.had_marker {
            SystemDisk.remove(&marker_path)?;
        }

        if self.had_directory { Ok(()) } else { fs::remove_dir(self.dir) }
    }
}

/// The state of the old cluster, as a source has it.
struct SourceState {
    cluster: String,
    /// The name of the survivor. A backup has none.
    name: Option<String>,
    /// The Raft term, which the new cluster continues from.
    term: u64,
    /// The time at which the source was last written, if that is known.
    written_at: Option<SystemTime>,
    table: Table,
}

/// Writes the files of the new cluster's first node into the target directory.
async fn write_new_cluster(
    source: Source<'_>,
    target: &RestoreTarget<'_>,
    name: Option<String>,
    peer: &str,
    revision_above: Option<u64>,
    imported: &CredentialsFile,
    wait_for_holders: &(dyn Fn(&Restored) + Sync),
) -> Result<Restored, RestoreError> {
    let dir = target.dir;
    let old = match source {
        Source::Backup(file) => read_backup(file)?,
        Source::Survivor(data) => read_survivor(data, dir).await?,
    };
    let mut table = old.table;
    let old_revision = table.revision();

    // The old cluster may have issued more fencing tokens after the source was written.
    let revision = first_revision(SystemTime::now(), old.written_at, old_revision, revision_above)?;
    debug_assert!(revision >= old_revision, "revision {old_revision} goes back to {revision}");
    table.skip_to(revision);

    let longest_leases = longest_leases(&table);
    let access_tokens = table.credentials().tokens.len();
    let held_ttl_ms = longest_leases.first().map_or(0, |lease| lease.info.ttl_ms);
    let longest_ttl_ms = held_ttl_ms.max(table.recent_holds().longest_ttl_ms());
    let imported_tokens = import(&mut table, imported)?;

    let cluster = format!("{:016x}", rand::random::<u64>());
    let member = first_member(name.or(old.name), peer);
    let owner = DataOwner { cluster: cluster.clone(), node: FIRST_NODE };
    backup::restore(dir, &owner, &member, table, old.term + 1).await?;

    let restored = Restored {
        cluster,
        from: (old.cluster, old_revision),
        revision,
        longest_leases,
        longest_ttl_ms,
        access_tokens,
        imported_tokens,
    };
    wait_for_holders(&restored);

    // The identity comes last, because a node can start as soon as it exists.
    let cluster = restored.cluster.clone();
    target.commit(cluster, member).map_err(|error| RestoreError::unusable(dir, error))?;
    Ok(restored)
}

/// Adds access tokens to a table, unless it has or has revoked them. Returns how many are new.
fn import(table: &mut Table, file: &CredentialsFile) -> Result<usize, CredentialRejection> {
    let tokens = file.tokens.iter().map(|(hash, rights)| NewToken {
        name: rights.name.clone(),
        permissions: Some(rights.permissions.clone()),
        hash: *hash,
        ttl_ms: None,
    });
    let change = CredentialChange::Add(tokens.collect());
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let now = UnixMillis(now_ms as u64);

    let edits = plan(table.credentials(), &CredentialsFile::default(), change, now)?.edits;
    let issued = edits.iter().filter(|edit| matches!(edit, CredentialEdit::Issue(..))).count();
    table.apply_log_command(&LogCommand::Credentials(edits), &mut Events::default());
    Ok(issued)
}

/// Returns the only member of the new cluster, with a new disk id.
fn first_member(name: Option<String>, peer: &str) -> ClusterMember {
    let port = peer.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
    let name = name.unwrap_or_else(|| default_name(&host_name(), port));
    ClusterMember { name, disk: rand::random(), stays_learner: false, ..ClusterMember::new(peer) }
}

/// Returns the longest leases that have names or permits, each with its first entries.
fn longest_leases(table: &Table) -> Vec<LeaseStatus> {
    let mut statuses = Vec::new();
    for lease in table.longest_leases(LISTED_LEASES) {
        let page = Page { limit: LISTED_ENTRIES, ..Page::default() };
        if let QueryResult::Lease(status) = table.query(&Query::Lease { lease, page }) {
            statuses.push(status);
        }
    }
    statuses
}

/// Returns the first revision of a new cluster, which is normally the time in microseconds.
///
/// No cluster makes a change every microsecond. A correct clock is therefore ahead of the old
/// cluster's revision, and of that of any cluster restored earlier from the same source.
fn first_revision(
    now: SystemTime,
    written_at: Option<SystemTime>,
    source_revision: u64,
    revision_above: Option<u64>,
) -> Result<u64, RestoreError> {
    let now_micros = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);

    // With the operator's bound, the clock need not be right. A bound below the source's own
    // revision is evidently wrong, and is ignored.
    if let Some(above) = revision_above
        && above >= source_revision
    {
        return Ok(above.max(now_micros));
    }

    // A clock that is behind the source is wrong, and may also be behind an earlier restore.
    let is_clock_behind = now_micros <= source_revision || written_at.is_some_and(|at| at > now);
    if is_clock_behind {
        return Err(RestoreError::ClockBehind { revision: source_revision });
    }

    Ok(now_micros)
}

fn read_backup(file: &Path) -> Result<SourceState, BackupError> {
    let (head, table) = backup::read(file)?;
    let written_at = UNIX_EPOCH.checked_add(Duration::from_millis(head.taken_at.0));
    Ok(SourceState { cluster: head.cluster, name: None, term: head.term, written_at, table })
}

/// Reads the directory `data` of a stopped node, by way of a temporary copy in `target`.
async fn read_survivor(data: &Path, target: &Path) -> Result<SourceState, RestoreError> {
    let StoredIdentity { cluster, node, name, .. } = read_survivor_identity(data)?;
    let owner = DataOwner { cluster: cluster.clone(), node };

    // The storage engine, sled, writes to any database that it opens, and the survivor may have the
    // last copy of the data. So a temporary copy is opened, and removed even if it is unreadable.
    let copy = target.join(SURVIVOR_COPY);
    let unusable = |source| RestoreError::unusable(target, source);
    fs::create_dir_all(&copy).map_err(unusable)?;
    let survivor = match copy_survivor(data, &copy, &owner) {
        Ok(()) => backup::read_survivor(&copy, &owner).await,
        Err(error) => Err(error),
    };
    fs::remove_dir_all(&copy).map_err(unusable)?;
    let Survivor { table, term } =
        survivor.map_err(|error| translate_survivor_error(error, data, target))?;

    let written_at = fs::metadata(data.join("raft/journal")).and_then(|wal| wal.modified()).ok();
    Ok(SourceState { cluster, name: Some(name), term, written_at, table })
}

/// Reads a survivor's identity, and checks that this release can restore its cluster.
fn read_survivor_identity(data: &Path) -> Result<StoredIdentity, RestoreError> {
    // An `IdentityError` advises a starting node to change `--data`. Here the fault is in `--from`.
    let stored = identity::read(data).map_err(|error| match error {
        IdentityError::Damaged { reason, .. } => {
            RestoreError::unreadable(data, format!("its identity.json is damaged: {reason}"))
        }
        IdentityError::Missing { .. } => RestoreError::unreadable(data, "it has no identity.json"),
        IdentityError::Unusable { source, .. } => RestoreError::inaccessible(data, source),
        other => other.into(),
    })?;

    if stored.cluster.is_empty() {
        return Err(RestoreError::unreadable(data, "its server has never been in a cluster"));
    }

    // `check_version` would advise upgrading the old cluster, which is impossible without a
    // majority.
    let version = stored.version;
    if version < READABLE_VERSION_MIN {
        return Err(RestoreError::SurvivorTooOld { dir: data.display().to_string(), version });
    }
    identity::check_version(data, version, Versions::default())?;

    Ok(stored)
}

/// Translates an error from copying or opening a survivor's files. The advice in a `RaftStartError`
/// is for a starting node, for example to change `--data` or to run a restore.
fn translate_survivor_error(error: RaftStartError, data: &Path, target: &Path) -> RestoreError {
    match error {
        RaftStartError::InUse { .. } => {
            RestoreError::SurvivorRuns { dir: data.display().to_string() }
        }
        RaftStartError::Damaged { reason, .. } => {
            RestoreError::unreadable(data, format!("it is damaged: {reason}"))
        }
        // The survivor is only read, so a full disk is that of the target.
        RaftStartError::Unusable { source, .. } if is_disk_full(&source) => {
            RestoreError::unusable(target, source)
        }
        RaftStartError::Unusable { source, .. } => RestoreError::inaccessible(data, source),
        RaftStartError::OtherNode { .. } | RaftStartError::OtherCluster { .. } => {
            RestoreError::unreadable(data, "its files belong to different servers")
        }
        other @ (RaftStartError::OtherVersion { .. } | RaftStartError::Raft(_)) => other.into(),
    }
}

/// Copies the log and the snapshot of a node, unless the node runs.
fn copy_survivor(data: &Path, copy: &Path, owner: &DataOwner) -> Result<(), RaftStartError> {
    // The lock is held until the copy is complete. If the file is missing, no node is running.
    let lock = File::open(data.join("raft/lock"));
    if let Ok(file) = &lock
        && let Err(TryLockError::WouldBlock) = file.try_lock_shared()
    {
        return Err(RaftStartError::InUse { path: data.to_owned() });
    }

    // If `cp` has never started in the directory, there is nothing to copy.
    let has_cp_data = owner.check(&SystemDisk, data)?;
    if !has_cp_data {
        return Ok(());
    }

    let unusable = |source| RaftStartError::Unusable { path: data.to_owned(), source };
    for part in ["raft", "snap"] {
        copy_recursively(&data.join(part), &copy.join(part)).map_err(unusable)?;
    }
    owner.claim(&SystemDisk, copy).map_err(unusable)?;
    Ok(())
}

/// Copies a file or a directory, without its permissions: the source may be read-only.
fn copy_recursively(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        io::copy(&mut File::open(from)?, &mut File::create(to)?)?;
        return Ok(());
    }

    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        copy_recursively(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s6_a_restore_that_fails_after_its_rename_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let target = RestoreTarget::lock(dir.path()).unwrap();

        // A failure of the last sync leaves the same files as a success.
        target.commit("blue".to_owned(), first_member(Some("a".to_owned()), "a:7501")).unwrap();
        target.roll_back().unwrap();
        drop(target);

        assert!(!dir.path().join(IDENTITY_FILE).exists());
        RestoreTarget::lock(dir.path()).unwrap();
    }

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
