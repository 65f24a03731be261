//! Reads the log from sled and the WAL at startup, and checks that nothing is missing.

use std::io;
use std::path::{Path, PathBuf};

use super::cache::LogCache;
use super::durable::SledDatabase;
use super::gap_check::LogEnd;
use super::layout::{self, ChunkReader};
use super::wal;
use crate::env::disk::Disk;
use crate::raft::storage::encoding::Encodable;
use crate::raft::types::{LogEntry, LogId};

pub fn wal_of(path: &Path) -> PathBuf {
    path.join("journal")
}

/// Reads the log, and checks that nothing is missing. Also returns the entries that are only in the
/// WAL.
pub fn check(
    files: &dyn Disk,
    disk: &SledDatabase,
    required: bool,
    note: Option<LogEnd>,
    cache_bytes_max: usize,
) -> io::Result<(LogCache, Vec<LogEntry>)> {
    let generation = disk.get(layout::WAL_FILE)?;
    match disk.get(layout::META)?.as_deref() {
        Some([layout::DATA_FORMAT]) if generation.is_some() => {}
        // A new log, or one whose first start was interrupted.
        None if !required && note.is_none() => {}
        Some([layout::DATA_FORMAT]) | None => {
            return Err(io::Error::other("the beginning of the Raft log is missing"));
        }
        Some(_) => return Err(io::Error::other("its log has another format")),
    }
    let mut cache = load(disk, cache_bytes_max)?;
    let unfinished = match generation {
        Some(generation) => wal::read(files, &wal_of(disk.path()), &generation)?,
        None => Vec::new(),
    };
    let unfinished = append_wal(&mut cache, unfinished).map_err(io::Error::other)?;
    let found = LogEnd { last: cache.last(), vote: cache.vote };
    match note.and_then(|note| note.missing(&found)) {
        Some(missing) => Err(io::Error::other(missing)),
        None if required && note.is_none() => {
            Err(io::Error::other("its file log-end is unreadable, so entries may be missing"))
        }
        None => Ok((cache, unfinished)),
    }
}

/// Adds the WAL's entries to the cache, and returns those that sled does not have.
fn append_wal(cache: &mut LogCache, mut wal: Vec<LogEntry>) -> Result<Vec<LogEntry>, String> {
    let next = cache.next_index();
    let lacking = wal.split_off(wal.partition_point(|entry| entry.log_id.index() < next));
    let before = wal.last().map(|entry| entry.log_id);
    if !lacking.is_empty() && before.is_some() && before != cache.last() {
        return Err(format!("the write-ahead log (journal) does not follow entry {}", next - 1));
    }
    lacking.iter().try_for_each(|entry| append(cache, entry.clone()))?;
    Ok(lacking)
}

fn append(cache: &mut LogCache, entry: LogEntry) -> Result<(), String> {
    if entry.log_id.index() != cache.next_index() {
        return Err(format!("the log has a hole: entry {} is missing", cache.next_index()));
    }
    cache.push(entry);
    Ok(())
}

/// Reads all entries, and keeps the last ones in the cache.
fn load(disk: &SledDatabase, cache_bytes_max: usize) -> io::Result<LogCache> {
    let mut cache = LogCache::default();
    cache.vote = value(disk, layout::VOTE)?;
    let committed = value::<LogId>(disk, layout::COMMITTED)?;
    if let Some(purged) = value::<LogId>(disk, layout::PURGED)? {
        cache.purge(purged);
    }
    let begin = cache.begin();
    for chunk in ChunkReader::from(begin, disk.scan(&layout::chunk_key(0))) {
        for entry in chunk? {
            let index = entry.log_id.index();
            // Purged, but not deleted yet.
            if index < begin {
                continue;
            }
            append(&mut cache, entry).map_err(io::Error::other)?;
        }
        cache.evict(cache_bytes_max, u64::MAX);
    }
    if committed > cache.last() {
        return Err(io::Error::other(
            "the end of the log is missing: the commit index is beyond its last entry",
        ));
    }
    cache.committed = committed;
    Ok(cache)
}

fn value<T: Encodable>(disk: &SledDatabase, key: &[u8]) -> io::Result<Option<T>> {
    let name = String::from_utf8_lossy(key);
    let Some(bytes) = disk.get(key)? else { return Ok(None) };
    T::decode(&bytes).map(Some).map_err(|e| io::Error::other(format!("{name} is unreadable: {e}")))
}
