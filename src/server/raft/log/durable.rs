//! A sled database whose commits survive a power cut, how long its syncs take, and the data
//! directory around it.
//!
//! sled 0.34 flushes with `pwrite` and `sync_file_range`, which neither commits the file system's
//! journal nor flushes the device: a file that has just grown may lose acknowledged data. So this
//! module has a second descriptor of sled's one data file, and calls `fdatasync` after every flush.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_api::NodeId;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::layout::{CHUNK_LEN_MAX, DATA_FORMAT};
use crate::metrics::histogram;
use crate::net::links::REPLACE_NODE;
use crate::panics;

/// So large that no leaf of sixteen full values becomes a blob file, which sled never syncs.
const SEGMENT_LEN: usize = 8 * 1024 * 1024;
/// Cache for sled's own pages. Reads of the log come from the [log cache](super::cache).
const CACHE_LEN: u64 = 32 * 1024 * 1024;

/// File that reserves disk space beside the databases: as many segments as sled fills before it
/// reuses purged ones.
const RESERVE_FILE: &str = "reserve";
pub const RESERVE_LEN: u64 = 8 * SEGMENT_LEN as u64;

/// Time after which a locked database counts as another process's.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// File that names the directory's owner, so that another node's databases are refused before
/// anything in them changes.
///
/// The node's identity file, one directory up, is written before the databases exist, and this file
/// once they are complete. So an interrupted first start does not look like lost databases.
const OWNER_FILE: &str = "cp.owner";
const OWNER_TITLE: &str = "quorate cp data";

/// Reason why a node cannot start, in one line that says what to do. Nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    #[error("cannot use the data directory {}: {source}; choose another --data, or check its permissions", path.display())]
    Unusable { path: PathBuf, source: io::Error },
    #[error("the data directory {} is in use by another process; stop that one, or choose another with --data", path.display())]
    InUse { path: PathBuf },
    #[error("the data directory {} belongs to node {found}, not to node {wanted}; start with --id {found}, or choose another with --data", path.display())]
    OtherNode { path: PathBuf, found: NodeId, wanted: NodeId },
    #[error("the data directory {} belongs to the cluster {found:?}, not to {wanted:?}; choose another with --data", path.display())]
    OtherCluster { path: PathBuf, found: String, wanted: String },
    #[error("the data directory {} is of format {found}, this program reads format {DATA_FORMAT}; use the version of quorate that wrote it", path.display())]
    OtherVersion { path: PathBuf, found: String },
    #[error("the data in {} is damaged: {why}; nothing was changed. To go on, {REPLACE_NODE}", path.display())]
    Damaged { path: PathBuf, why: String },
    #[error("Raft cannot start: {0}")]
    Raft(String),
}

/// Makes written bytes durable. Tests and a planted flaw replace the real one.
pub trait Barrier: Send + 'static {
    /// Returns once everything written to the file so far is on the device.
    fn sync(&mut self, file: &File) -> io::Result<()>;
}

/// The real barrier: `fdatasync`, or the system's equivalent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fdatasync;

impl Barrier for Fdatasync {
    fn sync(&mut self, file: &File) -> io::Result<()> {
        file.sync_data()
    }
}

/// A sled database of one tree. Used by one thread at a time, never by one that serves requests.
pub struct SledDatabase {
    // Dropped in this order: the tree's handle, the database, our descriptor.
    tree: sled::Tree,
    db: sled::Db,
    file: File,
    barrier: Box<dyn Barrier>,
    path: PathBuf,
}

impl SledDatabase {
    /// Opens or creates the database in this directory.
    pub fn open(path: &Path, barrier: Box<dyn Barrier>) -> Result<Self, RaftStartError> {
        let unusable = |source| RaftStartError::Unusable { path: path.to_owned(), source };
        let new = !path.join("db").exists();
        fs::create_dir_all(path).map_err(unusable)?;
        remove_unfinished(path).map_err(unusable)?;
        let db = match open_unlocked(path) {
            // sled rebuilds its index snapshots from the data when they are missing.
            Err(RaftStartError::Damaged { .. }) if remove_index(path).map_err(unusable)? => open_sled(path)?,
            other => other?,
        };
        let damaged = |e: sled::Error| RaftStartError::Damaged { path: path.to_owned(), why: e.to_string() };
        let tree = catch_panic(path, || db.open_tree("quorate"))?.map_err(damaged)?;
        if fs::read_dir(path.join("blobs")).is_ok_and(|mut blobs| blobs.next().is_some()) {
            return Err(RaftStartError::Damaged {
                path: path.to_owned(),
                why: "it holds blob files, which we never write".into(),
            });
        }
        let file = File::options().read(true).write(true).open(path.join("db")).map_err(unusable)?;
        let mut disk = Self { tree, db, file, barrier, path: path.to_owned() };
        disk.commit().map_err(unusable)?;
        if new {
            // The directory entries of the new files must survive as well.
            for directory in [Some(path), path.parent()].into_iter().flatten() {
                File::open(directory).and_then(|directory| directory.sync_all()).map_err(unusable)?;
            }
        }
        Ok(disk)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.tree.get(key).map_err(to_io)?.map(|value| value.to_vec()))
    }

    /// Returns keys and values from `start` on, in the order of the keys.
    pub fn scan(&self, start: &[u8]) -> impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> + use<> {
        self.tree.range(start.to_vec()..).map(|row| {
            let (key, value) = row.map_err(to_io)?;
            Ok((key.to_vec(), value.to_vec()))
        })
    }

    /// Returns keys from `start` on, in order.
    pub fn keys(&self, start: &[u8]) -> impl Iterator<Item = io::Result<Vec<u8>>> + use<> {
        self.tree.range(start.to_vec()..).keys().map(|key| Ok(key.map_err(to_io)?.to_vec()))
    }

    /// Returns the last key that is not after `key`, and its value.
    pub fn at_or_before(&self, key: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let row = self.tree.range(..=key.to_vec()).next_back().transpose().map_err(to_io)?;
        Ok(row.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    /// Writes one value, which is durable after the next [`commit`](Self::commit).
    pub fn insert(&self, key: &[u8], value: Vec<u8>) -> io::Result<()> {
        debug_assert!(value.len() <= CHUNK_LEN_MAX);
        self.tree.insert(key, value).map_err(to_io)?;
        Ok(())
    }

    /// Removes one value, without the lock that a batch takes over all databases of the process.
    pub fn remove(&self, key: &[u8]) -> io::Result<()> {
        self.tree.remove(key).map_err(to_io)?;
        Ok(())
    }

    /// Writes many values, all or none of which survive a crash. Blocks every other database of the
    /// process meanwhile.
    pub fn apply(&self, batch: sled::Batch) -> io::Result<()> {
        self.tree.apply_batch(batch).map_err(to_io)
    }

    /// Returns once everything written so far survives a power cut. After an error the data cannot
    /// be trusted: a repeated `fsync` can report success for pages that the kernel has dropped.
    pub fn commit(&mut self) -> io::Result<()> {
        self.db.flush().map_err(to_io)?;
        self.barrier.sync(&self.file)
    }

    /// Makes the content of another file durable, by the same barrier.
    pub fn sync(&mut self, file: &File) -> io::Result<()> {
        self.barrier.sync(file)
    }
}

fn to_io(e: sled::Error) -> io::Error {
    match e {
        sled::Error::Io(e) => e,
        other => io::Error::other(other),
    }
}

/// Bytes of a disk: free for this program, and in total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub free: u64,
    pub total: u64,
}

impl DiskSpace {
    /// Returns the space on the disk of this directory.
    pub fn of(directory: &Path) -> Self {
        let room = statvfs(directory);
        room.map(|disk| Self { free: disk.f_bavail * disk.f_frsize, total: disk.f_blocks * disk.f_frsize })
            .unwrap_or_default()
    }
}

/// Reserves disk space while there is plenty, and releases it when the disk is full. Call this
/// before `cp` and `ap` start, which takes some space: only a running node can shorten a log that
/// has filled its disk.
pub fn update_reserve(data: &Path) {
    let reserve = data.join(RESERVE_FILE);
    let kept = match reserve.exists() {
        true => DiskSpace::of(data).free >= RESERVE_LEN,
        false => {
            DiskSpace::of(data).free >= 3 * RESERVE_LEN
                && File::create(&reserve)
                    .is_ok_and(|file| fallocate(file, FallocateFlags::empty(), 0, RESERVE_LEN).is_ok())
        }
    };
    if !kept {
        // The file may not exist.
        let _ = fs::remove_file(reserve);
    }
}

/// Removes `snap.<lsn>.generating`: a kill while sled opens leaves it incomplete, and the next open
/// would fail.
fn remove_unfinished(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Removes sled's index snapshots, and returns whether there were any.
pub fn remove_index(path: &Path) -> io::Result<bool> {
    let mut found = false;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("snap.") {
            fs::remove_file(entry.path())?;
            found = true;
        }
    }
    Ok(found)
}

/// Opens the database once it is unlocked. sled's own threads may hold the lock for a moment after
/// a close.
fn open_unlocked(path: &Path) -> Result<sled::Db, RaftStartError> {
    let began = Instant::now();
    loop {
        match open_sled(path) {
            Err(RaftStartError::InUse { .. }) if began.elapsed() < LOCK_TIMEOUT => thread::sleep(LOCK_TIMEOUT / 100),
            other => return other,
        }
    }
}

fn open_sled(path: &Path) -> Result<sled::Db, RaftStartError> {
    let config = sled::Config::new()
        .path(path)
        .segment_size(SEGMENT_LEN)
        .cache_capacity(CACHE_LEN)
        // We flush ourselves. sled's thread would only move pages at other times.
        .flush_every_ms(None);
    catch_panic(path, || config.open())?.map_err(|e| match e {
        sled::Error::Io(e) if e.to_string().contains("could not acquire lock") => {
            RaftStartError::InUse { path: path.to_owned() }
        }
        sled::Error::Io(source) if source.kind() != io::ErrorKind::UnexpectedEof => {
            RaftStartError::Unusable { path: path.to_owned(), source }
        }
        other => RaftStartError::Damaged { path: path.to_owned(), why: other.to_string() },
    })
}

/// Turns a panic of sled, which panics on some kinds of damage, into an error of one line.
fn catch_panic<T>(path: &Path, work: impl FnOnce() -> T) -> Result<T, RaftStartError> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !CATCHES_PANIC.get() {
                usual(panic);
            }
        }));
    });
    CATCHES_PANIC.set(true);
    let result = panics::catch(work);
    CATCHES_PANIC.set(false);
    result.map_err(|why| RaftStartError::Damaged {
        path: path.to_owned(),
        why: format!("sled gave up: {}", why.lines().next().unwrap_or("")),
    })
}

thread_local! {
    /// True if panics of this thread are caught, so that the panic hook need not print them.
    static CATCHES_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// The node that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataOwner {
    pub cluster: String,
    pub node: NodeId,
}

impl DataOwner {
    /// Checks that the directory belongs to this node. Returns true if it was claimed before, so
    /// that its data must exist.
    pub fn check(&self, data: &Path) -> Result<bool, RaftStartError> {
        let path = || data.to_owned();
        let text = match fs::read_to_string(data.join(OWNER_FILE)) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(RaftStartError::Unusable { path: path(), source }),
        };
        let mut lines = text.lines();
        let damaged =
            || RaftStartError::Damaged { path: path(), why: format!("its file {OWNER_FILE:?} is unreadable") };
        let mut field =
            |name: &str| lines.next().and_then(|line| line.strip_prefix(name)).map(str::to_owned).ok_or_else(damaged);
        field(OWNER_TITLE)?;
        let format = field("format ")?;
        if format != DATA_FORMAT.to_string() {
            return Err(RaftStartError::OtherVersion { path: path(), found: format });
        }
        let cluster = field("cluster ")?;
        if cluster != self.cluster {
            return Err(RaftStartError::OtherCluster { path: path(), found: cluster, wanted: self.cluster.clone() });
        }
        let node = field("node ")?.parse().map_err(|_| damaged())?;
        if node != self.node {
            return Err(RaftStartError::OtherNode { path: path(), found: node, wanted: self.node });
        }
        Ok(true)
    }

    /// Writes the owner down. From then on the databases must exist.
    pub fn claim(&self, data: &Path) -> io::Result<()> {
        let new = data.join("cp.owner.new");
        let Self { cluster, node } = self;
        fs::write(&new, format!("{OWNER_TITLE}\nformat {DATA_FORMAT}\ncluster {cluster}\nnode {node}\n"))?;
        File::open(&new)?.sync_all()?;
        fs::rename(&new, data.join(OWNER_FILE))?;
        File::open(data)?.sync_all()
    }
}

/// Length of a period. The times of the present period and the one before are kept.
const PERIOD: Duration = Duration::from_secs(10);
/// Upper bound of a recorded time, in microseconds.
const MICROS_MAX: u64 = 600_000_000;

/// How long the syncs of one log take. Every write to `cp` waits for a sync on a majority.
pub struct SyncTimes {
    all: Arc<histogram::Histogram>,
    recent: Mutex<Recent>,
    /// Start of the work that the log's thread is doing. Any write or read of it may hang.
    busy_since: Mutex<Option<Instant>>,
}

struct Recent {
    began: Instant,
    present: Histogram<u32>,
    former: Histogram<u32>,
    /// Start of the sync that is under way.
    under_way: Option<Instant>,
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
        let recent = Recent { began: Instant::now(), present: empty.clone(), former: empty, under_way: None };
        Self { all: Arc::default(), recent: Mutex::new(recent), busy_since: Mutex::default() }
    }
}

impl SyncTimes {
    /// Runs a sync and records how long it takes.
    pub fn time<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.recent(began).under_way = Some(began);
        let result = sync();
        let ended = Instant::now();
        let mut recent = self.recent(ended);
        recent.under_way = None;
        recent.present.saturating_record(micros(ended - began));
        self.all.record(ended - began);
        result
    }

    /// Notes that the log's thread begins a piece of work, or has finished it.
    pub fn set_busy(&self, is_busy: bool) {
        *self.busy_since.lock().expect("no panic while held") = is_busy.then(Instant::now);
    }

    /// Returns how long the log's thread has been busy with its present work.
    pub fn stall(&self) -> Duration {
        self.busy_since.lock().expect("no panic while held").map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the times of all syncs so far.
    pub fn all(&self) -> Arc<histogram::Histogram> {
        self.all.clone()
    }

    /// Returns none if there was no sync. A hanging sync counts as soon as it is the slowest.
    pub fn summary(&self) -> Option<SyncSummary> {
        let now = Instant::now();
        let times = {
            let recent = self.recent(now);
            let mut times = recent.former.clone();
            times.add(&recent.present).expect("both have the same bounds");
            let under_way = recent.under_way.map_or(0, |began| micros(now - began));
            if under_way > times.max() {
                times.saturating_record(under_way);
            }
            times
        };
        let time = |micros| Duration::from_micros(micros);
        let slowest = time(times.max());
        (!times.is_empty()).then(|| SyncSummary { median: time(times.value_at_quantile(0.5)).min(slowest), slowest })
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
            assert!(hanging.slowest >= Duration::from_millis(30) && hanging.median == hanging.slowest, "{hanging:?}");
        });
        for _ in 0..10 {
            times.time(|| {});
        }
        let summary = times.summary().unwrap();
        assert!(summary.slowest >= Duration::from_millis(30) && summary.median < summary.slowest, "{summary:?}");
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
