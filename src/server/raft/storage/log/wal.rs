//! The write-ahead log (WAL): a small file in which log entries become durable before sled has
//! them.
//!
//! Raft must sync every append, but flushing sled (the embedded database that holds the log) is
//! expensive: it wakes all of sled's threads and grows its file, so the file system also has to
//! commit metadata. The WAL is filled with zeros once and then overwritten, so a batch of entries
//! costs one `pwrite` and one `fdatasync`. Each batch is one *record*, aligned to 64 bytes:
//!
//! ```text
//! generation (8) | first index (8) | length of the entries (4) | entries | checksum (4)
//! ```
//!
//! At the latest when the WAL is full, sled is flushed with all entries, and the WAL restarts from
//! the beginning. Each such pass through the file is a *generation*. Its id distinguishes its
//! records from those that earlier passes have left:
//!
//! ```text
//! | B: entries 90-92 | B: entry 93 | rest of a record of A | A: entries 88-89 | zeros |
//!                                  ^ recovery of generation B stops here
//! ```
//!
//! sled stores the id of the valid generation ([`layout::WAL_GENERATION`]). The next id is written
//! to sled after all entries of the current generation, and before anything that the WAL cannot
//! hold: a vote, a truncation, or a purge beyond the end of the log. After a crash, sled recovers a
//! prefix of its writes. Therefore:
//!
//! - If sled has the current generation's id, it can only be missing entries, and the WAL has them.
//! - If sled has the next id, it has all entries of this generation, and the WAL is ignored.
//!
//! The first record of a generation is written only after the generation's id is durable in sled,
//! because it overwrites records that recovery would otherwise still need.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};

use super::layout;
use crate::env::Env;
use crate::env::disk::{Disk, DiskFile};
use crate::raft::types::LogEntry;

/// The size of the WAL. It is small, so that moving all its entries to sled is quick.
pub const LEN: usize = 1024 * 1024;
const PAGE_LEN: usize = 4096;
/// The alignment of records, so that no header spans two sectors.
const RECORD_ALIGN: usize = 64;
/// A record's header: the generation, the index of the first entry, and the length of the entries.
const HEADER_LEN: usize = 8 + 8 + 4;
const CRC_LEN: usize = 4;

/// The WAL's file, and the record that is being collected for the next commit.
///
/// The caller must follow these rules, and debug builds assert the first two:
/// - A record is written only if it [fits](Self::record_fits). The file never grows, so that a sync
///   has no metadata to commit.
/// - A generation begins only after the previous one has ended. With an unchanged id, recovery
///   could not distinguish new records from old ones.
/// - Each record is synced before the next one is written. A crash can therefore tear only the last
///   record, and an invalid record before it is damage.
pub struct Wal {
    file: Box<dyn DiskFile>,
    /// The fixed length of the file.
    len: usize,
    /// The generation id, which is random and secret. Beyond the last record, the file still has
    /// client data from earlier generations. A client that could predict the id could plant a
    /// forged record there, which recovery would accept.
    generation: u64,
    /// The offset of the next record in the file. It is `None` from the end of one generation until
    /// the next one begins, and no record fits meanwhile.
    write_offset: Option<usize>,
    /// The next record, without its checksum.
    record: Vec<u8>,
}

impl Wal {
    /// Opens or creates the file, and pads it with zeros to `len` bytes. Existing records are kept
    /// until the next generation overwrites them.
    pub fn open(disk: &dyn Disk, path: &Path, len: usize) -> io::Result<Self> {
        let file = disk.open(path)?;
        let filled = disk.read(path)?.len();

        if filled < len {
            // Write page by page. Linux would cache one large write as one large page, and scan all
            // of it at each sync.
            for offset in (filled..len).step_by(PAGE_LEN) {
                file.write_at(&[0; PAGE_LEN][..PAGE_LEN.min(len - offset)], offset as u64)?;
            }

            // The file may be new, so its name must become durable too (protocol S1).
            file.sync()?;
            if let Some(directory) = path.parent() {
                disk.sync_directory(directory)?;
            }
        }

        Ok(Self { file, len, generation: 0, write_offset: Some(0), record: Vec::new() })
    }

    /// Adds an entry to the next record.
    pub fn push(&mut self, entry: &LogEntry) {
        // The first entry begins the header. Its length field is filled in by `write`.
        if self.record.is_empty() {
            self.record.put_u64_le(self.generation);
            self.record.put_u64_le(entry.log_id.index());
            self.record.put_u32_le(0);
        }

        layout::put_with_length(entry, &mut self.record);
    }

    /// Returns whether the next record can be written: a generation is in progress, and the rest of
    /// the file is long enough.
    pub fn record_fits(&self) -> bool {
        self.write_offset.is_some_and(|offset| offset + self.record.len() + CRC_LEN <= self.len)
    }

    /// Writes the record, if it has any entries, and returns the file to sync.
    pub fn write(&mut self) -> io::Result<&dyn DiskFile> {
        if let Some(offset) = self.write_offset
            && !self.record.is_empty()
        {
            debug_assert!(self.record_fits(), "{} bytes do not fit at {offset}", self.record.len());

            let entries_len = (self.record.len() - HEADER_LEN) as u32;
            self.record[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&entries_len.to_le_bytes());
            self.record.put_u32_le(crc32c::crc32c(&self.record));

            self.file.write_at(&self.record, offset as u64)?;
            self.write_offset = Some(offset + self.record.len().next_multiple_of(RECORD_ALIGN));
            self.record.clear();
        }
        Ok(&*self.file)
    }

    /// Returns whether the generation has begun and has no records, so that sled has everything
    /// that this file has.
    pub fn is_empty(&self) -> bool {
        self.write_offset == Some(0)
    }

    /// Ends the generation, and returns the next id to store in sled. Returns `None` if the
    /// generation has already ended.
    pub fn end_generation(&mut self, env: &Env) -> Option<u64> {
        let has_ended = self.write_offset.is_none();
        if has_ended {
            return None;
        }

        self.write_offset = None;
        self.generation = env.random();
        Some(self.generation)
    }

    /// Begins the next generation, whose id must be durable in sled by now. The entries of an
    /// unwritten record are dropped, because sled has them too.
    pub fn begin_generation(&mut self) {
        debug_assert_eq!(self.write_offset, None, "the previous generation has not ended");

        self.write_offset = Some(0);
        self.record.clear();
    }
}

/// Reads the entries of one generation at startup. `generation` is the id as sled stores it. A torn
/// last record is ignored, because it was never acknowledged.
pub fn read(disk: &dyn Disk, path: &Path, generation: &[u8]) -> io::Result<Vec<LogEntry>> {
    let file = disk.read(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::other("the write-ahead log (journal) is missing"),
        _ => error,
    })?;

    let mut rest = Bytes::from(file);
    let mut entries = Vec::new();
    while let Some((first, record)) = take_record(&mut rest, generation) {
        entries.extend(layout::get_entries(first, record).map_err(io::Error::other)?);
    }

    // The loop has stopped at an invalid record. A crash can tear only the last record, because
    // each is written after its predecessor is durable. If a later record of this generation
    // exists, the disk has therefore damaged the invalid one.
    if rest.chunks(RECORD_ALIGN).skip(1).any(|block| block.starts_with(generation)) {
        return Err(io::Error::other("the write-ahead log (journal) is damaged in the middle"));
    }
    Ok(entries)
}

/// Takes the next record, and returns the index of its first entry and its encoded entries. Returns
/// `None` and takes nothing if the record is torn or belongs to another generation.
fn take_record(rest: &mut Bytes, generation: &[u8]) -> Option<(u64, Bytes)> {
    let mut header = rest.get(..HEADER_LEN)?.strip_prefix(generation)?;
    let first = header.get_u64_le();
    let end = HEADER_LEN + header.get_u32_le() as usize;

    let crc = rest.get(end..end + CRC_LEN)?;
    if crc32c::crc32c(&rest[..end]).to_le_bytes() != crc {
        return None;
    }

    let entries = rest.slice(HEADER_LEN..end);
    rest.advance((end + CRC_LEN).next_multiple_of(RECORD_ALIGN).min(rest.len()));
    Some((first, entries))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use quorate_table::Proposal;

    use super::*;
    use crate::env::system_disk::SystemDisk;
    use crate::raft::types::LogId;

    fn entry(index: u64, content: &[u8]) -> LogEntry {
        let proposal = Proposal::from_bytes(Bytes::copy_from_slice(content));
        LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Normal(proposal))
    }

    fn next_generation(wal: &mut Wal) -> [u8; 8] {
        let generation = wal.end_generation(&Env::system()).expect("a generation");
        wal.begin_generation();
        generation.to_le_bytes()
    }

    /// Writes one record for each group.
    fn write(wal: &mut Wal, groups: &[&[LogEntry]]) {
        for group in groups {
            group.iter().for_each(|entry| wal.push(entry));
            wal.write().unwrap();
        }
    }

    #[test]
    fn records_that_a_client_has_forged_inside_old_entries_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let mut wal = Wal::open(&SystemDisk, &path, LEN).unwrap();
        let old = next_generation(&mut wal);
        write(&mut wal, &[&[entry(7, b"forged")]]);
        let forged = fs::read(&path).unwrap()[..RECORD_ALIGN].to_vec();
        // An entry that is filled with forged records, one at each offset where a later record may
        // end.
        let in_head = HEADER_LEN + 4 + 9;
        let content = [vec![0; RECORD_ALIGN - in_head], forged.repeat(20)].concat();
        let old_again = next_generation(&mut wal);
        write(&mut wal, &[&[entry(6, &content)]]);
        assert_eq!(read(&SystemDisk, &path, &old_again).unwrap(), [entry(6, &content)]);

        let new = next_generation(&mut wal);
        write(&mut wal, &[&[entry(6, b"new")]]);
        assert_eq!(read(&SystemDisk, &path, &new).unwrap(), [entry(6, b"new")]);
        // If the client had known the generation, its forged record would be accepted.
        let mut rest = Bytes::from(fs::read(&path).unwrap()).slice(RECORD_ALIGN..);
        assert_eq!(take_record(&mut rest, &old).map(|(first, _)| first), Some(7));
    }

    #[test]
    fn a_flipped_bit_is_noticed_unless_it_hides_the_last_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let mut wal = Wal::open(&SystemDisk, &path, LEN).unwrap();
        let generation = next_generation(&mut wal);
        let entries = (0..5).map(|index| entry(index, &[index as u8; 40])).collect::<Vec<_>>();
        write(&mut wal, &[&entries[..2], &entries[2..3], &entries[3..]]);
        assert_eq!(read(&SystemDisk, &path, &generation).unwrap(), entries);

        let whole = fs::read(&path).unwrap()[..wal.write_offset.unwrap()].to_vec();
        let last = whole.len() - 3 * RECORD_ALIGN;
        let mut rejected = 0;
        let mut hidden = 0;
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &flipped).unwrap();
            match read(&SystemDisk, &path, &generation) {
                Err(_) => rejected += 1,
                Ok(found) if bit / 8 >= last && found == entries[..3] => hidden += 1,
                // The flipped bit is in the padding between two records.
                Ok(found) => assert_eq!(found, entries, "bit {bit}"),
            }
        }
        assert!(rejected > 0 && hidden > 0, "{rejected} refused, {hidden} hidden");
    }
}
