//! Backup and restore. A backup is one file that holds the table at one revision. A restore creates
//! a data directory from a table.
//!
//! The file consists of a magic number, the length and checksum of the header, the header, and the
//! table in snapshot format. Every length is checked against the available data before it is used.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use quorate_api::{NodeId, UnixMillis, committed};
use serde::{Deserialize, Serialize};

use super::log::durable::{DataOwner, Fdatasync, RaftStartError};
use super::log::store::{LogLimits, LogStore};
use super::snapshot::SnapshotStore;
use super::snapshot_format::{self, SNAPSHOT_VERSION, SnapshotContent};
use crate::cluster::ClusterMember;
use crate::env::Env;
use crate::feed::Feed;
use crate::raft::state_machine::{StateMachine, StateView};
use crate::raft::table::Table;
use crate::raft::types::{LogId, RaftMembership, SnapshotMeta, StoredMembership, Vote};

const MAGIC: &[u8; 8] = b"QRTBKUP1";
/// The size of the header's length and checksum.
const PREFIX_LEN: usize = 8;
/// The highest term that a backup may have. The limit leaves space for later elections.
const TERM_MAX: u64 = 1 << 62;
/// Maximum length of a header.
const HEAD_LEN_MAX: usize = 4 * 1024;

/// The header of a backup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHead {
    /// Version of the table's layout.
    layout: u8,
    /// The release that wrote the backup.
    pub release: String,
    /// The cluster that the table is from.
    pub cluster: String,
    pub revision: u64,
    /// The Raft term when the backup was taken. A restored cluster uses only higher terms.
    pub term: u64,
    pub taken_at: UnixMillis,
    /// The length of the encoded table.
    len: u64,
    /// The checksum of the encoded table.
    crc: u32,
}

/// The reason why a file was not restored. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot read {file}: {source}")]
    Unreadable { file: String, source: io::Error },
    #[error("{file} is not a backup: pass a file that `quorate backup` wrote")]
    NoBackup { file: String },
    #[error(
        "{file} was written by quorate {release}, in a format that this release cannot read: \
         restore it with the release that wrote it"
    )]
    OtherLayout { file: String, release: String },
    #[error("{file} is damaged ({reason}): use another copy of it, or restore an older backup")]
    Damaged { file: String, reason: BackupDefect },
}

/// A defect of a backup file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupDefect {
    /// The file does not begin with the magic number.
    NoBackup,
    /// The file ends within the header or the table.
    Short,
    /// The file continues after the table.
    Long,
    /// The header or the table does not match its checksum, or the header is implausibly long.
    Checksum,
    /// The header or the table cannot be decoded, or the header has an impossible value.
    Content,
    /// The table violates one of its invariants.
    Inconsistent(&'static str),
}

impl BackupDefect {
    fn into_error(self, file: String) -> BackupError {
        match self {
            BackupDefect::NoBackup => BackupError::NoBackup { file },
            BackupDefect::Short
            | BackupDefect::Long
            | BackupDefect::Checksum
            | BackupDefect::Content
            | BackupDefect::Inconsistent(_) => BackupError::Damaged { file, reason: self },
        }
    }
}

impl fmt::Display for BackupDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BackupDefect::NoBackup => "it is not a backup",
            BackupDefect::Short => "it is truncated",
            BackupDefect::Long => "it has extra bytes at the end",
            BackupDefect::Checksum => "it does not match its checksum",
            BackupDefect::Content => "it has no table",
            BackupDefect::Inconsistent(reason) => reason,
        })
    }
}

/// The verification of a backup while it is streamed. Only the header is kept in memory.
#[derive(Debug, Default)]
pub struct BackupCheck {
    /// The bytes received so far, until the header is complete.
    begin: Vec<u8>,
    head: Option<BackupHead>,
    /// The length of the table so far.
    len: u64,
    /// The checksum of the table so far.
    crc: u32,
}

impl BackupCheck {
    /// Processes the next bytes. After an error the file is invalid, regardless of what follows.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupDefect> {
        if self.head.is_some() {
            return self.push_table(bytes);
        }

        // The header may arrive in any number of parts, and its last part may begin the table.
        self.begin.extend_from_slice(bytes);
        let begin = std::mem::take(&mut self.begin);
        match read_head(&begin)? {
            Some((head, table)) => {
                self.head = Some(head);
                self.push_table(table)
            }
            None => {
                self.begin = begin;
                Ok(())
            }
        }
    }

    fn push_table(&mut self, bytes: &[u8]) -> Result<(), BackupDefect> {
        self.len += bytes.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, bytes);

        if self.head.as_ref().is_some_and(|head| self.len > head.len) {
            return Err(BackupDefect::Long);
        }
        Ok(())
    }

    /// Finishes the check, and returns the header if the backup is complete.
    pub fn end(self) -> Result<BackupHead, BackupDefect> {
        let head = match self.head {
            Some(head) => head,
            None if self.begin.starts_with(MAGIC) => return Err(BackupDefect::Short),
            None => return Err(BackupDefect::NoBackup),
        };

        if self.len < head.len {
            return Err(BackupDefect::Short);
        }
        if self.crc != head.crc {
            return Err(BackupDefect::Checksum);
        }
        Ok(head)
    }
}

/// Returns the header and the bytes after it, or `None` if the header is incomplete.
fn read_head(begin: &[u8]) -> Result<Option<(BackupHead, &[u8])>, BackupDefect> {
    // Another kind of file is rejected at its first wrong byte, even within the magic number.
    let (magic, rest) = begin.split_at(begin.len().min(MAGIC.len()));
    if !MAGIC.starts_with(magic) {
        return Err(BackupDefect::NoBackup);
    }

    let Some((prefix, rest)) = rest.split_at_checked(PREFIX_LEN) else { return Ok(None) };
    let number = |at: usize| u32::from_le_bytes(prefix[at..at + 4].try_into().expect("four bytes"));
    let len = number(0) as usize;
    let crc = number(4);

    // The length has no checksum. If it is damaged, it must not make the caller buffer the file.
    if len > HEAD_LEN_MAX {
        return Err(BackupDefect::Checksum);
    }

    let Some((head, table)) = rest.split_at_checked(len) else { return Ok(None) };
    if crc32c::crc32c(head) != crc {
        return Err(BackupDefect::Checksum);
    }
    let head = postcard::from_bytes(head).map_err(|_| BackupDefect::Content)?;
    Ok(Some((head, table)))
}

/// A backup that is ready to be written. It is encoded while it is streamed, so the whole file is
/// never in memory.
pub struct BackupDraft {
    /// Everything before the table.
    begin: Bytes,
    content: SnapshotContent,
    /// Length of the file.
    pub len: u64,
}

impl BackupDraft {
    /// Encodes the whole table once to compute its length and checksum. This is slow for a large
    /// table.
    pub fn new(
        release: &str,
        cluster: &str,
        table: Table,
        term: u64,
        taken_at: UnixMillis,
    ) -> io::Result<Self> {
        let revision = table.revision();
        let content = SnapshotContent { table, ..SnapshotContent::default() };

        // The header comes first in the file, but it needs the length and checksum of the table.
        let mut len = 0;
        let mut crc = 0;
        snapshot_format::encode(&content, &mut |piece| {
            len += piece.len() as u64;
            crc = crc32c::crc32c_append(crc, &piece);
            Ok(())
        })?;

        let head = BackupHead {
            layout: SNAPSHOT_VERSION,
            release: release.to_owned(),
            cluster: cluster.to_owned(),
            revision,
            term,
            taken_at,
            len,
            crc,
        };
        let head = postcard::to_stdvec(&head).map_err(io::Error::other)?;

        let mut begin = MAGIC.to_vec();
        begin.extend((head.len() as u32).to_le_bytes());
        begin.extend(crc32c::crc32c(&head).to_le_bytes());
        begin.extend(head);
        Ok(Self { len: begin.len() as u64 + len, begin: begin.into(), content })
    }

    /// Writes the file in pieces.
    pub fn write(&self, sink: &mut dyn FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
        sink(self.begin.clone())?;
        snapshot_format::encode(&self.content, sink)
    }
}

/// Reads a backup, and verifies that it is complete and intact.
pub fn read(path: &Path) -> Result<(BackupHead, Table), BackupError> {
    let file = || path.display().to_string();
    let bytes = offline_env()
        .disk
        .read(path)
        .map_err(|source| BackupError::Unreadable { file: file(), source })?;

    // Verify the checksums first, so that a damaged header is not mistaken for another layout.
    let head = verify(&bytes).map_err(|defect| defect.into_error(file()))?;
    if head.layout != SNAPSHOT_VERSION {
        return Err(BackupError::OtherLayout { file: file(), release: head.release });
    }

    let content = &bytes[bytes.len() - head.len as usize..];
    let table = decode_table(&head, content).map_err(|defect| defect.into_error(file()))?;
    Ok((head, table))
}

/// Verifies the lengths and checksums of a whole file, and returns its header.
fn verify(bytes: &[u8]) -> Result<BackupHead, BackupDefect> {
    let mut check = BackupCheck::default();
    check.push(bytes)?;
    check.end()
}

/// Decodes the table that follows this header.
fn decode_table(head: &BackupHead, content: &[u8]) -> Result<Table, BackupDefect> {
    let SnapshotContent { table, .. } =
        committed::decode(|| snapshot_format::decode(std::iter::once(Ok(content))))
            .map_err(|_| BackupDefect::Content)?;

    // Anybody can compute valid checksums, so the content is still untrusted.
    if table.revision() != head.revision || head.term > TERM_MAX {
        return Err(BackupDefect::Content);
    }
    table.check().map_err(BackupDefect::Inconsistent)?;
    Ok(table)
}

/// The time to wait for the log store to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the [`Env`] for a command that runs without a node. Fatal errors are only logged,
/// because the failed operation returns an error too.
fn offline_env() -> Env {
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

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_api::{Action, Command, Meta};

    use super::*;
    use crate::raft::table::Events;

    fn table() -> Table {
        let mut table = Table::default();
        for at in 0..50 {
            let name = format!("name-{at}").parse().unwrap();
            let owner = "owner".parse().unwrap();
            let action = Action::register(name, owner, Meta::empty(), None);
            table.apply(
                &Command { action, node: 1, at: UnixMillis(1_600_000_000_000) },
                &mut Events::default(),
            );
        }
        table
    }

    fn written() -> Vec<u8> {
        let draft = BackupDraft::new("0.1.0", "c", table(), 7, UnixMillis(1)).unwrap();
        let mut bytes = Vec::new();
        draft.write(&mut |piece| io::Write::write_all(&mut bytes, &piece)).unwrap();
        assert_eq!(bytes.len() as u64, draft.len);
        bytes
    }

    #[test]
    fn a_backup_round_trips_and_every_flipped_missing_or_added_byte_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let bytes = written();
        fs::write(&path, &bytes).unwrap();
        let (head, back) = read(&path).unwrap();
        assert_eq!((head.cluster.as_str(), head.revision, head.term), ("c", 50, 7));
        assert_eq!(back, table());
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1 << (at % 8);
            fs::write(&path, &bad).unwrap();
            assert!(read(&path).is_err(), "byte {at}");
        }
        for len in 0..bytes.len() {
            fs::write(&path, &bytes[..len]).unwrap();
            assert!(read(&path).is_err(), "cut at {len}");
        }
        fs::write(&path, [&bytes[..], b"x"].concat()).unwrap();
        assert!(matches!(
            read(&path),
            Err(BackupError::Damaged { reason: BackupDefect::Long, .. })
        ));
    }

    #[test]
    fn a_backup_is_verified_regardless_of_how_it_is_split() {
        let bytes = written();
        let checked = |bytes: &[u8], piece: usize| {
            let mut check = BackupCheck::default();
            bytes.chunks(piece).try_for_each(|piece| check.push(piece))?;
            check.end()
        };
        for piece in [1, 7, 64, bytes.len()] {
            assert_eq!(checked(&bytes, piece).unwrap().revision, 50);
            assert_eq!(checked(&bytes[..bytes.len() - 1], piece), Err(BackupDefect::Short));
            assert_eq!(checked(&bytes[..10], piece), Err(BackupDefect::Short));
            assert_eq!(checked(&[&bytes[..], b"x"].concat(), piece), Err(BackupDefect::Long));
            assert_eq!(checked(b"#!/bin/sh", piece), Err(BackupDefect::NoBackup));
        }
        assert_eq!(checked(b"", 1), Err(BackupDefect::NoBackup));
    }
}
