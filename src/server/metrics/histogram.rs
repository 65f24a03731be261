//! Histograms of durations, which many threads can update without a lock.
//!
//! prometheus-client's own histogram takes a lock for each value. This one has fixed buckets, each
//! an atomic counter. For example, 3 ms is counted in the bucket above 2.5 ms and up to 5 ms.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use prometheus_client::encoding::MetricEncoder;
use tokio::time::Instant;

/// The upper bounds of the buckets in microseconds, from a fast disk's sync to a long request.
const BOUNDS_MICROS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

const MICROS_PER_SECOND: f64 = 1e6;

/// The number of durations in each bucket, and their sum.
#[derive(Debug, Default)]
pub struct Histogram {
    /// The number of durations up to each bound, and above the previous one. The last bucket has no
    /// upper bound.
    buckets: [AtomicU64; BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl Histogram {
    pub fn record(&self, time: Duration) {
        let micros = time.as_micros() as u64;
        let bucket = BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Wraps a future, and records the time from now until it completes. A future that is dropped
    /// earlier is not recorded.
    pub fn time<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        let started_at = Instant::now();
        work.inspect(move |_| self.record(started_at.elapsed()))
    }

    /// Writes the buckets and the sum, in seconds as Prometheus expects.
    pub(super) fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let bounds = BOUNDS_MICROS
            .iter()
            .map(|micros| *micros as f64 / MICROS_PER_SECOND)
            .chain([f64::INFINITY]);
        let counts = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed));
        let buckets = bounds.zip(counts).collect::<Vec<_>>();

        // The count is derived from the same loads as the buckets, so the two agree even while
        // other threads record. The sum is loaded separately, and may be off by what they record
        // meanwhile.
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = self.sum_micros.load(Ordering::Relaxed) as f64 / MICROS_PER_SECOND;
        let exemplars = None;
        encoder.encode_histogram::<[(&str, &str); 0]>(sum, count, &buckets, exemplars)
    }
}
