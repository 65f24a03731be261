//! Set operations on times. A set is a list of [`Span`]s, such as all outages of one server.
//!
//! The inputs may be unsorted and may overlap. Each result is sorted, and its spans are not empty
//! and do not touch. For example, the union of 5..8, 1..3 and 3..4 is 1..4 and 5..8.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::Span;

pub type SpansByNode = BTreeMap<NodeId, Vec<Span>>;

/// Returns the times that are in any of the spans.
pub fn union(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut spans: Vec<Span> = spans.into_iter().filter(|span| !span.is_empty()).collect();
    spans.sort_unstable();

    // Merge in place: a span that touches its predecessor extends it, and is then removed.
    spans.dedup_by(|next, last| {
        let touches = next.from <= last.to;
        if touches {
            last.to = last.to.max(next.to);
        }
        touches
    });
    spans
}

/// Returns the times that are in both sets.
pub fn intersection(left: &[Span], right: &[Span]) -> Vec<Span> {
    let mut common = Vec::new();
    for span in left {
        common.extend(right.iter().filter_map(|other| span.meet(*other)));
    }
    union(common)
}

/// Returns the times of `spans` that are not in `removed`.
pub fn difference(spans: &[Span], removed: &[Span]) -> Vec<Span> {
    // Only the gaps before, between and after the removed spans remain.
    let mut gaps = Vec::new();
    let mut from = 0;
    for span in union(removed.iter().copied()) {
        gaps.push(Span { from, to: span.from });
        from = span.to;
    }
    gaps.push(Span { from, to: u64::MAX });

    intersection(spans, &gaps)
}

/// Returns the times that are in none of the spans.
pub fn complement(spans: &[Span]) -> Vec<Span> {
    difference(&[Span { from: 0, to: u64::MAX }], spans)
}

/// Returns the total length of disjoint spans, in nanoseconds.
pub fn total(spans: &[Span]) -> u64 {
    spans.iter().map(|span| span.len()).sum()
}
