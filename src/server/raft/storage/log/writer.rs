//! The thread that owns the log's files.
//!
//! The thread drains its queue, makes everything durable as one group commit, and then completes
//! the callbacks in order. No timer is needed, because the next group accumulates during the
//! `fdatasync`.
//!
//! Entries become durable in the [write-ahead log](super::wal) (WAL). They are also written to
//! sled in large chunks, and sled is synced at a *checkpoint*. A checkpoint happens when the WAL is
//! full or old, when something other than an entry must become durable, and when the log is idle. A
//! storage error is fatal, and is reported once.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::cache::{self, LogCache};
use super::durable::SledDatabase;
use super::gap_check::{GapCheck, LogEnd};
use super::layout::{self, ChunkReader, ChunkWriter, RowKey};
use super::sync_times::SyncTimes;
use super::wal::Wal;
use crate::env::Env;
use crate::env::disk::DiskFile;
use crate::limits::BACKLOG_BYTES_MAX;
use crate::raft::storage::encoding::Encodable;
use crate::raft::types::{LOG_COMMAND_LEN_MAX, LogEntry, LogId, TypeConfig, Vote};

/// Limits of one group commit: entries, and bytes of entries.
const GROUP_ENTRIES_MAX: usize = 4096;
const GROUP_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of keys that a purge deletes between two checkpoints.
const PURGE_KEYS_MAX: usize = 1024;
// All pieces of a chunk are deleted together.
const _: () = assert!(LOG_COMMAND_LEN_MAX / layout::CHUNK_LEN_MAX + 2 < PURGE_KEYS_MAX);
/// The maximum time between two checkpoints under load. It ensures that a full disk is noticed
/// soon, although the WAL never grows, and that a restarted node has a recent commit index.
const WAL_TIME_MAX: Duration = Duration::from_secs(2);
/// The time after which an idle log writes the commit index to disk. Under load, checkpoints do
/// that.
const COMMITTED_IDLE: Duration = Duration::from_millis(50);
/// Longest pause between two such attempts while the last entries stay uncommitted.
const COMMITTED_IDLE_MAX: Duration = Duration::from_secs(2);

/// A request to the thread.
pub enum LogOp {
    Append {
        entries: Vec<LogEntry>,
        flushed: IOFlushed<TypeConfig>,
    },
    /// Without `done`, the vote becomes durable with the next commit.
    SaveVote {
        vote: Vote,
        done: Option<oneshot::Sender<io::Result<()>>>,
    },
    /// Drops the entries after this one.
    Truncate {
        after: Option<LogId>,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Drops the entries up to this one, in the background.
    Purge {
        upto: LogId,
    },
    /// Reads entries that are not in memory any more.
    Read {
        from: u64,
        to: u64,
        bytes_max: usize,
        reply: oneshot::Sender<io::Result<Vec<LogEntry>>>,
    },
}

/// A caller that waits for a commit.
enum Waiter {
    Flushed(IOFlushed<TypeConfig>),
    Done(oneshot::Sender<io::Result<()>>),
}

/// The state of the thread.
///
/// These invariants hold between two group commits, and debug builds assert them:
/// - Every entry that was written is durable, and `durable` reflects that. A leader applies only
///   durable entries, and would wait forever for an entry that no later commit covers.
/// - sled has all full chunks, so that only the open chunk waits in memory.
/// - If the vote is not durable, the WAL's generation has ended. The WAL cannot hold a vote, so a
///   commit to the WAL alone would acknowledge a vote that a power failure could lose.
///
/// In addition, the vote is durable after each commit.
pub struct LogWriter {
    pub env: Env,
    pub disk: SledDatabase,
    pub wal: Wal,
    /// The time of the first record in the WAL's current generation.
    pub wal_began: Instant,
    pub sync_times: Arc<SyncTimes>,
    pub gap_check: GapCheck,
    pub _lock: Box<dyn DiskFile>,
    pub queue: mpsc::UnboundedReceiver<LogOp>,
    pub cache: Arc<Mutex<LogCache>>,
    /// First index that is not on disk yet.
    pub durable: watch::Sender<u64>,
    pub cache_bytes_max: usize,
    /// Last entry written so far.
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
    /// Vote that the last checkpoint covered.
    pub durable_vote: Option<Vote>,
    /// Commit index that sled has.
    pub noted_committed: Option<LogId>,
    /// The tail of the log that sled does not have yet: the open chunk, and full chunks before it.
    pub chunk: ChunkWriter,
    pub full_chunks: Vec<(u64, Vec<u8>)>,
    /// Chunks below this index are still to be deleted.
    pub purge_below: Option<u64>,
    /// True if something was purged since the last checkpoint.
    pub purged: bool,
    /// Dropped last, when the database is closed.
    pub _open: oneshot::Sender<()>,
}

impl LogWriter {
    /// Writes the entries that are only in the WAL to sled, and begins a new WAL generation.
    pub fn begin(&mut self, unfinished: &[LogEntry]) -> io::Result<()> {
        // A crash may have left the first pieces of the next entry.
        let next = self.last.map_or(0, |last| last.index() + 1);
        self.remove_chunks_from(next - unfinished.len() as u64)?;
        self.add_to_chunk(unfinished);
        self.end_wal()?;
        // Write the format last, because startup rejects a log that has a format but no generation.
        self.disk.insert(layout::META, vec![layout::DATA_FORMAT])?;
        self.checkpoint()?;
        // The entries from the WAL had to stay in memory until sled had them.
        self.cache().evict(self.cache_bytes_max, u64::MAX);
        Ok(())
    }

    /// Runs until every sender of the queue is dropped.
    pub fn run(mut self) {
        let mut idle_after = None;
        loop {
            let first = self.env.block_for(idle_after, self.queue.recv());
            self.sync_times.set_busy(true);
            let result = match first {
                Some(Some(op)) => {
                    idle_after = Some(COMMITTED_IDLE);
                    self.group(op)
                }
                None => self.idle(&mut idle_after),
                Some(None) => break,
            };
            self.sync_times.set_busy(false);
            if let Err(e) = result {
                (self.env.fatal)(&format!(
                    "cannot write the Raft log in {}: {e}; this server stops, because it can no \
                     longer guarantee durability",
                    self.disk.path().display()
                ));
                // No success may be reported from here on: callers find the queue closed.
                return;
            }
            if cfg!(debug_assertions) {
                self.assert_invariants();
            }
        }
        // An error here is harmless, because the next start replays the WAL.
        let _ = self.write_all_to_sled();
    }

    fn assert_invariants(&self) {
        let durable = *self.durable.borrow();
        assert!(
            self.last.is_none_or(|last| last.index() < durable),
            "every written entry is durable"
        );
        assert!(self.full_chunks.is_empty(), "sled has all full chunks");
        assert!(
            self.vote == self.durable_vote || !self.wal.has_room(),
            "a new vote needs a checkpoint"
        );
    }

    fn idle(&mut self, idle_after: &mut Option<Duration>) -> io::Result<()> {
        if self.purge_below.is_some() {
            self.purge_some()?;
        } else if let Some(time) = *idle_after {
            let all = self.committed() >= self.last;
            *idle_after = (!all).then(|| (time * 2).min(COMMITTED_IDLE_MAX));
        }
        self.write_all_to_sled()
    }

    /// Writes the whole log and its commit index to sled, so that a restarted node can immediately
    /// serve the state that it served before.
    fn write_all_to_sled(&mut self) -> io::Result<()> {
        let is_done = !self.note_committed()? && !self.purged && self.wal.is_empty();
        if is_done { Ok(()) } else { self.checkpoint() }
    }

    fn group(&mut self, first: LogOp) -> io::Result<()> {
        let mut waiters = Vec::new();
        let result = self.write_all(first, &mut waiters);
        let has_waiters = !waiters.is_empty();
        let result = result.and_then(|()| if has_waiters { self.commit() } else { Ok(()) });
        if result.is_ok() && has_waiters {
            let next = self.last.map_or(0, |last| last.index() + 1);
            // Update this before notifying the waiters, because they must see the new value.
            self.durable.send_if_modified(|durable| std::mem::replace(durable, next) != next);
        }
        for waiter in waiters {
            let result =
                result.as_ref().copied().map_err(|e| io::Error::new(e.kind(), e.to_string()));
            match waiter {
                Waiter::Flushed(flushed) => flushed.io_completed(result),
                Waiter::Done(done) => {
                    let _ = done.send(result);
                }
            }
        }
        result?;
        self.tidy_up()
    }

    /// Writes this request and those in the queue, up to the limits of a group.
    fn write_all(&mut self, first: LogOp, waiters: &mut Vec<Waiter>) -> io::Result<()> {
        let mut next = Some(first);
        let mut entries = 0;
        let mut bytes = 0;
        while let Some(op) = next.take() {
            if let LogOp::Append { entries: more, .. } = &op {
                entries += more.len();
                bytes += more.iter().map(cache::entry_bytes).sum::<usize>();
            }
            self.write(op, waiters)?;
            if entries < GROUP_ENTRIES_MAX && bytes < GROUP_BYTES_MAX {
                next = self.queue.try_recv().ok();
            }
        }
        Ok(())
    }

    /// Makes everything written so far durable.
    fn commit(&mut self) -> io::Result<()> {
        if self.wal.is_empty() {
            self.wal_began = Instant::now();
        }
        if self.wal.has_room() && self.wal_began.elapsed() < WAL_TIME_MAX {
            let Self { wal, disk, sync_times, .. } = self;
            sync_times.time(|| disk.sync(wal.write()?))?;
        } else {
            self.checkpoint()?;
        }
        debug_assert!(self.vote == self.durable_vote, "a commit covers the vote");
        self.gap_check.note(LogEnd { last: self.last, vote: self.vote })
    }

    /// Makes everything written so far durable in sled, and begins a new WAL generation.
    fn checkpoint(&mut self) -> io::Result<()> {
        self.end_wal()?;
        self.note_committed()?;
        self.sync_times.time(|| self.disk.commit())?;
        self.wal.begin_generation();
        self.durable_vote = self.vote;
        self.purged = false;
        Ok(())
    }

    /// Forces the next commit to be a checkpoint. Call this before writing anything to sled that
    /// the WAL cannot hold.
    fn end_wal(&mut self) -> io::Result<()> {
        self.end_chunk()?;
        match self.wal.end_generation(&self.env) {
            Some(next) => self.disk.insert(layout::WAL_FILE, next.to_le_bytes().to_vec()),
            None => Ok(()),
        }
    }

    /// Does the work that no caller waits for.
    fn tidy_up(&mut self) -> io::Result<()> {
        self.write_full_chunks()?;
        let keep_from = self.committed().map_or(0, |committed| committed.index());
        self.cache().evict(self.cache_bytes_max, keep_from);
        // A follower that catches up with a new leader may receive a whole log before the commit
        // index advances, so uncommitted entries need a limit too.
        let written = self.last.map_or(0, |last| last.index() + 1);
        self.cache().evict(self.cache_bytes_max + BACKLOG_BYTES_MAX, written);
        if self.purge_below.is_some() && !self.purged { self.purge_some() } else { Ok(()) }
    }

    fn write(&mut self, op: LogOp, waiters: &mut Vec<Waiter>) -> io::Result<()> {
        match op {
            LogOp::Append { entries, flushed } => {
                // openraft only needs the highest durable index, and each callback wakes its task.
                // For consecutive appends, keep only the last callback.
                match (&flushed, waiters.last_mut()) {
                    (IOFlushed::Notify(_), Some(Waiter::Flushed(last @ IOFlushed::Notify(_)))) => {
                        *last = flushed
                    }
                    _ => waiters.push(Waiter::Flushed(flushed)),
                }
                entries.iter().for_each(|entry| self.wal.push(entry));
                self.add_to_chunk(&entries);
            }
            LogOp::SaveVote { vote, done } => {
                waiters.extend(done.map(Waiter::Done));
                self.end_wal()?;
                self.disk.insert(layout::VOTE, vote.encode())?;
                self.vote = Some(vote);
            }
            LogOp::Truncate { after, done } => {
                waiters.push(Waiter::Done(done));
                self.end_wal()?;
                self.truncate(after)?;
            }
            LogOp::Purge { upto } => {
                // After a purge beyond the end of the log, the next entry does not follow the last
                // one in the WAL.
                if Some(upto) > self.last { self.end_wal() } else { self.end_chunk() }?;
                self.disk.insert(layout::PURGED, upto.encode())?;
                self.last = self.last.max(Some(upto));
                self.purge_below = Some(upto.index() + 1);
                let next = upto.index() + 1;
                self.durable.send_if_modified(|durable| {
                    next > *durable && std::mem::replace(durable, next) != next
                });
            }
            LogOp::Read { from, to, bytes_max, reply } => {
                self.end_chunk()?;
                let _ = reply.send(self.read(from, to, bytes_max));
            }
        }
        Ok(())
    }

    /// Adds entries to the open chunk, which is written to sled when it is full.
    fn add_to_chunk(&mut self, entries: &[LogEntry]) {
        for entry in entries {
            self.full_chunks.extend(self.chunk.push(entry));
            self.last = Some(entry.log_id);
        }
    }

    /// Writes all buffered entries to sled.
    fn end_chunk(&mut self) -> io::Result<()> {
        self.full_chunks.extend(self.chunk.finish());
        self.write_full_chunks()
    }

    fn write_full_chunks(&mut self) -> io::Result<()> {
        for (first, bytes) in self.full_chunks.drain(..) {
            for (key, value) in layout::chunk_rows(first, bytes) {
                self.disk.insert(&key, value)?;
            }
        }
        Ok(())
    }

    /// Returns the commit index, capped at the end of the log, because a restart applies up to
    /// there.
    fn committed(&self) -> Option<LogId> {
        let committed = self.cache().committed?;
        let last = self.last?;
        if committed <= last {
            Some(committed)
        } else {
            // The last entry may still belong to an older leader, and be about to be truncated.
            Some(last).filter(|last| last.committed_leader_id() == committed.committed_leader_id())
        }
    }

    /// Writes the commit index to sled. Returns false if sled has it already.
    fn note_committed(&mut self) -> io::Result<bool> {
        let Some(committed) =
            self.committed().filter(|committed| Some(*committed) > self.noted_committed)
        else {
            return Ok(false);
        };
        // Entries first: the commit index in sled must never be ahead of its entries.
        self.end_chunk()?;
        self.disk.insert(layout::COMMITTED, committed.encode())?;
        self.noted_committed = Some(committed);
        Ok(true)
    }

    fn truncate(&mut self, after: Option<LogId>) -> io::Result<()> {
        // Use the durable vote, because the gap check must not require a vote that is not synced
        // yet.
        self.gap_check.note_durably(LogEnd { last: after, vote: self.durable_vote })?;
        let keep = after.map_or(0, |after| after.index() + 1);
        self.remove_chunks_from(keep)?;
        // Rewrite the chunk that contains the last kept entry, without its tail. A split chunk
        // holds only one entry, so it stays as it is.
        if keep > 0
            && let Some((key, value)) = self.disk.at_or_before(&layout::chunk_key(keep - 1))?
            && let Some(RowKey { first, piece: 0 }) = RowKey::of(&key)
            && !layout::is_split(&value)
        {
            let entries = layout::read_chunk(first, value.into()).map_err(io::Error::other)?;
            let mut chunk = ChunkWriter::default();
            for entry in entries.iter().take_while(|entry| entry.log_id.index() < keep) {
                assert!(chunk.push(entry).is_none(), "a part of a chunk fits a chunk");
            }
            if let Some((first, bytes)) = chunk.finish() {
                self.disk.insert(&layout::chunk_key(first), bytes)?;
            }
        }
        self.last = after;
        Ok(())
    }

    /// Removes the chunks that begin at this index or later. Rows are removed in reverse order, so
    /// that a crash leaves no hole.
    fn remove_chunks_from(&self, first: u64) -> io::Result<()> {
        let mut keys = self.disk.keys(&layout::chunk_key(first)).collect::<io::Result<Vec<_>>>()?;
        keys.retain(|key| RowKey::of(key).is_some());
        keys.iter().rev().try_for_each(|key| self.disk.remove(key))
    }

    /// Deletes the next chunks that are entirely below the purged index. This needs no commit: if a
    /// chunk reappears after a crash, it is ignored because of [`layout::PURGED`].
    fn purge_some(&mut self) -> io::Result<()> {
        let Some(below) = self.purge_below else { return Ok(()) };
        // The chunk that contains `below - 1` may hold later entries too, so it stays until a later
        // purge.
        let mut keys = Vec::new();
        for key in self.disk.keys(&layout::chunk_key(0)) {
            let key = key?;
            match RowKey::of(&key) {
                Some(place) if place.first <= below && keys.len() <= PURGE_KEYS_MAX => {
                    keys.push((place.first, key))
                }
                _ => break,
            }
        }
        let log_is_empty = self.last.is_none_or(|last| last.index() < below);
        let full = keys.len() > PURGE_KEYS_MAX;
        // Keep the last chunk found, whose key only shows where the previous chunk ends. If the
        // whole log is purged, it can be deleted too.
        if full || !log_is_empty {
            let last = keys.last().map(|(first, _)| *first);
            while keys.last().map(|(first, _)| *first) == last && keys.pop().is_some() {}
        }
        if !full {
            self.purge_below = None;
        }
        self.purged = true;
        keys.iter().try_for_each(|(_, key)| self.disk.remove(key))
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let start = match self.disk.at_or_before(&layout::chunk_key(from))? {
            Some((key, _)) => RowKey::of(&key).map_or(from, |place| place.first),
            None => from,
        };
        let mut entries = Vec::<LogEntry>::new();
        let mut bytes = 0;
        for chunk in ChunkReader::from(from, self.disk.scan(&layout::chunk_key(start))) {
            for entry in chunk? {
                let index = entry.log_id.index();
                if index < from {
                    continue;
                }
                bytes += cache::entry_bytes(&entry);
                if index >= to || (bytes > bytes_max && !entries.is_empty()) {
                    return Ok(entries);
                }
                if index != from + entries.len() as u64 {
                    // The first entries may have been purged while the request waited. The caller
                    // handles that.
                    let hole =
                        || io::Error::other(format!("the log has a hole before entry {index}"));
                    return if entries.is_empty() { Ok(entries) } else { Err(hole()) };
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, LogCache> {
        self.cache.lock().expect("no panic while held")
    }
}
