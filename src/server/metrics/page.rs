//! A short way to write metrics to the response of `/metrics`, which is called the *page* here.
//!
//! prometheus-client expects long-lived metric objects, but most of our values are read from the
//! node's state for each request. This wrapper writes such a value directly. A *metric* has a name,
//! a help text and a type, and one *series* for each combination of labels. For example:
//!
//! ```text
//! page.metric("quorate_names", "Registered names").gauges([([("mode", "cp")], 3)])
//! ```
//!
//! writes the metric `quorate_names` with one series, `quorate_names{mode="cp"}`, whose value is 3.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;

use super::histogram::Histogram;

/// The labels of a series that has none.
type NoLabels = [(&'static str, &'static str); 0];
const NO_LABELS: NoLabels = [];

/// A response to `/metrics`, to which one metric is written after the other.
pub(super) struct Page<'p>(pub DescriptorEncoder<'p>);

impl<'p> Page<'p> {
    /// Begins a metric. It is written when it gets its values.
    pub fn metric<'m>(&'m mut self, name: &'m str, help: &'m str) -> Metric<'m, 'p> {
        Metric { page: self, name, help }
    }
}

/// A metric that still needs its type and its values.
///
/// A method in the singular writes one series without labels. A method in the plural writes one
/// series for each pair of labels and a value.
#[must_use]
pub(super) struct Metric<'m, 'p> {
    page: &'m mut Page<'p>,
    name: &'m str,
    help: &'m str,
}

impl Metric<'_, '_> {
    pub fn gauge(self, value: impl Value) -> fmt::Result {
        self.gauges([(NO_LABELS, value)])
    }

    /// Writes a gauge whose value may be unknown. It then has its help text and type, but no
    /// series.
    pub fn optional_gauge(self, value: Option<impl Value>) -> fmt::Result {
        self.gauges(value.map(|value| (NO_LABELS, value)))
    }

    /// Writes a Unix timestamp. Zero means that the event has not happened yet, and is omitted.
    pub fn timestamp(self, seconds: i64) -> fmt::Result {
        self.optional_gauge((seconds > 0).then_some(seconds))
    }

    pub fn gauges<Labels: EncodeLabelSet, V: Value>(
        self,
        series: impl IntoIterator<Item = (Labels, V)>,
    ) -> fmt::Result {
        self.write(MetricType::Gauge, series, |mut encoder, value| {
            encoder.encode_gauge(&value.to_f64())
        })
    }

    pub fn counter(self, count: impl Value) -> fmt::Result {
        self.counters([(NO_LABELS, count)])
    }

    /// Writes counters. The encoder appends `_total` to their name.
    pub fn counters<Labels: EncodeLabelSet, V: Value>(
        self,
        series: impl IntoIterator<Item = (Labels, V)>,
    ) -> fmt::Result {
        self.write(MetricType::Counter, series, |mut encoder, value| {
            encoder.encode_counter(&value.to_f64(), None::<&Exemplar<NoLabels, f64>>)
        })
    }

    pub fn histogram(self, histogram: &Histogram) -> fmt::Result {
        self.histograms([(NO_LABELS, histogram)])
    }

    pub fn histograms<'h, Labels: EncodeLabelSet>(
        self,
        series: impl IntoIterator<Item = (Labels, &'h Histogram)>,
    ) -> fmt::Result {
        self.write(MetricType::Histogram, series, |encoder, histogram| histogram.encode(encoder))
    }

    /// Writes the name, the help text and the type, and then each series.
    fn write<Labels: EncodeLabelSet, V>(
        self,
        kind: MetricType,
        series: impl IntoIterator<Item = (Labels, V)>,
        write_value: impl Fn(MetricEncoder, V) -> fmt::Result,
    ) -> fmt::Result {
        let Page(descriptors) = self.page;
        let mut encoder = descriptors.encode_descriptor(self.name, self.help, None, kind)?;
        for (labels, value) in series {
            write_value(encoder.encode_family(&labels)?, value)?;
        }
        Ok(())
    }
}

/// A value of a gauge or a counter. In Prometheus, every such value is a float.
pub(super) trait Value {
    fn to_f64(self) -> f64;
}

macro_rules! impl_value {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}

impl_value!(i32, i64, u64, usize, f64);

impl Value for bool {
    fn to_f64(self) -> f64 {
        f64::from(u8::from(self))
    }
}
