//! Detects at startup that the tail of the log is missing.
//!
//! sled treats whatever it can read as the complete database. If its file is truncated or corrupt
//! in the middle, sled opens without an error, and acknowledged entries are lost. The write-ahead
//! log also ends at the first unreadable record. A voter that forgets its vote or its acknowledged
//! entries breaks Raft's safety.
//!
//! After each commit, the last log id and the vote are therefore written to a small file. This
//! write needs no sync, because it follows the sync of the log. The file never claims more than was
//! durable, and it is exact if only the process was killed.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::durable::SLACK_LEN;
use super::layout::DATA_FORMAT;
use crate::env::disk::{Disk, DiskFile, is_disk_full};
use crate::env::sled::remove_index;
use crate::raft::storage::encoding::as_record;
use crate::raft::types::{LogId, Vote};

/// Length of the file. It is overwritten in one write, shorter than a sector.
const NOTE_LEN: usize = 128;

/// The last entry and the vote that the next start must find.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    #[serde(with = "as_record")]
    pub last: Option<LogId>,
    #[serde(with = "as_record")]
    pub vote: Option<Vote>,
}

/// The file that holds the *note*: a [`LogEnd`] with a checksum.
///
/// The note may lag behind the log, but it must never be ahead of what is durable, or an intact log
/// would be rejected after a crash. It therefore advances only after a sync, and it is moved back
/// and synced before a truncation.
pub struct GapCheck {
    file: Box<dyn DiskFile>,
    /// The note in the file, which may not be durable. `None` means that the file has no valid one.
    noted: Option<LogEnd>,
}

impl GapCheck {
    /// Opens or creates the file. Also returns its content, if that is valid.
    pub fn open(disk: &dyn Disk, path: &Path) -> io::Result<(Self, Option<LogEnd>)> {
        let file = disk.open(path)?;
        let note = disk.read(path)?.first_chunk().and_then(decode);
        Ok((Self { file, noted: note }, note))
    }

    /// Records what has just become durable.
    pub fn note(&mut self, note: LogEnd) -> io::Result<()> {
        if Some(note) != self.noted {
            self.file.write_at(&encode(&note), 0)?;
            self.noted = Some(note);
        }
        Ok(())
    }

    /// Writes a note and syncs it. The first note needs this, because every restart requires a
    /// note. So does the note before a truncation, because the file must never claim more than the
    /// log has.
    pub fn note_durably(&mut self, note: LogEnd) -> io::Result<()> {
        self.note(note)?;
        self.file.sync()
    }
}

impl LogEnd {
    /// Describes what `found` lacks compared with this note. Returns `None` if nothing is missing.
    pub fn missing(&self, found: &LogEnd) -> Option<String> {
        if self.last_index() > found.last_index() {
            return Some(format!(
                "the log had reached {}, but only extends to {} now",
                self.describe_last(),
                found.describe_last()
            ));
        }

        let is_vote_lost = match (&self.vote, &found.vote) {
            (Some(_), None) => true,
            (Some(noted), Some(found)) => found < noted,
            (None, _) => false,
        };
        if is_vote_lost {
            return Some("the last vote is missing".to_owned());
        }

        None
    }

    fn last_index(&self) -> Option<u64> {
        self.last.map(|last| last.index())
    }

    fn describe_last(&self) -> String {
        match self.last_index() {
            Some(index) => format!("entry {index}"),
            None => "its start".to_owned(),
        }
    }
}

/// Encodes a note: the data format, the note padded with zeros, and a checksum of both.
fn encode(note: &LogEnd) -> [u8; NOTE_LEN] {
    let mut bytes = [0; NOTE_LEN];
    bytes[0] = DATA_FORMAT;
    let (content, crc) = bytes.split_at_mut(NOTE_LEN - 4);
    postcard::to_slice(note, &mut content[1..]).expect("a note fits");
    crc.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
    bytes
}

/// Decodes a note. Returns `None` if it is damaged or has another format.
fn decode(bytes: &[u8; NOTE_LEN]) -> Option<LogEnd> {
    let (content, crc) = bytes.split_at(NOTE_LEN - 4);
    if content[0] != DATA_FORMAT || crc32c::crc32c(content).to_le_bytes() != crc {
        return None;
    }
    postcard::from_bytes(&content[1..]).ok()
}

/// A copy of sled's file from before the startup check. It is needed because sled overwrites what
/// it cannot read when it opens a damaged file. The WAL is not modified until the check has passed.
pub struct DatabaseCopy<'a> {
    disk: &'a dyn Disk,
    directory: PathBuf,
    /// True if an interrupted start left the copy. It may be better than the current file, or
    /// incomplete.
    inherited: bool,
}

impl<'a> DatabaseCopy<'a> {
    /// The name of the copy.
    const KEPT: &'static str = "db.before";
    /// The name of the copy while it is being written.
    const PARTIAL: &'static str = "db.before.copying";

    /// Makes a copy, unless there is an older one or the disk is full. The directory must be
    /// locked.
    pub fn keep(disk: &'a dyn Disk, directory: &Path) -> io::Result<Self> {
        // An interrupted start may have left a partial copy.
        let partial = directory.join(Self::PARTIAL);
        disk.remove(&partial)?;

        // An older copy is not replaced, because sled may have modified its file since then.
        let inherited = disk.exists(&directory.join(Self::KEPT))?;
        let copy = Self { disk, directory: directory.to_owned(), inherited };
        if inherited {
            return Ok(copy);
        }

        match copy.write() {
            Ok(()) => {}
            // The log itself may have filled the disk, and only a running node can shorten it.
            Err(e) if is_disk_full(&e) => {
                disk.remove(&partial)?;
                tracing::warn!(
                    "not enough disk space to copy the Raft log before checking it: {e}; \
                     starting without a copy"
                );
            }
            Err(e) => return Err(e),
        }
        Ok(copy)
    }

    /// Copies sled's file, if it exists.
    fn write(&self) -> io::Result<()> {
        let db = self.directory.join("db");
        let Some(len) = self.disk.len(&db) else { return Ok(()) };

        // The rest of the startup needs disk space too.
        if self.disk.space(&self.directory).free < len + SLACK_LEN {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let partial = self.directory.join(Self::PARTIAL);
        self.disk.copy(&db, &partial)?;
        self.disk.rename(&partial, &self.directory.join(Self::KEPT))
    }

    /// Restores the file, unless there is no copy or the copy is inherited. The database must be
    /// closed.
    pub fn put_back(&self) -> io::Result<()> {
        let kept = self.directory.join(Self::KEPT);
        if self.inherited || !self.disk.exists(&kept)? {
            return Ok(());
        }

        // sled's index files may describe the modified file, and sled can usually rebuild them.
        remove_index(self.disk, &self.directory)?;

        // The copy was never synced, and a power failure must not leave an incomplete database.
        self.disk.open(&kept)?.sync()?;
        self.disk.rename(&kept, &self.directory.join("db"))
    }

    /// Removes the copy after a check that could not be completed. An inherited copy stays, because
    /// it may be the only one that sled has not modified.
    pub fn discard_unless_inherited(&self) -> io::Result<()> {
        if self.inherited { Ok(()) } else { self.discard() }
    }

    /// Removes the copy after a successful check. The removal is durable, because the log will grow
    /// into the space of the copy, and a power failure must not bring back both.
    pub fn discard(&self) -> io::Result<()> {
        self.disk.remove(&self.directory.join(Self::KEPT))?;
        self.disk.sync_directory(&self.directory)
    }
}
