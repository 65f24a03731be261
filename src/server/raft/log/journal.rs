//! A small file in which log entries become durable before sled has them.
//!
//! A flush of sled wakes all of its threads and grows its file, so that the file system also
//! commits metadata. The journal is filled with zeros once and then overwritten: a group commit is
//! one `pwrite` and one `fdatasync`. When the journal is full, sled gets all entries, and the
//! journal begins again.
//!
//! Each beginning has a *generation*, and sled names the generation that counts
//! ([`layout::JOURNAL`]). sled gets the name of the next generation after all entries of this one,
//! and before anything that the journal cannot hold: a vote, a truncation, a purge beyond the end.
//! After a crash sled has everything up to some moment and nothing after it. So:
//!
//! - If sled names this generation, it lacks at most entries, and the journal has them.
//! - If sled names the next one, it has all entries of this one, and no record counts.
//!
//! The first record of a generation is written once its name is durable in sled.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};

use super::layout;
use crate::raft::encoding::Damage;
use crate::raft::types::LogEntry;
use crate::world::World;
use crate::world::disk::{Disk, DiskFile};

/// Short, so that handing all entries to sled takes little time.
pub const LEN: usize = 1024 * 1024;
const PAGE_LEN: usize = 4096;
/// Alignment of records, so that no head spans two sectors.
const RECORD_ALIGN: usize = 64;
/// Generation, index of the first entry, length of the entries.
const HEAD_LEN: usize = 8 + 8 + 4;
const CRC_LEN: usize = 4;

pub struct Journal {
    file: Box<dyn DiskFile>,
    len: usize,
    /// A secret random number: old entries lie behind the last record, and clients choose what is
    /// in them.
    generation: u64,
    /// Position of the next record, or none before the generation begins.
    end: Option<usize>,
    /// The next record, without its checksum.
    record: Vec<u8>,
}

impl Journal {
    /// Opens or creates the file, of which `len` bytes are used. Its content stays until the next
    /// generation begins.
    pub fn open(disk: &dyn Disk, path: &Path, len: usize) -> io::Result<Self> {
        let file = disk.open(path)?;
        let filled = disk.len(path).unwrap_or(0) as usize;
        if filled < len {
            // Page by page: Linux would keep one large write as one large page, and walk through
            // all of it at each sync.
            for at in (filled..len).step_by(PAGE_LEN) {
                file.write_at(&[0; PAGE_LEN][..PAGE_LEN.min(len - at)], at as u64)?;
            }
            file.sync()?;
            path.parent().map_or(Ok(()), |directory| disk.sync_directory(directory))?;
        }
        Ok(Self { file, len, generation: 0, end: Some(0), record: Vec::new() })
    }

    /// Adds an entry to the next record.
    pub fn push(&mut self, entry: &LogEntry) {
        if self.record.is_empty() {
            self.record.put_u64_le(self.generation);
            self.record.put_u64_le(entry.log_id.index());
            self.record.put_u32_le(0);
        }
        layout::put_with_length(entry, &mut self.record);
    }

    /// Returns whether the next record fits.
    pub fn has_room(&self) -> bool {
        self.end.is_some_and(|end| end + self.record.len() + CRC_LEN <= self.len)
    }

    /// Writes the record, and returns the file to sync.
    pub fn write(&mut self) -> io::Result<&dyn DiskFile> {
        if let Some(end) = &mut self.end
            && !self.record.is_empty()
        {
            let len = (self.record.len() - HEAD_LEN) as u32;
            self.record[HEAD_LEN - 4..HEAD_LEN].copy_from_slice(&len.to_le_bytes());
            self.record.put_u32_le(crc32c::crc32c(&self.record));
            self.file.write_at(&self.record, *end as u64)?;
            *end += self.record.len().next_multiple_of(RECORD_ALIGN);
            self.record.clear();
        }
        Ok(&*self.file)
    }

    /// Returns whether sled has everything that this file has.
    pub fn is_empty(&self) -> bool {
        self.end == Some(0)
    }

    /// Ends the generation and returns the next one, for sled. None means that it has ended before.
    pub fn end_generation(&mut self, world: &World) -> Option<u64> {
        self.end.take()?;
        self.generation = world.random();
        Some(self.generation)
    }

    /// Begins the next generation, whose name must be durable in sled by now.
    pub fn begin_generation(&mut self) {
        self.end = Some(0);
        self.record.clear();
    }
}

/// Reads the entries of one generation.
pub fn read(disk: &dyn Disk, path: &Path, generation: &[u8]) -> Result<Vec<LogEntry>, Damage> {
    let file =
        disk.read(path).map_err(|e| Damage(format!("the log's journal cannot be read: {e}")))?;
    let mut rest = Bytes::from(file);
    let mut entries = Vec::new();
    while let Some((first, record)) = next_record(&mut rest, generation) {
        entries.extend(layout::get_entries(first, record)?);
    }
    // Only the last record may be torn: each one is written when the one before it is durable.
    if rest.chunks(RECORD_ALIGN).skip(1).any(|piece| piece.starts_with(generation)) {
        return Err(Damage("the log's journal is damaged in the middle".into()));
    }
    Ok(entries)
}

/// Takes the next record: the index of its first entry, and its entries.
fn next_record(rest: &mut Bytes, generation: &[u8]) -> Option<(u64, Bytes)> {
    let mut head = rest.get(..HEAD_LEN)?.strip_prefix(generation)?;
    let first = head.get_u64_le();
    let end = HEAD_LEN + head.get_u32_le() as usize;
    let crc = rest.get(end..end + CRC_LEN)?;
    if crc32c::crc32c(&rest[..end]).to_le_bytes() != crc {
        return None;
    }
    let entries = rest.slice(HEAD_LEN..end);
    rest.advance((end + CRC_LEN).next_multiple_of(RECORD_ALIGN).min(rest.len()));
    Some((first, entries))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::raft::types::{LogId, Proposal};
    use crate::world::system_disk::SystemDisk;

    fn entry(index: u64, content: &[u8]) -> LogEntry {
        let proposal = Proposal::from_bytes(Bytes::copy_from_slice(content));
        LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Normal(proposal))
    }

    fn next_generation(journal: &mut Journal) -> [u8; 8] {
        let generation = journal.end_generation(&World::system()).expect("a generation");
        journal.begin_generation();
        generation.to_le_bytes()
    }

    /// Writes one record for each group.
    fn write(journal: &mut Journal, groups: &[&[LogEntry]]) {
        for group in groups {
            group.iter().for_each(|entry| journal.push(entry));
            journal.write().unwrap();
        }
    }

    #[test]
    fn old_records_do_not_count_wherever_a_client_has_placed_them() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let mut journal = Journal::open(&SystemDisk, &path, LEN).unwrap();
        let old = next_generation(&mut journal);
        write(&mut journal, &[&[entry(7, b"forged")]]);
        let forged = fs::read(&path).unwrap()[..RECORD_ALIGN].to_vec();
        // An entry full of records, one of which begins wherever a later record may end.
        let in_head = HEAD_LEN + 4 + 9;
        let content = [vec![0; RECORD_ALIGN - in_head], forged.repeat(20)].concat();
        let old_again = next_generation(&mut journal);
        write(&mut journal, &[&[entry(6, &content)]]);
        assert_eq!(read(&SystemDisk, &path, &old_again).unwrap(), [entry(6, &content)]);

        let new = next_generation(&mut journal);
        write(&mut journal, &[&[entry(6, b"new")]]);
        assert_eq!(read(&SystemDisk, &path, &new).unwrap(), [entry(6, b"new")]);
        // Had the client known the generation, its forged record would count.
        let mut rest = Bytes::from(fs::read(&path).unwrap()).slice(RECORD_ALIGN..);
        assert_eq!(next_record(&mut rest, &old).map(|(first, _)| first), Some(7));
    }

    #[test]
    fn a_flipped_bit_is_noticed_unless_it_hides_the_last_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let mut journal = Journal::open(&SystemDisk, &path, LEN).unwrap();
        let generation = next_generation(&mut journal);
        let entries = (0..5).map(|index| entry(index, &[index as u8; 40])).collect::<Vec<_>>();
        write(&mut journal, &[&entries[..2], &entries[2..3], &entries[3..]]);
        assert_eq!(read(&SystemDisk, &path, &generation).unwrap(), entries);

        let whole = fs::read(&path).unwrap()[..journal.end.unwrap()].to_vec();
        let last = whole.len() - 3 * RECORD_ALIGN;
        let mut refused = 0;
        let mut hidden = 0;
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &flipped).unwrap();
            match read(&SystemDisk, &path, &generation) {
                Err(_) => refused += 1,
                Ok(found) if bit / 8 >= last && found == entries[..3] => hidden += 1,
                // The bit is between two records.
                Ok(found) => assert_eq!(found, entries, "bit {bit}"),
            }
        }
        assert!(refused > 0 && hidden > 0, "{refused} refused, {hidden} hidden");
    }
}
