//! Finds the periods in which the nodes' local member lists of a group differed.
//!
//! Nodes are sampled one after another while clients write, so a single pair of differing views
//! proves nothing. A period counts only while one node had a member in every view and another node
//! lacked it in every view. Each period is therefore underestimated by up to two sampling
//! intervals.

use std::collections::{BTreeMap, BTreeSet};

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

/// Returns the disagreements by group, then by time.
pub fn find(timeline: &Timeline) -> Vec<MemberDisagreement> {
    let series: Vec<Vec<&ObservedView>> =
        timeline.run.header.nodes.iter().flat_map(|node| unbroken_views(timeline, *node)).collect();
    let mut spans = BTreeMap::<&str, Vec<Span>>::new();
    let lasts = |views: &[&ObservedView]| Span { from: views[0].at, to: views[views.len() - 1].at };
    for views in &series {
        let concurrent: Vec<_> =
            series.iter().filter(|others| lasts(others).touches(lasts(views))).collect();
        for (group, member, had) in memberships(views) {
            // The node's own series need not be excluded, because it has the member throughout.
            for others in &concurrent {
                let first = others.partition_point(|seen| seen.at <= had.from).saturating_sub(1);
                let last =
                    (others.partition_point(|seen| seen.from < had.to) + 1).min(others.len());
                let lacked =
                    spans_where(&others[first..last.max(first)], |seen| !has(seen, group, member));
                spans
                    .entry(group)
                    .or_default()
                    .extend(lacked.into_iter().filter_map(|lacked| lacked.meet(had)));
            }
        }
    }
    let of_group = |(group, spans): (&str, Vec<Span>)| {
        let found = |span: Span| MemberDisagreement {
            group: group.to_owned(),
            from_ms: ms(span.from),
            to_ms: ms(span.to),
        };
        spans::union(spans)
            .into_iter()
            .filter(|span| span.len() >= SHORTEST_NS)
            .map(found)
            .collect::<Vec<_>>()
    };
    spans.into_iter().flat_map(of_group).collect()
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
    let rows = views.split(|seen| !is_true(seen));
    let spans = rows.filter_map(|row| Some(Span { from: row.first()?.at, to: row.last()?.from }));
    spans.filter(|span| !span.is_empty()).collect()
}

fn has(seen: &ObservedView, group: &str, member: &str) -> bool {
    seen.view.groups.get(group).is_some_and(|members| members.contains(member))
}

/// Returns each group and member, with every period in which consecutive views contained that
/// member.
fn memberships<'a>(views: &[&ObservedView<'a>]) -> Vec<(&'a str, &'a str, Span)> {
    let mut open = BTreeMap::<(&str, &str), Span>::new();
    let mut closed = Vec::new();
    for seen in views {
        let groups = seen.view.groups.iter();
        let now: BTreeSet<(&str, &str)> = groups
            .flat_map(|(group, members)| members.iter().map(move |m| (group.as_str(), m.as_str())))
            .collect();
        closed.extend(open.extract_if(.., |key, _| !now.contains(key)));
        for key in now {
            open.entry(key).or_insert(Span::at(seen.at)).to = seen.from;
        }
    }
    let all = closed.into_iter().chain(open).filter(|(_, span)| !span.is_empty());
    all.map(|((group, member), span)| (group, member, span)).collect()
}
