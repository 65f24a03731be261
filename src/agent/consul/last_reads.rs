//! The indexes of lists and of absent keys.
//!
//! Consul's clients expect an *index* with each response, which changes whenever the response does.
//! The registry has no such number for a list or an absent key, because it keeps no trace of a
//! deleted name. The agent makes one by comparing each result with the previous one. It keeps those
//! results in a file, so that its restart changes no index. Losing one is harmless: the client then
//! takes its unchanged keys for changed ones.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::ChangedBody;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::private_file::replace_private_file;

/// Maximum number of remembered reads. At the limit all are forgotten, which only causes one
/// spurious wake-up of each blocking query.
const READS_MAX: usize = 16_384;
/// The least time between two saves.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
/// The version of the file's format.
const FORMAT: u32 = 1;

/// The last result of each read of keys, by the hash of its keys and its access token.
#[derive(Debug)]
pub(crate) struct LastReads {
    reads: Mutex<HashMap<u64, LastRead>>,
    path: Option<PathBuf>,
    /// The rows that the file has. The lock is held while the file is written.
    saved: Mutex<Vec<SavedRead>>,
    changed: Notify,
}

/// The last result of a read, without its data.
#[derive(Clone, Debug)]
pub(super) struct LastRead {
    /// The hash of the keys.
    pub digest: u64,
    /// The index of this result. It increases whenever the digest changes.
    pub index: u64,
    /// True if the index is that of a key, and so need not be saved.
    pub has_own_index: bool,
    /// For a list, the result of a change check that preceded the read. The list is current for as
    /// long as nothing has changed since that check.
    pub check: Option<Arc<ChangedBody>>,
}

/// The id of a read, its digest and its index.
type SavedRead = (u64, u64, u64);

#[derive(Serialize, Deserialize)]
struct SavedReads {
    format: u32,
    reads: Vec<SavedRead>,
}

impl LastReads {
    /// Returns the results that an earlier process has saved in this file, if it can be read.
    pub fn load(path: Option<PathBuf>) -> Self {
        let saved = path.as_deref().and_then(read_file).unwrap_or_default();
        let reads = saved.iter().map(|&(id, digest, index)| {
            (id, LastRead { digest, index, has_own_index: false, check: None })
        });
        let reads = Mutex::new(reads.collect());
        Self { reads, path, saved: Mutex::new(saved), changed: Notify::new() }
    }

    pub(super) fn get(&self, read_id: u64) -> Option<LastRead> {
        self.reads.lock().get(&read_id).cloned()
    }

    /// Remembers the result of a read, and returns its index. An unchanged result keeps its
    /// previous index. A changed result gets a greater index, which is at least `result.index`.
    pub(super) fn remember(&self, read_id: u64, mut result: LastRead) -> u64 {
        let mut reads = self.reads.lock();
        if reads.len() >= READS_MAX {
            reads.clear();
        }

        let last = reads.get(&read_id);
        let index = match last {
            Some(last) if last.digest == result.digest => last.index,
            Some(last) => result.index.max(last.index.saturating_add(1)),
            None => result.index,
        };
        if !result.has_own_index && last.is_none_or(|last| last.index != index) {
            self.changed.notify_one();
        }
        result.index = index;
        reads.insert(read_id, result);
        index
    }

    /// Saves the results whenever they have changed, forever.
    pub async fn keep_saved(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            let reads = self.clone();
            let _ = spawn_blocking(move || reads.save()).await;
            sleep(SAVE_PAUSE).await;
        }
    }

    /// Writes the file, unless it is up to date. Blocks the thread.
    pub fn save(&self) {
        let Some(path) = &self.path else { return };
        let mut saved = self.saved.lock();

        let row = |(id, read): (&u64, &LastRead)| {
            (!read.has_own_index).then_some((*id, read.digest, read.index))
        };
        let mut reads = Vec::from_iter(self.reads.lock().iter().filter_map(row));
        reads.sort_unstable();
        if reads == *saved {
            return;
        }

        let content = SavedReads { format: FORMAT, reads };
        match replace_private_file(path, &content) {
            Ok(()) => *saved = content.reads,
            Err(error) => tracing::debug!("cannot save {}: {error}", path.display()),
        }
    }
}

fn read_file(path: &Path) -> Option<Vec<SavedRead>> {
    let SavedReads { format, reads } = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    (format == FORMAT).then_some(reads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_format_1_keeps_its_indexes() {
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/golden/indexes-v1.json");
        let reads = LastReads::load(Some(path));
        let result = |digest| LastRead { digest, index: 900, has_own_index: false, check: None };
        assert_eq!(reads.remember(u64::MAX, result(7)), 42);
        assert_eq!(reads.remember(u64::MAX, result(8)), 900);
    }
}
