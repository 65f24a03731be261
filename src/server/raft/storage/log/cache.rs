//! The Raft log in memory. It has two jobs: it serves reads, and it measures the log in bytes.
//!
//! openraft reads each entry soon after its append, to replicate and to apply it. The cache
//! therefore holds the newest entries, so that the disk is rarely read. When it exceeds its limit,
//! the [writer](super::writer) *evicts* the oldest entries, and a follower that needs them is
//! served from disk. A *purge* is different: it drops entries permanently, because a snapshot has
//! replaced them.
//!
//! Compaction needs to know how many bytes the log has from some index on, including evicted
//! entries. The cache counts the bytes of all entries, and remembers that count about once per MiB,
//! as an [`OffsetSample`]. For example, if entry 900 was sampled at 2 MiB and the count is now 5
//! MiB, the log has 3 MiB from entry 900 on.

use std::collections::VecDeque;
use std::ops::Range;

use openraft::EntryPayload;

use crate::raft::types::{LogEntry, LogId, Vote};

/// The memory that an entry uses in addition to its command.
pub const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The minimum number of log bytes between two [`OffsetSample`]s. It determines how precisely the
/// log can be measured.
pub const SAMPLE_BYTES: u64 = 1024 * 1024;
/// The `keep_from` argument with which [`LogCache::evict`] may evict entries of any index.
pub const KEEP_NONE: u64 = u64::MAX;

/// The log as openraft sees it, behind a mutex that is held for microseconds.
///
/// ```text
///        first_index()   first_cached       next_index()
///   purged    | only on disk  |   in `entries`   |
/// ```
///
/// These invariants always hold:
/// - The cached entries are the tail of the log, without a hole. They include entries that are not
///   on disk yet, because replication reads an entry as soon as it is appended.
/// - An entry is evicted only after the [writer](super::writer) has received it. Otherwise a read
///   could find it neither here nor on disk.
/// - `purged` never decreases, and `last` is never before it. After a snapshot has replaced the
///   whole log, the next entry therefore follows the snapshot.
/// - `bytes` is at most `written`, and so is the offset of every sample.
#[derive(Default)]
pub struct LogCache {
    /// The latest vote. Its term and candidate are on disk.
    pub vote: Option<Vote>,
    /// The last entry that is known to be committed. The copy on disk may be older.
    pub committed: Option<LogId>,
    /// The last entry that a snapshot has replaced.
    purged: Option<LogId>,
    /// The last entry of the log, or `purged` if no entry follows the snapshot.
    last: Option<LogId>,
    /// The index at which the log begins until its first purge. It is 0 in a log that Raft
    /// initialised.
    origin: u64,
    /// Index of the first entry in the cache. It has no meaning while the cache is empty.
    first_cached: u64,
    entries: VecDeque<LogEntry>,
    /// The sum of [`entry_bytes`] over `entries`.
    bytes: usize,
    /// Bytes of all entries pushed and not truncated, including evicted and purged entries.
    written: u64,
    /// The byte offsets of some entries, in log order. They are kept when their entries are
    /// evicted.
    samples: VecDeque<OffsetSample>,
}

/// The position of one entry in the log, in bytes.
struct OffsetSample {
    index: u64,
    /// The value of [`LogCache::written`] before the entry was pushed.
    offset: u64,
}

/// A range of the log, split into the part that the cache has evicted and the part that it has.
pub struct CacheRead {
    /// The first indexes of the range, which must be read from disk. Usually there are none.
    pub on_disk: Range<u64>,
    /// The entries that follow `on_disk`.
    pub cached: Vec<LogEntry>,
}

impl LogCache {
    /// Returns the id of the last entry that a snapshot has replaced.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the id of the last entry, or else of the last purged one.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    /// Returns the memory that the cached entries use.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the index of the next entry.
    pub fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index() + 1)
    }

    /// Returns the index of the first entry that is not purged.
    pub fn first_index(&self) -> u64 {
        self.purged.map_or(self.origin, |purged| purged.index() + 1)
    }

    /// Appends an entry, which must follow the last one.
    pub fn push(&mut self, entry: LogEntry) {
        let index = entry.log_id.index();

        // An empty cache restarts at this entry, because a purge may have skipped some indexes.
        if self.entries.is_empty() {
            self.first_cached = index;
            if self.last.is_none() {
                self.origin = index;
            }
        }
        assert_eq!(index, self.first_cached + self.entries.len() as u64, "the log has no hole");

        if self.samples.back().is_none_or(|sample| self.written >= sample.offset + SAMPLE_BYTES) {
            self.samples.push_back(OffsetSample { index, offset: self.written });
        }

        let size = entry_bytes(&entry);
        self.last = Some(entry.log_id);
        self.written += size as u64;
        self.bytes += size;
        self.entries.push_back(entry);
        self.assert_sizes();
    }

    /// Returns the bytes of all entries pushed and not truncated.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Returns the size of the entries from this index on, overestimated by about [`SAMPLE_BYTES`]
    /// at most. Returns `None` if some of them have been purged.
    pub fn bytes_from(&self, index: u64) -> Option<u64> {
        if index < self.first_index() {
            return None;
        }

        // Measure from the last sample that is not after the index.
        let after = self.samples.partition_point(|sample| sample.index <= index);
        let sample = self.samples.get(after.saturating_sub(1));
        Some(sample.map_or(0, |sample| self.bytes_from_sample(sample)))
    }

    fn bytes_from_sample(&self, sample: &OffsetSample) -> u64 {
        self.written - sample.offset
    }

    /// Drops the entries after this one, or all entries for `None`.
    pub fn truncate_after(&mut self, after: Option<LogId>) {
        let first_dropped = after.map_or(0, |after| after.index() + 1);

        while let Some(entry) = self.entries.back()
            && entry.log_id.index() >= first_dropped
        {
            let size = entry_bytes(entry);
            self.bytes -= size;
            self.written -= size as u64;
            self.entries.pop_back();
        }
        while self.samples.back().is_some_and(|sample| sample.index >= first_dropped) {
            self.samples.pop_back();
        }

        // A truncation neither extends the log nor undoes a purge.
        if self.last.is_some_and(|last| last.index() >= first_dropped) {
            self.last = after.max(self.purged);
        }
        self.assert_sizes();
    }

    /// Drops the entries up to this one. A snapshot has replaced them, so `upto` may be beyond the
    /// end.
    pub fn purge(&mut self, upto: LogId) {
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(self.purged);

        while self.entries.front().is_some_and(|entry| entry.log_id.index() <= upto.index()) {
            self.pop_front();
        }

        // Keep one sample at or before the first remaining entry, from which the log is measured.
        while self.samples.len() > 1 && self.samples[1].index <= upto.index() + 1 {
            self.samples.pop_front();
        }
        self.assert_sizes();
    }

    /// Returns the index up to which to purge a log of more than `bytes_max` bytes, so that at
    /// least half of `bytes_max` is left. Returns `None` if there is nothing to purge.
    pub fn purge_point(&self, bytes_max: u64) -> Option<u64> {
        let log_bytes = self.bytes_from_sample(self.samples.front()?);
        if log_bytes <= bytes_max {
            return None;
        }

        // Only sampled entries have a known offset. Keep the log from the last sample that is
        // followed by at least half of `bytes_max`.
        let after =
            self.samples.partition_point(|sample| self.bytes_from_sample(sample) >= bytes_max / 2);
        let first_kept = self.samples[after.saturating_sub(1)].index;
        if first_kept > self.first_index() { Some(first_kept - 1) } else { None }
    }

    /// Evicts the oldest entries until the cache fits `bytes_max`, but keeps the last entry, and
    /// those from `keep_from` on.
    pub fn evict(&mut self, bytes_max: usize, keep_from: u64) {
        while self.bytes > bytes_max && self.first_cached < keep_from && self.entries.len() > 1 {
            self.pop_front();
        }
        self.assert_sizes();
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_bytes(&entry);
            self.first_cached += 1;
        }
    }

    /// Returns the part of the range that is only on disk, and the cached entries that follow it.
    /// The entries are limited to `bytes_max`, except that the first one is always included.
    /// Indexes that are purged or beyond the end of the log are ignored.
    pub fn read(&self, range: Range<u64>, bytes_max: usize) -> CacheRead {
        let start = range.start.max(self.first_index());
        let end = range.end.min(self.next_index());

        let first_cached =
            if self.entries.is_empty() { self.next_index() } else { self.first_cached };
        let cached_start = start.max(first_cached);
        let on_disk = start..end.min(cached_start);

        let mut bytes = 0;
        let mut entries = Vec::new();
        for index in cached_start..end {
            let entry = &self.entries[(index - self.first_cached) as usize];
            bytes += entry_bytes(entry);
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }

        CacheRead { on_disk, cached: entries }
    }

    /// Asserts in debug builds that the byte counts agree with the entries and the samples.
    fn assert_sizes(&self) {
        let Self { entries, bytes, written, samples, .. } = self;
        let count = entries.len();
        let offset = samples.back().map_or(0, |sample| sample.offset);

        debug_assert_eq!(count == 0, *bytes == 0, "{count} cached entries have {bytes} bytes");
        debug_assert!(*bytes as u64 <= *written, "{bytes} bytes cached, but {written} written");
        debug_assert!(offset <= *written, "a sample at byte {offset}, but {written} written");
    }
}

/// Returns the approximate memory usage of an entry.
pub fn entry_bytes(entry: &LogEntry) -> usize {
    let command_bytes = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    ENTRY_OVERHEAD_BYTES + command_bytes
}
