//! Measures how long the log's syncs take, and how long its writer has been stalled.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use crate::metrics::histogram;

/// The length of a measurement period. Latencies are kept for the current and the previous period.
const PERIOD: Duration = Duration::from_secs(10);
/// Upper bound of a recorded time, in microseconds.
const MICROS_MAX: u64 = 600_000_000;

/// The durations of one log's syncs. Every write to `cp` waits for a sync on a majority.
///
/// No lock is held during a sync, so that a hanging disk can be reported while it hangs.
pub struct SyncTimes {
    /// The histogram of the node's metrics.
    all: OnceLock<Arc<histogram::Histogram>>,
    recent: Mutex<Recent>,
    /// When the log writer started its current operation. Any of its reads or writes may hang.
    busy_since: Mutex<Option<Instant>>,
}

/// The durations of the syncs in the current and the previous [`PERIOD`], in microseconds. There
/// are two periods, so that the summary is not empty whenever a new period begins.
struct Recent {
    /// When the current period began.
    began: Instant,
    present: Histogram<u32>,
    former: Histogram<u32>,
    /// When the sync in progress started.
    in_progress: Option<Instant>,
}

/// Durations of the syncs of the last 10 to 20 seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncSummary {
    pub median: Duration,
    pub slowest: Duration,
}

impl Default for SyncTimes {
    fn default() -> Self {
        let empty = Histogram::new_with_max(MICROS_MAX, 2).expect("the bounds are in order");
        let recent = Recent {
            began: Instant::now(),
            present: empty.clone(),
            former: empty,
            in_progress: None,
        };
        Self { all: OnceLock::new(), recent: Mutex::new(recent), busy_since: Mutex::default() }
    }
}

impl SyncTimes {
    /// Runs a sync and records how long it takes.
    pub fn time<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.recent(began).in_progress = Some(began);

        let result = sync();
        let ended = Instant::now();

        let mut recent = self.recent(ended);
        recent.in_progress = None;
        recent.present.saturating_record(micros(ended - began));
        if let Some(all) = self.all.get() {
            all.record(ended - began);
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
    pub fn record_in(&self, all: Arc<histogram::Histogram>) {
        let _ = self.all.set(all);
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
        let recent = self.recent(now);
        let mut times = recent.former.clone();
        times.add(&recent.present).expect("both have the same bounds");

        // A sync that never ends would otherwise never be seen.
        let in_progress = recent.in_progress.map_or(0, |began| micros(now - began));
        if in_progress > times.max() {
            times.saturating_record(in_progress);
        }
        times
    }

    /// Returns the recent times, without those that are too old at `now`.
    fn recent(&self, now: Instant) -> MutexGuard<'_, Recent> {
        let mut recent = self.recent.lock().expect("no panic while held");

        // No timer ends a period. The first access after its end does, which may be much later.
        let age = now.saturating_duration_since(recent.began);
        if age >= PERIOD {
            let Recent { present, former, .. } = &mut *recent;
            std::mem::swap(present, former);
            present.reset();
            if age >= 2 * PERIOD {
                former.reset();
            }
            recent.began = now;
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
        assert_eq!(times.recent(later(1)).former.len(), 1);
        let recent = times.recent(later(3));
        assert!(recent.former.is_empty() && recent.present.is_empty());
    }
}
