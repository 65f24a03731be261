//! Writes metrics to the page that Prometheus scrapes.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;

use super::histogram::Histogram;

/// The labels of a metric without labels.
pub(super) const NONE: [(&str, &str); 0] = [];

/// Writes one metric after the other.
pub(super) struct Page<'p>(pub DescriptorEncoder<'p>);

/// A value of a gauge or a counter.
pub(super) trait Value {
    fn number(self) -> f64;
}

macro_rules! values {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn number(self) -> f64 {
                self as f64
            }
        }
    )*};
}

values!(i32, i64, u64, usize, f64);

impl Value for bool {
    fn number(self) -> f64 {
        f64::from(u8::from(self))
    }
}

impl Page<'_> {
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Value) -> fmt::Result {
        self.gauges(name, help, [(NONE, value)])
    }

    /// Writes a Unix timestamp. Zero means that the event has not happened yet, and is omitted.
    pub fn timestamp(&mut self, name: &str, help: &str, seconds: i64) -> fmt::Result {
        self.gauges(name, help, (seconds > 0).then_some((NONE, seconds)))
    }

    pub fn gauges<L: EncodeLabelSet, V: Value>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        self.metric(name, help, MetricType::Gauge, values, |mut encoder, value| {
            encoder.encode_gauge(&value.number())
        })
    }

    pub fn counter(&mut self, name: &str, help: &str, count: u64) -> fmt::Result {
        self.counters(name, help, [(NONE, count)])
    }

    /// Writes counters; the name gets `_total`.
    pub fn counters<L: EncodeLabelSet, V: Value>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        self.metric(name, help, MetricType::Counter, values, |mut encoder, value| {
            encoder.encode_counter(&value.number(), None::<&Exemplar<[(&str, &str); 0], f64>>)
        })
    }

    pub fn histograms<'h, L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, &'h Histogram)>,
    ) -> fmt::Result {
        self.metric(name, help, MetricType::Histogram, values, |encoder, histogram| {
            histogram.encode(encoder)
        })
    }

    fn metric<L: EncodeLabelSet, V>(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        values: impl IntoIterator<Item = (L, V)>,
        write: impl Fn(MetricEncoder, V) -> fmt::Result,
    ) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, kind)?;
        values
            .into_iter()
            .try_for_each(|(labels, value)| write(encoder.encode_family(&labels)?, value))
    }
}
