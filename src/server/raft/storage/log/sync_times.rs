//! Measures how long the log's syncs take, and how long its writer has been stalled.
//!
//! Every Raft write waits for a sync on a majority, so a slow disk slows down the whole cluster.
//! [`SyncTimes`] offers two views of the disk:
//!
//! - The [summary](SyncTimes::summary) has the median and the slowest of the recent syncs. A
//!   histogram cannot forget single values, so there are two: one for the current period of 10
//!   seconds, and one for the previous period. When a period ends, the older histogram is cleared
//!   and reused. With only one, the summary would be empty at the start of each period.
//! - The [stall](SyncTimes::stall) is how long the writer's current operation has lasted so far. It
//!   reveals a hanging disk, on which no sync ends that could be measured.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use crate::metrics::histogram;

/// The length of a measurement period. Latencies are kept for the current and the previous period.
const PERIOD: Duration = Duration::from_secs(10);
/// Upper bound of a recorded time, in microseconds.
const MICROS_MAX: u64 = 600_000_000;
/// The precision of a recorded time: two decimal digits, or about 1%.
const SIGNIFICANT_DIGITS: u8 = 2;

/// The timings of one log. The log's writer records them, and other threads read them.
///
/// No lock is held during a sync, so that a hanging disk can be reported while it hangs.
pub struct SyncTimes {
    /// The histogram in the node's metrics, which receives every duration and never forgets one.
    metric: OnceLock<Arc<histogram::Histogram>>,
    recent: Mutex<RecentSyncs>,
    /// The time at which the log writer started its current operation, or `None` while it is idle.
    /// This covers more than syncs, because any read or write may hang.
    busy_since: Mutex<Option<Instant>>,
}

/// The durations of the syncs in the current and the previous [`PERIOD`], in microseconds.
struct RecentSyncs {
    period_start: Instant,
    current: Histogram<u32>,
    previous: Histogram<u32>,
    /// The time at which the sync in progress started.
    syncing_since: Option<Instant>,
}

/// Durations of the syncs of the last 10 to 20 seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncSummary {
    pub median: Duration,
    pub slowest: Duration,
}

impl Default for SyncTimes {
    fn default() -> Self {
        let empty = Histogram::new_with_max(MICROS_MAX, SIGNIFICANT_DIGITS)
            .expect("the bounds are in order");
        let recent = RecentSyncs {
            period_start: Instant::now(),
            current: empty.clone(),
            previous: empty,
            syncing_since: None,
        };
        Self { metric: OnceLock::new(), recent: Mutex::new(recent), busy_since: Mutex::default() }
    }
}

impl SyncTimes {
    /// Runs a sync and records how long it takes.
    pub fn time<T>(&self, sync: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        self.lock_and_rotate(started).syncing_since = Some(started);

        let result = sync();
        let ended = Instant::now();

        let mut recent = self.lock_and_rotate(ended);
        recent.syncing_since = None;
        recent.current.saturating_record(micros(ended - started));
        if let Some(metric) = self.metric.get() {
            metric.record(ended - started);
        }
        result
    }

    /// Records that the log writer has started or finished an operation.
    pub fn set_busy(&self, is_busy: bool) {
        *self.busy_since.lock().expect("no panic while held") = is_busy.then(Instant::now);
    }

    /// Returns how long the log writer has been busy with its current operation.
    pub fn stall(&self) -> Duration {
        let busy_since = self.busy_since.lock().expect("no panic while held");
        busy_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records the times of all further syncs in this histogram, too.
    pub fn record_in(&self, metric: Arc<histogram::Histogram>) {
        let _ = self.metric.set(metric);
    }

    /// Summarises recent syncs, or returns `None` if there were none. A hanging sync is included as
    /// soon as it is the slowest.
    pub fn summary(&self) -> Option<SyncSummary> {
        let times = self.recent_micros();
        if times.is_empty() {
            return None;
        }

        let slowest = Duration::from_micros(times.max());
        let median = Duration::from_micros(times.value_at_quantile(0.5)).min(slowest);
        Some(SyncSummary { median, slowest })
    }

    /// Returns the times of both periods in one histogram.
    fn recent_micros(&self) -> Histogram<u32> {
        let now = Instant::now();
        let recent = self.lock_and_rotate(now);
        let mut times = recent.previous.clone();
        times.add(&recent.current).expect("both have the same bounds");

        // A sync that never ends would otherwise never be seen.
        let unfinished = recent.syncing_since.map_or(0, |started| micros(now - started));
        if unfinished > times.max() {
            times.saturating_record(unfinished);
        }
        times
    }

    /// Locks the recent times, and begins a new period if the current one has ended by `now`.
    fn lock_and_rotate(&self, now: Instant) -> MutexGuard<'_, RecentSyncs> {
        let mut recent = self.recent.lock().expect("no panic while held");

        // No timer ends a period. The first access after its end does, which may be much later.
        let age = now.saturating_duration_since(recent.period_start);
        if age >= PERIOD {
            let RecentSyncs { current, previous, .. } = &mut *recent;
            std::mem::swap(current, previous);
            current.reset();
            if age >= 2 * PERIOD {
                previous.reset();
            }
            recent.period_start = now;
        }
        recent
    }
}

fn micros(time: Duration) -> u64 {
    // A histogram cannot hold 0.
    (time.as_micros() as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_that_hangs_is_seen_before_it_ends() {
        let times = SyncTimes::default();
        assert_eq!(times.summary(), None);
        times.time(|| {
            std::thread::sleep(Duration::from_millis(30));
            let hanging = times.summary().unwrap();
            assert!(
                hanging.slowest >= Duration::from_millis(30) && hanging.median == hanging.slowest,
                "{hanging:?}"
            );
        });
        for _ in 0..10 {
            times.time(|| {});
        }
        let summary = times.summary().unwrap();
        assert!(
            summary.slowest >= Duration::from_millis(30) && summary.median < summary.slowest,
            "{summary:?}"
        );
    }

    #[test]
    fn old_times_are_forgotten() {
        let times = SyncTimes::default();
        times.time(|| {});
        let later = |periods| Instant::now() + periods * PERIOD;
        assert_eq!(times.lock_and_rotate(later(1)).previous.len(), 1);
        let recent = times.lock_and_rotate(later(3));
        assert!(recent.previous.is_empty() && recent.current.is_empty());
    }
}
