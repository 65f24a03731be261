//! Sets of times, as lists of [`Span`]s. Each result is sorted, and its spans do not touch.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::Span;

pub type SpansByNode = BTreeMap<NodeId, Vec<Span>>;

/// Returns the times that are in any of the spans.
pub fn union(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut spans: Vec<Span> = spans.into_iter().filter(|span| !span.is_empty()).collect();
    spans.sort_unstable();
    spans.dedup_by(|next, last| {
        let overlaps = next.from <= last.to;
        if overlaps {
            last.to = last.to.max(next.to);
        }
        overlaps
    });
    spans
}

/// Returns the times that are in both sets.
pub fn intersection(one: &[Span], other: &[Span]) -> Vec<Span> {
    union(one.iter().flat_map(|one| other.iter().filter_map(|other| one.meet(*other))))
}

/// Returns the times of `spans` that are not in `removed`.
pub fn difference(spans: &[Span], removed: &[Span]) -> Vec<Span> {
    let mut kept = Vec::new();
    let mut from = 0;
    for span in union(removed.iter().copied()) {
        kept.push(Span { from, to: span.from });
        from = span.to;
    }
    kept.push(Span { from, to: u64::MAX });
    intersection(spans, &kept)
}

/// Returns the times that are in none of the spans.
pub fn complement(spans: &[Span]) -> Vec<Span> {
    difference(&[Span { from: 0, to: u64::MAX }], spans)
}

/// Returns the total length of disjoint spans, in nanoseconds.
pub fn total(spans: &[Span]) -> u64 {
    spans.iter().map(|span| span.len()).sum()
}
