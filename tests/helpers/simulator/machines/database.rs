//! A model of sled, consisting of an in-memory map and a file of its changes. It guarantees only
//! what tests of the real sled have shown, and assumes the worst case that those tests allow:
//!
//! - A crash preserves a prefix of the changes, which includes everything up to the last sync
//!   (`tests/system/server/power/sled_order.rs`).
//! - The file never shrinks, and its size is bounded by a multiple of the size of the rows
//!   (`tests/system/server/disk_budget.rs`).
//! - A write blocks while the disk is full (same test), and any read may block on the disk.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_server::internals::env::{Database, DatabaseRow, Disk, DiskFile};

use super::disk::{ProcessDisk, SimulatedFile};
use super::lock;

/// One in this many changes is written before a flush, as happens when sled's buffer is full.
const EARLY_WRITE_ONE_IN: u32 = 8;
/// sled writes each byte about this many times, because it splits and consolidates pages.
const WRITE_AMPLIFICATION: u64 = 3;
const MIB: u64 = 1 << 20;

/// A key and its new value, if any. serde would copy a `Vec<u8>` byte by byte, which is too slow.
type StoredChange = (Vec<u8>, Option<Bytes>);

pub struct DatabaseModel {
    rows: Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>,
    rows_bytes: Cell<u64>,
    has_snapshots: bool,
    file: SimulatedFile,
    file_len: Cell<usize>,
    /// Records that a kill would lose. Each has a length, a checksum and one change.
    unwritten: RefCell<Vec<u8>>,
}

impl DatabaseModel {
    pub fn open(disk: &ProcessDisk, path: &Path) -> io::Result<Self> {
        let file = disk.open_file(path)?;
        let bytes = disk.read(path)?;
        let model = Self {
            rows: Default::default(),
            rows_bytes: Default::default(),
            has_snapshots: path.ends_with("snap/db"),
            file,
            file_len: Default::default(),
            unwritten: Default::default(),
        };
        let mut rest = &bytes[..];
        while let Some((change, after)) = next_record(rest) {
            model.change_row(change);
            rest = after;
        }
        // Truncate at a torn record, or the records after it could reappear after the next append.
        model.file_len.set(bytes.len() - rest.len());
        if !rest.is_empty() {
            model.file.truncate(model.file_len.get());
            model.file.sync()?;
        }
        Ok(model)
    }

    fn change_row(&self, (key, value): StoredChange) {
        let added = value.as_ref().map_or(0, Bytes::len);
        let removed = match value {
            Some(value) => lock(&self.rows).insert(key, value.into()),
            None => lock(&self.rows).remove(&key),
        };
        self.rows_bytes
            .set(self.rows_bytes.get() + added as u64 - removed.map_or(0, |old| old.len() as u64));
    }

    /// Returns the file length at which sled starts to reuse space.
    fn sled_len_max(&self) -> u64 {
        let rows = self.rows_bytes.get();
        rows * 3 + if self.has_snapshots { 16 * MIB } else { 8 * MIB }
    }
}

fn copy_row((key, value): (&Vec<u8>, &Vec<u8>)) -> DatabaseRow {
    (key.clone(), value.clone())
}

fn next_record(bytes: &[u8]) -> Option<(StoredChange, &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let (record, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let is_whole = crc32c::crc32c(record) == u32::from_le_bytes(*crc);
    if is_whole { Some((postcard::from_bytes(record).ok()?, rest)) } else { None }
}

impl Database for DatabaseModel {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.file.disk.wait_for_device()?;
        Ok(lock(&self.rows).get(key).cloned())
    }

    fn scan(&self, start: &[u8]) -> Box<dyn Iterator<Item = io::Result<DatabaseRow>>> {
        let rows = self.rows.clone();
        let disk = self.file.disk.clone();
        let mut from = Included(start.to_vec());
        Box::new(std::iter::from_fn(move || {
            let waited = disk.wait_for_device();
            let row = lock(&rows).range((from.clone(), Unbounded)).next().map(copy_row)?;
            from = Excluded(row.0.clone());
            Some(waited.map(|()| row))
        }))
    }

    fn keys(&self, start: &[u8]) -> Box<dyn Iterator<Item = io::Result<Vec<u8>>>> {
        Box::new(self.scan(start).map(|row| Ok(row?.0)))
    }

    fn at_or_before(&self, key: &[u8]) -> io::Result<Option<DatabaseRow>> {
        self.file.disk.wait_for_device()?;
        Ok(lock(&self.rows).range(..=key.to_vec()).next_back().map(copy_row))
    }

    fn set(&self, key: &[u8], value: Option<Vec<u8>>) -> io::Result<()> {
        let change = (key.to_vec(), value.map(Bytes::from));
        let record = postcard::to_stdvec(&change).map_err(io::Error::other)?;
        let len = (record.len() as u32).to_le_bytes();
        let crc = crc32c::crc32c(&record).to_le_bytes();
        self.unwritten.borrow_mut().extend([&len[..], &crc, &record].concat());
        self.change_row(change);
        if self.file.disk.is_last_change() {
            // The crash preserves exactly the changes so far.
            self.flush()?;
            self.file.sync()?;
            self.file.disk.block();
        }
        if self.file.disk.is_likely(EARLY_WRITE_ONE_IN) { self.flush() } else { Ok(()) }
    }

    fn flush(&self) -> io::Result<()> {
        let records = self.unwritten.borrow().clone();
        let grown = self.file.sled_len().unwrap_or(0) + WRITE_AMPLIFICATION * records.len() as u64;
        self.file.set_sled_len(grown.min(self.sled_len_max()))?;
        self.file.write_at(&records, self.file_len.get() as u64)?;
        self.file_len.set(self.file_len.get() + records.len());
        self.unwritten.borrow_mut().clear();
        Ok(())
    }
}
