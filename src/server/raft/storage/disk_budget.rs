//! Divides the disk between the log and the snapshots (protocol S4).
//!
//! The log can be purged only after a snapshot, and a new snapshot needs space beside the old one.
//! A node that let its log or its table fill the disk could therefore never free any space again.
//! To prevent that, this file derives two limits from the *budget*: the free space plus the two
//! files in which sled stores the log and the snapshots. The files count because sled seldom
//! shrinks a file, but reuses the space in it. The limits adapt when other programs use the disk.
//!
//! sled's files are up to three times as large as their data, so a budget of 3,000 MiB allows:
//!
//! ```text
//!              share        holds              limit
//! log          1,000 MiB    the entries        about 330 MiB of entries, then appends wait
//! snapshots    2,000 MiB    two snapshots      a table of about 330 MiB, then it may not grow
//! ```
//!
//! [`DiskUsage`] does this arithmetic, and [`DiskCapacity`] says which commands are still accepted
//! as space runs out. [`DiskBudget`] shares the latest result with the rest of the node. The
//! factors are upper bounds that `tests/system/server/disk_budget.rs` checks against the real sled.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_api::DiskStatus;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::log::cache::SAMPLE_BYTES;
use super::log::durable::SLACK_LEN;
use crate::env::Env;
use crate::env::disk::{Disk, DiskSpace};
use crate::limits::{BACKLOG_BYTES_MAX, TableLimits};

const MIB: u64 = 1 << 20;
/// With less free space than this, a disk counts as full.
pub const FREE_MIN: u64 = MIB;
/// The free space that is assumed if the file system reports no size. It is practically unlimited,
/// but sums with it do not overflow.
const FREE_IF_UNKNOWN: u64 = 1 << 60;
/// The free space that is left for deletes when commands that add data are rejected.
const FREE_FOR_DELETES: u64 = 8 * MIB;
/// The log file is at most this many times as large as its entries, plus [`SLACK_LEN`].
const LOG_FACTOR: u64 = 3;
/// The snapshot file is at most this many times as large as the old and new snapshots together,
/// plus [`SNAPSHOT_SLACK`]. The new snapshot is estimated by the table's size in memory. The
/// highest measured factor is 2.45.
const SNAPSHOT_FACTOR: u64 = 3;
/// The bytes that sled may use in the snapshot file, regardless of the size of the snapshots.
const SNAPSHOT_SLACK: u64 = 2 * SLACK_LEN;
/// The log may use the budget divided by this number.
const LOG_SHARE_DIVISOR: u64 = 3;
/// The lowest possible log size limit. A log is measured and purged in units of [`SAMPLE_BYTES`].
pub const LOG_LIMIT_MIN: u64 = 2 * SAMPLE_BYTES;
/// The bytes by which the log or the table can exceed its limit, because of writes that were
/// admitted before the limit was reached.
const OVERSHOOT: u64 = BACKLOG_BYTES_MAX as u64;

/// A disk's capacity, expressed as the commands that it allows. Later variants allow more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DiskCapacity {
    /// No commands: the node accepts no log entries.
    Full,
    /// Only deletes. A snapshot does not fit, so the log cannot be purged until the table shrinks.
    Deletes,
    /// All commands while the table is below this many bytes. Above that, only commands that add no
    /// data.
    Table(u64),
}

impl DiskCapacity {
    /// The capacity that is assumed for a disk that has not been measured.
    pub const UNLIMITED: Self = Self::Table(u64::MAX);

    /// Returns the size of the table at which commands that add data are rejected.
    pub fn table_limit(self) -> u64 {
        match self {
            Self::Full | Self::Deletes => 0,
            Self::Table(limit) => limit,
        }
    }

    /// Lowers the limits of a table to those of this disk.
    pub(crate) fn restrict(self, limits: TableLimits) -> TableLimits {
        let limit = usize::try_from(self.table_limit()).unwrap_or(usize::MAX);

        // The ceiling is the hard limit of the table. It may be higher, because
        // `DiskUsage::table_limit` has left space for the overshoot.
        let ceiling = limit.saturating_add(limit.min(OVERSHOOT as usize));
        limits.lowered_to(limit, ceiling)
    }

    /// Returns whether the disk has space for a new snapshot, so that the log can be purged.
    pub fn fits_snapshot(self) -> bool {
        matches!(self, Self::Table(_))
    }
}

/// The lengths of sled's two files, and the space on their disk, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    pub log_file: u64,
    pub snapshot_file: u64,
    pub space: DiskSpace,
}

/// The sizes of a node's data in bytes, without sled's overhead.
#[derive(Clone, Copy, Debug, Default)]
pub struct DataSizes {
    /// The size of the table in memory. Its snapshot is smaller.
    pub table: u64,
    /// The current snapshot.
    pub snapshot: u64,
    /// True if the log is longer than [`LOG_LIMIT_MIN`].
    pub has_long_log: bool,
}

impl DiskUsage {
    /// Queries the file system. Blocks the thread.
    fn measure(disk: &dyn Disk, data_dir: &Path) -> Self {
        let len = |file| disk.len(&data_dir.join(file)).unwrap_or(0);
        Self {
            log_file: len("raft/db"),
            snapshot_file: len("snap/db"),
            space: disk.space(data_dir),
        }
    }

    /// Returns the free space. A file system that does not report its size counts as large.
    pub fn free(&self) -> u64 {
        if self.space.total == 0 { FREE_IF_UNKNOWN } else { self.space.free }
    }

    /// Returns whether a new snapshot of this length fits beside the current one.
    pub fn fits_snapshot(&self, current: u64, new: u64) -> bool {
        self.free() >= FREE_MIN + self.snapshot_growth(current, new)
    }

    /// Returns the maximum number of bytes by which a new snapshot grows the snapshot file.
    fn snapshot_growth(&self, current: u64, new: u64) -> u64 {
        // The part of the file that the current snapshot does not need is filled first.
        let reusable = self.snapshot_file.saturating_sub(SNAPSHOT_FACTOR * current);
        (SNAPSHOT_FACTOR * new + SNAPSHOT_SLACK).saturating_sub(reusable)
    }

    /// Returns the size to which the log file may grow.
    fn log_share(&self) -> u64 {
        let budget = self.free() + self.log_file + self.snapshot_file;
        let smallest_log_file = LOG_FACTOR * (LOG_LIMIT_MIN + OVERSHOOT) + SLACK_LEN;
        (budget / LOG_SHARE_DIVISOR).max(smallest_log_file)
    }

    /// Returns the log size at which the node stops accepting entries until it has purged the log.
    pub fn log_limit(&self, data: DataSizes) -> u64 {
        // Even within its share, the log must not take the space of the snapshot that lets it be
        // purged.
        let reserved = FREE_FOR_DELETES + self.snapshot_growth(data.snapshot, data.table);
        let spare = self.free().saturating_sub(reserved);
        let file_max = self.log_share().min(self.log_file + spare);

        let entry_bytes_max = file_max.saturating_sub(SLACK_LEN) / LOG_FACTOR;
        entry_bytes_max.saturating_sub(OVERSHOOT).max(LOG_LIMIT_MIN)
    }

    /// Returns the commands for which this disk has room.
    pub fn capacity(&self, data: DataSizes) -> DiskCapacity {
        let fits_snapshot = self.fits_snapshot(data.snapshot, data.table);

        // A log is stuck if it is long enough to be purged, but the snapshot for that does not fit.
        // Such a log has to stop growing before the disk is completely full.
        let is_log_stuck = !fits_snapshot && data.has_long_log;
        let free_min = if is_log_stuck { self.free_min_with_stuck_log(data) } else { FREE_MIN };
        if self.free() < free_min {
            return DiskCapacity::Full;
        }

        // Only deletes can shrink the table until its snapshot fits again.
        if !fits_snapshot {
            return DiskCapacity::Deletes;
        }

        // The last free space is reserved for commands that add no data.
        if self.free() < FREE_FOR_DELETES {
            return DiskCapacity::Table(0);
        }

        DiskCapacity::Table(self.table_limit())
    }

    /// Returns the space that a log must leave free while it cannot be purged. The node needs this
    /// space to install a smaller snapshot from the leader.
    fn free_min_with_stuck_log(&self, data: DataSizes) -> u64 {
        // A log file beyond its share is taking the snapshots' space. It must leave what even an
        // empty snapshot would add to their file.
        if self.log_file > self.log_share() {
            FREE_FOR_DELETES + self.snapshot_growth(data.snapshot, 0)
        } else {
            FREE_FOR_DELETES
        }
    }

    /// Returns the size of the largest table whose old and new snapshots fit beside the log's whole
    /// share.
    fn table_limit(&self) -> u64 {
        let log_growth = self.log_share().saturating_sub(self.log_file);
        let reserved = FREE_FOR_DELETES + log_growth + SNAPSHOT_SLACK;
        let for_snapshots = (self.snapshot_file + self.free()).saturating_sub(reserved);
        let for_one_snapshot = for_snapshots / 2;
        (for_one_snapshot / SNAPSHOT_FACTOR).saturating_sub(OVERSHOOT)
    }
}

/// The result of the last measurement of a disk.
#[derive(Clone, Copy, Debug)]
pub struct BudgetState {
    pub usage: DiskUsage,
    pub capacity: DiskCapacity,
    /// True while the log is above its limit, and a purge is in progress.
    pub awaits_purge: bool,
}

/// The state of one node's disk. Clones share it.
///
/// A measurement can hang with the disk, so it is separate from the state: requests only read the
/// result that was last [`set`](Self::set), and never wait for the file system.
#[derive(Clone)]
pub struct DiskBudget {
    env: Env,
    data_dir: Arc<PathBuf>,
    state: watch::Sender<BudgetState>,
}

impl DiskBudget {
    /// Returns a budget without limits, until the first call to [`set`](Self::set).
    pub fn new(env: &Env, data_dir: &Path) -> Self {
        let state = BudgetState {
            usage: DiskUsage::default(),
            capacity: DiskCapacity::UNLIMITED,
            awaits_purge: false,
        };
        Self {
            env: env.clone(),
            data_dir: Arc::new(data_dir.to_owned()),
            state: watch::Sender::new(state),
        }
    }

    /// Queries the file system on a blocking thread, because the query may hang.
    pub async fn measure(&self) -> DiskUsage {
        let disk = self.env.disk.clone();
        let data_dir = self.data_dir.clone();
        self.env
            .spawn_blocking(move || DiskUsage::measure(&*disk, &data_dir))
            .await
            .unwrap_or_default()
    }

    pub fn state(&self) -> BudgetState {
        *self.state.borrow()
    }

    /// Returns the last measurement as `/v1/cluster` shows it. The sync latencies are left empty.
    pub fn status(&self) -> DiskStatus {
        let BudgetState { usage, capacity, .. } = self.state();
        DiskStatus {
            free_bytes: usage.space.free,
            total_bytes: usage.space.total,
            table_limit_bytes: (usage.space.total > 0).then(|| capacity.table_limit()),
            full: capacity == DiskCapacity::Full,
            ..DiskStatus::default()
        }
    }

    /// Publishes a measurement, and wakes the tasks that wait to append.
    pub fn set(&self, state: BudgetState) {
        self.state.send_replace(state);
    }

    /// Returns whether the log may grow now.
    pub fn may_append(&self) -> bool {
        self.state.borrow().may_append()
    }

    /// Waits until the log may grow.
    pub async fn wait_to_append(&self) {
        let _ = self.state.subscribe().wait_for(BudgetState::may_append).await;
    }
}

impl BudgetState {
    fn may_append(&self) -> bool {
        !self.awaits_purge && self.capacity != DiskCapacity::Full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(total: u64, log_file: u64, snapshot_file: u64) -> DiskUsage {
        DiskUsage {
            log_file,
            snapshot_file,
            space: DiskSpace { free: total - log_file - snapshot_file, total },
        }
    }

    #[test]
    fn s4_the_log_gets_a_third_of_the_free_space_and_the_files_and_two_snapshots_get_the_rest() {
        let data = DataSizes::default();
        for (log_file, snapshot_file) in [(0, 0), (900 * MIB, 1_500 * MIB)] {
            let usage = usage(3_000 * MIB, log_file, snapshot_file);
            let for_log = LOG_FACTOR * usage.log_limit(data);
            let for_snapshots = 2 * SNAPSHOT_FACTOR * usage.capacity(data).table_limit();
            assert!((950..1_000).contains(&(for_log / MIB)), "{for_log}");
            assert!((1_950..2_000).contains(&(for_snapshots / MIB)), "{for_snapshots}");
        }
    }

    #[test]
    fn s4_each_kind_of_room_ends_at_its_amount_of_free_space() {
        use DiskCapacity::{Deletes, Full, Table};

        // A snapshot fits only if a large snapshot file has unused space.
        for (log_file, snapshot_file, has_long_log, threshold, below) in [
            (0, 200, true, 8, Table(0)),
            (0, 200, true, 1, Full),
            (4, 0, false, 1, Full),
            (4, 0, true, 8, Full),
            (100, 0, true, 24, Full),
        ] {
            let capacity = |free| {
                let total = free + (log_file + snapshot_file) * MIB;
                let data = DataSizes { table: 10 * MIB, snapshot: 0, has_long_log };
                usage(total, log_file * MIB, snapshot_file * MIB).capacity(data)
            };
            let above = capacity(threshold * MIB);
            assert_eq!(capacity(threshold * MIB - 1), below, "below {threshold} MiB");
            assert!(above > below, "at {threshold} MiB");
            assert_eq!(above == Deletes, snapshot_file == 0, "at {threshold} MiB");
        }
    }

    #[test]
    fn a_table_and_a_log_at_their_limits_leave_room_for_a_snapshot() {
        for total in [64 * MIB, 100 * MIB, 300 * MIB, 1 << 30, 1 << 40] {
            let empty = usage(total, 0, 0);
            let limit = empty.capacity(DataSizes::default()).table_limit();
            let data = DataSizes {
                table: limit + OVERSHOOT,
                snapshot: limit + OVERSHOOT,
                has_long_log: true,
            };
            let log_file = LOG_FACTOR * (empty.log_limit(data) + OVERSHOOT) + SLACK_LEN;
            for snapshot_file in
                [data.snapshot, 2 * SNAPSHOT_FACTOR * data.snapshot + SNAPSHOT_SLACK]
            {
                assert_eq!(
                    usage(total, log_file, snapshot_file).capacity(data),
                    DiskCapacity::Table(limit),
                    "{total}"
                );
            }
            assert!(limit > 0, "{total}");
        }
    }

    #[test]
    fn a_log_that_cannot_be_purged_stops_while_a_short_snapshot_still_fits() {
        let data = DataSizes { table: 40 * MIB, snapshot: 4 * MIB, has_long_log: true };
        for snapshot_file in [4 * MIB, 12 * MIB, 28 * MIB] {
            let mut growing = (0..).map(|log| usage(100 * MIB, log * MIB, snapshot_file));
            let stopped = growing.find(|usage| usage.capacity(data) == DiskCapacity::Full).unwrap();
            assert!(stopped.fits_snapshot(data.snapshot, MIB), "{stopped:?}");
        }
    }

    #[test]
    fn the_capacity_shrinks_step_by_step_as_another_program_fills_the_disk() {
        let data = DataSizes { table: 10 * MIB, snapshot: 8 * MIB, has_long_log: false };
        let capacities =
            (0..=150).rev().map(|free| usage((free + 20) * MIB, 4 * MIB, 16 * MIB).capacity(data));
        let capacities = capacities.collect::<Vec<_>>();
        assert!(capacities.is_sorted_by(|earlier, later| earlier >= later), "{capacities:?}");
        assert!(capacities[0].table_limit() > data.table);
        assert!(
            capacities
                .iter()
                .any(|capacity| capacity.fits_snapshot() && capacity.table_limit() < data.table)
        );
        assert_eq!(capacities[149..], [DiskCapacity::Deletes, DiskCapacity::Full]);
    }
}
