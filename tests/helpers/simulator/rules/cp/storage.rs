//! Reads the votes, entries and snapshots out of a server's writes, and follows which of them are
//! durable. It also checks the order of those writes.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use bytes::Buf;
use quorate_api::NodeId;
use quorate_server::internals::raft::{LogId, Vote};

use crate::machines::DiskActivity;

pub const WAL: &str = "/data/raft/journal";
pub const LOG_DATABASE: &str = "/data/raft/db";
pub const SNAPSHOT_DATABASE: &str = "/data/snap/db";

/// The first byte of a value that has only the beginning of a long entry.
const FIRST_PIECE: u8 = 2;

/// One server's disk.
///
/// The terms and ids are the highest that the disk has ever had. A truncation, a power failure or
/// an older copy can leave less, so they prove only that something is *not* durable.
#[derive(Default)]
pub struct Storage {
    pub durable_term: u64,
    /// The last entry in the log or in a snapshot.
    pub durable_last: Option<LogId>,
    pub durable_snapshot: Option<LogId>,
    written_term: u64,
    written_to_wal: Option<LogId>,
    written_to_database: Option<LogId>,
    written_snapshot: Option<LogId>,
    /// The generation of the write-ahead log that the database names.
    written_generation: Vec<u8>,
    durable_generation: Vec<u8>,
    pub process: ProcessWrites,
}

/// The writes of the last process alone.
#[derive(Default)]
pub struct ProcessWrites {
    /// The vote for a new term or candidate that is written, but not synced yet.
    pub unsynced_vote: Option<Vote>,
    /// The last such vote that was synced, and the time of that sync.
    pub saved_vote: Option<(Vote, u64)>,
    /// The time of the record in the write-ahead log that is not synced yet.
    pub unsynced_record_ms: Option<u64>,
    pub synced_paths: BTreeSet<String>,
    pub snapshot_written_ms: u64,
    snapshot_ids: BTreeSet<u64>,
}

impl Storage {
    /// Returns a term that no vote on this disk exceeds.
    pub fn term_max(&self) -> u64 {
        self.written_term
    }

    pub fn follow(&mut self, activity: &DiskActivity, now_ms: u64) -> Result<()> {
        match activity {
            DiskActivity::Wrote { path, bytes } => match path.to_str() {
                Some(WAL) => self.write_record(bytes, now_ms),
                Some(LOG_DATABASE) => changes(bytes).try_for_each(|it| self.change_log(it)),
                Some(SNAPSHOT_DATABASE) => {
                    self.process.snapshot_written_ms = now_ms;
                    changes(bytes).try_for_each(|change| self.change_snapshots(change))
                }
                _ => Ok(()),
            },
            DiskActivity::Synced { path } => {
                self.sync(&path.to_string_lossy(), now_ms);
                Ok(())
            }
        }
    }

    fn write_record(&mut self, record: &[u8], now_ms: u64) -> Result<()> {
        let (generation, mut rest) = record.split_at(8);
        let first = rest.get_u64_le();
        let len = rest.get_u32_le() as usize;
        // A new file is filled with zeros.
        if len == 0 {
            return Ok(());
        }

        // Recovery reads only the generation that the database names, up to the first torn record.
        ensure!(
            generation == self.durable_generation,
            "overwrites its write-ahead log before the new generation is durable (protocol S1)"
        );
        ensure!(
            self.process.unsynced_record_ms.replace(now_ms).is_none(),
            "writes a record to its write-ahead log before the last one is durable (protocol S1)"
        );
        self.written_to_wal = self.written_to_wal.max(last_entry(first, &rest[..len]));
        Ok(())
    }

    fn change_log(&mut self, (key, value): Change<'_>) -> Result<()> {
        let Some(value) = value else { return Ok(()) };
        match key {
            b"M:journal" => self.written_generation = value.to_vec(),
            b"M:vote" => {
                let (term, candidate) = postcard::from_bytes::<(u64, NodeId)>(value)?;
                let vote = Vote::new(term, candidate);
                self.written_term = self.written_term.max(term);
                if self.process.saved_vote.is_none_or(|(saved, _)| saved != vote) {
                    self.process.unsynced_vote = Some(vote);
                }
            }
            b"M:purged" => {
                let (term, index) = postcard::from_bytes(value)?;
                let purged = LogId::new_term_index(term, index);
                ensure!(
                    Some(purged) <= self.durable_snapshot,
                    "purges its log up to {purged}, which no durable snapshot covers (protocol S4)"
                );
            }
            [b'L', first @ ..] if first.len() == 8 => {
                // A chunk has a version, a count and an index before its entries.
                let chunk = if value[0] == FIRST_PIECE { &value[5..] } else { value };
                let last = last_entry(u64::from_be_bytes(first.try_into()?), &chunk[13..]);
                self.written_to_database = self.written_to_database.max(last);
            }
            _ => {}
        }
        Ok(())
    }

    fn change_snapshots(&mut self, (key, value): Change<'_>) -> Result<()> {
        match (key, value) {
            (b"M:current", Some(record)) => {
                let (_, last) = postcard::from_bytes::<(u64, Option<(u64, u64)>)>(&record[1..])?;
                let last = last.map(|(term, index)| LogId::new_term_index(term, index));
                self.written_snapshot = self.written_snapshot.max(last);
            }
            // A snapshot is written and deleted from its first row on.
            ([b'S', id @ .., 0, 0, 0, 0, 0], _) => {
                let id = u64::from_be_bytes(id.try_into()?);
                let ids = &mut self.process.snapshot_ids;
                if value.is_none() {
                    ids.remove(&id);
                    return Ok(());
                }
                ids.insert(id);
                ensure!(ids.len() <= 2, "has the snapshots {ids:?} on its disk (protocol S4)");
            }
            _ => {}
        }
        Ok(())
    }

    fn sync(&mut self, path: &str, now_ms: u64) {
        match path {
            WAL => {
                self.durable_last = self.durable_last.max(self.written_to_wal);
                self.process.unsynced_record_ms = None;
            }
            LOG_DATABASE => {
                self.durable_last = self.durable_last.max(self.written_to_database);
                self.durable_term = self.written_term;
                self.durable_generation.clone_from(&self.written_generation);
                if let Some(vote) = self.process.unsynced_vote.take() {
                    self.process.saved_vote = Some((vote, now_ms));
                }
            }
            SNAPSHOT_DATABASE => {
                self.durable_snapshot = self.written_snapshot;
                self.durable_last = self.durable_last.max(self.written_snapshot);
            }
            _ => {}
        }
        if !self.process.synced_paths.contains(path) {
            self.process.synced_paths.insert(path.to_owned());
        }
    }
}

/// A key of a database, and its new value unless it is deleted.
type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Returns the changes in a write of the [model of sled](crate::machines).
fn changes(mut bytes: &[u8]) -> impl Iterator<Item = Change<'_>> {
    std::iter::from_fn(move || {
        let len = bytes.try_get_u32_le().ok()? as usize;
        let (record, rest) = bytes[4..].split_at(len);
        bytes = rest;
        Some(postcard::from_bytes(record).expect("the model writes whole changes"))
    })
}

/// Returns the id of the last of these entries. Each begins with its length and its term.
fn last_entry(first: u64, mut entries: &[u8]) -> Option<LogId> {
    let mut last = None;
    let mut index = first;
    while let Some(mut head) = entries.get(..12) {
        let len = head.get_u32_le() as usize;
        last = Some(LogId::new_term_index(head.get_u64_le(), index));
        index += 1;
        entries = entries.get(4 + len..).unwrap_or_default();
    }
    last
}
