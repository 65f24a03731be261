//! Reads, truncates and purges the log's entries in sled.
//!
//! sled does not have one row (a key and a value) for each entry. It stores *chunks* of consecutive
//! entries, each under the index of its first entry, and an entry that is too long for one row is
//! split into *pieces* (see [`layout`]). An operation on a range of indexes must therefore deal
//! with chunks that the range covers only partly. With the chunks 0-99, 100-199 and 200-249:
//!
//! - A read from entry 150 starts at the key 100, and skips 50 entries.
//! - A truncation after entry 150 removes the chunk 200-249, and rewrites the middle one as
//!   100-150.
//! - A purge up to entry 150 deletes only the chunk 0-99. The entries 100-150 stay, but are
//!   ignored.
//!
//! Nothing here syncs. The [writer](super::writer) decides the order of these operations, and when
//! they become durable.

use std::io;

use quorate_table::LOG_COMMAND_LEN_MAX;

use super::cache;
use super::durable::SledDatabase;
use super::layout::{self, ChunkReader, ChunkWriter, EncodedChunk, RowKey};
use crate::raft::types::LogEntry;

/// Maximum number of rows in one [`PurgeBatch`], so that a long purge does not hold up appends.
const PURGE_KEYS_MAX: usize = 1024;
// All pieces of a chunk are deleted together, so the longest entry must fit into one such batch.
const _: () = assert!(LOG_COMMAND_LEN_MAX / layout::CHUNK_LEN_MAX + 2 < PURGE_KEYS_MAX);

/// Reads the entries `from..to` from sled. They are limited to `bytes_max`, except that the
/// first one is always included. Returns no entries if the entry `from` is missing.
pub fn read_entries(
    db: &SledDatabase,
    from: u64,
    to: u64,
    bytes_max: usize,
) -> io::Result<Vec<LogEntry>> {
    // The first entry may be in the middle of a chunk.
    let first_chunk = match db.at_or_before(&layout::chunk_key(from))? {
        Some((key, _)) => RowKey::decode(&key).map_or(from, |row| row.first),
        None => from,
    };

    let mut entries = Vec::<LogEntry>::new();
    let mut bytes = 0;
    for chunk in ChunkReader::new(from, db.scan(&layout::chunk_key(first_chunk))) {
        for entry in chunk? {
            let index = entry.log_id.index();
            if index < from {
                continue;
            }

            bytes += cache::entry_bytes(&entry);
            if index >= to || (bytes > bytes_max && !entries.is_empty()) {
                return Ok(entries);
            }

            // If the entry `from` is missing, it may have been purged while this read was queued,
            // which the caller handles. A missing entry after `from` means damage.
            if index != from + entries.len() as u64 {
                if entries.is_empty() {
                    return Ok(entries);
                }
                let reason = format!("the log has a hole before entry {index}");
                return Err(io::Error::other(reason));
            }

            entries.push(entry);
        }
    }
    Ok(entries)
}

/// Removes the chunks that begin at this index or later. Rows are removed in reverse order, so
/// that a crash leaves no hole.
pub fn remove_chunks_from(db: &SledDatabase, first: u64) -> io::Result<()> {
    let mut keys = db.keys(&layout::chunk_key(first)).collect::<io::Result<Vec<_>>>()?;
    keys.retain(|key| RowKey::decode(key).is_some());
    keys.iter().rev().try_for_each(|key| db.remove(key))
}

/// Rewrites the chunk that contains the entry `last_kept`, without the entries after it.
pub fn shorten_last_chunk(db: &SledDatabase, last_kept: u64) -> io::Result<()> {
    // There is no such chunk if `last_kept` has been purged.
    let Some((key, value)) = db.at_or_before(&layout::chunk_key(last_kept))? else {
        return Ok(());
    };

    // A chunk that is split into pieces holds only one entry, so there is nothing to cut off.
    let Some(RowKey { first, piece: 0 }) = RowKey::decode(&key) else { return Ok(()) };
    if layout::is_split(&value) {
        return Ok(());
    }

    let entries = layout::read_chunk(first, value.into()).map_err(io::Error::other)?;
    let mut chunk = ChunkWriter::default();
    for entry in entries.iter().take_while(|entry| entry.log_id.index() <= last_kept) {
        let overflow = chunk.push(entry);
        assert!(overflow.is_none(), "a part of a chunk fits a chunk");
    }
    if let Some(EncodedChunk { first, bytes }) = chunk.finish() {
        db.insert(&layout::chunk_key(first), bytes)?;
    }
    Ok(())
}

/// The rows that one step of a purge deletes. They are always whole chunks.
pub struct PurgeBatch {
    pub keys: Vec<Vec<u8>>,
    /// True if the purge is complete after this batch.
    pub is_last: bool,
}

/// Returns the oldest chunks whose entries are all before `first_kept`, up to [`PURGE_KEYS_MAX`]
/// rows. `next_index` is the index after the last entry of the log.
pub fn next_purge_batch(
    db: &SledDatabase,
    first_kept: u64,
    next_index: u64,
) -> io::Result<PurgeBatch> {
    // A key shows only where its chunk begins, so a chunk ends where the next one begins. Scan as
    // far as the chunk that contains the first kept entry.
    let mut keys = Vec::new();
    let mut rows_before_last_chunk = 0;
    let mut last_chunk = None;
    for key in db.keys(&layout::chunk_key(0)) {
        let key = key?;
        let Some(RowKey { first, .. }) = RowKey::decode(&key) else { break };
        if first > first_kept || keys.len() > PURGE_KEYS_MAX {
            break;
        }

        if last_chunk != Some(first) {
            last_chunk = Some(first);
            rows_before_last_chunk = keys.len();
        }
        keys.push(key);
    }

    // Leave out the last chunk found: it may contain `first_kept`, or the limit may have stopped
    // the scan between its pieces. The exception is a scan that has reached the end of a log that
    // is entirely purged.
    let is_last = keys.len() <= PURGE_KEYS_MAX;
    let is_whole_log_purged = next_index <= first_kept;
    if !is_last || !is_whole_log_purged {
        keys.truncate(rows_before_last_chunk);
    }

    Ok(PurgeBatch { keys, is_last })
}
