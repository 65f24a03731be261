//! The Raft log and the vote, as openraft uses them.
//!
//! Disk I/O blocks, and openraft's task must not. The [`LogStore`] therefore has two halves: a
//! [cache](super::cache) of the newest entries, which serves nearly all reads, and a queue to the
//! [writer](super::writer), a thread that owns the files. An append goes through both:
//!
//! 1. `append` adds the entries to the cache, queues them for the writer, and returns.
//! 2. The leader reads them from the cache and replicates them, while the writer syncs them.
//! 3. The writer calls openraft's callback. Only now does this node count towards their quorum.
//!
//! The store also opens the log at startup, and reports on it to the rest of the node: its size in
//! bytes, how long its disk has been stalled, whether a vote is being saved, and how far the node
//! must apply it after a restart before serving reads.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{Stream, stream};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::cache::{CacheRead, LogCache, SAMPLE_BYTES};
use super::database_copy::DatabaseCopy;
use super::durable::{Barrier, RaftStartError, SledDatabase};
use super::gap_check::GapCheck;
use super::startup::{self, LoadedLog};
use super::sync_times::SyncTimes;
use super::wal::{self, Wal};
use super::writer::{LogFiles, LogOp, LogWriter, WriterHandle};
use crate::env::Env;
use crate::env::disk::{Disk, DiskFile};
use crate::limits::Budget;
use crate::raft::types::{LogEntry, LogId, TypeConfig, Vote};

/// Maximum bytes of entries in one AppendEntries request.
const READ_BYTES_MAX: usize = 1024 * 1024;
/// The byte limit of a read that must return its whole range.
const NO_BYTE_LIMIT: usize = usize::MAX;

/// The sizes of a log's parts.
#[derive(Clone, Copy, Debug)]
pub struct LogLimits {
    /// Bytes of the log that are kept in memory. A follower that lags more is served from disk.
    pub cache_bytes: usize,
    /// The length of the WAL file.
    pub wal_bytes: usize,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { cache_bytes: Budget::default().log_cache(), wal_bytes: wal::LEN }
    }
}

/// One node's Raft log and vote. Clones share the log; the database is closed when the last clone
/// is dropped.
///
/// Raft's safety depends on these rules:
/// - A change of the entries reaches the cache first, and then the writer's queue. Reads see it
///   immediately, and the writer executes the changes in openraft's order.
/// - An append or a truncation is reported as complete only when it is durable. Otherwise a power
///   failure could lose an entry that has counted towards a quorum.
/// - A vote takes the opposite path: the cache shows a new term or candidate only when it is
///   durable, so that a restarted node cannot vote twice in one term.
/// - Entries that are known to be committed are never truncated, even if a leader requests it
///   (protocol T9).
///
/// Nobody waits until a purge or the commit index is durable. If a crash loses a purge, the log is
/// merely longer. If it loses the commit index, the node learns that again from the leader.
#[derive(Clone)]
pub struct LogStore {
    cache: Arc<Mutex<LogCache>>,
    /// The requests to the writer's thread.
    queue: mpsc::UnboundedSender<LogOp>,
    /// The first index that is not on disk yet.
    durable: watch::Receiver<u64>,
    /// See [`recovery`](Self::recovery). It never increases.
    recovery_index: Arc<Mutex<Option<u64>>>,
    sync_times: Arc<SyncTimes>,
    vote_progress: Arc<Mutex<VoteProgress>>,
    /// Notified whenever the bytes written pass a multiple of [`SAMPLE_BYTES`].
    growth: Arc<Notify>,
    /// The time since which the disk has been too full for entries, or `None` if it has space.
    full_since: Arc<Mutex<Option<Instant>>>,
}

/// The progress of saving this node's latest vote. openraft publishes no metrics during the save,
/// so they cannot show that a candidate is only waiting for its disk.
#[derive(Clone, Copy, Debug, Default)]
pub enum VoteProgress {
    /// The vote is the one that the node started with.
    #[default]
    Unchanged,
    /// A vote with a new term or candidate is waiting for its sync.
    Saving(Vote),
    /// The save of the latest vote ended at the time `at`, and lasted `took`.
    Saved { vote: Vote, at: Instant, took: Duration },
}

/// A signal that a database has been closed, after the last user of its store was dropped.
pub struct CloseSignal {
    env: Env,
    closed: oneshot::Receiver<()>,
}

impl CloseSignal {
    /// Returns a signal that fires when the sender is dropped.
    pub fn new(env: &Env) -> (oneshot::Sender<()>, Self) {
        let (close_guard, closed) = oneshot::channel();
        (close_guard, Self { env: env.clone(), closed })
    }

    /// Blocks the thread until the signal fires, or `at_most` has elapsed.
    pub fn wait(self, at_most: Duration) {
        self.env.block_for(Some(at_most), self.closed);
    }
}

impl LogStore {
    /// Opens or creates the log in this directory, verifies all of it, and starts its writer. If
    /// `must_exist` is true, the log must already exist.
    pub fn open(
        env: &Env,
        path: &Path,
        must_exist: bool,
        barrier: Box<dyn Barrier>,
        limits: LogLimits,
    ) -> Result<(Self, CloseSignal), RaftStartError> {
        let disk = &*env.disk;
        let unreadable = |source| RaftStartError::from_read_error(path, source);
        let unusable = |source| RaftStartError::Unusable { path: path.to_owned(), source };

        // sled would silently create an empty database in place of a lost one.
        if must_exist && !disk.exists(&path.join("db")).map_err(unusable)? {
            return Err(unreadable(io::Error::other("the Raft log is missing")));
        }

        // Lock the directory before modifying anything. sled takes its own lock too late for that.
        let lock = lock_directory(disk, path)?;

        // sled overwrites what it cannot read in a damaged file. Keep a copy, so that the file can
        // be put back as it was found.
        let copy = DatabaseCopy::create(disk, path).map_err(unusable)?;
        let (gap_check, expected_end) =
            GapCheck::open(disk, &path.join("log-end")).map_err(unusable)?;
        let loaded = SledDatabase::open(disk, path, barrier).and_then(|db| {
            startup::load(disk, db, must_exist, expected_end, limits.cache_bytes)
                .map_err(unreadable)
        });
        let LoadedLog { db, cache, wal_only } = match loaded {
            Ok(loaded) => loaded,
            Err(error @ RaftStartError::Damaged { .. }) => {
                copy.restore().map_err(unusable)?;
                return Err(error);
            }
            Err(error) => {
                copy.discard_unless_inherited().map_err(unusable)?;
                return Err(error);
            }
        };

        // Entries beyond the stored commit index may have been applied before the restart.
        let is_all_committed = cache.last() <= cache.committed;
        let recovery_index =
            if is_all_committed { None } else { cache.last().map(|last| last.index()) };

        // The log is intact, so the write-ahead log and the gap check's file may be modified now.
        let wal = Wal::open(disk, &startup::wal_path(path), limits.wal_bytes).map_err(unusable)?;
        let log_files = LogFiles { db, wal, gap_check, lock };
        let (close_guard, closed) = CloseSignal::new(env);
        let (mut writer, handle) =
            LogWriter::new(env, log_files, cache, limits.cache_bytes, close_guard);
        writer.recover(&wal_only).map_err(unusable)?;
        copy.discard().map_err(unusable)?;

        env.threads.spawn_thread("raft-io", Box::new(move || writer.run())).map_err(unusable)?;
        Ok((Self::new(handle, recovery_index), closed))
    }

    fn new(writer: WriterHandle, recovery_index: Option<u64>) -> Self {
        Self {
            cache: writer.cache,
            queue: writer.queue,
            durable: writer.durable,
            recovery_index: Arc::new(Mutex::new(recovery_index)),
            sync_times: writer.sync_times,
            vote_progress: Arc::default(),
            growth: Arc::default(),
            full_since: Arc::default(),
        }
    }

    /// Returns a watch on the first index that is not on disk yet.
    pub fn durable(&self) -> watch::Receiver<u64> {
        self.durable.clone()
    }

    pub fn sync_times(&self) -> &SyncTimes {
        &self.sync_times
    }

    /// Returns how long the log has been unable to take entries, because its disk is busy with one
    /// write or is full. Zero means that the disk is idle.
    pub fn stall(&self) -> Duration {
        let full_since = *self.full_since.lock().expect("no panic while held");
        let busy_for = self.sync_times.stall();
        let full_for = full_since.map_or(Duration::ZERO, |since| since.elapsed());
        busy_for.max(full_for)
    }

    /// Records whether the disk is too full for entries.
    pub fn set_full(&self, is_full: bool) {
        let mut since = self.full_since.lock().expect("no panic while held");
        if !is_full {
            *since = None;
        } else if since.is_none() {
            *since = Some(Instant::now());
        }
    }

    /// Returns the vote whose term and candidate are on disk. openraft never acts on a later vote.
    pub fn stored_vote(&self) -> Option<Vote> {
        self.cache().vote
    }

    pub fn vote_progress(&self) -> VoteProgress {
        *self.vote_progress.lock().expect("no panic while held")
    }

    fn set_vote_progress(&self, progress: VoteProgress) {
        *self.vote_progress.lock().expect("no panic while held") = progress;
    }

    /// Returns the id of the last entry, whether or not it is on disk.
    pub fn last(&self) -> Option<LogId> {
        self.cache().last()
    }

    /// Returns the last index that this node may have applied before its restart, or `None` if the
    /// whole log was known to be committed. Clients' reads wait until that index is applied again,
    /// so that they do not see an older state than before the restart.
    ///
    /// The commit index on disk is written lazily, so any entry in the log may have been applied.
    /// Entries that are truncated later are excluded, because they were never committed.
    pub fn recovery(&self) -> Option<u64> {
        *self.recovery_index.lock().expect("no panic while held")
    }

    /// Returns the index up to which to purge a log of more than `bytes_max` bytes, or none if the
    /// log is shorter.
    pub fn purge_point(&self, bytes_max: u64) -> Option<u64> {
        self.cache().purge_point(bytes_max)
    }

    /// Waits until the log has grown by about [`SAMPLE_BYTES`] since the last call. Only one task
    /// may call this.
    pub async fn grown(&self) {
        self.growth.notified().await;
    }

    /// Returns how many bytes of entries were loaded or appended, and not truncated, since this log
    /// was opened.
    pub fn written(&self) -> u64 {
        self.cache().written()
    }

    /// Returns the approximate size of the entries from this index on, or `None` if some were
    /// purged.
    pub fn bytes_from(&self, next: u64) -> Option<u64> {
        self.cache().bytes_from(next)
    }

    /// Returns whether this index is before the first entry that the log still has.
    pub fn is_purged(&self, index: u64) -> bool {
        index < self.cache().first_index()
    }

    /// Returns whether this node has never voted or stored a log entry.
    pub fn is_pristine(&self) -> bool {
        let cache = self.cache();
        cache.vote.is_none() && cache.last().is_none()
    }

    /// Returns the bytes of the entries in memory.
    pub fn cached_bytes(&self) -> usize {
        self.cache().bytes()
    }

    /// Returns the entries in memory from this index on, without reading the disk.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn cached_entries(&self, first: u64) -> Vec<LogEntry> {
        self.cache().read(first..u64::MAX, usize::MAX).cached
    }

    fn cache(&self) -> MutexGuard<'_, LogCache> {
        self.cache.lock().expect("no panic while held")
    }

    /// Queues a request for the writer. Fails if a storage error has stopped the writer.
    fn send(&self, op: LogOp) -> io::Result<()> {
        self.queue.send(op).map_err(|_| log_closed())
    }

    /// Reads the entries `start..end` from the cache, and from disk if they have been evicted.
    /// Purged entries are omitted. `bytes_max` limits each of the two parts.
    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        loop {
            let CacheRead { on_disk, cached } = self.cache().read(start..end, bytes_max);
            if on_disk.is_empty() {
                return Ok(cached);
            }

            // Only the writer's thread may use sled.
            let (reply, response) = oneshot::channel();
            self.send(LogOp::Read { from: on_disk.start, to: on_disk.end, bytes_max, reply })?;
            let mut entries = wait_for_writer(response).await?;

            // If the entries were purged while the read was queued, retry from the new start of the
            // log.
            if entries.is_empty() && self.cache().first_index() > on_disk.start {
                continue;
            }

            // The cached entries can be added only if they follow without a hole.
            if entries.last().is_some_and(|last| last.log_id.index() + 1 == on_disk.end) {
                entries.extend(cached);
                return Ok(entries);
            }

            // The disk has returned only a part of its range. Only the byte limit justifies that,
            // and the limit never excludes the first entry.
            if bytes_max == NO_BYTE_LIMIT || entries.is_empty() {
                return Err(io::Error::other(format!("the log holds no entries {on_disk:?}")));
            }
            return Ok(entries);
        }
    }

    /// Reads the entries `start..end`, and fails if the first one is missing.
    async fn read_to_apply(&self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let entries = self.read(start, end, NO_BYTE_LIMIT).await?;

        if starts_too_late(&entries, start) || (entries.is_empty() && start < end) {
            let reason = format!("entry {start} must be applied, but is no longer in the log");
            return Err(io::Error::other(reason));
        }
        Ok(entries)
    }
}

/// Creates the log's directory if necessary, and locks it until the returned file is closed.
fn lock_directory(disk: &dyn Disk, path: &Path) -> Result<Box<dyn DiskFile>, RaftStartError> {
    let unusable = |source| RaftStartError::Unusable { path: path.to_owned(), source };
    disk.create_directory(path).map_err(unusable)?;

    let lock = disk.open(&path.join("lock")).map_err(unusable)?;
    if !lock.try_lock().map_err(unusable)? {
        return Err(RaftStartError::InUse { path: path.to_owned() });
    }
    Ok(lock)
}

/// Waits for the result of a queued request. Fails if the writer stops before it responds.
async fn wait_for_writer<T>(response: oneshot::Receiver<io::Result<T>>) -> io::Result<T> {
    response.await.unwrap_or_else(|_| Err(log_closed()))
}

fn log_closed() -> io::Error {
    io::Error::other("the Raft log is closed")
}

/// Returns the first index of a range, and the index after its last one.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// Returns whether the result of a read from `start` begins at a later index, because the first
/// entries were purged.
fn starts_too_late(entries: &[LogEntry], start: u64) -> bool {
    entries.first().is_some_and(|first| first.log_id.index() != start)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<Indexes: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: Indexes,
    ) -> io::Result<Vec<LogEntry>> {
        let (start, end) = bounds(&range);
        self.read(start, end, NO_BYTE_LIMIT).await
    }

    /// Reads the entries to apply. A missing entry is an error, because skipping it would make the
    /// replicas diverge.
    async fn entries_stream<Indexes: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: Indexes,
    ) -> impl Stream<Item = io::Result<LogEntry>> + OptionalSend {
        let (start, end) = bounds(&range);

        // The stream yields either all entries or one error.
        let (entries, error) = match self.read_to_apply(start, end).await {
            Ok(entries) => (entries, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        stream::iter(entries.into_iter().map(Ok).chain(error.map(Err)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.cache().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let entries = self.read(start, end, READ_BYTES_MAX).await?;

        // If the entries were purged meanwhile, return none. openraft then sends a heartbeat, and
        // learns from the response that the peer needs a snapshot. An error would stop this node.
        Ok(if starts_too_late(&entries, start) { Vec::new() } else { entries })
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let cache = self.cache();
        Ok(LogState { last_purged_log_id: cache.purged(), last_log_id: cache.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let began = Instant::now();
        let term = |vote: Vote| vote.leader_id().term;
        debug_assert!(
            self.stored_vote().map(term) <= Some(term(*vote)),
            "the term falls from {:?} to {vote:?}",
            self.stored_vote()
        );

        if self.stored_vote().is_some_and(|stored| stored.leader_id() == vote.leader_id()) {
            // The term and candidate are already on disk. The only change is that the candidate has
            // won, which is safe to lose. Waiting for the sync would keep the new leader silent.
            self.send(LogOp::SaveVote { vote: *vote, done: None })?;
        } else {
            // A node that forgot this vote in a crash could vote for another candidate in the term.
            self.set_vote_progress(VoteProgress::Saving(*vote));
            let (done, saved) = oneshot::channel();
            self.send(LogOp::SaveVote { vote: *vote, done: Some(done) })?;
            wait_for_writer(saved).await?;
        }

        self.cache().vote = Some(*vote);
        self.set_vote_progress(VoteProgress::Saved {
            vote: *vote,
            at: Instant::now(),
            took: began.elapsed(),
        });
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // The next checkpoint writes the commit index to disk.
        self.cache().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.cache().committed)
    }

    async fn append<Entries>(
        &mut self,
        entries: Entries,
        callback: IOFlushed<TypeConfig>,
    ) -> io::Result<()>
    where
        Entries: IntoIterator<Item = LogEntry> + OptionalSend,
        Entries::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect::<Vec<_>>();

        // The entries must be readable on return, because replication reads them immediately.
        {
            let mut cache = self.cache();
            let samples_before = cache.written() / SAMPLE_BYTES;
            entries.iter().for_each(|entry| cache.push(entry.clone()));
            if cache.written() / SAMPLE_BYTES > samples_before {
                self.growth.notify_one();
            }
        }

        // The callback fires once the entries are on disk: only durable entries count towards a
        // quorum.
        self.send(LogOp::Append { entries, flushed: callback })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let last_kept = last_log_id.map(|last| last.index());

        // A correct leader has all committed entries. If this leader does not, this node may have
        // the last copy of them (protocol T9).
        let committed = self.cache().committed.map(|committed| committed.index());
        if committed > last_kept {
            return Err(io::Error::other(
                "the leader lacks committed entries, so some server runs on an older copy of its \
                 data directory. To keep the entries, stop all servers and use `quorate restore \
                 --from` with this server's directory",
            ));
        }

        self.cache().truncate_after(last_log_id);

        // The truncated entries were never applied, so reads must not wait for their indexes.
        if let Some(recovery_index) = &mut *self.recovery_index.lock().expect("no panic while held")
        {
            *recovery_index = (*recovery_index).min(last_kept.unwrap_or(0));
        }

        let (done, truncated) = oneshot::channel();
        self.send(LogOp::Truncate { after: last_log_id, done })?;
        wait_for_writer(truncated).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.cache().purge(log_id);
        self.send(LogOp::Purge { upto: log_id })
    }
}
