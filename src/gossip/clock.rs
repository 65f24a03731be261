//! The hybrid logical clock: its times follow the wall clock where they can, and causality always.
//!
//! After Kulkarni et al. 2014, *Logical Physical Clocks*. A time is the milliseconds since the Unix
//! epoch, shifted by 16 bits, plus a counter that carries into them: a wall clock that jumps back
//! never stalls it.

use std::io;
use std::path::{Path, PathBuf};

use quorate_api::NodeId;

use crate::net::links::REPLACE_NODE;

use crate::world::disk::{Disk, advice, is_disk_full};

/// The time as the core gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Steady, from any beginning.
    pub ms: u64,
    /// Since the Unix epoch.
    pub wall_ms: u64,
}

/// Bits below the milliseconds.
const COUNTER_BITS: u32 = 16;
/// The greatest time that is accepted, about the year 4199.
pub const TIME_MAX: u64 = 1 << 62;
/// Two clocks in whole milliseconds may differ by this much though neither is ahead.
const ROUNDING_MS: u64 = 2;
/// How far ahead of the last time the mark on disk is set.
const AHEAD_MS: u64 = 60_000;

/// The clock of one node. Each time is later than all that it has issued or seen. A clock that is
/// ahead of the wall clock stays ahead and keeps advancing in real time: if it only counted
/// operations, the grants of a less busy node would look older.
#[derive(Clone, Debug, Default)]
pub struct HybridClock {
    last: u64,
    /// The steady clock at that moment.
    at_ms: u64,
}

impl HybridClock {
    /// Returns a clock that starts above this time.
    pub fn above(stamp: u64) -> Self {
        Self { last: stamp.min(TIME_MAX), at_ms: 0 }
    }

    /// Returns the next time.
    pub fn stamp(&mut self, now: Now) -> u64 {
        let next = self.last.saturating_add(1);
        self.set(next.max(from_wall(now.wall_ms)), now)
    }

    /// Takes in a time that another node has given out.
    pub fn observe(&mut self, stamp: u64, now: Now) {
        self.set(self.last.max(stamp.min(TIME_MAX)), now);
    }

    /// Advances the clock to this time, or by the time that has passed if that is more.
    fn set(&mut self, stamp: u64, now: Now) -> u64 {
        let steady_ms = (self.last >> COUNTER_BITS) + now.ms.saturating_sub(self.at_ms);
        let is_ahead = steady_ms > now.wall_ms.saturating_add(ROUNDING_MS);
        let steady = if is_ahead { steady_ms << COUNTER_BITS } else { 0 };
        (self.last, self.at_ms) = (stamp.max(steady), now.ms);
        self.last
    }

    pub fn last(&self) -> u64 {
        self.last
    }
}

/// Returns whether the mark has to be set ahead again: half of the room is used up.
pub fn is_due(last: u64, durable: u64) -> bool {
    last.saturating_add((AHEAD_MS / 2) << COUNTER_BITS) > durable
}

/// Returns where the mark is set for this last time.
pub fn ahead(last: u64) -> u64 {
    last.saturating_add(AHEAD_MS << COUNTER_BITS)
}

fn from_wall(wall_ms: u64) -> u64 {
    wall_ms.min(TIME_MAX >> COUNTER_BITS) << COUNTER_BITS
}

/// Why the mark could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ClockMarkError {
    #[error("cannot use {path}: {error}; {}", advice(error))]
    Io { path: PathBuf, error: io::Error },
    #[error("{path} is not a clock mark of this version: {REPLACE_NODE}")]
    Malformed { path: PathBuf },
    #[error("{path} belongs to node {found}; this is node {node}: give each node its own data directory")]
    OtherNode { path: PathBuf, found: NodeId, node: NodeId },
    #[error("run {run:x} has been used before; a run's random bits have to be drawn anew for each process")]
    RunReused { run: u64 },
}

/// A mark on disk, always ahead of the times that were given out, with the wall clock when it was
/// set.
///
/// A restarted node uses the wall clock, which is past its earlier times. It continues above the
/// mark only if the wall clock was set back to before the mark was written. The mark is a minute
/// ahead, so for that minute the stamps would not show which of two grants is older.
#[derive(Debug)]
pub struct ClockMark {
    path: PathBuf,
    node: NodeId,
    run: u64,
    durable: u64,
}

impl ClockMark {
    /// Opens or creates the mark in a directory, and sets it ahead. Returns it with the clock to
    /// start from.
    pub fn open(
        disk: &dyn Disk,
        directory: &Path,
        node: NodeId,
        run: u64,
        wall_ms: u64,
    ) -> Result<(Self, HybridClock), ClockMarkError> {
        let path = directory.join("clock");
        let io = |error| ClockMarkError::Io { path: path.clone(), error };
        disk.create_directory(directory).map_err(io)?;
        let former = match disk.read(&path) {
            Ok(bytes) => Some(
                parse(&String::from_utf8_lossy(&bytes))
                    .ok_or_else(|| ClockMarkError::Malformed { path: path.clone() })?,
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(io(error)),
        };
        let (mut start, mut floor) = (from_wall(wall_ms), from_wall(wall_ms));
        if let Some(former) = former {
            if former.node != node {
                return Err(ClockMarkError::OtherNode { path, found: former.node, node });
            }
            // A run that numbered its operations twice would make two grants with one id.
            if former.run == run {
                return Err(ClockMarkError::RunReused { run });
            }
            floor = floor.max(former.ahead);
            if wall_ms < former.wall_ms {
                start = floor;
            }
        }
        let hlc = HybridClock::above(start);
        let mut mark = Self { path: path.clone(), node, run, durable: floor };
        match mark.raise(disk, hlc.last(), wall_ms) {
            Err(error) if !is_disk_full(&error) => Err(io(error)),
            // `ap` starts on a full disk, and tries again while it runs.
            Ok(()) | Err(_) => Ok((mark, hlc)),
        }
    }

    /// Returns up to where times may be given out.
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// Sets the mark ahead of this time, and of where it was. It is on disk when this returns.
    pub fn raise(&mut self, disk: &dyn Disk, last: u64, wall_ms: u64) -> io::Result<()> {
        let ahead = ahead(last).max(self.durable.saturating_add(1 << COUNTER_BITS));
        let text = format!("quorate-clock 2 {:x} {:x} {ahead:x} {wall_ms:x}\n", self.node, self.run);
        disk.replace(&self.path, text.as_bytes())?;
        self.durable = ahead;
        Ok(())
    }
}

/// The mark as it was found on disk.
struct StoredMark {
    node: NodeId,
    run: u64,
    ahead: u64,
    /// The wall clock when the mark was set.
    wall_ms: u64,
}

fn parse(text: &str) -> Option<StoredMark> {
    let rest = text.strip_prefix("quorate-clock 2 ")?.strip_suffix('\n')?;
    let mut parts = rest.split(' ').map(|part| u64::from_str_radix(part, 16).ok());
    let mut next = || parts.next().flatten();
    let former = StoredMark { node: next()?, run: next()?, ahead: next()?, wall_ms: next()? };
    parts.next().is_none().then_some(former)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::world::system_disk::SystemDisk;

    fn at(ms: u64, wall_ms: u64) -> Now {
        Now { ms, wall_ms }
    }

    #[test]
    fn a_wall_clock_that_jumps_back_never_stalls_the_clock() {
        let mut hlc = HybridClock::default();
        let first = hlc.stamp(at(0, 1_000_000));
        let mut last = first;
        for _ in 0..200_000 {
            let next = hlc.stamp(at(0, 5));
            assert!(next > last);
            last = next;
        }
        // 65,536 stamps carry into the wall part.
        assert_eq!(last >> COUNTER_BITS, (first >> COUNTER_BITS) + 3);
        assert_eq!(hlc.stamp(at(0, 2_000_000)) >> COUNTER_BITS, 2_000_000);
    }

    #[test]
    fn a_time_is_above_every_time_seen() {
        let mut hlc = HybridClock::default();
        hlc.observe(77 << COUNTER_BITS, at(9, 3));
        assert_eq!(hlc.stamp(at(9, 3)), (77 << COUNTER_BITS) + 1);
        hlc.observe(u64::MAX, at(9, 3));
        assert_eq!(hlc.stamp(at(9, 3)), TIME_MAX + 1);
    }

    #[test]
    fn a_clock_that_is_ahead_keeps_time() {
        let day_ms = 86_400_000;
        let mut hlc = HybridClock::default();
        hlc.stamp(at(0, 2 * day_ms));
        // An hour in which nothing happens, and one with many stamps, are an hour each.
        assert_eq!(hlc.stamp(at(3_600_000, day_ms)) >> COUNTER_BITS, 2 * day_ms + 3_600_000);
        for n in 0..100_000 {
            hlc.stamp(at(3_600_000 + 36 * n, day_ms));
        }
        assert_eq!(hlc.stamp(at(7_200_000, day_ms)) >> COUNTER_BITS, 2 * day_ms + 7_200_000);
        assert_eq!(hlc.stamp(at(7_200_000, 3 * day_ms)) >> COUNTER_BITS, 3 * day_ms);
    }

    #[test]
    fn a_restarted_node_goes_on_above_its_former_times() {
        let directory = tempfile::tempdir().unwrap();
        let (mut mark, mut hlc) = ClockMark::open(&SystemDisk, directory.path(), 1, 10, 1_000_000).unwrap();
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
        for (run, wall_ms) in [(10, 1_000_000), (11, 1_000_500), (12, 1_000_500), (13, 1_001_000)] {
            let (_, mut hlc) = ClockMark::open(&SystemDisk, directory.path(), 1, run, wall_ms).unwrap();
            assert_eq!(hlc.stamp(at(1, wall_ms + 1)), from_wall(wall_ms + 1));
        }
    }

    #[test]
    fn a_mark_that_is_not_ours_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        ClockMark::open(&SystemDisk, directory.path(), 1, 10, 0).unwrap();
        assert!(matches!(
            ClockMark::open(&SystemDisk, directory.path(), 2, 11, 0),
            Err(ClockMarkError::OtherNode { found: 1, node: 2, .. })
        ));
        assert!(matches!(
            ClockMark::open(&SystemDisk, directory.path(), 1, 10, 0),
            Err(ClockMarkError::RunReused { run: 10 })
        ));
        fs::write(directory.path().join("clock"), "quorate-clock 2 1 a 7").unwrap();
        assert!(matches!(
            ClockMark::open(&SystemDisk, directory.path(), 1, 12, 0),
            Err(ClockMarkError::Malformed { .. })
        ));
    }
}
