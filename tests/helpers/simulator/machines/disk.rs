//! A simulated disk that can be slow, hang, fill up, fail, and lose unsynced data.
//!
//! Killing a process loses nothing. A power failure keeps a random subset of the sectors written
//! since their file's last sync, and a prefix of the unsynced changes to directory entries.
//! Directories themselves are never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_server::internals::env::{Database, DatabaseError, Disk, DiskFile, DiskSpace};
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::activity::{Activity, DiskActivity};
use super::database::DatabaseModel;
use super::threads::wait_for;
use super::trace::Trace;
use super::{Random, lock};

const SECTOR_LEN: usize = 512;
/// Files are allocated in blocks of this size.
const BLOCK_LEN: u64 = 4096;
const DEFAULT_SIZE: u64 = 1 << 34;

/// The health of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskState {
    /// Upper bound of the random latency of a sync.
    pub sync_ms_max: u64,
    /// Each sync takes this much longer.
    pub sync_delay_ms: u64,
    /// Upper bound of the random delay of work on another thread, as on a busy machine.
    pub thread_delay_ms_max: u64,
    /// True if writes and syncs block.
    pub hangs: bool,
    /// The name of a file whose reads block.
    pub hanging_file: Option<&'static str>,
    /// The size in bytes, if the disk is small.
    pub size: Option<u64>,
    /// The number of bytes that another program occupies, if that many are free.
    pub taken: u64,
    /// Syncs fail.
    pub is_failing: bool,
}

/// The files of a disk. A clone is a copy of the disk.
#[derive(Clone, Default)]
pub struct Files {
    directories: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// Unsynced changes to directory entries, oldest first. Each is kept or lost atomically.
    renames: Vec<Vec<(PathBuf, Option<usize>)>>,
    inodes: Vec<Inode>,
}

#[derive(Clone, Default)]
struct Inode {
    content: Vec<u8>,
    /// For a database: the length that sled's file would have. The model's own content only grows.
    sled_len: Option<u64>,
    durable: Vec<u8>,
    dirty_sectors: BTreeSet<usize>,
}

impl Inode {
    fn len(&self) -> u64 {
        self.sled_len.unwrap_or(self.content.len() as u64)
    }

    /// Writes the dirty sectors for which `keeps` is true to the device.
    fn write_back(&mut self, mut keeps: impl FnMut() -> bool) {
        if keeps() {
            self.durable.resize(self.content.len(), 0);
        }
        for sector in std::mem::take(&mut self.dirty_sectors) {
            let bytes = sector * SECTOR_LEN
                ..((sector + 1) * SECTOR_LEN).min(self.durable.len()).min(self.content.len());
            if !bytes.is_empty() && keeps() {
                self.durable[bytes.clone()].copy_from_slice(&self.content[bytes]);
            }
        }
    }
}

impl Files {
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        Ok(self.inodes[self.inode(path)?].content.clone())
    }

    fn space(&self, state: DiskState) -> DiskSpace {
        let used = self
            .names
            .values()
            .map(|inode| self.inodes[*inode].len().next_multiple_of(BLOCK_LEN))
            .sum();
        let total = state.size.unwrap_or(DEFAULT_SIZE);
        DiskSpace { free: total.saturating_sub(used).saturating_sub(state.taken), total }
    }

    fn rename(&mut self, change: Vec<(PathBuf, Option<usize>)>) {
        apply(&mut self.names, &change);
        self.renames.push(change);
    }

    fn inode(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| ErrorKind::NotFound.into())
    }
}

fn apply(names: &mut BTreeMap<PathBuf, usize>, change: &[(PathBuf, Option<usize>)]) {
    for (path, inode) in change {
        match inode {
            Some(inode) => names.insert(path.clone(), *inode),
            None => names.remove(path),
        };
    }
}

/// The disk of a machine, which outlives its processes.
pub struct Drive {
    machine: IpAddr,
    pub files: Mutex<Files>,
    pub state: watch::Sender<DiskState>,
    /// If a crash is scheduled, the number of syncs that the current process may still start.
    pub syncs_left: Mutex<Option<u32>>,
    /// The same for the changes of a database that the process may still complete.
    pub changes_left: Mutex<Option<u32>>,
    /// True if the current process has used up one of these numbers, and is blocked permanently.
    pub is_blocked: AtomicBool,
    /// The files and directories that have been synced since this was last cleared.
    pub synced: Mutex<BTreeSet<PathBuf>>,
    /// How often the files have been replaced by a copy, or deleted.
    pub replacements: Mutex<u32>,
    random: Mutex<Random>,
    trace: Trace,
}

impl Drive {
    pub fn new(machine: IpAddr, seed: u64, trace: Trace) -> Self {
        Self {
            machine,
            files: Mutex::default(),
            state: watch::Sender::default(),
            syncs_left: Mutex::default(),
            changes_left: Mutex::default(),
            is_blocked: AtomicBool::new(false),
            synced: Mutex::default(),
            replacements: Mutex::default(),
            random: Random::seed_from_u64(seed).into(),
            trace,
        }
    }

    fn record(&self, activity: DiskActivity) {
        self.trace.add_activity(self.machine, Activity::Disk(activity));
    }

    pub fn space(&self) -> DiskSpace {
        lock(&self.files).space(*self.state.borrow())
    }

    pub fn fail_power(&self) {
        let files = &mut *lock(&self.files);
        let random = &mut *lock(&self.random);
        let kept_share = [0.0, 0.5, 0.9][random.random_range(0..3)];
        for inode in &mut files.inodes {
            inode.write_back(|| random.random_bool(kept_share));
            inode.content.clone_from(&inode.durable);
        }
        let renames = std::mem::take(&mut files.renames);
        let kept = random.random_range(0..=renames.len());
        renames[..kept].iter().for_each(|change| apply(&mut files.durable_names, change));
        files.names.clone_from(&files.durable_names);
    }

    /// Makes everything durable, like the kernel's periodic writeback.
    pub fn write_back(&self) {
        let files = &mut *lock(&self.files);
        files.inodes.iter_mut().for_each(|inode| inode.write_back(|| true));
        files.renames.clear();
        files.durable_names.clone_from(&files.names);
    }
}

/// A disk as one process sees it.
#[derive(Clone)]
pub struct ProcessDisk {
    pub drive: Arc<Drive>,
    /// After a fatal error, a process runs until the end of its turn, but must not affect the disk.
    pub is_alive: Arc<AtomicBool>,
    /// The directories in which writes block instead of failing when the disk is full.
    pub waiting: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl ProcessDisk {
    pub fn is_likely(&self, one_in: u32) -> bool {
        lock(&self.drive.random).random_ratio(1, one_in)
    }

    /// Waits for the latency of an operation, and for as long as the disk hangs. A change in the
    /// disk's health also affects operations in progress.
    fn wait(&self, time_ms: impl Fn(DiskState) -> u64) -> io::Result<DiskState> {
        let mut states = self.drive.state.subscribe();
        let began = Instant::now();
        let state = wait_for(async {
            loop {
                let state = *states.borrow_and_update();
                let done = began + Duration::from_millis(time_ms(state));
                match state.hangs {
                    true => drop(states.changed().await),
                    false if Instant::now() >= done => return state,
                    false => drop(timeout_at(done, states.changed()).await),
                }
            }
        });
        self.is_alive
            .load(Ordering::Relaxed)
            .then_some(state)
            .ok_or_else(|| io::Error::other("the process has ended"))
    }

    /// Waits while the disk hangs.
    pub fn wait_for_device(&self) -> io::Result<()> {
        self.wait(|_| 0).map(drop)
    }

    /// Counts a change of a database. Returns whether the process must not get beyond it.
    pub fn is_last_change(&self) -> bool {
        let mut left = lock(&self.drive.changes_left);
        let is_last = *left == Some(0);
        *left = left.and_then(|left| left.checked_sub(1));
        is_last
    }

    /// Blocks this thread until the process is killed.
    pub fn block(&self) {
        self.drive.is_blocked.store(true, Ordering::Relaxed);
        self.drive.trace.mark_change();
        wait_for(pending::<()>());
    }

    fn wait_for_sync(&self) -> io::Result<()> {
        let syncs_left = *lock(&self.drive.syncs_left);
        if syncs_left == Some(0) {
            self.block();
        }
        *lock(&self.drive.syncs_left) = syncs_left.map(|left| left - 1);
        let sync_ms_max = self.drive.state.borrow().sync_ms_max;
        let usual_ms = lock(&self.drive.random).random_range(0..=sync_ms_max);
        match self.wait(|state| usual_ms + state.sync_delay_ms)?.is_failing {
            true => Err(io::Error::from_raw_os_error(libc::EIO)),
            false => Ok(()),
        }
    }

    pub fn open_file(&self, path: &Path) -> io::Result<SimulatedFile> {
        self.wait_for_device()?;
        let mut files = lock(&self.drive.files);
        if !path.parent().is_some_and(|directory| files.directories.contains(directory)) {
            return Err(ErrorKind::NotFound.into());
        }
        if !files.names.contains_key(path) {
            let inode = files.inodes.len();
            files.inodes.push(Inode::default());
            files.rename(vec![(path.to_owned(), Some(inode))]);
        }
        let waits_for_room =
            path.parent().is_some_and(|directory| lock(&self.waiting).contains(directory));
        let inode = files.inode(path)?;
        Ok(SimulatedFile { disk: self.clone(), path: path.to_owned(), inode, waits_for_room })
    }
}

impl Disk for ProcessDisk {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        lock(&self.drive.files).directories.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(lock(&self.drive.files)
            .names
            .keys()
            .filter(|path| path.parent() == Some(directory))
            .cloned()
            .collect())
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.wait_for_sync()?;
        lock(&self.drive.synced).insert(path.to_owned());
        let files = &mut *lock(&self.drive.files);
        for change in files.renames.extract_if(.., |change| change[0].0.parent() == Some(path)) {
            apply(&mut files.durable_names, &change);
        }
        self.drive.record(DiskActivity::Synced { path: path.to_owned() });
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(self.open_file(path)?))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let hangs = |state: &DiskState| state.hanging_file.is_some_and(|name| path.ends_with(name));
        let mut states = self.drive.state.subscribe();
        while hangs(&states.borrow_and_update()) {
            wait_for(states.changed()).map_err(io::Error::other)?;
        }
        lock(&self.drive.files).read(path)
    }

    fn len(&self, path: &Path) -> Option<u64> {
        let files = lock(&self.drive.files);
        let of_file = files.inode(path).ok().map(|inode| files.inodes[inode].len());
        of_file.or_else(|| files.directories.contains(path).then_some(0))
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.remove(to)?;
        let copy = SimulatedFile { waits_for_room: false, ..self.open_file(to)? };
        let len = self.len(from);
        copy.set_sled_len(len.unwrap_or(0))?;
        copy.write_at(&self.read(from)?, 0)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.wait_for_device()?;
        let mut files = lock(&self.drive.files);
        let inode = files.inode(from)?;
        files.rename(vec![(from.to_owned(), None), (to.to_owned(), Some(inode))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.wait_for_device()?;
        let mut files = lock(&self.drive.files);
        if files.names.contains_key(path) {
            files.rename(vec![(path.to_owned(), None)]);
        }
        Ok(())
    }

    fn space(&self, _: &Path) -> DiskSpace {
        self.drive.space()
    }

    fn wait_when_full(&self, directory: &Path) {
        lock(&self.waiting).insert(directory.to_owned());
    }

    fn open_database(&self, directory: &Path) -> Result<Box<dyn Database>, DatabaseError> {
        Ok(Box::new(
            DatabaseModel::open(self, &directory.join("db")).map_err(DatabaseError::Unusable)?,
        ))
    }
}

/// An open file.
pub struct SimulatedFile {
    pub disk: ProcessDisk,
    path: PathBuf,
    inode: usize,
    waits_for_room: bool,
}

impl SimulatedFile {
    /// Sets the size that sled's file would have, regardless of the content. It never shrinks.
    pub fn set_sled_len(&self, len: u64) -> io::Result<()> {
        self.make_room(len)?;
        let inode = &mut lock(&self.disk.drive.files).inodes[self.inode];
        inode.sled_len = inode.sled_len.max(Some(len));
        Ok(())
    }

    pub fn sled_len(&self) -> Option<u64> {
        lock(&self.disk.drive.files).inodes[self.inode].sled_len
    }

    /// Ensures that the file can grow to `len`. On a full disk, blocks or fails depending on its
    /// directory.
    fn make_room(&self, len: u64) -> io::Result<()> {
        loop {
            self.disk.wait_for_device()?;
            let allocated =
                lock(&self.disk.drive.files).inodes[self.inode].len().next_multiple_of(BLOCK_LEN);
            if len <= allocated
                || len.next_multiple_of(BLOCK_LEN) - allocated <= self.disk.drive.space().free
            {
                return Ok(());
            }
            if !self.waits_for_room {
                return Err(ErrorKind::StorageFull.into());
            }
            wait_for(sleep(Duration::from_millis(100)));
        }
    }

    pub fn truncate(&self, len: usize) {
        lock(&self.disk.drive.files).inodes[self.inode].content.truncate(len);
    }
}

impl DiskFile for SimulatedFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let start = offset as usize;
        let end = offset as usize + bytes.len();
        self.make_room(self.sled_len().unwrap_or(end as u64))?;
        let inode = &mut lock(&self.disk.drive.files).inodes[self.inode];
        if end > inode.content.len() {
            inode.content.extend_from_slice(&vec![0; end - inode.content.len()]);
        }
        inode.content[start..end].copy_from_slice(bytes);
        inode.dirty_sectors.extend(start / SECTOR_LEN..end.div_ceil(SECTOR_LEN));
        self.disk.drive.trace.add_bytes(offset, bytes);
        let bytes = Bytes::copy_from_slice(bytes);
        self.disk.drive.record(DiskActivity::Wrote { path: self.path.clone(), bytes });
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.wait_for_sync()?;
        lock(&self.disk.drive.synced).insert(self.path.clone());
        lock(&self.disk.drive.files).inodes[self.inode].write_back(|| true);
        self.disk.drive.record(DiskActivity::Synced { path: self.path.clone() });
        Ok(())
    }

    /// Always succeeds: a machine runs one process at a time.
    fn try_lock(&self) -> io::Result<bool> {
        Ok(true)
    }
}
