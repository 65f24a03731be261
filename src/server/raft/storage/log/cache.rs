//! The in-memory log. openraft replicates and applies entries from here, so sled is rarely read.
//!
//! The cache holds the whole log up to a limit. Beyond that it drops the oldest entries that are on
//! disk and committed, and peers that need them are served from disk.

use std::collections::VecDeque;
use std::ops::Range;

use openraft::EntryPayload;

use crate::raft::types::{LogEntry, LogId, Vote};

/// The memory that an entry uses in addition to its command.
pub const ENTRY_OVERHEAD_BYTES: usize = 96;
/// Distance between two `marks`.
pub const MARK_BYTES: u64 = 1024 * 1024;

/// The log as its users see it, behind a mutex that is held for microseconds.
#[derive(Default)]
pub struct LogCache {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// Index of the first entry ever pushed. It is 0 in a log that Raft initialised.
    origin: u64,
    /// Index of the first entry in the cache. The others follow without a gap.
    first: u64,
    entries: VecDeque<LogEntry>,
    bytes: usize,
    /// Bytes of all entries pushed and not truncated, including evicted entries.
    written: u64,
    /// A sample of log indexes, each with the number of bytes written before it.
    marks: VecDeque<(u64, u64)>,
}

impl LogCache {
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the id of the last entry, or else of the last purged one.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the index of the next entry.
    pub fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index() + 1)
    }

    /// Returns the index of the first entry that is not purged.
    pub fn begin(&self) -> u64 {
        self.purged.map_or(self.origin, |purged| purged.index() + 1)
    }

    pub fn push(&mut self, entry: LogEntry) {
        if self.entries.is_empty() {
            self.first = entry.log_id.index();
            if self.last.is_none() {
                self.origin = self.first;
            }
        }
        assert_eq!(
            entry.log_id.index(),
            self.first + self.entries.len() as u64,
            "the log has no hole"
        );
        self.last = Some(entry.log_id);
        if self.marks.back().is_none_or(|(_, before)| self.written >= before + MARK_BYTES) {
            self.marks.push_back((entry.log_id.index(), self.written));
        }
        self.written += entry_bytes(&entry) as u64;
        self.bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
    }

    /// Returns the bytes of all entries pushed and not truncated.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Returns the size of the entries from this index on, overestimated by up to [`MARK_BYTES`].
    /// Returns `None` if some of them have been purged.
    pub fn bytes_from(&self, next: u64) -> Option<u64> {
        let at = self.marks.partition_point(|(index, _)| *index <= next);
        let before =
            self.marks.get(at.saturating_sub(1)).map_or(self.written, |(_, before)| *before);
        (next >= self.begin()).then(|| self.written - before)
    }

    /// Drops the entries after this one.
    pub fn truncate_after(&mut self, after: Option<LogId>) {
        let keep = after.map_or(0, |after| after.index() + 1);
        while self.entries.back().is_some_and(|entry| entry.log_id.index() >= keep) {
            let dropped = self.entries.pop_back().expect("just seen");
            self.bytes -= entry_bytes(&dropped);
            self.written -= entry_bytes(&dropped) as u64;
        }
        while self.marks.back().is_some_and(|(index, _)| *index >= keep) {
            self.marks.pop_back();
        }
        if self.last.is_some_and(|last| last.index() >= keep) {
            self.last = after.max(self.purged);
        }
    }

    /// Drops the entries up to this one. A snapshot has replaced them, so `upto` may be beyond the
    /// end.
    pub fn purge(&mut self, upto: LogId) {
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(self.purged);
        while self.entries.front().is_some_and(|entry| entry.log_id.index() <= upto.index()) {
            self.pop_front();
        }
        while self.marks.len() > 1 && self.marks[1].0 <= upto.index() + 1 {
            self.marks.pop_front();
        }
    }

    /// Returns the index up to which to purge a log of more than `bytes_max` bytes, so that half of
    /// `bytes_max` is left. None means that the log is shorter.
    pub fn purge_point(&self, bytes_max: u64) -> Option<u64> {
        let left = |(_, before): &(u64, u64)| self.written - before;
        if left(self.marks.front()?) <= bytes_max {
            return None;
        }
        let at = self.marks.partition_point(|mark| left(mark) >= bytes_max / 2);
        self.marks[at.saturating_sub(1)].0.checked_sub(1).filter(|upto| *upto >= self.begin())
    }

    /// Evicts the oldest entries until the cache fits `bytes_max`, but keeps those from `keep_from`
    /// on.
    pub fn evict(&mut self, bytes_max: usize, keep_from: u64) {
        while self.bytes > bytes_max && self.first < keep_from && self.entries.len() > 1 {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_bytes(&entry);
            self.first += 1;
        }
    }

    /// Returns the part of the range that is only on disk, and the cached entries that follow it.
    /// The entries are limited to `bytes_max`, except that the first one is always included.
    pub fn read(&self, range: Range<u64>, bytes_max: usize) -> (Range<u64>, Vec<LogEntry>) {
        let start = range.start.max(self.begin());
        let end = range.end.min(self.next_index());
        let held_from = if self.entries.is_empty() { self.next_index() } else { self.first };
        let on_disk = start..end.min(held_from.max(start));
        let mut bytes = 0;
        let mut entries = Vec::new();
        for index in start.max(held_from)..end {
            let entry = &self.entries[(index - self.first) as usize];
            bytes += entry_bytes(entry);
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        (on_disk, entries)
    }
}

/// Returns the approximate memory usage of an entry.
pub fn entry_bytes(entry: &LogEntry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.bytes().len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        }
}
