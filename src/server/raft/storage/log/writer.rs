//! The thread that owns the log's files, and makes the log and the vote durable.
//!
//! A sync takes about as long for many entries as for one. The thread therefore takes all requests
//! in its queue, executes them, syncs once, and then notifies their callers in order: a *group
//! commit*. No timer is needed, because the next group accumulates during the sync. In this file, a
//! "commit" is such a sync, and Raft's notion is always called "commit index" or "committed entry".
//!
//! The log's home is the database sled, but syncing sled is expensive. There are two kinds of
//! commit:
//!
//! - Usually, the entries are written to the [write-ahead log](super::wal) (WAL), and only that
//!   file is synced. They are also collected into *chunks* of several entries, which go to sled
//!   unsynced.
//! - A *checkpoint* syncs sled, after which the WAL starts over in a new *generation*. It happens
//!   when the WAL is full or 2 seconds old, when the log is idle, and for what the WAL cannot hold,
//!   such as a vote or a truncation. Ending the WAL's generation early is how these force one.
//!
//! The thread also reads entries that the cache no longer has. Between groups, it evicts entries
//! from the cache, and deletes purged chunks. A failed write or sync stops the node.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::cache::{self, KEEP_NONE, LogCache};
use super::chunks;
use super::durable::SledDatabase;
use super::gap_check::{GapCheck, LogEnd};
use super::layout::{self, ChunkWriter, EncodedChunk};
use super::sync_times::SyncTimes;
use super::wal::Wal;
use crate::env::Env;
use crate::env::disk::DiskFile;
use crate::limits::BACKLOG_BYTES_MAX;
use crate::raft::storage::encoding::Encodable;
use crate::raft::types::{LogEntry, LogId, TypeConfig, Vote};

/// A group commit takes no further requests once it has this many entries.
const GROUP_ENTRIES_MAX: usize = 4096;
/// A group commit takes no further requests once its entries have this many bytes.
const GROUP_BYTES_MAX: usize = 1024 * 1024;
/// The maximum time between two checkpoints under load. Writes to the WAL succeed even on a full
/// disk, so only sled notices one. Checkpoints also keep the commit index on disk recent.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The time after which an idle log writes the commit index to disk. Under load, checkpoints do
/// that.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// The idle timeout is doubled up to this limit while the last entries stay uncommitted.
const IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// The channel on which the thread responds to a request.
type Reply<T> = oneshot::Sender<io::Result<T>>;

/// A request to the thread. Requests are executed in the order in which they were sent.
pub enum LogOp {
    /// Appends entries, and calls `flushed` once they are durable.
    Append { entries: Vec<LogEntry>, flushed: IOFlushed<TypeConfig> },
    /// Saves a vote. Without `done`, the vote becomes durable with the next commit.
    SaveVote { vote: Vote, done: Option<Reply<()>> },
    /// Drops the entries after this one, and responds once that is durable.
    Truncate { after: Option<LogId>, done: Reply<()> },
    /// Drops the entries up to this one, in the background.
    Purge { upto: LogId },
    /// Reads the entries `from..to`, which the cache has evicted.
    Read { from: u64, to: u64, bytes_max: usize, reply: Reply<Vec<LogEntry>> },
}

/// A caller that waits for a commit.
enum Waiter {
    /// openraft's callback for an append.
    Flushed(IOFlushed<TypeConfig>),
    /// The caller of a vote or a truncation.
    Done(Reply<()>),
}

impl Waiter {
    /// Reports the result of the commit. The error is copied, because a group shares one result.
    fn complete(self, result: &io::Result<()>) {
        let result = match result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };

        match self {
            Waiter::Flushed(flushed) => flushed.io_completed(result),
            Waiter::Done(done) => {
                let _ = done.send(result);
            }
        }
    }
}

/// The open files of one log.
pub struct LogFiles {
    pub db: SledDatabase,
    pub wal: Wal,
    pub gap_check: GapCheck,
    /// The file whose lock keeps other processes out of the directory.
    pub lock: Box<dyn DiskFile>,
}

/// The state that a [`LogWriter`] shares with the users of the log.
pub struct WriterHandle {
    pub cache: Arc<Mutex<LogCache>>,
    pub queue: mpsc::UnboundedSender<LogOp>,
    /// The first index that is not on disk yet.
    pub durable: watch::Receiver<u64>,
    pub sync_times: Arc<SyncTimes>,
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
/// After a crash, sled recovers a prefix of its writes. They are ordered so that every prefix is a
/// log with which the node can start:
/// - Entries are written before the commit index that covers them, because startup rejects a commit
///   index beyond the end of the log.
/// - A truncation removes chunks from the end backwards, so that it never leaves a hole.
/// - The purge point is written before any chunk below it is deleted, so that startup does not
///   mistake the deleted entries for a hole.
///
/// The [gap check](super::gap_check) records the end of the log in a file of its own, which must
/// never be ahead of what is durable. It advances after a sync, and is moved back durably before a
/// truncation.
pub struct LogWriter {
    env: Env,
    db: SledDatabase,
    wal: Wal,
    /// The time of the first record in the WAL's current generation.
    generation_started: Instant,
    sync_times: Arc<SyncTimes>,
    gap_check: GapCheck,
    /// Dropped after the log's files, so that no other process opens them before they are closed.
    _lock: Box<dyn DiskFile>,
    queue: mpsc::UnboundedReceiver<LogOp>,
    cache: Arc<Mutex<LogCache>>,
    /// The first index that is not on disk yet. A truncation lowers it.
    durable: watch::Sender<u64>,
    cache_bytes_max: usize,
    /// The last entry written or purged so far. The cache is ahead by the requests in the queue.
    last: Option<LogId>,
    /// The last vote written so far.
    vote: Option<Vote>,
    /// The vote that the last checkpoint covered.
    durable_vote: Option<Vote>,
    /// The commit index that sled has.
    stored_committed: Option<LogId>,
    /// The open chunk: the last entries of the log, which sled does not have yet.
    chunk: ChunkWriter,
    /// The chunks before the open one that sled does not have yet, each with its first index.
    full_chunks: Vec<EncodedChunk>,
    /// Chunks below this index are still to be deleted.
    purge_below: Option<u64>,
    /// True if a batch of purged chunks was deleted since the last checkpoint.
    has_unsynced_deletions: bool,
    /// Dropped last, which signals to the store's users that the files are closed.
    _close_guard: oneshot::Sender<()>,
}

impl LogWriter {
    /// Creates the writer for a log that has been read from `files` into `cache`. The caller must
    /// call [`recover`](Self::recover) before [`run`](Self::run). `close_guard` is dropped when the
    /// files are closed.
    pub fn new(
        env: &Env,
        files: LogFiles,
        cache: LogCache,
        cache_bytes_max: usize,
        close_guard: oneshot::Sender<()>,
    ) -> (Self, WriterHandle) {
        let last = cache.last();
        let vote = cache.vote;
        let stored_committed = cache.committed;

        let (queue_sender, queue) = mpsc::unbounded_channel();
        let (durable, durable_receiver) = watch::channel(cache.next_index());
        let handle = WriterHandle {
            cache: Arc::new(Mutex::new(cache)),
            queue: queue_sender,
            durable: durable_receiver,
            sync_times: Arc::default(),
        };

        let writer = Self {
            env: env.clone(),
            db: files.db,
            wal: files.wal,
            generation_started: Instant::now(),
            sync_times: handle.sync_times.clone(),
            gap_check: files.gap_check,
            _lock: files.lock,
            queue,
            cache: handle.cache.clone(),
            durable,
            cache_bytes_max,
            last,
            vote,
            durable_vote: vote,
            stored_committed,
            chunk: ChunkWriter::default(),
            full_chunks: Vec::new(),
            purge_below: None,
            has_unsynced_deletions: false,
            _close_guard: close_guard,
        };
        (writer, handle)
    }

    /// Writes the entries that are only in the WAL to sled, and begins a new WAL generation.
    pub fn recover(&mut self, wal_only: &[LogEntry]) -> io::Result<()> {
        // A long entry takes several rows in sled, and a crash may have left only the first of
        // them.
        let first_missing = self.next_index() - wal_only.len() as u64;
        chunks::remove_chunks_from(&self.db, first_missing)?;
        self.add_to_chunk(wal_only);
        self.end_wal_generation()?;

        // Write the format last, because startup rejects a log that has a format but no generation.
        self.db.insert(layout::META, vec![layout::DATA_FORMAT])?;
        self.checkpoint()?;

        // The entries from the WAL had to stay in memory until sled had them.
        self.cache().evict(self.cache_bytes_max, KEEP_NONE);

        // Sync the gap check's file even if it is unchanged, because the previous process may have
        // been killed before it synced the file (protocol S3).
        self.gap_check.record_durably(LogEnd { last: self.last, vote: self.vote })
    }

    /// Runs until every sender of the queue is dropped, or until a storage error occurs.
    pub fn run(mut self) {
        // There is no timeout while the thread has no background work.
        let mut idle_timeout = None;

        loop {
            let received = self.env.block_for(idle_timeout, self.queue.recv());

            self.sync_times.set_busy(true);
            let result = match received {
                Some(Some(op)) => {
                    idle_timeout = Some(IDLE_TIMEOUT_MIN);
                    self.commit_group(op)
                }
                // The timeout has elapsed without a request.
                None => self.on_idle(&mut idle_timeout),
                // The last user of the log is gone.
                Some(None) => break,
            };
            self.sync_times.set_busy(false);

            // A failed sync cannot be retried (protocol S5), so no success may be reported from
            // here on. Later callers find the queue closed.
            if let Err(e) = result {
                (self.env.fatal)(&format!(
                    "cannot write the Raft log in {}: {e}; this server stops, because it can no \
                     longer guarantee durability",
                    self.db.path().display()
                ));
                return;
            }

            if cfg!(debug_assertions) {
                self.assert_invariants();
            }
        }

        // An error here is harmless, because the next start replays the WAL.
        let _ = self.checkpoint_if_changed();
    }

    fn assert_invariants(&self) {
        let Self { last, vote, durable_vote, full_chunks, .. } = self;
        let durable = *self.durable.borrow();

        debug_assert!(
            last.is_none_or(|last| last.index() < durable),
            "{last:?} is written, but only the entries before {durable} are durable"
        );
        debug_assert!(full_chunks.is_empty(), "sled lacks {} full chunks", full_chunks.len());
        debug_assert!(
            vote == durable_vote || !self.wal.record_fits(),
            "{vote:?} has replaced {durable_vote:?}, but the next commit is no checkpoint"
        );
    }

    /// Does background work after no request has arrived for `timeout`, and sets the next timeout.
    fn on_idle(&mut self, timeout: &mut Option<Duration>) -> io::Result<()> {
        if self.purge_below.is_some() {
            self.delete_purged_chunks()?;
        } else if let Some(elapsed) = *timeout {
            // The commit index advances in the cache without a request to this thread, so poll it
            // until it has reached the end of the log.
            let is_all_committed = self.storable_commit_index() >= self.last;
            *timeout =
                if is_all_committed { None } else { Some((elapsed * 2).min(IDLE_TIMEOUT_MAX)) };
        }

        self.checkpoint_if_changed()
    }

    /// Writes the whole log and its commit index to sled, so that a restarted node can immediately
    /// serve the state that it served before.
    fn checkpoint_if_changed(&mut self) -> io::Result<()> {
        let has_new_commit_index = self.store_committed()?;
        if has_new_commit_index || self.has_unsynced_deletions || !self.wal.is_empty() {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Executes this request and those queued behind it, and makes them durable with one commit.
    fn commit_group(&mut self, first: LogOp) -> io::Result<()> {
        let mut waiters = Vec::new();
        let mut result = self.execute_group(first, &mut waiters);

        // A group for which nobody waits, such as a read or a purge, needs no sync.
        if result.is_ok() && !waiters.is_empty() {
            result = self.commit();
        }

        // The waiters learn of a failure too, before it stops the thread.
        for waiter in waiters {
            waiter.complete(&result);
        }
        result?;

        self.clean_up_after_group()
    }

    /// Executes this request and those in the queue, up to the limits of a group.
    fn execute_group(&mut self, mut op: LogOp, waiters: &mut Vec<Waiter>) -> io::Result<()> {
        let mut group_entries = 0;
        let mut group_bytes = 0;

        loop {
            if let LogOp::Append { entries, .. } = &op {
                group_entries += entries.len();
                group_bytes += entries.iter().map(cache::entry_bytes).sum::<usize>();
            }
            self.execute(op, waiters)?;

            if group_entries >= GROUP_ENTRIES_MAX || group_bytes >= GROUP_BYTES_MAX {
                return Ok(());
            }
            let Ok(next) = self.queue.try_recv() else { return Ok(()) };
            op = next;
        }
    }

    /// Executes one request without committing it, and adds its caller to `waiters`.
    fn execute(&mut self, op: LogOp, waiters: &mut Vec<Waiter>) -> io::Result<()> {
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
                if let Some(done) = done {
                    waiters.push(Waiter::Done(done));
                }

                self.end_wal_generation()?;
                self.db.insert(layout::VOTE, vote.encode())?;
                self.vote = Some(vote);
            }

            LogOp::Truncate { after, done } => {
                waiters.push(Waiter::Done(done));
                self.end_wal_generation()?;
                self.truncate(after)?;
            }

            LogOp::Purge { upto } => self.purge(upto)?,

            // The cache may have evicted entries that are still in the open chunk.
            LogOp::Read { from, to, bytes_max, reply } => {
                self.write_buffered_entries()?;
                let _ = reply.send(chunks::read_entries(&self.db, from, to, bytes_max));
            }
        }
        Ok(())
    }

    /// Makes everything written so far durable, and publishes the new durable index.
    fn commit(&mut self) -> io::Result<()> {
        if self.wal.is_empty() {
            self.generation_started = Instant::now();
        }

        // The common case is one write and one sync of the WAL. No record fits if the WAL is full,
        // or if a request of this group has ended its generation.
        if self.wal.record_fits() && self.generation_started.elapsed() < CHECKPOINT_INTERVAL_MAX {
            let Self { wal, db, sync_times, .. } = self;
            sync_times.time(|| {
                let file = wal.write()?;
                db.sync(file)
            })?;
        } else {
            self.checkpoint()?;
        }
        debug_assert_eq!(self.vote, self.durable_vote, "a commit covers the vote");

        self.gap_check.record(LogEnd { last: self.last, vote: self.vote })?;

        // Publish the index before the waiters are notified, because they must see the new value.
        let next = self.next_index();
        self.durable.send_if_modified(|durable| {
            let has_changed = next != *durable;
            *durable = next;
            has_changed
        });
        Ok(())
    }

    /// Makes everything written so far durable in sled, and begins a new WAL generation.
    fn checkpoint(&mut self) -> io::Result<()> {
        self.end_wal_generation()?;
        self.store_committed()?;
        self.sync_times.time(|| self.db.commit())?;

        // Only now may the WAL be overwritten, because recovery no longer needs its records.
        self.wal.begin_generation();
        self.durable_vote = self.vote;
        self.has_unsynced_deletions = false;
        Ok(())
    }

    /// Ends the WAL's generation, which forces the next commit to be a checkpoint. Call this before
    /// writing anything to sled that the WAL cannot hold.
    fn end_wal_generation(&mut self) -> io::Result<()> {
        // The entries come first, because recovery ignores the WAL's records once sled has the id
        // of the next generation.
        self.write_buffered_entries()?;

        if let Some(next_id) = self.wal.end_generation(&self.env) {
            self.db.insert(layout::WAL_GENERATION, next_id.to_le_bytes().to_vec())?;
        }
        Ok(())
    }

    /// Does the work that can wait until the callers have been notified: writes full chunks to
    /// sled, shrinks the cache, and continues a purge.
    fn clean_up_after_group(&mut self) -> io::Result<()> {
        self.write_full_chunks()?;

        // Uncommitted entries stay in memory, because they have yet to be replicated and applied.
        let committed = self.storable_commit_index().map_or(0, |committed| committed.index());
        self.cache().evict(self.cache_bytes_max, committed);

        // A follower that catches up with a new leader may receive a whole log before the commit
        // index advances, so uncommitted entries need a limit too.
        self.cache().evict(self.cache_bytes_max + BACKLOG_BYTES_MAX, self.next_index());

        // A purge proceeds by one batch for each checkpoint.
        if !self.has_unsynced_deletions {
            self.delete_purged_chunks()?;
        }
        Ok(())
    }

    /// Adds entries to the open chunk, which is written to sled when it is full.
    fn add_to_chunk(&mut self, entries: &[LogEntry]) {
        for entry in entries {
            if let Some(full) = self.chunk.push(entry) {
                self.full_chunks.push(full);
            }
            self.last = Some(entry.log_id);
        }
    }

    /// Closes the open chunk, and writes it and all full chunks to sled, without a sync.
    fn write_buffered_entries(&mut self) -> io::Result<()> {
        if let Some(chunk) = self.chunk.finish() {
            self.full_chunks.push(chunk);
        }
        self.write_full_chunks()
    }

    fn write_full_chunks(&mut self) -> io::Result<()> {
        for EncodedChunk { first, bytes } in self.full_chunks.drain(..) {
            for (key, value) in layout::chunk_rows(first, bytes) {
                self.db.insert(&key, value)?;
            }
        }
        Ok(())
    }

    /// Returns the commit index that may be stored. A restart applies the log up to there, so it is
    /// capped at the last entry that this thread has received.
    fn storable_commit_index(&self) -> Option<LogId> {
        let committed = self.cache().committed?;
        let last = self.last?;
        if committed <= last {
            return Some(committed);
        }

        // A majority can commit an entry that is still in this queue. The last written entry is
        // then committed too if it has the same leader, but an older leader's entry may be about to
        // be truncated.
        let has_same_leader = last.committed_leader_id() == committed.committed_leader_id();
        if has_same_leader { Some(last) } else { None }
    }

    /// Writes the commit index to sled if it has advanced, and returns whether it has.
    fn store_committed(&mut self) -> io::Result<bool> {
        let Some(committed) = self.storable_commit_index() else { return Ok(false) };
        if Some(committed) <= self.stored_committed {
            return Ok(false);
        }

        // The entries come first, because the commit index in sled must never be ahead of them.
        self.write_buffered_entries()?;
        self.db.insert(layout::COMMITTED, committed.encode())?;
        self.stored_committed = Some(committed);
        Ok(true)
    }

    /// Removes the entries after this one from sled. The WAL's generation must have ended, because
    /// recovery would otherwise restore the entries from the WAL.
    fn truncate(&mut self, after: Option<LogId>) -> io::Result<()> {
        debug_assert!(
            !self.wal.record_fits(),
            "the WAL is in use while truncating after {after:?}"
        );

        // Move the gap check's record back first, or a crash would look like a loss of entries. Use
        // the durable vote, because the gap check must not require a vote that is not synced yet.
        self.gap_check.record_durably(LogEnd { last: after, vote: self.durable_vote })?;

        chunks::remove_chunks_from(&self.db, after.map_or(0, |after| after.index() + 1))?;
        if let Some(after) = after {
            chunks::shorten_last_chunk(&self.db, after.index())?;
        }

        self.last = after;
        Ok(())
    }

    /// Records that the entries up to `upto` are purged. Their chunks are deleted later, in
    /// batches.
    fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // A follower that installs a snapshot may purge beyond the end of its log. The next entry
        // then does not follow the last one in the WAL, so it needs a new generation.
        if Some(upto) > self.last {
            self.end_wal_generation()?;
        } else {
            self.write_buffered_entries()?;
        }

        self.db.insert(layout::PURGED, upto.encode())?;
        self.last = self.last.max(Some(upto));
        let first_kept = upto.index() + 1;
        self.purge_below = Some(first_kept);

        // The purged entries count as durable, because a snapshot on disk has replaced them.
        self.durable.send_if_modified(|durable| {
            let has_advanced = first_kept > *durable;
            if has_advanced {
                *durable = first_kept;
            }
            has_advanced
        });
        Ok(())
    }

    /// Deletes the next batch of chunks that are entirely purged, if there is one. This needs no
    /// commit: if a chunk reappears after a crash, it is ignored because of [`layout::PURGED`].
    fn delete_purged_chunks(&mut self) -> io::Result<()> {
        let Some(first_kept) = self.purge_below else { return Ok(()) };

        let batch = chunks::next_purge_batch(&self.db, first_kept, self.next_index())?;
        if batch.is_last {
            self.purge_below = None;
        }

        self.has_unsynced_deletions = true;
        batch.keys.iter().try_for_each(|key| self.db.remove(key))
    }

    /// Returns the index of the next entry to be written.
    fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index() + 1)
    }

    fn cache(&self) -> MutexGuard<'_, LogCache> {
        self.cache.lock().expect("no panic while held")
    }
}
