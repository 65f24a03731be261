//! The injected bug `LostFsync`: a disk on which the Raft log is not made durable.
//!
//! Raft requires that a node syncs a log entry before it acknowledges the entry. On this disk,
//! those syncs succeed without doing anything. Nothing looks wrong until a simulated power failure
//! drops the unsynced writes, and a test must then notice that acknowledged writes are missing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::env::disk::{Database, DatabaseError, Disk, DiskFile, DiskSpace, FileId};

/// The files that hold the entries of the Raft log: the write-ahead log, and the database.
const LOG_FILES: [&str; 2] = ["journal", "db"];

/// A disk that ignores the syncs of [`LOG_FILES`]. Only `open` differs from the wrapped disk.
pub struct UnsyncedLog {
    pub disk: Arc<dyn Disk>,
    /// The directory of the log.
    pub directory: PathBuf,
}

impl Disk for UnsyncedLog {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(path)?;
        let is_log_file = LOG_FILES.iter().any(|name| path == self.directory.join(name));
        Ok(if is_log_file { Box::new(UnsyncedFile(file)) } else { file })
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.create_directory(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(directory)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_directory(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.disk.read(path)
    }

    fn len(&self, path: &Path) -> Option<u64> {
        self.disk.len(path)
    }

    fn file_id(&self, path: &Path) -> io::Result<FileId> {
        self.disk.file_id(path)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.copy(from, to)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn space(&self, directory: &Path) -> DiskSpace {
        self.disk.space(directory)
    }

    fn wait_when_full(&self, directory: &Path) {
        self.disk.wait_when_full(directory);
    }

    fn open_database(&self, directory: &Path) -> Result<Box<dyn Database>, DatabaseError> {
        self.disk.open_database(directory)
    }
}

/// A file whose syncs report success without doing anything, so a power failure loses its writes.
struct UnsyncedFile(Box<dyn DiskFile>);

impl DiskFile for UnsyncedFile {
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.0.try_lock()
    }
}
