//! Finds the periods in which the nodes' local member lists of a group differed.
//!
//! The evidence is *views*: samples of one node's state. Nodes are sampled one after another while
//! clients write, so a single pair of differing views proves nothing. A period counts only while
//! one node had a member in every view and another node lacked it in every view:
//!
//! ```text
//! node 1 has alice     no    yes   yes   yes   yes   yes
//! node 2 has alice        no    no    no    no    yes
//! disagreement                 |------------|
//! ```
//!
//! Each period is therefore underestimated by up to two sampling intervals.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::{Span, ms};
use super::spans;
use super::timeline::{ObservedView, Timeline};

/// A node counts as unobserved during any longer gap between two of its views.
pub(crate) const GAP_NS: u64 = 2_000_000_000;
/// Minimum length of a reported disagreement. Shorter ones are sampling artefacts.
const SHORTEST_NS: u64 = 200_000_000;

/// A continuous period in which nodes disagreed about some member of a group.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MemberDisagreement {
    pub group: String,
    pub from_ms: f64,
    pub to_ms: f64,
}

/// A period in which consecutive views of one node all had a member.
struct ListedMember<'a> {
    group: &'a str,
    member: &'a str,
    span: Span,
}

/// Returns the disagreements by group, then by time.
pub fn find(timeline: &Timeline) -> Vec<MemberDisagreement> {
    let nodes = timeline.run.header.nodes.iter();
    let all_series: Vec<Vec<&ObservedView>> =
        nodes.flat_map(|node| unbroken_views(timeline, *node)).collect();

    // Compare each series with all that overlap it. That includes the series itself, which does no
    // harm, because it has the member throughout.
    let mut by_group = BTreeMap::<&str, Vec<Span>>::new();
    for series in &all_series {
        let concurrent: Vec<_> =
            all_series.iter().filter(|other| extent(other).touches(extent(series))).collect();
        for listed in listed_members(series) {
            for other in &concurrent {
                by_group.entry(listed.group).or_default().extend(missing_in(other, &listed));
            }
        }
    }

    // Disagreements about different members of one group merge into one period.
    let mut found = Vec::new();
    for (group, periods) in by_group {
        for span in spans::union(periods) {
            if span.len() >= SHORTEST_NS {
                let group = group.to_owned();
                found.push(MemberDisagreement {
                    group,
                    from_ms: ms(span.from),
                    to_ms: ms(span.to),
                });
            }
        }
    }
    found
}

/// Returns the period that a series of views covers. The series must not be empty.
fn extent(series: &[&ObservedView]) -> Span {
    Span { from: series[0].at, to: series[series.len() - 1].at }
}

/// Returns the parts of the period in which one node listed a member, and these views lacked it.
fn missing_in(series: &[&ObservedView], listed: &ListedMember) -> Vec<Span> {
    // Only the views during the period matter, and one more on either side.
    let start = series.partition_point(|seen| seen.at <= listed.span.from).saturating_sub(1);
    let end = series.partition_point(|seen| seen.from < listed.span.to) + 1;
    let nearby = &series[start..end.clamp(start, series.len())];

    let lacking = spans_where(nearby, |seen| !has(seen, listed.group, listed.member));
    lacking.into_iter().filter_map(|span| span.meet(listed.span)).collect()
}

/// Returns a node's views, split into series wherever the node was stopped or unobserved.
pub fn unbroken_views<'t, 'a>(
    timeline: &'t Timeline<'a>,
    node: NodeId,
) -> Vec<Vec<&'t ObservedView<'a>>> {
    let views: Vec<&ObservedView> =
        timeline.views.iter().filter(|seen| seen.node == node).collect();
    let series = views.chunk_by(|one, next| {
        let between = Span { from: one.at, to: next.at };
        between.len() <= GAP_NS && !timeline.faults.stopped_within(node, between)
    });
    series.map(<[_]>::to_vec).collect()
}

/// Returns the periods in which a predicate held for consecutive views, from the end of the first
/// view to the start of the last.
pub fn spans_where(views: &[&ObservedView], is_true: impl Fn(&ObservedView) -> bool) -> Vec<Span> {
    let mut spans = Vec::new();
    for streak in views.split(|seen| !is_true(seen)) {
        if let (Some(first), Some(last)) = (streak.first(), streak.last())
            && first.at < last.from
        {
            spans.push(Span { from: first.at, to: last.from });
        }
    }
    spans
}

fn has(seen: &ObservedView, group: &str, member: &str) -> bool {
    seen.view.groups.get(group).is_some_and(|members| members.contains(member))
}

/// Returns every period in which consecutive views of the series had some member.
fn listed_members<'a>(series: &[&ObservedView<'a>]) -> Vec<ListedMember<'a>> {
    let mut open = BTreeMap::<(&str, &str), Span>::new();
    let mut closed = Vec::new();
    for seen in series {
        // A view ends the periods of the members that it lacks, and starts or extends the others.
        closed.extend(open.extract_if(.., |(group, member), _| !has(seen, group, member)));
        for (group, members) in &seen.view.groups {
            for member in members {
                let span = open.entry((group, member)).or_insert(Span::at(seen.at));
                span.to = seen.from;
            }
        }
    }
    closed.extend(open);

    closed
        .into_iter()
        .filter(|(_, span)| !span.is_empty())
        .map(|((group, member), span)| ListedMember { group, member, span })
        .collect()
}
