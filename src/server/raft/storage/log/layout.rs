//! The layout of the log in sled: its keys, and the encoding and decoding of its entries.
//!
//! sled is an ordered key-value store, and a *row* is one key with its value. One row per entry
//! would cost four times as much CPU as one row per 128 entries, so a row holds a *chunk*:
//! consecutive entries, up to 8 KiB. A longer entry gets a chunk of its own, which is split into
//! *pieces* of one row each. For example, if entry 120 has 20 KiB:
//!
//! ```text
//! key        value
//! L 0        the chunk of the entries 0 to 119
//! L 120      the first piece of the chunk of entry 120
//! L 120 1    its second piece
//! L 120 2    its third piece
//! L 121      the chunk of the entries from 121 on
//! M:vote     metadata, which sorts after all chunks
//! ```
//!
//! The values are encoded as follows, with lengths in bytes. A chunk's checksum covers all of its
//! pieces. The write-ahead log and AppendEntries requests use the same encoding for entries.
//!
//! ```text
//! chunk:        version (1) | entry count (4) | first index (8) | entries | checksum (4)
//! entry:        length (4) | term (8) | kind (1) | content
//! first piece:  PIECES_VERSION (1) | piece count (4) | the first bytes of the chunk
//! later piece:  the next bytes of the chunk
//! ```
//!
//! Rows are appended in key order, and truncated in reverse order. After a crash, only the last
//! chunk can therefore be missing its last pieces. Such a chunk is ignored.

use std::io;

use bytes::{Buf, BufMut, Bytes};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use quorate_table::{Damage, Proposal};

use crate::env::disk::DatabaseRow;
use crate::raft::storage::encoding::Encodable;
use crate::raft::types::{LogEntry, LogId, RaftMembership};

/// The version of everything that Raft stores in a data directory. Other versions are rejected.
pub const DATA_FORMAT: u8 = 7;

/// Maximum length of a value in sled. Longer values could become blob files, which sled never
/// syncs. sled also keeps several thousand values in memory.
pub const CHUNK_LEN_MAX: usize = 8 * 1024;

/// The first byte of a chunk.
const CHUNK_VERSION: u8 = 1;
/// Replaces the chunk version to mark a value as the first piece of a split chunk.
pub const PIECES_VERSION: u8 = 2;
/// The length of a chunk's version, entry count and first index.
const CHUNK_HEADER_LEN: usize = 1 + 4 + 8;
/// The length of the version and the piece count, with which the first piece begins.
const PIECES_HEADER_LEN: usize = 1 + 4;
/// The length of an entry's term and kind.
const ENTRY_HEADER_LEN: usize = 8 + 1;
/// The length of the `u32` that precedes each entry.
const LENGTH_PREFIX_LEN: usize = 4;
const CRC_LEN: usize = 4;
/// The first byte of every chunk's key. It sorts before the keys of the metadata below.
const CHUNK_PREFIX: u8 = b'L';

/// The key of the node's vote.
pub const VOTE: &[u8] = b"M:vote";
/// The key of the last purged log id. Entries up to it are ignored, even if their chunks remain.
pub const PURGED: &[u8] = b"M:purged";
/// The key of the last log id that is known to be committed.
pub const COMMITTED: &[u8] = b"M:committed";
/// Key of the [`DATA_FORMAT`].
pub const META: &[u8] = b"M:meta";
/// The key of the valid [WAL](super::wal) generation.
pub const WAL_GENERATION: &[u8] = b"M:journal";

// The values of an entry's `kind` byte. A blank entry is the no-op with which a leader begins.
const KIND_BLANK: u8 = 0;
const KIND_COMMAND: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

/// Returns the key of the chunk that begins with this index. Keys sort like their indexes.
pub fn chunk_key(first: u64) -> [u8; 9] {
    let mut key = [CHUNK_PREFIX; 9];
    key[1..].copy_from_slice(&first.to_be_bytes());
    key
}

/// Appends an entry: term, kind, content. The reader knows its index from its position.
fn put_entry(entry: &LogEntry, out: &mut Vec<u8>) {
    out.put_u64_le(**entry.log_id.committed_leader_id());
    match &entry.payload {
        EntryPayload::Blank => out.put_u8(KIND_BLANK),
        EntryPayload::Normal(proposal) => {
            out.put_u8(KIND_COMMAND);
            out.put_slice(proposal.bytes());
        }
        EntryPayload::Membership(membership) => {
            out.put_u8(KIND_MEMBERSHIP);
            out.put_slice(&membership.encode());
        }
    }
}

/// Appends an entry with a length prefix.
pub fn put_with_length(entry: &LogEntry, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_u32_le(0);
    put_entry(entry, out);

    // The length is known only after the entry has been encoded.
    let len = (out.len() - start - LENGTH_PREFIX_LEN) as u32;
    out[start..start + LENGTH_PREFIX_LEN].copy_from_slice(&len.to_le_bytes());
}

/// Reads entries that [`put_with_length`] wrote one after the other, and numbers them from the
/// index `first` on.
pub fn get_entries(first: u64, mut bytes: Bytes) -> Result<Vec<LogEntry>, Damage> {
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        // In an AppendEntries request, `first` comes from a peer, and may be so high that the sum
        // overflows. Request validation rejects such an index later.
        let index = first.wrapping_add(entries.len() as u64);
        let truncated = || Damage(format!("entry {index} is truncated"));

        if bytes.len() < LENGTH_PREFIX_LEN {
            return Err(truncated());
        }
        let len = bytes.get_u32_le() as usize;
        if bytes.len() < len {
            return Err(truncated());
        }

        entries.push(get_entry(index, bytes.split_to(len))?);
    }
    Ok(entries)
}

/// Reads an entry that [`put_entry`] wrote. Commands share the given bytes.
fn get_entry(index: u64, mut bytes: Bytes) -> Result<LogEntry, Damage> {
    if bytes.len() < ENTRY_HEADER_LEN {
        return Err(Damage(format!("entry {index} is too short")));
    }

    let log_id = LogId::new_term_index(bytes.get_u64_le(), index);
    let payload = match bytes.get_u8() {
        KIND_BLANK => EntryPayload::Blank,
        KIND_COMMAND => EntryPayload::Normal(Proposal::from_bytes(bytes)),
        KIND_MEMBERSHIP => EntryPayload::Membership(
            RaftMembership::decode(&bytes)
                .map_err(|e| Damage(format!("entry {index} has an invalid membership: {e}")))?,
        ),
        kind => return Err(Damage(format!("entry {index} has the unknown kind {kind}"))),
    };
    Ok(LogEntry::new(log_id, payload))
}

/// A finished chunk, with its header and checksum.
#[derive(Debug, PartialEq, Eq)]
pub struct EncodedChunk {
    /// The index of the chunk's first entry.
    pub first: u64,
    pub bytes: Vec<u8>,
}

/// An encoder that collects consecutive entries into chunks.
///
/// - The entries of a chunk have consecutive indexes, because only the first index is stored.
/// - A chunk is longer than [`CHUNK_LEN_MAX`] only if it has a single entry. A truncation therefore
///   never has to rewrite a split chunk, which would take several writes that a crash could tear.
#[derive(Default)]
pub struct ChunkWriter {
    /// The index of the open chunk's first entry.
    first: u64,
    /// The number of entries in the open chunk. Zero means that no chunk is open.
    count: u32,
    /// The open chunk, without its checksum. The count in its header is filled in at the end.
    bytes: Vec<u8>,
}

impl ChunkWriter {
    /// Adds an entry to the open chunk. If it does not fit, returns that chunk, and opens the next
    /// one with the entry.
    pub fn push(&mut self, entry: &LogEntry) -> Option<EncodedChunk> {
        if self.count == 0 {
            self.open_chunk(entry.log_id.index());
        }
        assert_eq!(
            entry.log_id.index(),
            self.first + u64::from(self.count),
            "entries of a chunk are consecutive"
        );

        let entry_start = self.bytes.len();
        put_with_length(entry, &mut self.bytes);
        self.count += 1;
        if self.bytes.len() + CRC_LEN <= CHUNK_LEN_MAX || self.count == 1 {
            return None;
        }

        // The entry has overfilled the chunk, so move its encoding to the start of the next one.
        let encoded_entry = self.bytes.split_off(entry_start);
        self.count -= 1;
        let full = self.finish();
        self.open_chunk(entry.log_id.index());
        self.bytes.extend_from_slice(&encoded_entry);
        self.count = 1;
        full
    }

    /// Finishes and returns the open chunk, if there is one.
    pub fn finish(&mut self) -> Option<EncodedChunk> {
        if self.count == 0 {
            return None;
        }

        let mut bytes = std::mem::take(&mut self.bytes);
        bytes[1..5].copy_from_slice(&self.count.to_le_bytes());
        let crc = crc32c::crc32c(&bytes);
        bytes.put_u32_le(crc);
        debug_assert!(
            self.count == 1 || bytes.len() <= CHUNK_LEN_MAX,
            "a chunk of {} entries has {} bytes",
            self.count,
            bytes.len()
        );

        self.count = 0;
        Some(EncodedChunk { first: self.first, bytes })
    }

    /// Opens a chunk by writing its header.
    fn open_chunk(&mut self, first: u64) {
        self.first = first;
        self.bytes.clear();
        self.bytes.put_u8(CHUNK_VERSION);
        self.bytes.put_u32_le(0);
        self.bytes.put_u64_le(first);
    }
}

/// Reads the entries of the chunk under the key of `first`.
pub fn read_chunk(first: u64, bytes: Bytes) -> Result<Vec<LogEntry>, Damage> {
    let damage = |reason: &str| Damage(format!("the log from entry {first} on {reason}"));

    if bytes.len() < CHUNK_HEADER_LEN + CRC_LEN {
        return Err(damage("is truncated"));
    }
    if bytes[0] != CHUNK_VERSION {
        return Err(damage(&format!(
            "has version {}, but this program reads {CHUNK_VERSION}",
            bytes[0]
        )));
    }

    let (content, crc) = bytes.split_at(bytes.len() - CRC_LEN);
    if crc32c::crc32c(content).to_le_bytes() != crc {
        return Err(damage("does not match its checksum"));
    }

    // The checksum does not cover the key, so the header repeats the first index.
    let mut rest = bytes.slice(1..bytes.len() - CRC_LEN);
    let count = rest.get_u32_le();
    if rest.get_u64_le() != first {
        return Err(damage("is stored under the wrong key"));
    }

    let entries = get_entries(first, rest)?;
    if entries.len() != count as usize {
        return Err(damage("has the wrong number of entries"));
    }
    Ok(entries)
}

/// A decoded key of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowKey {
    /// Index of the chunk's first entry.
    pub first: u64,
    /// Number of the piece; 0 begins the chunk.
    pub piece: u32,
}

impl RowKey {
    /// Decodes a key. Returns `None` for other kinds of keys.
    pub fn decode(key: &[u8]) -> Option<Self> {
        let (first, piece) = key.split_at_checked(chunk_key(0).len())?;
        let (&prefix, mut first) = first.split_first()?;
        if prefix != CHUNK_PREFIX {
            return None;
        }

        // The first piece has the chunk's own key, without a number.
        let piece = match piece {
            [] => 0,
            piece => u32::from_be_bytes(piece.try_into().ok()?),
        };
        Some(Self { first: first.get_u64(), piece })
    }
}

/// Returns the key of a piece that does not begin its chunk. It sorts between the chunk's key and
/// the next chunk's.
pub fn piece_key(first: u64, piece: u32) -> [u8; 13] {
    let mut key = [0; 13];
    key[..9].copy_from_slice(&chunk_key(first));
    key[9..].copy_from_slice(&piece.to_be_bytes());
    key
}

/// Returns the rows of a chunk in key order. No value is longer than [`CHUNK_LEN_MAX`].
pub fn chunk_rows(first: u64, chunk: Vec<u8>) -> Vec<DatabaseRow> {
    if chunk.len() <= CHUNK_LEN_MAX {
        return vec![(chunk_key(first).to_vec(), chunk)];
    }

    // The first piece states the number of pieces, so that a reader notices a missing one.
    let (head, rest) = chunk.split_at(CHUNK_LEN_MAX - PIECES_HEADER_LEN);
    let pieces = 1 + rest.len().div_ceil(CHUNK_LEN_MAX) as u32;
    let mut value = Vec::with_capacity(CHUNK_LEN_MAX);
    value.put_u8(PIECES_VERSION);
    value.put_u32_le(pieces);
    value.put_slice(head);

    let mut rows = vec![(chunk_key(first).to_vec(), value)];
    for (piece, part) in (1..).zip(rest.chunks(CHUNK_LEN_MAX)) {
        rows.push((piece_key(first, piece).to_vec(), part.to_vec()));
    }
    rows
}

/// Returns whether this value is the first piece of a chunk.
pub fn is_split(value: &[u8]) -> bool {
    value.first() == Some(&PIECES_VERSION)
}

/// An iterator that decodes chunks from rows in key order, up to the end of the log's rows.
pub struct ChunkReader<Rows> {
    rows: Rows,
    /// The first index that is not purged. Split chunks before it are skipped.
    first_unpurged: u64,
}

impl<Rows> ChunkReader<Rows> {
    /// Creates a reader that skips split chunks before `first_unpurged`, because an interrupted
    /// purge may have removed some of their pieces. Other chunks before that index are still
    /// returned.
    pub fn new(first_unpurged: u64, rows: Rows) -> Self {
        Self { rows, first_unpurged }
    }
}

impl<Rows: Iterator<Item = io::Result<DatabaseRow>>> Iterator for ChunkReader<Rows> {
    /// The entries of one chunk.
    type Item = io::Result<Vec<LogEntry>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_chunk().transpose()
    }
}

impl<Rows: Iterator<Item = io::Result<DatabaseRow>>> ChunkReader<Rows> {
    /// Returns the entries of the next chunk, or `None` at the end of the log.
    fn next_chunk(&mut self) -> io::Result<Option<Vec<LogEntry>>> {
        let Some((key, value)) = self.next_row()? else { return Ok(None) };
        let Some(chunk) = self.join_pieces(key, value)? else { return Ok(None) };
        read_chunk(key.first, chunk).map(Some).map_err(io::Error::other)
    }

    /// Returns the next row, or `None` at the end of the log.
    fn next_row(&mut self) -> io::Result<Option<(RowKey, Vec<u8>)>> {
        for row in &mut self.rows {
            let (key, value) = row?;

            // The keys of the metadata follow the last chunk.
            let Some(key) = RowKey::decode(&key) else { break };

            let is_piece = key.piece > 0 || is_split(&value);
            if is_piece && key.first < self.first_unpurged {
                continue;
            }
            return Ok(Some((key, value)));
        }
        Ok(None)
    }

    /// Returns the chunk that begins with this row, or `None` if a crash has cut off its last
    /// pieces. If its entry was acknowledged, either the write-ahead log has it, or the [gap
    /// check](super::gap_check) reports the loss.
    fn join_pieces(&mut self, key: RowKey, value: Vec<u8>) -> io::Result<Option<Bytes>> {
        let damage = |reason: String| {
            io::Error::other(Damage(format!("the log from entry {} on {reason}", key.first)))
        };

        if key.piece != 0 {
            return Err(damage(format!("has no beginning: it starts with piece {}", key.piece)));
        }
        if !is_split(&value) {
            return Ok(Some(value.into()));
        }

        if value.len() < PIECES_HEADER_LEN {
            return Err(damage("is truncated".into()));
        }
        let mut first_piece = &value[1..];
        let pieces = first_piece.get_u32_le();

        // A crash can only remove the last rows of the log. A piece that is missing before another
        // row means damage.
        let mut chunk = first_piece.to_vec();
        for piece in 1..pieces {
            let Some((found, part)) = self.next_row()? else { return Ok(None) };
            if found != (RowKey { first: key.first, piece }) {
                return Err(damage(format!("lacks piece {piece} of {pieces}")));
            }
            chunk.extend_from_slice(&part);
        }
        Ok(Some(chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(index: u64, len: usize) -> LogEntry {
        let bytes = vec![index as u8; len];
        LogEntry::new(
            LogId::new_term_index(7, index),
            EntryPayload::Normal(Proposal::from_bytes(bytes.into())),
        )
    }

    #[test]
    fn entries_are_read_back_in_chunks_of_bounded_length() {
        let entries = (5..200).map(|index| command(index, 2_000)).collect::<Vec<_>>();
        let mut writer = ChunkWriter::default();
        let mut chunks = entries.iter().filter_map(|entry| writer.push(entry)).collect::<Vec<_>>();
        chunks.extend(writer.finish());
        assert!(chunks.len() > 1 && chunks.iter().all(|chunk| chunk.bytes.len() <= CHUNK_LEN_MAX));
        let back = chunks
            .into_iter()
            .flat_map(|EncodedChunk { first, bytes }| read_chunk(first, bytes.into()).unwrap());
        assert_eq!(back.collect::<Vec<_>>(), entries);
    }

    #[test]
    fn no_flipped_bit_goes_unnoticed() {
        let mut writer = ChunkWriter::default();
        assert_eq!(writer.push(&command(3, 20)), None);
        let EncodedChunk { first, bytes: good } = writer.finish().unwrap();
        for at in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[at / 8] ^= 1 << (at % 8);
            assert!(read_chunk(first, bad.into()).is_err(), "bit {at}");
        }
        for len in 0..good.len() {
            assert!(read_chunk(first, good[..len].to_vec().into()).is_err(), "cut at {len}");
        }
        assert!(read_chunk(first + 1, good.into()).is_err());
    }

    type Row = (Vec<u8>, Vec<u8>);

    fn entry(index: u64, len: usize) -> LogEntry {
        let bytes = (0..len).map(|at| (at / 7 + index as usize) as u8).collect::<Vec<_>>();
        LogEntry::new(
            LogId::new_term_index(7, index),
            EntryPayload::Normal(Proposal::from_bytes(bytes.into())),
        )
    }

    /// Returns the rows as sled would.
    fn rows(entries: &[LogEntry]) -> Vec<Row> {
        let mut rows = std::collections::BTreeMap::new();
        let mut writer = ChunkWriter::default();
        let mut chunks = entries.iter().filter_map(|entry| writer.push(entry)).collect::<Vec<_>>();
        chunks.extend(writer.finish());
        for EncodedChunk { first, bytes: chunk } in chunks {
            rows.extend(chunk_rows(first, chunk));
        }
        rows.into_iter().collect()
    }

    fn read(rows: &[Row]) -> io::Result<Vec<LogEntry>> {
        let chunks =
            ChunkReader::new(0, rows.iter().cloned().map(Ok)).collect::<io::Result<Vec<_>>>()?;
        Ok(chunks.concat())
    }

    #[test]
    fn long_and_short_entries_are_read_back_in_order_and_no_value_is_too_long() {
        let lengths =
            [10, 65_000, 65_536, 20, 20, 1_200_000, 131_072, 5, CHUNK_LEN_MAX - 30, CHUNK_LEN_MAX];
        let entries = (3..).zip(lengths).map(|(index, len)| entry(index, len)).collect::<Vec<_>>();
        let rows = rows(&entries);
        assert!(rows.iter().all(|(_, value)| value.len() <= CHUNK_LEN_MAX));
        assert_eq!(read(&rows).unwrap(), entries);
    }

    #[test]
    fn a_missing_doubled_or_exchanged_piece_is_found_wherever_it_is() {
        let entries = [entry(4, 10), entry(5, 50_000), entry(6, 50_000), entry(7, 10)];
        let rows = rows(&entries);
        assert_eq!(rows.len(), 2 + 2 * 7);
        for at in 0..rows.len() {
            let mut torn = rows.clone();
            torn.remove(at);
            // A chunk that is missing completely is detected later, by the gap in the indexes.
            let found = read(&torn);
            let is_whole_chunk = rows[at].0.len() == 9 && !is_split(&rows[at].1);
            assert_eq!(found.is_ok(), is_whole_chunk, "without row {at}");
            let mut flipped = rows.clone();
            let middle = flipped[at].1.len() / 2;
            flipped[at].1[middle] ^= 1;
            assert!(read(&flipped).is_err(), "with a flipped bit in row {at}");
            let mut short = rows.clone();
            short[at].1.pop();
            assert!(read(&short).is_err(), "with row {at} cut short");
        }
        // A crash can truncate the log after any row.
        for len in 0..rows.len() {
            let complete = [1, 8, 15].iter().filter(|end| **end <= len).count();
            assert_eq!(read(&rows[..len]).unwrap(), entries[..complete], "after {len} rows");
        }
        let mut exchanged = rows.clone();
        let one = exchanged[3].1.clone();
        let other = exchanged[10].1.clone();
        exchanged[3].1 = other;
        exchanged[10].1 = one;
        assert!(read(&exchanged).is_err());
    }

    #[test]
    fn pieces_lie_between_their_chunk_and_the_next_one() {
        let keys = [
            chunk_key(5).to_vec(),
            piece_key(5, 1).to_vec(),
            piece_key(5, 300).to_vec(),
            chunk_key(6).to_vec(),
        ];
        assert!(keys.is_sorted());
        let place = |first, piece| Some(RowKey { first, piece });
        let places = [place(5, 0), place(5, 1), place(5, 300), place(6, 0)];
        assert_eq!(keys.each_ref().map(|key| RowKey::decode(key)), places);
        assert_eq!(RowKey::decode(b"M:vote"), None);
        assert_eq!(RowKey::decode(b"M:committed"), None);
    }
}
