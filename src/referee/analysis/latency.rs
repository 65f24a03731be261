//! Latency of successful operations: with and without faults, and for each second.

use std::collections::BTreeMap;

use serde::Serialize;

use super::availability::Period;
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

#[derive(Clone, Debug, Serialize)]
pub struct Latency {
    /// Operations that did not overlap any fault.
    pub no_fault: Option<Quantiles>,
    /// The same operations, by their kind.
    pub no_fault_by_call: BTreeMap<&'static str, Quantiles>,
    /// All other operations at nodes that were up.
    pub in_faults: Option<Quantiles>,
    /// By the second of the invocation.
    pub seconds: Vec<Option<Quantiles>>,
}

pub fn find(timeline: &Timeline) -> Latency {
    let mut by_call = BTreeMap::<&str, Vec<u64>>::new();
    let mut in_faults = Vec::new();
    let mut seconds = vec![Vec::new(); (timeline.run_end() / 1_000_000_000) as usize + 1];
    for op in &timeline.ops {
        let Some(took) = op.acked().map(|acked| acked - op.invoked) else { continue };
        match Period::of(timeline, op) {
            Period::NoFault => by_call.entry(op.f()).or_default().push(took),
            Period::NotCounted => {}
            _ => in_faults.push(took),
        }
        seconds[(op.invoked / 1_000_000_000) as usize].push(took);
    }
    Latency {
        no_fault: Quantiles::of(by_call.values().flatten().copied().collect()),
        no_fault_by_call: by_call
            .into_iter()
            .filter_map(|(f, times)| Some((f, Quantiles::of(times)?)))
            .collect(),
        in_faults: Quantiles::of(in_faults),
        seconds: seconds.into_iter().map(Quantiles::of).collect(),
    }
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
