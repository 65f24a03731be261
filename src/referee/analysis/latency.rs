//! Latency of successful operations.

use serde::Serialize;

use super::faults::ms;
use super::timeline::Timeline;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Quantiles {
    /// Number of samples.
    pub count: usize,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

impl Quantiles {
    /// Computes the quantiles of durations in nanoseconds. Returns `None` if there are no samples.
    pub fn of(times: Vec<u64>) -> Option<Self> {
        let count = times.len();
        let (p50_ms, p99_ms, max_ms) = percentiles_ms(times);
        (count > 0).then_some(Self { count, p50_ms, p99_ms, max_ms })
    }
}

/// Returns the latency of the served requests, by the second of their invocation.
pub fn by_second(timeline: &Timeline) -> Vec<Option<Quantiles>> {
    let mut seconds = vec![Vec::new(); (timeline.run_end() / 1_000_000_000) as usize + 1];
    for op in timeline.ops.iter().filter(|op| op.acked().is_some()) {
        seconds[(op.invoked / 1_000_000_000) as usize].push(op.span().len());
    }
    seconds.into_iter().map(Quantiles::of).collect()
}

/// Returns the median, the 99th percentile and the maximum of times, from nanoseconds to
/// milliseconds. All are zero if there are no times.
pub fn percentiles_ms(mut times: Vec<u64>) -> (f64, f64, f64) {
    times.sort_unstable();
    let at = |q: f64| {
        times.get(((times.len() as f64 * q).ceil() as usize).max(1) - 1).copied().map_or(0.0, ms)
    };
    (at(0.5), at(0.99), at(1.0))
}
