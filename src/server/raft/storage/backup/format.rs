//! The backup file, which holds the whole table at one revision.
//!
//! ```text
//! "QRTBKUP1" | header length (4) | header checksum (4) | header | table
//! ```
//!
//! The header is a [`BackupHeader`] in the postcard format. It says where the table is from, and
//! has the table's length and checksum. It is the same in all versions, so that any release can
//! verify a download, and name the release that wrote a file. The table is encoded like a
//! [snapshot].
//!
//! A backup passes through three steps:
//!
//! 1. A server streams it to the client from a [`BackupDraft`].
//! 2. `quorate backup` verifies the download with a [`BackupCheck`], so that a broken transfer is
//!    noticed immediately, and not when the backup is needed.
//! 3. `quorate restore` calls [`read`], which verifies the file again and decodes the table.
//!
//! The file is untrusted input, so every length is checked against the available data before it is
//! used.

use std::io::Read;
use std::path::Path;
use std::{fmt, io};

use bytes::{Buf, Bytes};
use quorate_api::{UnixMillis, committed};
use quorate_table::{SnapshotContent, Table, snapshot};
use serde::{Deserialize, Serialize};

use super::offline::offline_env;

const MAGIC: &[u8; 8] = b"QRTBKUP1";
/// The size of the two fields before the header: its length and its checksum.
const PREFIX_LEN: usize = 8;
/// The highest term that a backup may have. The limit leaves space for later elections.
const TERM_MAX: u64 = 1 << 62;
/// Maximum length of a header.
const HEADER_LEN_MAX: usize = 4 * 1024;

/// The header of a backup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// The first byte of the encoded table, which names its format.
    layout: u8,
    /// The release that wrote the backup.
    pub release: String,
    /// The cluster that the table is from.
    pub cluster: String,
    /// The table's revision, which counts its changes.
    pub revision: u64,
    /// The Raft term when the backup was taken. A restored cluster uses only higher terms.
    pub term: u64,
    pub taken_at: UnixMillis,
    /// The length of the encoded table.
    len: u64,
    /// The checksum of the encoded table.
    crc: u32,
}

/// A backup that is ready to be written. It is encoded while it is streamed, so the whole file is
/// never in memory.
pub struct BackupDraft {
    /// The encoded start of the file: everything before the table.
    preamble: Bytes,
    content: SnapshotContent,
    /// Length of the file.
    pub len: u64,
}

impl BackupDraft {
    /// Encodes the whole table once to compute its length and checksum. This is slow for a large
    /// table.
    pub fn new(
        release: &str,
        cluster: &str,
        table: Table,
        term: u64,
        taken_at: UnixMillis,
    ) -> io::Result<Self> {
        let revision = table.revision();
        let content = SnapshotContent { table, ..SnapshotContent::default() };

        // The header comes first in the file, but it needs the length and checksum of the table.
        let mut len = 0;
        let mut crc = 0;
        snapshot::encode(&content, &mut |piece| {
            len += piece.len() as u64;
            crc = crc32c::crc32c_append(crc, &piece);
            Ok(())
        })?;

        let header = BackupHeader {
            layout: snapshot::SNAPSHOT_VERSION,
            release: release.to_owned(),
            cluster: cluster.to_owned(),
            revision,
            term,
            taken_at,
            len,
            crc,
        };
        let header = postcard::to_stdvec(&header).map_err(io::Error::other)?;

        let mut preamble = MAGIC.to_vec();
        preamble.extend((header.len() as u32).to_le_bytes());
        preamble.extend(crc32c::crc32c(&header).to_le_bytes());
        preamble.extend(header);
        Ok(Self { len: preamble.len() as u64 + len, preamble: preamble.into(), content })
    }

    /// Writes the file in pieces.
    pub fn write(&self, sink: &mut dyn FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
        sink(self.preamble.clone())?;
        snapshot::encode(&self.content, sink)
    }
}

/// Reads a backup, and verifies that it is complete and intact.
pub fn read(path: &Path) -> Result<(BackupHeader, Table), BackupError> {
    let file = || path.display().to_string();
    let bytes = offline_env()
        .disk
        .read(path)
        .map_err(|source| BackupError::Unreadable { file: file(), source })?;

    // Verify the checksums first, so that a damaged header is not mistaken for another layout.
    let header = verify(&bytes).map_err(|defect| defect.into_error(file()))?;
    if !snapshot::is_readable(header.layout) {
        return Err(BackupError::OtherLayout { file: file(), release: header.release });
    }

    let content = &bytes[bytes.len() - header.len as usize..];
    let table = decode_table(&header, content).map_err(|defect| defect.into_error(file()))?;
    Ok((header, table))
}

impl BackupHeader {
    /// Reads the header at the start of a file. Returns `None` if the file has no intact header.
    pub fn read_from(file: impl io::Read) -> io::Result<Option<Self>> {
        let mut start = Vec::new();
        let len_max = MAGIC.len() + PREFIX_LEN + HEADER_LEN_MAX;
        file.take(len_max as u64).read_to_end(&mut start)?;
        Ok(read_header(&start).ok().flatten().map(|(header, _)| header))
    }
}

/// Verifies the lengths and checksums of a whole file, and returns its header.
fn verify(bytes: &[u8]) -> Result<BackupHeader, BackupDefect> {
    let mut check = BackupCheck::default();
    check.push(bytes)?;
    check.end()
}

/// Decodes the table that follows this header.
fn decode_table(header: &BackupHeader, content: &[u8]) -> Result<Table, BackupDefect> {
    let SnapshotContent { table, .. } =
        committed::decode(|| snapshot::decode_slice(content)).map_err(|_| BackupDefect::Content)?;

    // Checksums detect only accidents. A forged file has valid ones, so check the content too.
    if table.revision() != header.revision || header.term > TERM_MAX {
        return Err(BackupDefect::Content);
    }
    table.check().map_err(BackupDefect::Inconsistent)?;
    Ok(table)
}

/// The verification of a backup's lengths and checksums while the file is streamed. The table is
/// neither decoded nor kept in memory.
#[derive(Debug, Default)]
pub struct BackupCheck {
    /// The bytes received so far. It is emptied once the header is complete.
    buffered: Vec<u8>,
    header: Option<BackupHeader>,
    /// The length of the table so far.
    table_len: u64,
    /// The checksum of the table so far.
    table_crc: u32,
}

impl BackupCheck {
    /// Processes the next bytes. After an error the file is invalid, regardless of what follows.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupDefect> {
        if self.header.is_some() {
            return self.push_table(bytes);
        }

        // The header may arrive in any number of parts, and its last part may begin the table.
        self.buffered.extend_from_slice(bytes);
        let buffered = std::mem::take(&mut self.buffered);
        let Some((header, table)) = read_header(&buffered)? else {
            self.buffered = buffered;
            return Ok(());
        };

        self.header = Some(header);
        self.push_table(table)
    }

    fn push_table(&mut self, bytes: &[u8]) -> Result<(), BackupDefect> {
        self.table_len += bytes.len() as u64;
        self.table_crc = crc32c::crc32c_append(self.table_crc, bytes);

        if self.header.as_ref().is_some_and(|header| self.table_len > header.len) {
            return Err(BackupDefect::Long);
        }
        Ok(())
    }

    /// Finishes the check after the last byte, and returns the header if the backup is complete and
    /// intact.
    pub fn end(self) -> Result<BackupHeader, BackupDefect> {
        let header = match self.header {
            Some(header) => header,
            None if self.buffered.starts_with(MAGIC) => return Err(BackupDefect::Short),
            None => return Err(BackupDefect::NoBackup),
        };

        if self.table_len < header.len {
            return Err(BackupDefect::Short);
        }
        if self.table_crc != header.crc {
            return Err(BackupDefect::Checksum);
        }
        Ok(header)
    }
}

/// Decodes the start of a file. Returns the header and the bytes after it, or `None` if more bytes
/// are needed.
fn read_header(file_start: &[u8]) -> Result<Option<(BackupHeader, &[u8])>, BackupDefect> {
    // Another kind of file is rejected at its first wrong byte, even within the magic number.
    let (magic, rest) = file_start.split_at(file_start.len().min(MAGIC.len()));
    if !MAGIC.starts_with(magic) {
        return Err(BackupDefect::NoBackup);
    }

    let Some((mut prefix, rest)) = rest.split_at_checked(PREFIX_LEN) else { return Ok(None) };
    let len = prefix.get_u32_le() as usize;
    let crc = prefix.get_u32_le();

    // No checksum covers the length. If it is damaged, it must not make the caller buffer the whole
    // file while waiting for the end of the header.
    if len > HEADER_LEN_MAX {
        return Err(BackupDefect::Checksum);
    }

    let Some((header, table)) = rest.split_at_checked(len) else { return Ok(None) };
    if crc32c::crc32c(header) != crc {
        return Err(BackupDefect::Checksum);
    }
    let header = postcard::from_bytes(header).map_err(|_| BackupDefect::Content)?;
    Ok(Some((header, table)))
}

/// The reason why a file was not restored. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot read {file}: {source}")]
    Unreadable { file: String, source: io::Error },
    #[error("{file} is not a backup: pass a file that `quorate backup` wrote")]
    NoBackup { file: String },
    #[error(
        "{file} was written by quorate {release}, in a format that this release cannot read: \
         restore it with the release that wrote it"
    )]
    OtherLayout { file: String, release: String },
    #[error("{file} is damaged ({reason}): use another copy of it, or restore an older backup")]
    Damaged { file: String, reason: BackupDefect },
}

/// A defect of a backup file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupDefect {
    /// The file does not begin with the magic number.
    NoBackup,
    /// The file ends within the header or the table.
    Short,
    /// The file continues after the table.
    Long,
    /// The header or the table does not match its checksum, or the header is implausibly long.
    Checksum,
    /// The header or the table cannot be decoded, or the header has an impossible value.
    Content,
    /// The table violates one of its invariants.
    Inconsistent(&'static str),
}

impl BackupDefect {
    fn into_error(self, file: String) -> BackupError {
        match self {
            BackupDefect::NoBackup => BackupError::NoBackup { file },
            BackupDefect::Short
            | BackupDefect::Long
            | BackupDefect::Checksum
            | BackupDefect::Content
            | BackupDefect::Inconsistent(_) => BackupError::Damaged { file, reason: self },
        }
    }
}

impl fmt::Display for BackupDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BackupDefect::NoBackup => "it is not a backup",
            BackupDefect::Short => "it is truncated",
            BackupDefect::Long => "it has extra bytes at the end",
            BackupDefect::Checksum => "it does not match its checksum",
            BackupDefect::Content => "it has no table",
            BackupDefect::Inconsistent(reason) => reason,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_api::{Action, Meta};
    use quorate_table::{Command, Events};

    use super::*;

    fn table() -> Table {
        let mut table = Table::default();
        for at in 0..50 {
            let name = format!("name-{at}").parse().unwrap();
            let owner = "owner".parse().unwrap();
            let action = Action::register(name, owner, Meta::empty(), None);
            table.apply(
                &Command::new(action, 1, UnixMillis(1_600_000_000_000)),
                &mut Events::default(),
            );
        }
        table
    }

    fn written() -> Vec<u8> {
        let draft = BackupDraft::new("0.1.0", "c", table(), 7, UnixMillis(1)).unwrap();
        let mut bytes = Vec::new();
        draft.write(&mut |piece| io::Write::write_all(&mut bytes, &piece)).unwrap();
        assert_eq!(bytes.len() as u64, draft.len);
        bytes
    }

    #[test]
    fn a_backup_round_trips_and_every_flipped_missing_or_added_byte_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let bytes = written();
        fs::write(&path, &bytes).unwrap();
        let (header, back) = read(&path).unwrap();
        assert_eq!((header.cluster.as_str(), header.revision, header.term), ("c", 50, 7));
        assert_eq!(back, table());
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1 << (at % 8);
            fs::write(&path, &bad).unwrap();
            assert!(read(&path).is_err(), "byte {at}");
        }
        for len in 0..bytes.len() {
            fs::write(&path, &bytes[..len]).unwrap();
            assert!(read(&path).is_err(), "cut at {len}");
        }
        fs::write(&path, [&bytes[..], b"x"].concat()).unwrap();
        assert!(matches!(
            read(&path),
            Err(BackupError::Damaged { reason: BackupDefect::Long, .. })
        ));
    }

    #[test]
    fn a_backup_is_verified_regardless_of_how_it_is_split() {
        let bytes = written();
        let checked = |bytes: &[u8], piece: usize| {
            let mut check = BackupCheck::default();
            bytes.chunks(piece).try_for_each(|piece| check.push(piece))?;
            check.end()
        };
        for piece in [1, 7, 64, bytes.len()] {
            assert_eq!(checked(&bytes, piece).unwrap().revision, 50);
            assert_eq!(checked(&bytes[..bytes.len() - 1], piece), Err(BackupDefect::Short));
            assert_eq!(checked(&bytes[..10], piece), Err(BackupDefect::Short));
            assert_eq!(checked(&[&bytes[..], b"x"].concat(), piece), Err(BackupDefect::Long));
            assert_eq!(checked(b"#!/bin/sh", piece), Err(BackupDefect::NoBackup));
        }
        assert_eq!(checked(b"", 1), Err(BackupDefect::NoBackup));
    }
}
