//! Measures whether the leader's disk holds the cluster back (protocol C15).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of entries that are timed on their way to the disk.
const SAMPLES_MAX: usize = 64;

/// How far the leader's disk lags behind a majority that consists only of followers.
///
/// - Only committed entries count. If the followers cannot form a majority alone, any other leader
///   would need this disk too, and reads and keep-alives still work under this leader.
/// - The time that the followers took is subtracted. If all disks are slow, any disk may be one
///   sync behind another, and the leadership would keep moving from node to node.
#[derive(Debug, Default)]
pub struct DiskLag {
    /// Some entries that are not on this node's disk, oldest first.
    samples: VecDeque<EntrySample>,
}

#[derive(Debug)]
struct EntrySample {
    index: u64,
    appended: Instant,
    committed: Option<Instant>,
}

impl DiskLag {
    /// Returns the lag, given the last log index, the commit index, and the first index that is not
    /// on disk. Call this at short intervals.
    pub fn measure(
        &mut self,
        last: Option<u64>,
        committed: Option<u64>,
        durable: u64,
        now: Instant,
    ) -> Duration {
        let is_new = last > self.samples.back().map(|sample| sample.index)
            && self.samples.len() < SAMPLES_MAX;
        if is_new && let Some(index) = last {
            self.samples.push_back(EntrySample { index, appended: now, committed: None });
        }
        self.samples.retain(|sample| sample.index >= durable);
        let committed = self.samples.iter_mut().filter(|sample| Some(sample.index) <= committed);
        let lags = committed.map(|sample| {
            let at = *sample.committed.get_or_insert(now);
            (now - at).saturating_sub(at - sample.appended)
        });
        lags.max().unwrap_or_default()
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
            lag.measure(
                Some(last),
                stored(&others),
                durable,
                began + Duration::from_millis(100 * last),
            )
            .as_millis()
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
}
