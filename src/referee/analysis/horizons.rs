//! Finds out how up to date each view is, without relying on any time limit.
//!
//! A *view* is a sample of one node's local state. Its *horizon* for some node is a time before
//! which all writes of that node are included in the view.
//!
//! A node applies another node's writes in order (protocol A2, C8). A view that contains a *grant*
//! (one registration of a name) therefore includes everything that the granting node did before the
//! grant was requested. For example:
//!
//! ```text
//! at 3 s  node 1 deletes job-1
//! at 5 s  a client asks node 1 for job-2, and gets it
//! at 9 s  a view of node 2 shows that grant of job-2
//! ```
//!
//! The view's horizon for node 1 is 5 s, so node 2 must also have applied the deletion of job-1.
//! This holds whatever the faults and the speed of the machine.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::faults::{Span, ns};
use super::grants::AckedGrant;
use super::timeline::{ObservedView, Timeline};

/// The views of each node, in the order in which they ended. The horizons never decrease from one
/// view to the next, unless the node may have been killed in between and lost its memory.
pub struct Horizons<'t> {
    by_node: BTreeMap<NodeId, Vec<DatedView<'t>>>,
}

/// A view with its horizons.
pub struct DatedView<'t> {
    pub seen: &'t ObservedView<'t>,
    /// The horizon for each node, in nanoseconds of the run.
    pub includes: BTreeMap<NodeId, u64>,
}

impl<'t> Horizons<'t> {
    pub fn of(timeline: &'t Timeline) -> Self {
        let grants = fresh_grants(timeline);
        let mut by_node: BTreeMap<NodeId, Vec<DatedView>> = BTreeMap::new();
        for seen in &timeline.views {
            let views = by_node.entry(seen.node).or_default();

            // A process still includes everything that its previous view included.
            let mut includes = BTreeMap::new();
            if let Some(previous) = views.last() {
                let both_views = Span { from: previous.seen.from, to: seen.at };
                if !was_killed(timeline, seen.node, both_views) {
                    includes = previous.includes.clone();
                }
            }

            // Each name in the view can advance the horizon for the node that granted it.
            for (name, (_, token)) in &seen.view.names {
                let Some(grant) = grants.get(&(name.as_str(), token.as_str())) else { continue };
                let horizon = includes.entry(grant.node.unwrap_or_default()).or_default();
                *horizon = grant.invoked.max(*horizon);
            }

            views.push(DatedView { seen, includes });
        }
        Self { by_node }
    }

    /// Returns each node's views that ended after the given time.
    pub fn after(&self, time: u64) -> impl Iterator<Item = &[DatedView<'t>]> {
        self.by_node.values().map(move |views| {
            let first = views.partition_point(|view| view.seen.at <= time);
            &views[first..]
        })
    }

    /// Returns the node's views that lie within the span.
    pub fn within(&self, node: NodeId, span: Span) -> &[DatedView<'t>] {
        let views = self.views_of(node);
        let first = views.partition_point(|view| view.seen.from < span.from);
        let count = views[first..].partition_point(|view| view.seen.at <= span.to);
        &views[first..first + count]
    }

    /// Returns the node's last view that ended before the span, and its first that began after it.
    pub fn around(
        &self,
        node: NodeId,
        span: Span,
    ) -> (Option<&DatedView<'t>>, Option<&DatedView<'t>>) {
        let views = self.views_of(node);
        let (before, rest) = views.split_at(views.partition_point(|view| view.seen.at < span.from));
        (before.last(), rest.iter().find(|view| view.seen.from > span.to))
    }

    fn views_of(&self, node: NodeId) -> &[DatedView<'t>] {
        self.by_node.get(&node).map_or(&[], Vec::as_slice)
    }
}

impl DatedView<'_> {
    /// Returns the view's horizon for the node, which is 0 if nothing is known.
    pub fn includes_of(&self, node: NodeId) -> u64 {
        self.includes.get(&node).copied().unwrap_or(0)
    }
}

/// Returns the grants whose creation was acknowledged, by key and fencing token.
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
    let recovery_ns = ns(timeline.run.bounds.convergence);
    let with_recovery = Span { from: span.from.saturating_sub(recovery_ns), to: span.to };
    !timeline.stalls.touch(span)
        && timeline.faults.felt().all(|fault| !fault.felt(u64::MAX).touches(with_recovery))
}
