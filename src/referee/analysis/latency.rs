//! Summarises durations as quantiles, and measures the latency of acknowledged operations.

use serde::Serialize;

use super::faults::{ms, second_of};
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
    pub fn of(mut times: Vec<u64>) -> Option<Self> {
        if times.is_empty() {
            return None;
        }

        times.sort_unstable();
        Some(Self {
            count: times.len(),
            p50_ms: ms(quantile(&times, 0.5)),
            p99_ms: ms(quantile(&times, 0.99)),
            max_ms: ms(quantile(&times, 1.0)),
        })
    }
}

/// Returns the latency of the served requests, by the second of their invocation.
pub fn by_second(timeline: &Timeline) -> Vec<Option<Quantiles>> {
    let mut seconds = vec![Vec::new(); second_of(timeline.run_end()) + 1];
    for op in timeline.ops.iter().filter(|op| op.acked().is_some()) {
        seconds[second_of(op.invoked)].push(op.span().len());
    }
    seconds.into_iter().map(Quantiles::of).collect()
}

/// Picks a sample by the nearest-rank method, so the median of 1, 2, 3 and 4 is 2.
fn quantile(sorted: &[u64], fraction: f64) -> u64 {
    let rank = (sorted.len() as f64 * fraction).ceil() as usize;
    sorted[rank - 1]
}
