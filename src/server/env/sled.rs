//! Implements [`Database`] with sled, an embedded key-value store, and works around its faults.
//!
//! sled keeps a tree of *pages*, which it writes to *segments* of the file `db`. Its directory
//! holds:
//!
//! | name | content |
//! |---|---|
//! | `db` | the data |
//! | `conf` | sled's settings |
//! | `snap.<position>` | the *index*: where each page is in `db` |
//! | `blobs/` | pages that are too large for a segment, which we avoid |
//!
//! While the database is open, [`SledTree`] flushes often enough that sled does not deadlock, and
//! keeps sled's cache small. After a crash, `open` removes the half-written files that sled would
//! reject, and has a damaged index rebuilt. `libc_overrides.rs` makes sled's writes durable.

use std::cell::Cell;
use std::io::BufReader;
use std::path::Path;
use std::sync::Once;
#[cfg(any(test, feature = "injected-bugs"))]
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use super::disk::{Database, DatabaseError, DatabaseRow, Disk};
use crate::panics;

/// sled's segment size. sled moves anything above a quarter of a segment to a blob file, which it
/// never syncs, so a leaf of sixteen maximum-size values must stay below that. Each database has
/// buffers of this size.
pub const SEGMENT_LEN: usize = 1024 * 1024;

/// The size of sled's page cache. It is small, because the log has its own cache. Regardless of
/// this setting, sled keeps a page in each of its 256 shards, which is why our values are short.
const CACHE_LEN: u64 = 4 * 1024 * 1024;

/// The number of extra reads for each access to a key. See [`provoke_eviction`].
const EVICTING_READS: usize = 8;

/// The unit of a change's *weight*, which estimates how much sled has to write for it. A change
/// weighs one for each started 4 KiB of its value, plus one for the page that has the key.
const BYTES_PER_WEIGHT: usize = 4 * 1024;

/// The total weight of unflushed changes that forces a flush. It corresponds to 48 full rows of the
/// log, or about two segments.
const UNFLUSHED_WEIGHT_MAX: usize = 144;

/// The time after which a locked database is assumed to be in use by another process.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY_PERIOD: Duration = Duration::from_millis(10);

/// The file with sled's settings. sled writes it when it is missing, and never syncs it.
const SETTINGS_FILE: &str = "conf";

/// Injects a bug into the whole process: sled's `sync_file_range` is not replaced by `fdatasync`.
#[cfg(any(test, feature = "injected-bugs"))]
pub static KEEPS_RANGE_SYNCS: AtomicBool = AtomicBool::new(false);

/// An open database with one tree.
///
/// [`Database::set`] flushes whenever a few segments are waiting to be written, because sled has no
/// back pressure of its own, and can deadlock as follows. All databases of a process share seven
/// threads, each of which needs a lock after it has written a segment. A caller may hold that lock
/// while it waits for one of the same threads to truncate the file. If all seven are writing
/// segments, none is left to do so.
///
/// sled's batches are not used, because a flush cannot slow them down, and because each one
/// occupies two more threads.
struct SledTree {
    /// Declared before `db`, so that it is dropped first.
    tree: sled::Tree,
    db: sled::Db,
    /// The weight of the changes since the last flush.
    unflushed_weight: Cell<usize>,
}

impl Database for SledTree {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        provoke_eviction(&self.tree, key)?;
        Ok(self.tree.get(key).map_err(to_io_error)?.map(|value| value.to_vec()))
    }

    fn scan(&self, start: &[u8]) -> Box<dyn Iterator<Item = io::Result<DatabaseRow>>> {
        let tree = self.tree.clone();
        Box::new(self.tree.range(start.to_vec()..).map(move |row| {
            let (key, value) = to_row(row)?;
            provoke_eviction(&tree, &key)?;
            Ok((key, value))
        }))
    }

    fn keys(&self, start: &[u8]) -> Box<dyn Iterator<Item = io::Result<Vec<u8>>>> {
        Box::new(self.scan(start).map(|row| row.map(|(key, _)| key)))
    }

    fn at_or_before(&self, key: &[u8]) -> io::Result<Option<DatabaseRow>> {
        self.tree.range(..=key.to_vec()).next_back().map(to_row).transpose()
    }

    fn set(&self, key: &[u8], value: Option<Vec<u8>>) -> io::Result<()> {
        // Apply back pressure, because sled can deadlock if many segments wait to be written.
        let weight = 1 + value.as_ref().map_or(0, Vec::len).div_ceil(BYTES_PER_WEIGHT);
        if self.unflushed_weight.get() + weight > UNFLUSHED_WEIGHT_MAX {
            self.flush()?;
        }
        self.unflushed_weight.update(|unflushed| unflushed + weight);

        match value {
            Some(value) => self.tree.insert(key, value).map_err(to_io_error)?,
            None => self.tree.remove(key).map_err(to_io_error)?,
        };
        provoke_eviction(&self.tree, key)
    }

    fn flush(&self) -> io::Result<()> {
        self.unflushed_weight.set(0);
        self.db.flush().map(drop).map_err(to_io_error)
    }
}

/// Makes sled respect its cache size. A shard evicts pages only once per 64 accesses. We access
/// each page only a few times, so without extra reads the cache would grow to several times its
/// limit.
fn provoke_eviction(tree: &sled::Tree, key: &[u8]) -> io::Result<()> {
    for _ in 0..EVICTING_READS {
        tree.contains_key(key).map_err(to_io_error)?;
    }
    Ok(())
}

fn to_row(row: sled::Result<(sled::IVec, sled::IVec)>) -> io::Result<DatabaseRow> {
    row.map(|(key, value)| (key.to_vec(), value.to_vec())).map_err(to_io_error)
}

fn to_io_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(source) => source,
        other => io::Error::other(other),
    }
}

/// Opens or creates the database in a directory, and repairs what a crash may have left there.
pub(super) fn open(disk: &dyn Disk, path: &Path) -> Result<Box<dyn Database>, DatabaseError> {
    prepare_directory(disk, path).map_err(DatabaseError::Unusable)?;
    let db = open_or_rebuild_index(disk, path)?;

    // sled may just have written its settings, and never syncs them.
    disk.open(&path.join(SETTINGS_FILE))
        .and_then(|file| file.sync())
        .map_err(DatabaseError::Unusable)?;

    let opened = catch_panic(|| db.open_tree("quorate"))?;
    let tree = opened.map_err(to_open_error)?;

    // Blobs are not durable, and our values are too short to cause one (see `SEGMENT_LEN`).
    let has_blobs = fs::read_dir(path.join("blobs")).is_ok_and(|mut blobs| blobs.next().is_some());
    if has_blobs {
        return Err(DatabaseError::Damaged(
            "it contains blob files, which Quorate never writes".into(),
        ));
    }

    Ok(Box::new(SledTree { tree, db, unflushed_weight: Cell::new(0) }))
}

/// Makes a directory safe for sled's recovery.
fn prepare_directory(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    check_readable(&path.join("db"))?;
    remove_unfinished(disk, path)?;

    // A process that was killed may have left an index whose name is not durable yet.
    disk.sync_directory(path)
}

/// Opens the database. If it seems damaged, tries once more without its index.
fn open_or_rebuild_index(disk: &dyn Disk, path: &Path) -> Result<sled::Db, DatabaseError> {
    let opened = open_when_unlocked(path);
    if !matches!(opened, Err(DatabaseError::Damaged(_))) {
        return opened;
    }

    // The damage may be in the index, which sled can usually rebuild from the data. If it cannot,
    // the database is empty, and the checks of the log and the snapshots notice that.
    let had_index = remove_index(disk, path).map_err(DatabaseError::Unusable)?;
    if had_index { open_once(path) } else { opened }
}

/// Opens the database once it is unlocked. sled's own threads may hold the lock for a moment after
/// a close.
fn open_when_unlocked(path: &Path) -> Result<sled::Db, DatabaseError> {
    let started_at = Instant::now();
    loop {
        match open_once(path) {
            Err(DatabaseError::InUse) if started_at.elapsed() < LOCK_TIMEOUT => {
                thread::sleep(LOCK_RETRY_PERIOD)
            }
            other => return other,
        }
    }
}

fn open_once(path: &Path) -> Result<sled::Db, DatabaseError> {
    let config = sled::Config::new()
        .path(path)
        .segment_size(SEGMENT_LEN)
        .cache_capacity(CACHE_LEN)
        // We flush ourselves. sled's thread would only move pages at other times.
        .flush_every_ms(None);
    let opened = catch_panic(|| config.open())?;
    opened.map_err(to_open_error)
}

/// Checks that a whole file can be read, if it exists. sled's recovery mistakes a failed read for
/// the end of its data, so the database would look damaged, and sled would overwrite the rest.
fn check_readable(path: &Path) -> io::Result<()> {
    let file = match fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    io::copy(&mut BufReader::with_capacity(SEGMENT_LEN, file), &mut io::sink())?;
    Ok(())
}

/// Removes the files that a crash has left incomplete while sled was opening. sled would reject the
/// database because of them, but writes them again if they are missing.
fn remove_unfinished(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let settings = path.join(SETTINGS_FILE);
    if disk.read(&settings).is_ok_and(|content| !are_settings_complete(&content)) {
        disk.remove(&settings)?;
    }

    for file in disk.list(path)? {
        if is_unfinished_index(&file) {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

/// Returns whether the settings have both their lines of text and their checksum. sled writes the
/// two separately, and after a power failure either one may be missing or read as zeros.
fn are_settings_complete(content: &[u8]) -> bool {
    content.split_last_chunk::<4>().is_some_and(|(text, _checksum)| text.ends_with(b"\n"))
}

/// Removes sled's index snapshots, and returns whether there were any.
pub fn remove_index(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let index = disk.list(path)?.into_iter().filter(|file| is_index(file)).collect::<Vec<_>>();
    for file in &index {
        disk.remove(file)?;
    }
    Ok(!index.is_empty())
}

/// Returns whether this is the temporary name of an index, `snap.<position>.generating`.
pub(super) fn is_unfinished_index(file: &Path) -> bool {
    is_index(file) && file.extension().is_some_and(|end| end == "generating")
}

/// Returns whether a file is an index: sled's snapshot of where its pages are, `snap.<position>`.
fn is_index(file: &Path) -> bool {
    file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("snap."))
}

/// Classifies an error of sled while it opens a database.
fn to_open_error(error: sled::Error) -> DatabaseError {
    match error {
        // sled has no error kind for a locked file.
        sled::Error::Io(source) if source.to_string().contains("could not acquire lock") => {
            DatabaseError::InUse
        }
        // A file that ends too early is damaged. Other I/O errors say nothing about the data.
        sled::Error::Io(source) if source.kind() != io::ErrorKind::UnexpectedEof => {
            DatabaseError::Unusable(source)
        }
        other => DatabaseError::Damaged(other.to_string()),
    }
}

/// Turns a panic into a one-line error, because sled panics on some kinds of corruption.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DatabaseError> {
    install_quiet_panic_hook();

    CATCHES_PANIC.set(true);
    let result = panics::catch(work);
    CATCHES_PANIC.set(false);

    result.map_err(|message| {
        let first_line = message.lines().next().unwrap_or("");
        DatabaseError::Damaged(format!("sled panicked: {first_line}"))
    })
}

/// Wraps the process's panic hook, once, so that it skips the panics that [`catch_panic`] catches.
fn install_quiet_panic_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !CATCHES_PANIC.get() {
                previous_hook(panic);
            }
        }));
    });
}

thread_local! {
    /// True while panics of this thread are caught, so that the panic hook need not print them.
    static CATCHES_PANIC: Cell<bool> = const { Cell::new(false) };
}
