//! Log compaction: decides when to take a snapshot and when to purge the log. openraft's own policy
//! counts only entries, although one entry may have megabytes. This task also measures the disk,
//! and drops old watch events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_api::injected;
use quorate_api::injected_bugs::InjectedBugs;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep};

use super::disk_budget::{BudgetState, DataSizes, DiskBudget, DiskCapacity, LOG_LIMIT_MIN};
use super::log::store::LogStore;
use super::snapshot::SnapshotStore;
use super::snapshot_format::PIECE_LEN_MAX;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::types::LogId;

/// How often the size of an idle log is checked.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How often the log is checked while writes wait for a purge.
const PURGE_POLL_PERIOD: Duration = Duration::from_millis(20);
/// Minimum time between two snapshots, unless the log exceeds its size limit.
const SNAPSHOT_PERIOD_MIN: Duration = Duration::from_secs(10);
/// A snapshot is due when the log has grown by this many bytes since the last one. A restart
/// replays this much in about a second.
const UNCOVERED_BYTES: u64 = 8 * 1024 * 1024;
/// A due snapshot is postponed until the log has grown by the last snapshot's size divided by this
/// number. A higher value shortens the replay after a restart, but increases write amplification.
const SNAPSHOT_SHARE: u64 = 2;

/// Decides which followers get a snapshot instead of log entries.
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
        last.map_or(0, |last| last.index() + 1) < *self.send_from.borrow()
    }

    /// Waits until a follower whose log ends at `last` is too far behind to be sent entries. The
    /// caller then cancels its request, which would otherwise block the purge, and with it all
    /// writes, for as long as the follower's disk hangs.
    pub async fn give_up_on(&self, last: Option<LogId>) {
        let mut changes = self.send_from.subscribe();
        while changes.changed().await.is_ok() && !self.includes(last) {}
    }

    pub fn snapshots(&self) -> u64 {
        self.snapshots.load(Ordering::Relaxed)
    }

    /// Records that a follower has received a snapshot.
    pub fn note_snapshot(&self) {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
    }
}

/// Takes snapshots and purges the log.
pub struct Trimmer {
    pub raft: Raft,
    pub log: LogStore,
    pub snapshots: Arc<SnapshotStore>,
    /// Number of new log entries after which a snapshot is due, regardless of their size.
    pub snapshot_every: u64,
    /// The number of entries that are kept although a snapshot covers them, subject to `bytes_max`.
    pub entries_kept: u64,
    /// The size at which half of the log is purged. A larger snapshot raises this limit to its own
    /// size, and a small disk lowers it.
    pub bytes_max: u64,
    pub view: StateView,
    pub disk: DiskBudget,
    pub bugs: InjectedBugs,
    pub slow_followers: Arc<SlowFollowers>,
}

impl Trimmer {
    /// Runs as long as Raft does.
    pub async fn run(self) {
        let began = Instant::now();
        let mut ticks = interval(CHECK_PERIOD);
        // A pending purge: (index, total bytes written at its request, time of its request). Slow
        // followers have a grace period, until another `bytes_max` bytes are written.
        let mut overdue: Option<(u64, u64, Instant)> = None;
        let mut snapshots = 0;
        let mut next_snapshot = began;
        let mut last_in_snapshot = self.raft.watch_snapshot_progress();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                // Also wake on growth, or a fast writer could fill a small disk between two ticks.
                () = self.log.grown() => {}
                () = sleep(PURGE_POLL_PERIOD), if self.disk.state().awaits_purge => {}
                Ok(()) = last_in_snapshot.changed() => {}
            }
            self.view.events().expire(began.elapsed().as_millis() as u64);
            let log_limit = self.measure_disk().await;
            if Instant::now() >= next_snapshot && self.lacks_snapshot() {
                next_snapshot = Instant::now() + SNAPSHOT_PERIOD_MIN;
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
            let covered = last_in_snapshot.get().map(|last| last.index());
            if let Some(upto) = covered.and_then(|covered| covered.checked_sub(self.entries_kept))
                && !self.log.is_purged(upto)
                && self.raft.trigger().purge_log(upto).await.is_err()
            {
                return;
            }
            // Restart the grace period when a follower has received a snapshot. Otherwise it might
            // need another snapshot immediately, and never catch up.
            let got = self.slow_followers.snapshots();
            let is_new = std::mem::replace(&mut snapshots, got) != got;
            overdue = overdue.filter(|(entry, ..)| !is_new && !self.log.is_purged(*entry));
            // The other half of the limit is for the writes that arrive during a snapshot.
            let bytes_max = self.bytes_max.max(self.snapshots.size()).min(log_limit / 2);
            let Some(excess) = self.log.purge_point(bytes_max) else { continue };
            // Writes must not wait for a slow follower, whether it is receiving a snapshot or
            // entries.
            let is_urgent = self.disk.state().awaits_purge;
            if is_urgent && covered < Some(excess) {
                self.view.want_snapshot(true);
            }
            if covered < Some(excess) && self.raft.trigger().snapshot().await.is_err() {
                return;
            }
            let Some(upto) = covered.map(|covered| covered.min(excess)) else { continue };
            if self.raft.trigger().purge_log(upto).await.is_err() {
                return;
            }
            let written = self.log.written();
            let (_, since, requested_at) = *overdue.get_or_insert((upto, written, Instant::now()));
            if requested_at.elapsed() > CHECK_PERIOD
                && let Some(covered) = covered
            {
                self.resume_purge(covered).await;
            }
            if is_urgent || written.saturating_sub(since) > bytes_max {
                self.slow_followers.send_from.send_replace(upto + 1);
            }
        }
    }

    /// Restarts a stuck purge on a node that is no longer the leader, up to the snapshot's index.
    ///
    /// A leader postpones a purge while it replicates the entries. If it steps down meanwhile,
    /// openraft neither resumes that purge nor accepts the same index again, so a full log would
    /// stay full. As a workaround, request an index beyond the snapshot, which openraft accepts and
    /// clamps.
    async fn resume_purge(&self, covered: u64) {
        let leads = self.raft.server_metrics().borrow_watched().state.is_leader();
        if !leads && !self.log.is_purged(covered) {
            // An error means that Raft has stopped, which the caller's next request notices.
            let _ = self.raft.trigger().purge_log(covered + 1).await;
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
        // Block writes only if the entries to purge are already applied. Otherwise this could
        // deadlock, because committing them may require appending further entries.
        let can_purge = |upto| capacity.fits_snapshot() && upto < state.next_index();
        let awaits_purge = self.log.purge_point(log_limit).is_some_and(can_purge);
        self.log.set_full(capacity == DiskCapacity::Full);
        self.disk.set(BudgetState { usage, capacity, awaits_purge });
        log_limit
    }

    fn lacks_snapshot(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let next = |last: Option<LogId>| last.map_or(0, |last| last.index() + 1);
        let covered = next(metrics.snapshot);
        let applied = next(metrics.last_applied);
        let bytes = self.log.bytes_from(covered).unwrap_or(0);
        // The size counts whole pieces of the snapshot, but the last may be nearly empty.
        let snapshot_bytes = self.snapshots.size().saturating_sub(PIECE_LEN_MAX as u64);
        let is_long =
            applied.saturating_sub(covered) >= self.snapshot_every || bytes >= UNCOVERED_BYTES;
        is_long && is_worth_it(bytes, snapshot_bytes)
    }
}

/// Returns whether this much log justifies a snapshot of this length. Each snapshot writes the
/// whole table, so a fixed interval would make writes more expensive the larger the table is.
fn is_worth_it(log_bytes: u64, snapshot_bytes: u64) -> bool {
    log_bytes >= snapshot_bytes / SNAPSHOT_SHARE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_write_a_small_multiple_of_the_logs_bytes_at_any_table_size() {
        for snapshot_bytes in [0, 1 << 20, 1 << 30, 1 << 40] {
            let log_bytes = (0..64)
                .map(|bits| 1 << bits)
                .find(|log| is_worth_it(*log, snapshot_bytes))
                .unwrap();
            assert!(
                snapshot_bytes <= SNAPSHOT_SHARE * log_bytes,
                "{snapshot_bytes} after {log_bytes}"
            );
            assert!(
                log_bytes <= 1 + snapshot_bytes,
                "a restart applies {log_bytes} beside {snapshot_bytes}"
            );
        }
    }
}
