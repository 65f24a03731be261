//! Each node's views in order, with a lower bound on how up to date each view is.
//!
//! A node applies another node's writes in order (protocol A2, C8). A view that contains a grant
//! therefore includes everything that the granting node did before the grant was requested. This
//! needs no assumption about faults or the speed of the machine.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::faults::{Span, ns};
use super::grants::AckedGrant;
use super::timeline::{ObservedView, Timeline};

pub struct Horizons<'t>(BTreeMap<NodeId, Vec<DatedView<'t>>>);

pub struct DatedView<'t> {
    pub seen: &'t ObservedView<'t>,
    /// For each node, a time before which all of its writes are included in the view.
    pub includes: BTreeMap<NodeId, u64>,
}

impl<'t> Horizons<'t> {
    pub fn of(timeline: &'t Timeline) -> Self {
        let grants = fresh_grants(timeline);
        let mut by_node: BTreeMap<NodeId, Vec<DatedView>> = BTreeMap::new();
        for seen in &timeline.views {
            let views = by_node.entry(seen.node).or_default();
            let is_same_process = |last: &&DatedView| {
                !was_killed(timeline, seen.node, Span { from: last.seen.from, to: seen.at })
            };
            let mut includes = views
                .last()
                .filter(is_same_process)
                .map(|last| last.includes.clone())
                .unwrap_or_default();
            for (name, (_, token)) in &seen.view.names {
                let Some(grant) = grants.get(&(name.as_str(), token.as_str())) else { continue };
                let time = includes.entry(grant.node.unwrap_or_default()).or_default();
                *time = grant.invoked.max(*time);
            }
            views.push(DatedView { seen, includes });
        }
        Self(by_node)
    }

    /// Returns each node's views that ended after the given time.
    pub fn after(&self, time: u64) -> impl Iterator<Item = &[DatedView<'t>]> {
        self.0
            .values()
            .map(move |views| &views[views.partition_point(|view| view.seen.at <= time)..])
    }

    /// Returns the node's views that lie within the span.
    pub fn within(&self, node: NodeId, span: Span) -> &[DatedView<'t>] {
        let views = self.0.get(&node).map_or(&[][..], Vec::as_slice);
        let views = &views[views.partition_point(|view| view.seen.from < span.from)..];
        &views[..views.partition_point(|view| view.seen.at <= span.to)]
    }

    /// Returns the node's last view that ended before the span, and its first that began after it.
    pub fn around(
        &self,
        node: NodeId,
        span: Span,
    ) -> (Option<&DatedView<'t>>, Option<&DatedView<'t>>) {
        let views = self.0.get(&node).map_or(&[][..], Vec::as_slice);
        let before = &views[..views.partition_point(|view| view.seen.at < span.from)];
        (before.last(), views[before.len()..].iter().find(|view| view.seen.from > span.to))
    }
}

impl DatedView<'_> {
    /// Returns a time before which all of the node's writes are included in the view.
    pub fn includes_of(&self, node: NodeId) -> u64 {
        self.includes.get(&node).copied().unwrap_or(0)
    }
}

/// Returns the grants that acknowledged operations have made, by key and fencing token.
pub fn fresh_grants<'t>(timeline: &'t Timeline) -> HashMap<(&'t str, &'t str), &'t AckedGrant<'t>> {
    let grants = timeline.names.all().chain(timeline.groups.all()).filter(|grant| grant.fresh);
    grants.map(|grant| ((grant.key, grant.token), grant)).collect()
}

/// Returns whether the node's process may have ended within the span.
pub fn was_killed(timeline: &Timeline, node: NodeId, span: Span) -> bool {
    let mut kills =
        timeline.faults.felt().filter(|fault| fault.kills() && fault.nodes.contains(&node));
    kills.any(|fault| fault.felt(u64::MAX).touches(span))
}

/// Returns whether all nodes were connected throughout the span: the machine did not stall, and the
/// recovery time after the last fault had passed.
pub fn is_calm(timeline: &Timeline, span: Span) -> bool {
    let since =
        Span { from: span.from.saturating_sub(ns(timeline.run.bounds.convergence)), to: span.to };
    !timeline.stalls.touch(span)
        && timeline.faults.felt().all(|fault| !fault.felt(u64::MAX).touches(since))
}
