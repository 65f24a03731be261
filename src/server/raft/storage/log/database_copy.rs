//! A copy of sled's file, which is kept while the log is verified.

use std::io;
use std::path::{Path, PathBuf};

use super::durable::SLACK_LEN;
use crate::env::disk::{Disk, is_disk_full};
use crate::env::sled::remove_index;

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
    const COMPLETE: &'static str = "db.before";
    /// The name of the copy while it is being written.
    const PARTIAL: &'static str = "db.before.copying";

    /// Makes a copy, unless there is an older one or the disk is full. The directory must be
    /// locked.
    pub fn create(disk: &'a dyn Disk, directory: &Path) -> io::Result<Self> {
        // An interrupted start may have left a partial copy.
        let partial = directory.join(Self::PARTIAL);
        disk.remove(&partial)?;

        // An older copy is not replaced, because sled may have modified its file since then.
        let inherited = disk.exists(&directory.join(Self::COMPLETE))?;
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
        self.disk.rename(&partial, &self.directory.join(Self::COMPLETE))
    }

    /// Restores the file, unless there is no copy or the copy is inherited. The database must be
    /// closed.
    pub fn restore(&self) -> io::Result<()> {
        let complete = self.directory.join(Self::COMPLETE);
        if self.inherited || !self.disk.exists(&complete)? {
            return Ok(());
        }

        // sled's index files may describe the modified file, and sled can usually rebuild them.
        remove_index(self.disk, &self.directory)?;

        // The copy was never synced, and a power failure must not leave an incomplete database.
        self.disk.open(&complete)?.sync()?;
        self.disk.rename(&complete, &self.directory.join("db"))
    }

    /// Removes the copy after a check that could not be completed. An inherited copy stays, because
    /// it may be the only one that sled has not modified.
    pub fn discard_unless_inherited(&self) -> io::Result<()> {
        if self.inherited { Ok(()) } else { self.discard() }
    }

    /// Removes the copy after a successful check. The removal is durable, because the log will grow
    /// into the space of the copy, and a power failure must not bring back both.
    pub fn discard(&self) -> io::Result<()> {
        self.disk.remove(&self.directory.join(Self::COMPLETE))?;
        self.disk.sync_directory(&self.directory)
    }
}
