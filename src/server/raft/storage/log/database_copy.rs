//! Preserves a damaged log for the operator, by copying sled's file before sled opens it.
//!
//! When sled opens a damaged file, it overwrites the part that it cannot read. The node notices the
//! loss only afterwards, when it [verifies the log](super::startup), and by then the evidence would
//! be gone. The file `db` is therefore copied to `db.before` first. The result of the verification
//! decides what happens to the copy:
//!
//! - The log is intact: the copy is discarded.
//! - The log is damaged: the copy replaces `db`, which is then as the node found it.
//! - The verification cannot finish, for example because of an I/O error: the copy is discarded.
//!
//! If the process dies in between, the next start *inherits* the copy. An inherited copy may be the
//! only unmodified file, but it may also be incomplete, because copies are not synced. It is
//! therefore neither restored nor replaced, and is discarded only once the log proves intact.
//!
//! The write-ahead log needs no copy, because it is not modified until the verification has passed.

use std::io;
use std::path::{Path, PathBuf};

use super::durable::SLACK_LEN;
use crate::env::disk::{Disk, is_disk_full};
use crate::env::sled::remove_index;

/// The copy of sled's file in a log's directory. The copy may not exist, if the log is new or the
/// disk is full.
pub struct DatabaseCopy<'a> {
    disk: &'a dyn Disk,
    directory: PathBuf,
    /// True if an earlier start left the copy.
    inherited: bool,
}

impl<'a> DatabaseCopy<'a> {
    /// The name of the copy.
    const COMPLETE: &'static str = "db.before";
    /// The name of the copy while it is being written.
    const PARTIAL: &'static str = "db.before.copying";

    /// Makes a copy, unless one is inherited or the disk is full. The directory must be locked.
    pub fn create(disk: &'a dyn Disk, directory: &Path) -> io::Result<Self> {
        // An interrupted start may have left a partial copy.
        let partial = directory.join(Self::PARTIAL);
        disk.remove(&partial)?;

        // An inherited copy is not replaced, because sled may have modified `db` since then.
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

    /// Replaces sled's file with the copy, unless there is no copy or the copy is inherited. The
    /// database must be closed.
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

    /// Removes the copy after a verification that could not finish. An inherited copy stays.
    pub fn discard_unless_inherited(&self) -> io::Result<()> {
        if self.inherited { Ok(()) } else { self.discard() }
    }

    /// Removes the copy of an intact log. The removal is synced, because the log will grow into the
    /// freed space, and a power failure must not bring the copy back beside the larger log.
    pub fn discard(&self) -> io::Result<()> {
        self.disk.remove(&self.directory.join(Self::COMPLETE))?;
        self.disk.sync_directory(&self.directory)
    }
}
