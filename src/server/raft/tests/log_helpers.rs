//! Helpers that open, fill, stall and kill a log on a real disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, SystemTime};

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::RaftLogReader;
use quorate_table::Proposal;
use tempfile::TempDir;
use test_support::temporary;

use crate::env::disk::DiskFile;
use crate::raft::RaftStartError;
use crate::raft::storage::log::durable::{Barrier, Fdatasync};
use crate::raft::storage::log::store::{CloseSignal, LogLimits, LogStore};
use crate::raft::types::{LogEntry, LogId};
use crate::tests::clusters::test_env;

/// Creates a temporary directory, which is deleted when the result is dropped.
pub fn directory() -> TempDir {
    temporary()
}

/// Opens a log that syncs through this barrier. With `required`, the log must already exist.
pub fn open_with(
    path: &Path,
    required: bool,
    barrier: impl Barrier,
) -> Result<(LogStore, CloseSignal), RaftStartError> {
    LogStore::open(&test_env(), path, required, Box::new(barrier), LogLimits::default())
}

/// Opens or creates a log that really syncs.
pub fn open(path: &Path) -> Result<(LogStore, CloseSignal), RaftStartError> {
    open_with(path, false, Fdatasync)
}

/// Closes a log, and waits until it has released its directory.
pub fn close((store, closed): (LogStore, CloseSignal)) {
    drop(store);
    closed.wait(Duration::from_secs(10));
}

/// Returns an entry of about 200 bytes, whose content is unique to its term and index.
pub fn entry(term: u64, index: u64) -> LogEntry {
    let bytes = format!("{term} {index} {}", "x".repeat(200)).into_bytes();
    LogEntry::new(
        LogId::new_term_index(term, index),
        EntryPayload::Normal(Proposal::from_bytes(bytes.into())),
    )
}

pub fn entries(term: u64, range: std::ops::Range<u64>) -> Vec<LogEntry> {
    range.map(|index| entry(term, index)).collect()
}

/// Reads every entry of the log.
pub async fn all(store: &mut LogStore) -> Vec<LogEntry> {
    store.try_get_log_entries(..).await.unwrap()
}

/// Copies the directory as a kill would leave it now: with everything that the kernel has, and
/// nothing that a proper stop would write. The copy lasts as long as the returned guard.
pub fn as_killed(path: &Path) -> (TempDir, PathBuf) {
    loop {
        let copy = directory();
        let before = last_modified(path);
        let to = copy.path().join("copy");
        copy_all(path, &to);

        // Retry if a purge changed the files meanwhile, because a kill never mixes two points in
        // time.
        if last_modified(path) == before {
            return (copy, to);
        }
    }
}

/// Returns when a direct child of this directory was last modified.
fn last_modified(path: &Path) -> Option<SystemTime> {
    fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().modified().unwrap())
        .max()
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_all(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Returns the error of a log that must fail to open. Checks that the error is one line, and that
/// it assures the operator that nothing was changed.
pub fn rejection(result: Result<(LogStore, CloseSignal), RaftStartError>) -> String {
    let line = match result {
        Ok(_) => panic!("it was opened"),
        Err(e) => e.to_string(),
    };

    assert!(!line.contains('\n') && line.contains("nothing was changed"), "{line}");
    line
}

/// A barrier whose syncs wait until they are let through.
pub struct Gate {
    /// Announces each sync before it waits.
    pub arrived: Sender<()>,
    /// Lets one sync through for each message, and all syncs once the sender is dropped.
    pub go: Receiver<()>,
}

impl Barrier for Gate {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let _ = self.arrived.send(());
        let _ = self.go.recv();
        Fdatasync.sync(file)
    }
}
