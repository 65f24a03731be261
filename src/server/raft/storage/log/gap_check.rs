//! Detects at startup that the tail of the log is missing.
//!
//! sled treats whatever it can read as the complete database. If its file is truncated or corrupt
//! in the middle, sled opens without an error, and acknowledged entries are lost. The write-ahead
//! log also ends at the first unreadable record. A voter that forgets its vote or its acknowledged
//! entries breaks Raft's safety.
//!
//! The node therefore keeps a second record of how far the log has come. After each sync of the
//! log, it writes the last log id and the vote (a [`LogEnd`]) to the small file `log-end`, and at
//! startup it compares the two:
//!
//! ```text
//! log-end     log         result
//! entry 90    entry 90    starts
//! entry 85    entry 90    starts: a power failure has lost the last updates of the file
//! entry 90    entry 70    rejected: the entries 71 to 90 were durable, and are now missing
//! ```
//!
//! These updates are not synced, because that would double the syncs of an append. After a power
//! failure the file may therefore lag, and a loss of the very last entries can go unnoticed.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::layout::DATA_FORMAT;
use crate::env::disk::{Disk, DiskFile};
use crate::raft::storage::encoding::as_record;
use crate::raft::types::{LogId, Vote};

/// Length of the file. It is overwritten in one write, shorter than a sector.
const FILE_LEN: usize = 128;
const CRC_LEN: usize = 4;

/// The last entry and the vote that the next start must find.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    #[serde(with = "as_record")]
    pub last: Option<LogId>,
    #[serde(with = "as_record")]
    pub vote: Option<Vote>,
}

/// The open file `log-end`.
///
/// The file may lag behind the log, but it must never be ahead of what is durable, or an intact log
/// would be rejected after a crash. It therefore advances only after a sync, and it is moved back
/// and synced before a truncation.
pub struct GapCheck {
    file: Box<dyn DiskFile>,
    /// The file's content, which may not be durable. `None` means that the file is empty or
    /// invalid.
    recorded: Option<LogEnd>,
}

impl GapCheck {
    /// Opens or creates the file. Also returns its content, if that is valid.
    pub fn open(disk: &dyn Disk, path: &Path) -> io::Result<(Self, Option<LogEnd>)> {
        let file = disk.open(path)?;
        let end = disk.read(path)?.first_chunk().and_then(decode);
        Ok((Self { file, recorded: end }, end))
    }

    /// Records the end of the log, which must be durable already. Does not sync the file.
    pub fn record(&mut self, end: LogEnd) -> io::Result<()> {
        if Some(end) != self.recorded {
            self.file.write_at(&encode(&end), 0)?;
            self.recorded = Some(end);
        }
        Ok(())
    }

    /// Records the end of the log, and syncs the file. This is needed in two cases:
    /// - At startup, because every later start requires a valid file.
    /// - Before a truncation, or a crash could leave a file that requires the truncated entries.
    pub fn record_durably(&mut self, end: LogEnd) -> io::Result<()> {
        self.record(end)?;
        self.file.sync()
    }
}

impl LogEnd {
    /// Compares this recorded end with the one `found` in the log, and describes what the log has
    /// lost. Returns `None` if nothing is missing.
    pub fn describe_loss(&self, found: &LogEnd) -> Option<String> {
        if self.last_index() > found.last_index() {
            return Some(format!(
                "the log had reached {}, but only extends to {} now",
                self.describe_last(),
                found.describe_last()
            ));
        }

        let is_vote_lost = match (&self.vote, &found.vote) {
            (Some(_), None) => true,
            (Some(recorded), Some(found)) => found < recorded,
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

/// Encodes the file's content: the data format, the `LogEnd` padded with zeros, and a checksum of
/// both.
fn encode(end: &LogEnd) -> [u8; FILE_LEN] {
    let mut bytes = [0; FILE_LEN];
    bytes[0] = DATA_FORMAT;
    let (content, crc) = bytes.split_at_mut(FILE_LEN - CRC_LEN);
    postcard::to_slice(end, &mut content[1..]).expect("a log end fits");
    crc.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
    bytes
}

/// Decodes what [`encode`] wrote. Returns `None` if it is damaged or has another format.
fn decode(bytes: &[u8; FILE_LEN]) -> Option<LogEnd> {
    let (content, crc) = bytes.split_at(FILE_LEN - CRC_LEN);
    if content[0] != DATA_FORMAT || crc32c::crc32c(content).to_le_bytes() != crc {
        return None;
    }
    postcard::from_bytes(&content[1..]).ok()
}
