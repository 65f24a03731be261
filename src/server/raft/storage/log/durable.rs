//! A sled database whose commits survive a power failure. Also tracks sync latencies and the owner
//! of the data directory.
//!
//! sled syncs its one data file by itself, on several threads (see [`crate::env::sled`]). This
//! module has a second descriptor of that file, and syncs it again after every flush. The kernel
//! reports a failed write only once to each descriptor, so the sync that one of sled's threads has
//! waited for can succeed although another thread has just received the error.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use hdrhistogram::Histogram;
use quorate_api::NodeId;
use tokio::time::Instant;

use super::layout::{CHUNK_LEN_MAX, DATA_FORMAT};
use crate::env::disk::{Database, DatabaseError, DatabaseRow, Disk, DiskFile, advice, is_damage};
use crate::env::sled::SEGMENT_LEN;
use crate::metrics::histogram;
use crate::net::links::REPLACE_NODE;

/// The bytes that sled fills before it reuses purged segments.
pub const SLACK_LEN: u64 = 8 * SEGMENT_LEN as u64;

/// The file that names the directory's owner, so that another node's databases are rejected before
/// they are modified.
///
/// The node's identity file is written before the databases exist, and this file is written once
/// they are complete. An interrupted first start is therefore not mistaken for lost databases.
const OWNER_FILE: &str = "cp.owner";
const OWNER_TITLE: &str = "quorate cp data";

/// The reason why a node cannot start. The message says what to do. Nothing on disk was changed.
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
    /// Classifies an error that occurred while the data in `path` was read (protocol S6).
    pub fn of_read(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        match is_damage(&source) {
            true => Self::Damaged { path, reason: source.to_string() },
            false => Self::Unusable { path, source },
        }
    }
}

/// Makes written bytes durable. Tests replace the real one.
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

/// A sled database of one tree. Used by one thread at a time, never by one that serves requests.
pub struct SledDatabase {
    // Dropped in this order: the database, our descriptor.
    db: Box<dyn Database>,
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
        database.commit().map_err(unusable)?;
        // The files may be new, or from a process that was killed before it had synced their names.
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
        debug_assert!(value.len() <= CHUNK_LEN_MAX);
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

/// The node that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataOwner {
    pub cluster: String,
    pub node: NodeId,
}

impl DataOwner {
    /// Checks that the directory belongs to this node. Returns true if the directory has been
    /// claimed, in which case its databases must exist.
    pub fn check(&self, disk: &dyn Disk, data: &Path) -> Result<bool, RaftStartError> {
        let path = || data.to_owned();
        let text = match disk.read(&data.join(OWNER_FILE)) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(RaftStartError::Unusable { path: path(), source }),
        };
        let mut lines = text.lines();
        let damaged = || RaftStartError::Damaged {
            path: path(),
            reason: format!("its file {OWNER_FILE:?} is unreadable"),
        };
        let mut field = |name: &str| {
            lines
                .next()
                .and_then(|line| line.strip_prefix(name))
                .map(str::to_owned)
                .ok_or_else(damaged)
        };
        field(OWNER_TITLE)?;
        let format = field("format ")?;
        if format != DATA_FORMAT.to_string() {
            return Err(RaftStartError::OtherVersion { path: path(), found: format });
        }
        let cluster = field("cluster ")?;
        if cluster != self.cluster {
            return Err(RaftStartError::OtherCluster {
                path: path(),
                found: cluster,
                wanted: self.cluster.clone(),
            });
        }
        let node = field("node ")?.parse().map_err(|_| damaged())?;
        if node != self.node {
            return Err(RaftStartError::OtherNode { path: path(), found: node, wanted: self.node });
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

/// The length of a measurement period. Latencies are kept for the current and the previous period.
const PERIOD: Duration = Duration::from_secs(10);
/// Upper bound of a recorded time, in microseconds.
const MICROS_MAX: u64 = 600_000_000;

/// How long the syncs of one log take. Every write to `cp` waits for a sync on a majority.
pub struct SyncTimes {
    /// The histogram of the node's metrics.
    all: OnceLock<Arc<histogram::Histogram>>,
    recent: Mutex<Recent>,
    /// When the log writer started its current operation. Any of its reads or writes may hang.
    busy_since: Mutex<Option<Instant>>,
}

struct Recent {
    began: Instant,
    present: Histogram<u32>,
    former: Histogram<u32>,
    /// When the sync in progress started.
    in_progress: Option<Instant>,
}

/// Durations of the syncs of the last 10 to 20 seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncSummary {
    pub median: Duration,
    pub slowest: Duration,
}

impl Default for SyncTimes {
    fn default() -> Self {
        let empty = Histogram::new_with_max(MICROS_MAX, 2).expect("the bounds are in order");
        let recent = Recent {
            began: Instant::now(),
            present: empty.clone(),
            former: empty,
            in_progress: None,
        };
        Self { all: OnceLock::new(), recent: Mutex::new(recent), busy_since: Mutex::default() }
    }
}

impl SyncTimes {
    /// Runs a sync and records how long it takes.
    pub fn time<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.recent(began).in_progress = Some(began);
        let result = sync();
        let ended = Instant::now();
        let mut recent = self.recent(ended);
        recent.in_progress = None;
        recent.present.saturating_record(micros(ended - began));
        if let Some(all) = self.all.get() {
            all.record(ended - began);
        }
        result
    }

    /// Records that the log writer has started or finished an operation.
    pub fn set_busy(&self, is_busy: bool) {
        *self.busy_since.lock().expect("no panic while held") = is_busy.then(Instant::now);
    }

    /// Returns how long the log writer has been busy with its current operation.
    pub fn stall(&self) -> Duration {
        self.busy_since
            .lock()
            .expect("no panic while held")
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records the times of all further syncs in this histogram, too.
    pub fn record_in(&self, all: Arc<histogram::Histogram>) {
        let _ = self.all.set(all);
    }

    /// Summarises recent syncs, or returns `None` if there were none. A hanging sync is included as
    /// soon as it is the slowest.
    pub fn summary(&self) -> Option<SyncSummary> {
        let now = Instant::now();
        let times = {
            let recent = self.recent(now);
            let mut times = recent.former.clone();
            times.add(&recent.present).expect("both have the same bounds");
            let in_progress = recent.in_progress.map_or(0, |began| micros(now - began));
            if in_progress > times.max() {
                times.saturating_record(in_progress);
            }
            times
        };
        let time = |micros| Duration::from_micros(micros);
        let slowest = time(times.max());
        (!times.is_empty()).then(|| SyncSummary {
            median: time(times.value_at_quantile(0.5)).min(slowest),
            slowest,
        })
    }

    /// Returns the recent times, without those that are too old at `now`.
    fn recent(&self, now: Instant) -> MutexGuard<'_, Recent> {
        let mut recent = self.recent.lock().expect("no panic while held");
        let age = now.saturating_duration_since(recent.began);
        if age >= PERIOD {
            let Recent { present, former, .. } = &mut *recent;
            std::mem::swap(present, former);
            present.reset();
            if age >= 2 * PERIOD {
                former.reset();
            }
            recent.began = now;
        }
        recent
    }
}

fn micros(time: Duration) -> u64 {
    // A histogram cannot hold 0.
    (time.as_micros() as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_that_hangs_is_seen_before_it_ends() {
        let times = SyncTimes::default();
        assert_eq!(times.summary(), None);
        times.time(|| {
            std::thread::sleep(Duration::from_millis(30));
            let hanging = times.summary().unwrap();
            assert!(
                hanging.slowest >= Duration::from_millis(30) && hanging.median == hanging.slowest,
                "{hanging:?}"
            );
        });
        for _ in 0..10 {
            times.time(|| {});
        }
        let summary = times.summary().unwrap();
        assert!(
            summary.slowest >= Duration::from_millis(30) && summary.median < summary.slowest,
            "{summary:?}"
        );
    }

    #[test]
    fn old_times_are_forgotten() {
        let times = SyncTimes::default();
        times.time(|| {});
        let later = |periods| Instant::now() + periods * PERIOD;
        assert_eq!(times.recent(later(1)).former.len(), 1);
        let recent = times.recent(later(3));
        assert!(recent.former.is_empty() && recent.present.is_empty());
    }
}
