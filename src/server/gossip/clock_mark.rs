//! The *clock mark*, a file that keeps a node's clock from going back across a restart.
//!
//! `ap` orders writes by the timestamps of a hybrid logical clock, which follows the wall clock but
//! never decreases. The clock lives in memory. If the wall clock is set back while the node is
//! down, new writes could get lower timestamps than old ones.
//!
//! Saving every timestamp would be too slow. The node instead saves a mark that is 60 s ahead of
//! its clock, and saves the next one when 30 s are left. The file `clock` has one line, with the
//! numbers in hexadecimal:
//!
//! ```text
//! quorate-clock 2 <node> <incarnation> <mark> <wall clock at the write, in ms>
//! ```
//!
//! Suppose that the mark was written at 12:00:00 by the wall clock. A restart has three cases:
//!
//! | mark     | wall clock | the clock continues at | because                                   |
//! |----------|------------|------------------------|-------------------------------------------|
//! | 12:01:00 | 12:00:10   | 12:00:10               | the wall clock is past the old timestamps |
//! | 12:01:00 | 11:45:00   | 12:01:00               | the wall clock was set back               |
//! | 13:01:00 | 12:00:10   | 13:00:10               | the clock was an hour ahead, and stays so |
//!
//! Always starting from the mark would be simpler. But peers adopt the highest timestamp that they
//! see, so each restart could move the whole cluster's clocks another minute ahead.

use std::io;
use std::path::{Path, PathBuf};

use quorate_api::NodeId;
use quorate_gossip::HybridClock;

use crate::env::disk::{Disk, advice, is_disk_full};
use crate::net::advice::REPLACE_NODE;

/// The time by which the mark on disk is set ahead of the last timestamp.
const AHEAD_MS: u64 = 60_000;
/// A mark that is this far ahead of the wall clock shows that the hybrid clock was ahead too.
const FAR_AHEAD_MS: u64 = 2 * AHEAD_MS;

/// Returns whether the clock's `last` timestamp has come within half of [`AHEAD_MS`] of the
/// `durable` mark, so that a new mark must be written.
pub fn is_due(last: u64, durable: u64) -> bool {
    last.saturating_add(HybridClock::time_of(AHEAD_MS / 2)) > durable
}

/// Returns the new mark for the given last timestamp.
pub fn mark_for(last: u64) -> u64 {
    last.saturating_add(HybridClock::time_of(AHEAD_MS))
}

/// The reason why the mark could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ClockMarkError {
    #[error("cannot use {path}: {error}; {}", advice(error))]
    Io { path: PathBuf, error: io::Error },
    #[error("{path} is not a clock mark of this version: {REPLACE_NODE}")]
    Malformed { path: PathBuf },
    #[error(
        "{path} belongs to server {found}; this is server {node}: give each server its own data \
         directory"
    )]
    OtherNode { path: PathBuf, found: NodeId, node: NodeId },
    #[error(
        "incarnation {incarnation:x} has been used before; each process needs a new random \
         incarnation id"
    )]
    IncarnationReused { incarnation: u64 },
}

/// The open clock mark of one incarnation, that is, one run of the node's process.
#[derive(Debug)]
pub struct ClockMark {
    path: PathBuf,
    node: NodeId,
    incarnation: u64,
    /// The value of the mark. It never decreases, and advances only after a successful write.
    durable: u64,
}

impl ClockMark {
    /// Opens or creates the mark in a directory, and advances it. Returns the mark and the initial
    /// clock.
    pub fn open(
        disk: &dyn Disk,
        directory: &Path,
        node: NodeId,
        incarnation: u64,
        wall_ms: u64,
    ) -> Result<(Self, HybridClock), ClockMarkError> {
        let path = directory.join("clock");
        let io_error = |error| ClockMarkError::Io { path: path.clone(), error };
        disk.create_directory(directory).map_err(io_error)?;

        // On its first start, a node has only the wall clock to go by.
        let mut start = HybridClock::time_of(wall_ms);
        let mut durable = start;
        if let Some(stored) = StoredMark::read(disk, &path)? {
            if stored.node != node {
                return Err(ClockMarkError::OtherNode { path, found: stored.node, node });
            }

            // A reused incarnation would restart its sequence numbers, and give two grants the same
            // id.
            if stored.incarnation == incarnation {
                return Err(ClockMarkError::IncarnationReused { incarnation });
            }

            start = stored.restart_time(wall_ms);
            durable = durable.max(stored.value);
        }

        // `ap` starts even on a full disk, and retries the write later.
        let clock = HybridClock::above(start);
        let mut mark = Self { path: path.clone(), node, incarnation, durable };
        match mark.raise(disk, clock.last(), wall_ms) {
            Err(error) if !is_disk_full(&error) => Err(io_error(error)),
            Ok(()) | Err(_) => Ok((mark, clock)),
        }
    }

    /// Returns the value of the mark, a timestamp of the hybrid clock.
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// Advances the mark past both `last` and its previous value. The mark is durable when this
    /// returns.
    pub fn raise(&mut self, disk: &dyn Disk, last: u64, wall_ms: u64) -> io::Result<()> {
        // The new mark is at least 1 ms above the old one, even if the clock is far below that.
        let value = mark_for(last).max(self.durable.saturating_add(HybridClock::time_of(1)));
        let text = format!(
            "quorate-clock 2 {:x} {:x} {value:x} {wall_ms:x}\n",
            self.node, self.incarnation
        );

        disk.replace(&self.path, text.as_bytes())?;
        self.durable = value;
        Ok(())
    }
}

/// The mark as it was found on disk.
struct StoredMark {
    node: NodeId,
    incarnation: u64,
    /// The value of the mark, a timestamp of the hybrid clock.
    value: u64,
    /// The wall clock when the mark was set.
    wall_ms: u64,
}

impl StoredMark {
    /// Reads the mark, or returns `None` if the file does not exist.
    fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Self>, ClockMarkError> {
        let bytes = match disk.read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(ClockMarkError::Io { path: path.to_owned(), error }),
        };

        match Self::parse(&String::from_utf8_lossy(&bytes)) {
            Some(mark) => Ok(Some(mark)),
            None => Err(ClockMarkError::Malformed { path: path.to_owned() }),
        }
    }

    /// Parses the line that [`ClockMark::raise`] writes: a header, and four hexadecimal numbers.
    fn parse(text: &str) -> Option<Self> {
        let numbers = text.strip_prefix("quorate-clock 2 ")?.strip_suffix('\n')?;
        let numbers = numbers.split(' ').map(|number| u64::from_str_radix(number, 16).ok());
        let numbers = numbers.collect::<Option<Vec<_>>>()?;

        let [node, incarnation, value, wall_ms] = numbers[..] else { return None };
        Some(Self { node, incarnation, value, wall_ms })
    }

    /// Returns the timestamp from which the hybrid clock continues after a restart.
    fn restart_time(&self, wall_ms: u64) -> u64 {
        let wall_time = HybridClock::time_of(wall_ms);

        // The wall clock was set back, so only the mark is known to be past all earlier timestamps.
        // The price is that the clock runs ahead, and for that time timestamps do not show which of
        // two grants is older.
        if wall_ms < self.wall_ms {
            return wall_time.max(self.value);
        }

        // The hybrid clock was far ahead of the wall clock. It continues with the same lead, as if
        // it had kept running since the mark was written.
        if self.value > HybridClock::time_of(wall_ms.saturating_add(FAR_AHEAD_MS)) {
            let time_when_written = self.value - HybridClock::time_of(AHEAD_MS);
            let elapsed = HybridClock::time_of(wall_ms - self.wall_ms);
            return time_when_written.saturating_add(elapsed);
        }

        wall_time
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_gossip::Now;

    use super::*;
    use crate::env::system_disk::SystemDisk;

    fn at(ms: u64, wall_ms: u64) -> Now {
        Now::from_ms(ms, wall_ms)
    }

    #[test]
    fn a_restarted_node_continues_above_its_previous_timestamps() {
        let directory = tempfile::tempdir().unwrap();
        let (mut mark, mut hlc) =
            ClockMark::open(&SystemDisk, directory.path(), 1, 10, 1_000_000).unwrap();
        let last = hlc.stamp(at(50_000, 1_050_000));
        assert!(is_due(last, mark.durable()));
        mark.raise(&SystemDisk, last, 1_050_000).unwrap();
        let last = hlc.stamp(at(100_000, 1_100_000));
        // The wall clock is a quarter of an hour back after the restart.
        let (_, mut hlc) = ClockMark::open(&SystemDisk, directory.path(), 1, 11, 1_000).unwrap();
        assert!(hlc.stamp(at(0, 1_000)) > last);
    }

    #[test]
    fn a_restarted_node_does_not_run_ahead_of_the_wall_clock() {
        let directory = tempfile::tempdir().unwrap();
        for (incarnation, wall_ms) in
            [(10, 1_000_000), (11, 1_000_500), (12, 1_000_500), (13, 1_001_000)]
        {
            let (_, mut hlc) =
                ClockMark::open(&SystemDisk, directory.path(), 1, incarnation, wall_ms).unwrap();
            assert_eq!(hlc.stamp(at(1, wall_ms + 1)), HybridClock::time_of(wall_ms + 1));
        }
    }

    #[test]
    fn a_clock_that_was_far_ahead_keeps_its_lead_across_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let open = |incarnation, wall_ms| {
            ClockMark::open(&SystemDisk, directory.path(), 1, incarnation, wall_ms).unwrap()
        };
        let day_ms = 86_400_000;
        let (mut mark, _) = open(10, 1_000_000);
        mark.raise(&SystemDisk, HybridClock::time_of(1_000_000 + day_ms), 1_000_000).unwrap();
        // The clocks of the peers advance in real time, however often or long this node is down.
        for (incarnation, wall_ms) in [(11, 1_000_500), (12, 1_001_000), (13, 5_000_000)] {
            let (_, hlc) = open(incarnation, wall_ms);
            assert_eq!(hlc.last(), HybridClock::time_of(wall_ms + day_ms));
        }
        // The wall clock was a day behind, and has been corrected.
        let (_, hlc) = open(14, 5_001_000 + day_ms);
        assert_eq!(hlc.last(), HybridClock::time_of(5_001_000 + day_ms));
    }

    #[test]
    fn a_mark_that_is_not_ours_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        ClockMark::open(&SystemDisk, directory.path(), 1, 10, 0).unwrap();
        assert!(matches!(
            ClockMark::open(&SystemDisk, directory.path(), 2, 11, 0),
            Err(ClockMarkError::OtherNode { found: 1, node: 2, .. })
        ));
        assert!(matches!(
            ClockMark::open(&SystemDisk, directory.path(), 1, 10, 0),
            Err(ClockMarkError::IncarnationReused { incarnation: 10 })
        ));
        fs::write(directory.path().join("clock"), "quorate-clock 2 1 a 7").unwrap();
        assert!(matches!(
            ClockMark::open(&SystemDisk, directory.path(), 1, 12, 0),
            Err(ClockMarkError::Malformed { .. })
        ));
    }
}
