//! Log compaction: decides when to take a snapshot and when to purge the log.
//!
//! A snapshot of the table replaces the entries that it covers, which can then be *purged* from the
//! log. openraft's own policy counts only entries, although one entry may have megabytes. The
//! [`Trimmer`] therefore replaces it, and reacts more strongly the longer the log is:
//!
//! 1. Routinely, it takes a snapshot after enough new entries or bytes, and purges the log except
//!    for the last entries, which slightly lagging followers may still need.
//! 2. Above a size limit, it purges about half of the log, and takes a snapshot for that if needed.
//! 3. openraft postpones a purge while it sends those entries to a follower. The follower gets a
//!    *grace period*, until the log has grown by that limit again. Then it gets a snapshot instead
//!    ([`SlowFollowers`]).
//! 4. At the limit that the [disk budget](super::disk_budget) sets, writes wait for the purge, and
//!    slow followers get no grace period.
//!
//! The same task also measures the disk for that budget, and drops old watch events.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_api::injected;
use quorate_api::injected_bugs::InjectedBugs;
use quorate_table::PIECE_LEN_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep};

use super::disk_budget::{BudgetState, DataSizes, DiskBudget, DiskCapacity, LOG_LIMIT_MIN};
use super::log::store::LogStore;
use super::snapshot::SnapshotStore;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::types::LogId;

/// The interval at which the size of an idle log is checked.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// The interval at which the log is checked while writes wait for a purge.
const PURGE_POLL_PERIOD: Duration = Duration::from_millis(20);
/// Minimum time between two snapshots, unless the log exceeds its size limit.
const SNAPSHOT_PERIOD_MIN: Duration = Duration::from_secs(10);
/// A snapshot is due when the log has grown by this many bytes since the last one. A restart
/// replays this much in about a second.
const SNAPSHOT_DUE_BYTES: u64 = 8 * 1024 * 1024;
/// A snapshot may be at most this many times as large as the log that was written since the
/// previous one. With 2, a snapshot of 1 GiB is renewed after 512 MiB of log. A higher value
/// shortens the replay after a restart, but increases write amplification.
const SNAPSHOT_TO_LOG_RATIO_MAX: u64 = 2;

/// The task that takes snapshots and purges the log.
///
/// A purge never goes beyond the current snapshot, so a log that is too large needs a snapshot
/// first. The disk limits the log in two stages (protocol S4). At half of the limit, the log is
/// purged while writes continue. At the limit, writes wait for the purge.
pub struct Trimmer {
    pub raft: Raft,
    pub log: LogStore,
    pub snapshots: Arc<SnapshotStore>,
    /// Number of new log entries after which a snapshot is due, regardless of their size.
    pub snapshot_every: u64,
    /// The number of entries that a routine purge keeps although a snapshot covers them.
    pub entries_kept: u64,
    /// The size at which half of the log is purged. A larger snapshot raises this limit to its own
    /// size, and a small disk lowers it.
    pub bytes_max: u64,
    /// The state machine's table and watch events.
    pub view: StateView,
    pub disk: DiskBudget,
    pub bugs: InjectedBugs,
    pub slow_followers: Arc<SlowFollowers>,
}

impl Trimmer {
    /// Runs as long as Raft does.
    pub async fn run(self) {
        let Err(RaftStopped) = self.trim_forever().await;
    }

    async fn trim_forever(&self) -> Result<Infallible, RaftStopped> {
        let started = Instant::now();
        let mut ticks = interval(CHECK_PERIOD);
        let mut grace = GracePeriod::default();
        let mut next_snapshot_at = started;
        let mut snapshot_progress = self.raft.watch_snapshot_progress();

        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                // Also wake on growth, or a fast writer could fill a small disk between two ticks.
                () = self.log.grown() => {}
                () = sleep(PURGE_POLL_PERIOD), if self.disk.state().awaits_purge => {}
                Ok(()) = snapshot_progress.changed() => {}
            }

            self.view.events().expire(started.elapsed().as_millis() as u64);
            let log_limit = self.measure_disk().await;

            // Routine snapshots limit how much of the log a restart has to replay.
            if Instant::now() >= next_snapshot_at && self.is_snapshot_due() {
                next_snapshot_at = Instant::now() + SNAPSHOT_PERIOD_MIN;
                self.request_snapshot().await?;
            }

            // A routine purge keeps some entries that the snapshot covers, so that a follower that
            // lags only a little does not need the snapshot.
            let snapshot_index = snapshot_progress.get().map(|last| last.index());
            if let Some(snapshot_index) = snapshot_index
                && let Some(upto) = snapshot_index.checked_sub(self.entries_kept)
                && !self.log.is_purged(upto)
            {
                self.request_purge(upto).await?;
            }

            self.update_grace_period(&mut grace);
            self.limit_log_size(log_limit, snapshot_index, &mut grace).await?;
        }
    }

    /// Ends the grace period if its purge has happened, or if a follower has received a snapshot.
    fn update_grace_period(&self, grace: &mut GracePeriod) {
        // A follower that has just received a snapshot gets a new period. Otherwise it might need
        // another snapshot immediately, and never catch up.
        let snapshots_received = self.slow_followers.snapshots();
        if snapshots_received != grace.snapshots_received {
            grace.snapshots_received = snapshots_received;
            grace.purge = None;
        }

        if grace.purge.is_some_and(|purge| self.log.is_purged(purge.upto)) {
            grace.purge = None;
        }
    }

    /// Shortens a log that has too many bytes. `log_limit` is the size at which the disk budget
    /// blocks writes, and `snapshot_index` is the last index in the current snapshot.
    async fn limit_log_size(
        &self,
        log_limit: u64,
        snapshot_index: Option<u64>,
        grace: &mut GracePeriod,
    ) -> Result<(), RaftStopped> {
        // Begin at half of the disk's limit, because writes continue while the snapshot is built.
        let bytes_max = self.bytes_max.max(self.snapshots.size()).min(log_limit / 2);
        let Some(purge_point) = self.log.purge_point(bytes_max) else { return Ok(()) };
        let are_writes_blocked = self.disk.state().awaits_purge;

        // The entries to purge need a snapshot first. A new snapshot normally waits while the
        // current one is being sent, but writes must not wait for a slow follower.
        if snapshot_index < Some(purge_point) {
            if are_writes_blocked {
                self.view.want_snapshot(true);
            }
            self.request_snapshot().await?;
        }

        // Meanwhile, purge as much as the current snapshot allows.
        let Some(snapshot_index) = snapshot_index else { return Ok(()) };
        let upto = snapshot_index.min(purge_point);
        self.request_purge(upto).await?;

        // The first request begins the grace period. If the purge is still pending much later, it
        // may be stuck because this node has stepped down.
        let written = self.log.written();
        let request = PendingPurge { upto, written, requested_at: Instant::now() };
        let pending = *grace.purge.get_or_insert(request);
        if pending.requested_at.elapsed() > CHECK_PERIOD {
            self.resume_purge(snapshot_index).await;
        }

        // openraft postpones the purge while it sends these entries. Stop sending them when the log
        // has grown by another `bytes_max`, or immediately if writes are waiting.
        let is_grace_over = written.saturating_sub(pending.written) > bytes_max;
        if are_writes_blocked || is_grace_over {
            self.slow_followers.send_from.send_replace(upto + 1);
        }
        Ok(())
    }

    /// Asks openraft for a snapshot, without waiting until it is built.
    async fn request_snapshot(&self) -> Result<(), RaftStopped> {
        self.raft.trigger().snapshot().await.map_err(|_| RaftStopped)
    }

    /// Asks openraft to purge the log up to this index, without waiting until it is purged.
    async fn request_purge(&self, upto: u64) -> Result<(), RaftStopped> {
        self.raft.trigger().purge_log(upto).await.map_err(|_| RaftStopped)
    }

    /// Restarts a stuck purge on a node that is no longer the leader, up to the snapshot's index.
    ///
    /// A leader postpones a purge while it replicates the entries. If it steps down meanwhile,
    /// openraft neither resumes that purge nor accepts the same index again, so a full log would
    /// stay full. As a workaround, request an index beyond the snapshot, which openraft accepts and
    /// clamps.
    async fn resume_purge(&self, snapshot_index: u64) {
        let is_leader = self.raft.server_metrics().borrow_watched().state.is_leader();
        if !is_leader && !self.log.is_purged(snapshot_index) {
            // An error means that Raft has stopped, which the caller's next request notices.
            let _ = self.request_purge(snapshot_index + 1).await;
        }
    }

    /// Updates the disk budget, and returns the maximum size of the log in bytes.
    pub async fn measure_disk(&self) -> u64 {
        let usage = self.disk.measure().await;
        if injected!(self.bugs, NoDiskBudget) {
            self.disk.set(BudgetState { usage, ..self.disk.state() });
            return u64::MAX;
        }

        let state = self.view.now();
        let data = DataSizes {
            table: state.table.bytes() as u64,
            snapshot: self.snapshots.size(),
            has_long_log: self.log.purge_point(LOG_LIMIT_MIN).is_some(),
        };
        let capacity = usage.capacity(data);
        let log_limit = usage.log_limit(data);

        // Block writes only if a purge can end the wait: a snapshot must fit, and the entries to
        // purge must be applied already. Committing them might otherwise require further appends,
        // which would deadlock.
        let can_purge = |upto| capacity.fits_snapshot() && upto < state.next_index();
        let awaits_purge = self.log.purge_point(log_limit).is_some_and(can_purge);

        self.log.set_full(capacity == DiskCapacity::Full);
        self.disk.set(BudgetState { usage, capacity, awaits_purge });
        log_limit
    }

    /// Returns whether the log has grown enough since the last snapshot to justify a new one.
    fn is_snapshot_due(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();

        let first_after_snapshot = next_index(metrics.snapshot);
        let entries = next_index(metrics.last_applied).saturating_sub(first_after_snapshot);
        let bytes = self.log.bytes_from(first_after_snapshot).unwrap_or(0);
        let is_long = entries >= self.snapshot_every || bytes >= SNAPSHOT_DUE_BYTES;

        // The snapshot's size is rounded up to whole pieces. Subtract one piece, so that a tiny
        // snapshot is not postponed as if it were a large one.
        let snapshot_bytes = self.snapshots.size().saturating_sub(PIECE_LEN_MAX as u64);
        is_long && justifies_snapshot(bytes, snapshot_bytes)
    }
}

/// The cutoff that decides which followers get a snapshot instead of log entries.
///
/// openraft never purges an entry that it is still sending, regardless of how slow the follower is.
/// A follower that cannot keep up with the writes would therefore make the log grow without bound.
#[derive(Default)]
pub struct SlowFollowers {
    /// The index of the first entry that is still sent to followers.
    send_from: watch::Sender<u64>,
    /// Number of snapshots that followers have received.
    snapshots: AtomicU64,
}

impl SlowFollowers {
    /// Returns whether a follower whose log ends at `last` is too far behind to be sent entries.
    pub fn includes(&self, last: Option<LogId>) -> bool {
        next_index(last) < *self.send_from.borrow()
    }

    /// Waits until a follower whose log ends at `last` is too far behind to be sent entries. The
    /// caller then cancels its request, which would otherwise block the purge, and with it all
    /// writes, for as long as the follower's disk hangs.
    pub async fn wait_until_too_far_behind(&self, last: Option<LogId>) {
        let mut changes = self.send_from.subscribe();
        while changes.changed().await.is_ok() {
            if self.includes(last) {
                return;
            }
        }
    }

    /// Returns how many snapshots followers have received from this node.
    pub fn snapshots(&self) -> u64 {
        self.snapshots.load(Ordering::Relaxed)
    }

    /// Records that a follower has received a snapshot.
    pub fn note_snapshot(&self) {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
    }
}

/// The wait for slow followers to fetch the entries that a requested purge would remove. It is
/// measured in bytes appended to the log, and not in time.
#[derive(Default)]
struct GracePeriod {
    /// The purge that began the period. Later requests do not restart the period.
    purge: Option<PendingPurge>,
    /// The value of [`SlowFollowers::snapshots`] at the last check.
    snapshots_received: u64,
}

/// A purge that was requested because the log is too large, and that has not happened yet.
#[derive(Clone, Copy)]
struct PendingPurge {
    upto: u64,
    /// The value of [`LogStore::written`] at the request.
    written: u64,
    requested_at: Instant,
}

/// The error that ends the [`Trimmer`].
struct RaftStopped;

/// Returns the index that follows this entry, or 0 if there is no entry.
fn next_index(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index() + 1)
}

/// Returns whether this much log justifies a snapshot of this length. Each snapshot writes the
/// whole table, so with a fixed interval, the disk I/O per command would grow with the table.
fn justifies_snapshot(log_bytes: u64, snapshot_bytes: u64) -> bool {
    log_bytes >= snapshot_bytes / SNAPSHOT_TO_LOG_RATIO_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_write_a_small_multiple_of_the_logs_bytes_at_any_table_size() {
        for snapshot_bytes in [0, 1 << 20, 1 << 30, 1 << 40] {
            let log_bytes = (0..64)
                .map(|bits| 1 << bits)
                .find(|log| justifies_snapshot(*log, snapshot_bytes))
                .unwrap();
            assert!(
                snapshot_bytes <= SNAPSHOT_TO_LOG_RATIO_MAX * log_bytes,
                "{snapshot_bytes} after {log_bytes}"
            );
            assert!(
                log_bytes <= 1 + snapshot_bytes,
                "a restart applies {log_bytes} beside {snapshot_bytes}"
            );
        }
    }
}
