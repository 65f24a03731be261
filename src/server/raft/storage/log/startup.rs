//! Reads the log from disk at startup, and checks that nothing is missing.
//!
//! After a crash, the log is spread over two places. sled has everything up to its last sync (a
//! *checkpoint*), and perhaps some later entries. The [write-ahead log](wal) (WAL) has the entries
//! since that checkpoint. The two may overlap, and together they are the log:
//!
//! ```text
//! sled    entries 0 ............ 95
//! WAL                     90 ............ 99     `wal_only` is 96 to 99
//! ```
//!
//! A node that started with part of its log missing could help to elect a leader that lacks
//! committed entries. Loading therefore fails if a checksum is wrong, if the indexes have a hole,
//! or if the log ends earlier than the [gap check](super::gap_check) has recorded.

use std::io;
use std::path::{Path, PathBuf};

use super::cache::{KEEP_NONE, LogCache};
use super::durable::SledDatabase;
use super::gap_check::LogEnd;
use super::layout::{self, ChunkReader};
use super::wal;
use crate::env::disk::Disk;
use crate::raft::storage::encoding::Encodable;
use crate::raft::types::{LogEntry, LogId};

/// A log that has been read from disk and verified.
pub struct LoadedLog {
    pub db: SledDatabase,
    /// The state of the whole log, with its newest entries in memory. It includes `wal_only`.
    pub cache: LogCache,
    /// The last entries of the log, which the WAL has and sled does not.
    pub wal_only: Vec<LogEntry>,
}

/// Returns the path of the WAL in a log's directory.
pub fn wal_path(directory: &Path) -> PathBuf {
    directory.join("journal")
}

/// Reads the log, and checks that it reaches `expected_end`, the content of the gap check's file.
/// If `must_exist` is true, a missing log or a missing `expected_end` is an error. An error closes
/// the database.
pub fn load(
    disk: &dyn Disk,
    db: SledDatabase,
    must_exist: bool,
    expected_end: Option<LogEnd>,
    cache_bytes_max: usize,
) -> io::Result<LoadedLog> {
    // The first start writes the WAL's generation id, then the data format, and then the gap
    // check's file. If one of them exists without its predecessors, sled has lost data.
    let generation = db.get(layout::WAL_GENERATION)?;
    match db.get(layout::META)?.as_deref() {
        Some([layout::DATA_FORMAT]) if generation.is_some() => {}
        // The log is new, or its first start was interrupted.
        None if !must_exist && expected_end.is_none() => {}
        Some([layout::DATA_FORMAT]) | None => {
            return Err(io::Error::other("the beginning of the Raft log is missing"));
        }
        Some(_) => return Err(io::Error::other("its log has another format")),
    }

    // The entries since the last checkpoint may be only in the WAL.
    let mut cache = read_database(&db, cache_bytes_max)?;
    let wal_entries = match generation {
        Some(generation) => wal::read(disk, &wal_path(db.path()), &generation)?,
        None => Vec::new(),
    };
    let wal_only = append_wal(&mut cache, wal_entries).map_err(io::Error::other)?;

    // Neither sled nor the WAL notices that its tail is missing. Only the gap check can show that.
    if let Some(expected_end) = expected_end {
        let found = LogEnd { last: cache.last(), vote: cache.vote };
        if let Some(missing) = expected_end.describe_loss(&found) {
            return Err(io::Error::other(missing));
        }
    } else if must_exist {
        return Err(io::Error::other("its file log-end is unreadable, so entries may be missing"));
    }

    Ok(LoadedLog { db, cache, wal_only })
}

/// Adds the WAL's entries to the cache, and returns those that sled does not have.
fn append_wal(cache: &mut LogCache, mut entries: Vec<LogEntry>) -> Result<Vec<LogEntry>, String> {
    // Full chunks reach sled between checkpoints, so sled may have some or all of the entries.
    let next = cache.next_index();
    let wal_only = entries.split_off(entries.partition_point(|entry| entry.log_id.index() < next));

    // If the WAL continues sled's log, the two must agree on the last entry that both have.
    if !wal_only.is_empty()
        && let Some(last_shared) = entries.last()
        && Some(last_shared.log_id) != cache.last()
    {
        return Err(format!("the write-ahead log (journal) does not follow entry {}", next - 1));
    }

    for entry in &wal_only {
        append(cache, entry.clone())?;
    }
    Ok(wal_only)
}

/// Appends an entry from disk. A hole is an error here, whereas the cache would panic.
fn append(cache: &mut LogCache, entry: LogEntry) -> Result<(), String> {
    if entry.log_id.index() != cache.next_index() {
        return Err(format!("the log has a hole: entry {} is missing", cache.next_index()));
    }
    cache.push(entry);
    Ok(())
}

/// Reads and verifies all entries in sled, and keeps the last ones in the cache.
fn read_database(db: &SledDatabase, cache_bytes_max: usize) -> io::Result<LogCache> {
    let mut cache = LogCache::default();
    cache.vote = read_value(db, layout::VOTE)?;
    let committed = read_value::<LogId>(db, layout::COMMITTED)?;
    if let Some(purged) = read_value::<LogId>(db, layout::PURGED)? {
        cache.purge(purged);
    }

    let first_index = cache.first_index();
    for chunk in ChunkReader::new(first_index, db.scan(&layout::chunk_key(0))) {
        for entry in chunk? {
            // Purged entries are deleted in the background, so some of them may still be here.
            if entry.log_id.index() >= first_index {
                append(&mut cache, entry).map_err(io::Error::other)?;
            }
        }

        // Evict after every chunk, because the whole log may not fit in memory.
        cache.evict(cache_bytes_max, KEEP_NONE);
    }

    // The writer stores a commit index only after its entries, so a crash cannot cause this.
    if committed > cache.last() {
        return Err(io::Error::other(
            "the end of the log is missing: the commit index is beyond its last entry",
        ));
    }
    cache.committed = committed;
    Ok(cache)
}

/// Reads and decodes the value of a key, if the key exists.
fn read_value<T: Encodable>(db: &SledDatabase, key: &[u8]) -> io::Result<Option<T>> {
    let Some(bytes) = db.get(key)? else { return Ok(None) };

    match T::decode(&bytes) {
        Ok(value) => Ok(Some(value)),
        Err(damage) => {
            let name = String::from_utf8_lossy(key);
            Err(io::Error::other(format!("{name} is unreadable: {damage}")))
        }
    }
}
