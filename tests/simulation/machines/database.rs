//! A model of sled: a map in memory, and a file of its changes. It keeps the one promise that the
//! node relies on: after a crash it has all changes up to some instant, and none after it. Whether
//! sled keeps that promise is for the tests with a real disk.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use quorate_server::internals::world::{Database, DatabaseBatch, DatabaseRow, Disk, DiskFile};

use super::disk::{ProcessDisk, SimulatedFile};

/// Each change is written early with a chance of one in so many, as when a buffer of sled is full.
const EARLY_WRITE_ONE_IN: u32 = 8;

pub struct DatabaseModel {
    rows: RefCell<BTreeMap<Vec<u8>, Vec<u8>>>,
    file: SimulatedFile,
    file_len: Cell<usize>,
    /// Records that a kill would lose. Each has a length, a checksum and one batch.
    unwritten: RefCell<Vec<u8>>,
}

impl DatabaseModel {
    pub fn open(disk: &ProcessDisk, path: &Path) -> io::Result<Self> {
        let (file, bytes) = (disk.open_file(path)?, disk.read(path)?);
        let model = Self { rows: RefCell::default(), file, file_len: Cell::new(0), unwritten: RefCell::default() };
        let mut rest = &bytes[..];
        while let Some((batch, after)) = next_record(rest) {
            model.change_rows(batch);
            rest = after;
        }
        // Records behind a torn one must not come back behind the next one.
        model.file_len.set(bytes.len() - rest.len());
        if !rest.is_empty() {
            model.file.truncate(model.file_len.get());
            model.file.sync()?;
        }
        Ok(model)
    }

    fn change_rows(&self, batch: DatabaseBatch) {
        for (key, value) in batch {
            match value {
                Some(value) => self.rows.borrow_mut().insert(key, value),
                None => self.rows.borrow_mut().remove(&key),
            };
        }
    }
}

fn next_record(bytes: &[u8]) -> Option<(DatabaseBatch, &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let (record, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let is_whole = crc32c::crc32c(record) == u32::from_le_bytes(*crc);
    Some((postcard::from_bytes(record).ok().filter(|_| is_whole)?, rest))
}

impl Database for DatabaseModel {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.rows.borrow().get(key).cloned())
    }

    fn scan(&self, start: &[u8]) -> Box<dyn Iterator<Item = io::Result<DatabaseRow>>> {
        let rows = self.rows.borrow();
        let rows = rows.range(start.to_vec()..).map(|(key, value)| Ok((key.clone(), value.clone())));
        Box::new(rows.collect::<Vec<_>>().into_iter())
    }

    fn keys(&self, start: &[u8]) -> Box<dyn Iterator<Item = io::Result<Vec<u8>>>> {
        Box::new(self.scan(start).map(|row| Ok(row?.0)))
    }

    fn at_or_before(&self, key: &[u8]) -> io::Result<Option<DatabaseRow>> {
        Ok(self.rows.borrow().range(..=key.to_vec()).next_back().map(|(key, value)| (key.clone(), value.clone())))
    }

    fn set(&self, key: &[u8], value: Option<Vec<u8>>) -> io::Result<()> {
        self.apply(vec![(key.to_vec(), value)])
    }

    fn apply(&self, batch: DatabaseBatch) -> io::Result<()> {
        let record = postcard::to_stdvec(&batch).map_err(io::Error::other)?;
        let (len, crc) = ((record.len() as u32).to_le_bytes(), crc32c::crc32c(&record).to_le_bytes());
        self.unwritten.borrow_mut().extend([&len[..], &crc, &record].concat());
        self.change_rows(batch);
        if self.file.disk.is_likely(EARLY_WRITE_ONE_IN) { self.flush() } else { Ok(()) }
    }

    fn flush(&self) -> io::Result<()> {
        let records = self.unwritten.borrow().clone();
        self.file.write_at(&records, self.file_len.get() as u64)?;
        self.file_len.set(self.file_len.get() + records.len());
        self.unwritten.borrow_mut().clear();
        Ok(())
    }
}
