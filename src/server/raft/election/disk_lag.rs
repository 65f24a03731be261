//! Measures how far a voter's disk is behind those of the other voters (protocol C15).
//!
//! A leader with a slow disk delays every write, so it should hand over to a voter with a faster
//! one. The duration of a sync cannot decide that, because all disks may be equally slow. The
//! leader therefore times a sample of the log entries, and compares each voter with the quorum that
//! committed them:
//!
//! ```text
//!     0 ms  the leader appends entry 7
//!   100 ms  entry 7 commits, so the other voters took 100 ms
//! 1,000 ms  this voter's disk still lacks entry 7, which is 900 ms after the commit
//! ```
//!
//! The *lag* of this disk is 900 ms - 100 ms = 800 ms. `fitness.rs` decides which lag is too much.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of entries that are timed on their way to the disk.
const SAMPLES_MAX: usize = 64;

/// The lag of one voter's disk.
///
/// - Only committed entries count. A disk that every quorum needs therefore has no lag, because any
///   leader would have to wait for it.
/// - The time that the other voters took is subtracted. If all disks are slow, any disk may be one
///   sync behind another, and the leadership would keep moving from node to node.
/// - The lag of an entry counts until a later entry is stored. Otherwise a slow disk would look
///   good in an idle cluster, until it got the leadership and had to write.
#[derive(Debug, Default)]
pub struct DiskLag {
    /// Some entries that are not on the disk yet, in the order of their indexes.
    pending: VecDeque<EntrySample>,
    /// The index of the newest entry that was sampled, so that no entry is sampled twice.
    last_sampled: Option<u64>,
    /// The lag of the last sample that has reached the disk.
    last_stored_lag: Duration,
}

/// One log entry that is timed on its way to the disk.
#[derive(Debug)]
struct EntrySample {
    index: u64,
    /// The time at which the entry was first seen in the leader's log.
    appended_at: Instant,
    /// The time at which the entry was first seen to be committed.
    committed_at: Option<Instant>,
    /// The lag when the entry was last seen to be missing from the disk. It is not updated when the
    /// entry is found there, because this process may have been paused in between.
    lag: Duration,
}

impl DiskLag {
    /// Updates the samples from the leader's last log index and commit index. `stored_end` is the
    /// first index that is not on the voter's disk. Call this at short intervals.
    pub fn observe(
        &mut self,
        last_index: Option<u64>,
        commit_index: Option<u64>,
        stored_end: u64,
        now: Instant,
    ) {
        // Of the entries appended since the last call, only the newest is timed.
        let wants_sample = last_index > self.last_sampled && self.pending.len() < SAMPLES_MAX;
        if wants_sample && let Some(index) = last_index {
            let newest = self.pending.back().map(|sample| sample.index);
            debug_assert!(newest < last_index, "entry {index} is sampled after entry {newest:?}");

            let sample =
                EntrySample { index, appended_at: now, committed_at: None, lag: Duration::ZERO };
            self.pending.push_back(sample);
            self.last_sampled = last_index;
        }

        // Samples that have reached the disk are finished. Only the lag of the newest one is kept.
        while let Some(oldest) = self.pending.front()
            && oldest.index < stored_end
        {
            self.last_stored_lag = oldest.lag;
            self.pending.pop_front();
        }

        // The lag grows for each entry that is committed, but is still missing from this disk.
        for sample in self.pending.iter_mut().filter(|sample| Some(sample.index) <= commit_index) {
            let committed_at = *sample.committed_at.get_or_insert(now);
            let others_took = committed_at - sample.appended_at;
            sample.lag = (now - committed_at).saturating_sub(others_took);
        }
    }

    /// Returns the greatest lag among the pending samples and the last stored one.
    pub fn lag(&self) -> Duration {
        self.pending.iter().map(|sample| sample.lag).fold(self.last_stored_lag, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the greatest lag in 20 s, in milliseconds. An entry is appended every 100 ms. The
    /// two functions return how many milliseconds it takes to reach the followers' disks and the
    /// leader's disk.
    fn greatest_lag(others: impl Fn(u64) -> u64, own: impl Fn(u64) -> u64) -> u128 {
        let began = Instant::now();
        let mut lag = DiskLag::default();
        let lags = (0..200).map(|last| {
            let stored = |took: &dyn Fn(u64) -> u64| {
                (0..=last).rfind(|at| 100 * at + took(*at) <= 100 * last)
            };
            let durable = stored(&own).map_or(0, |index| index + 1);
            let now = began + Duration::from_millis(100 * last);
            lag.observe(Some(last), stored(&others), durable, now);
            lag.lag().as_millis()
        });
        lags.max().unwrap()
    }

    #[test]
    fn a_disk_lags_only_if_it_is_much_slower_than_those_of_a_majority() {
        const NEVER: u64 = 1 << 40;
        // An entry waits for the sync in progress, and then for its own.
        let syncs = |ms: u64, phase: u64| move |at: u64| 2 * ms - (100 * at + phase) % ms;
        assert!(greatest_lag(|_| 1, |_| NEVER) > 19_000);
        assert!(greatest_lag(|_| 1, syncs(1_000, 0)) >= 1_000);
        for phase in [0, 100, 500, 900] {
            assert_eq!(greatest_lag(syncs(1_000, phase), syncs(1_000, 0)), 0);
            assert_eq!(greatest_lag(syncs(3_000, phase), syncs(3_000, 0)), 0);
        }
        assert_eq!(greatest_lag(|_| NEVER, |_| NEVER), 0);
    }

    #[test]
    fn a_lag_lasts_until_a_later_entry_is_stored_promptly() {
        let began = Instant::now();
        let mut lag = DiskLag::default();
        let mut observe = |ms, last, stored_end| {
            lag.observe(Some(last), Some(last), stored_end, began + Duration::from_millis(ms));
            lag.lag().as_millis()
        };
        assert_eq!(observe(0, 7, 7), 0);
        assert_eq!(observe(900, 7, 7), 900);
        assert_eq!(observe(1_000, 7, 8), 900);
        assert_eq!(observe(60_000, 7, 8), 900);
        assert_eq!(observe(60_100, 8, 9), 0);
    }
}
