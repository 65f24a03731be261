//! Each node's views in order, and how recent each of them certainly is.
//!
//! A node applies the writes of another node in order (protocol A2, C8). So a view that has a grant
//! includes everything that the grant's node did before the grant was asked for. That needs no
//! assumption about faults, or about how fast the machine is.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::faults::{Span, ns};
use super::grants::AckedGrant;
use super::timeline::{Observation, Timeline};

pub struct Horizons<'t>(BTreeMap<NodeId, Vec<DatedView<'t>>>);

pub struct DatedView<'t> {
    pub seen: &'t Observation<'t>,
    /// By node: a time such that the view includes all that this node did before.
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

    /// Returns the views of each node that ended after that time.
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
    /// Returns a time such that the view includes all that the node did before.
    pub fn includes_of(&self, node: NodeId) -> u64 {
        self.includes.get(&node).copied().unwrap_or(0)
    }
}

/// Returns the grants that acknowledged calls have made, by key and token.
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

/// Returns whether all nodes were in contact during the span: the machine did not stall, and they
/// had had their time to recover from the last fault.
pub fn is_calm(timeline: &Timeline, span: Span) -> bool {
    let since =
        Span { from: span.from.saturating_sub(ns(timeline.run.bounds.convergence)), to: span.to };
    !timeline.stalls.touch(span)
        && timeline.faults.felt().all(|fault| !fault.felt(u64::MAX).touches(since))
}
