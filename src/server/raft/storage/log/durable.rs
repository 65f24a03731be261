//! The tools that the log and the snapshots both need to keep their data on disk:
//!
//! - [`RaftStartError`]: the reasons why a data directory cannot be used
//! - [`SledDatabase`]: a sled database whose commits survive a power failure
//! - [`Barrier`]: the sync behind such a commit, which tests can delay or fail
//! - [`DataOwner`]: the file that says to which node the data directory belongs

use std::io;
use std::path::{Path, PathBuf};
use std::str::Lines;

use quorate_api::NodeId;

use super::layout::{CHUNK_LEN_MAX, DATA_FORMAT};
use crate::env::disk::{Database, DatabaseError, DatabaseRow, Disk, DiskFile, advice, is_damage};
use crate::env::sled::SEGMENT_LEN;
use crate::net::advice::REPLACE_NODE;

/// The bytes by which sled's file may exceed its data. sled writes the file in segments, and fills
/// about this much before it reuses the segments of deleted data.
pub const SLACK_LEN: u64 = 8 * SEGMENT_LEN as u64;

/// The name of the file that stores the [`DataOwner`].
const OWNER_FILE: &str = "cp.owner";
/// The first line of the owner file.
const OWNER_TITLE: &str = "quorate cp data";

/// The reason why a node cannot start. Where the operator can help, the message says how.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    #[error("cannot use the data directory {}: {source}; {}", path.display(), advice(source))]
    Unusable { path: PathBuf, source: io::Error },
    #[error(
        "the data directory {} is in use by another process; stop that process, or choose another \
         directory with --data",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error(
        "the data directory {} belongs to server {found}, not to server {wanted}; it contains \
         files from different servers: {REPLACE_NODE}",
        path.display()
    )]
    OtherNode { path: PathBuf, found: NodeId, wanted: NodeId },
    #[error(
        "the data directory {} belongs to the cluster {found:?}, not to {wanted:?}; choose another \
         directory with --data",
        path.display()
    )]
    OtherCluster { path: PathBuf, found: String, wanted: String },
    #[error(
        "the data directory {} has format {found}, but this program reads format {DATA_FORMAT}; \
         use the version of quorate that wrote it",
        path.display()
    )]
    OtherVersion { path: PathBuf, found: String },
    #[error(
        "the data in {} is damaged: {reason}; nothing was changed. To recover, {REPLACE_NODE}",
        path.display()
    )]
    Damaged { path: PathBuf, reason: String },
    #[error("Raft cannot start: {0}")]
    Raft(String),
}

impl RaftStartError {
    /// Classifies an error from reading the data in `path`: either the data is damaged, or it may
    /// be intact but cannot be accessed (protocol S6).
    pub fn from_read_error(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        if is_damage(&source) {
            Self::Damaged { path, reason: source.to_string() }
        } else {
            Self::Unusable { path, source }
        }
    }
}

/// The means by which written bytes become durable. Tests replace the real one.
pub trait Barrier: Send + 'static {
    /// Returns once everything written to the file so far is on the device.
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()>;
}

/// The real barrier: `fdatasync`, or the system's equivalent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fdatasync;

impl Barrier for Fdatasync {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        file.sync()
    }
}

/// A sled database, used as one ordered key-value map. Its methods block, so it is used by one
/// thread at a time, and never by one that serves requests.
///
/// sled's own flush is not enough for a commit. sled syncs its data file on several threads (see
/// [`crate::env::sled`]), and the kernel reports a failed write only once to each file descriptor.
/// One thread may receive the error, while the thread that the flush waits for sees success. This
/// type therefore has a second descriptor of the file, and syncs it after every flush.
///
/// - Everything that the database has when it is opened is durable (protocol S3). Otherwise a node
///   could act on data that a killed process left unsynced, and lose it in a power failure.
/// - A write is durable after the next [`commit`](Self::commit). A crash before that preserves a
///   prefix of the writes, so callers must order their writes accordingly.
/// - No value is longer than [`CHUNK_LEN_MAX`], because sled could store a longer one in a file
///   that it never syncs.
pub struct SledDatabase {
    db: Box<dyn Database>,
    /// The second descriptor of sled's file. It is dropped after the database.
    file: Box<dyn DiskFile>,
    barrier: Box<dyn Barrier>,
    path: PathBuf,
}

impl SledDatabase {
    /// Opens or creates the database in this directory.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        barrier: Box<dyn Barrier>,
    ) -> Result<Self, RaftStartError> {
        let unusable = |source| RaftStartError::Unusable { path: path.to_owned(), source };

        disk.create_directory(path).map_err(unusable)?;
        let db = disk.open_database(path).map_err(|error| match error {
            DatabaseError::InUse => RaftStartError::InUse { path: path.to_owned() },
            DatabaseError::Unusable(source) => unusable(source),
            DatabaseError::Damaged(reason) => {
                RaftStartError::Damaged { path: path.to_owned(), reason }
            }
        })?;

        let file = disk.open(&path.join("db")).map_err(unusable)?;
        let mut database = Self { db, file, barrier, path: path.to_owned() };

        // The files may be new, or from a process that was killed before it had synced their
        // content and their names (protocol S3).
        database.commit().map_err(unusable)?;
        disk.sync_directory(path).map_err(unusable)?;
        Ok(database)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.db.get(key)
    }

    /// Returns keys and values from `start` on, in the order of the keys.
    pub fn scan(&self, start: &[u8]) -> impl Iterator<Item = io::Result<DatabaseRow>> + use<> {
        self.db.scan(start)
    }

    /// Returns keys from `start` on, in order.
    pub fn keys(&self, start: &[u8]) -> impl Iterator<Item = io::Result<Vec<u8>>> + use<> {
        self.db.keys(start)
    }

    /// Returns the last key that is not after `key`, and its value.
    pub fn at_or_before(&self, key: &[u8]) -> io::Result<Option<DatabaseRow>> {
        self.db.at_or_before(key)
    }

    /// Writes one value, which is durable after the next [`commit`](Self::commit).
    pub fn insert(&self, key: &[u8], value: Vec<u8>) -> io::Result<()> {
        debug_assert!(value.len() <= CHUNK_LEN_MAX, "a value has {} bytes", value.len());
        self.db.set(key, Some(value))
    }

    /// Removes one value. The removal is durable after the next [`commit`](Self::commit).
    pub fn remove(&self, key: &[u8]) -> io::Result<()> {
        self.db.set(key, None)
    }

    /// Returns once everything written so far would survive a power failure. After an error the
    /// data cannot be trusted, because a repeated `fsync` can report success for pages that the
    /// kernel has dropped.
    pub fn commit(&mut self) -> io::Result<()> {
        self.db.flush()?;
        self.barrier.sync(&*self.file)
    }

    /// Makes the content of another file durable, using the same barrier.
    pub fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        self.barrier.sync(file)
    }
}

/// The node that a data directory belongs to. A node *claims* the directory by writing this file:
///
/// ```text
/// quorate cp data
/// format 7
/// cluster blue
/// node 2
/// ```
///
/// The file lets a node reject another node's databases before it modifies them. It is written only
/// once the databases are complete, so it also distinguishes an interrupted first start (no file)
/// from a loss of the databases (a file, but no databases).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataOwner {
    pub cluster: String,
    pub node: NodeId,
}

impl DataOwner {
    /// Checks that the directory belongs to this node. Returns true if the directory has been
    /// claimed, in which case its databases must exist.
    pub fn check(&self, disk: &dyn Disk, data: &Path) -> Result<bool, RaftStartError> {
        let path = data.to_owned();

        // Only "not found" means that nobody has claimed the directory (protocol S6).
        let text = match disk.read(&data.join(OWNER_FILE)) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(RaftStartError::Unusable { path, source }),
        };

        let damaged = || RaftStartError::Damaged {
            path: data.to_owned(),
            reason: format!("its file {OWNER_FILE:?} is unreadable"),
        };
        let mut lines = text.lines();
        next_field(&mut lines, OWNER_TITLE).ok_or_else(damaged)?;

        // Check the format first, because the remaining lines may differ in another format.
        let format = next_field(&mut lines, "format ").ok_or_else(damaged)?;
        if format != DATA_FORMAT.to_string() {
            return Err(RaftStartError::OtherVersion { path, found: format });
        }

        let cluster = next_field(&mut lines, "cluster ").ok_or_else(damaged)?;
        if cluster != self.cluster {
            let wanted = self.cluster.clone();
            return Err(RaftStartError::OtherCluster { path, found: cluster, wanted });
        }

        let node = next_field(&mut lines, "node ").ok_or_else(damaged)?;
        let node = node.parse().map_err(|_| damaged())?;
        if node != self.node {
            return Err(RaftStartError::OtherNode { path, found: node, wanted: self.node });
        }

        Ok(true)
    }

    /// Writes the owner file. From then on, the databases must exist.
    pub fn claim(&self, disk: &dyn Disk, data: &Path) -> io::Result<()> {
        let Self { cluster, node } = self;
        let text = format!("{OWNER_TITLE}\nformat {DATA_FORMAT}\ncluster {cluster}\nnode {node}\n");
        disk.replace(&data.join(OWNER_FILE), text.as_bytes())
    }
}

/// Takes the next line of the owner file, and returns the rest of it if it begins with `name`.
fn next_field(lines: &mut Lines<'_>, name: &str) -> Option<String> {
    lines.next()?.strip_prefix(name).map(str::to_owned)
}
