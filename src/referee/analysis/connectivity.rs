//! The servers and links that were really down at each time. The report and the liveness rule use
//! this, and never the name of a fault.

use std::collections::BTreeSet;

use quorate_api::NodeId;

use super::faults::{RecordedFault, Span};
use super::spans;
use super::timeline::Timeline;
use crate::run::faults::active::audience;

/// The state of a cluster under some faults.
pub struct Connectivity<'t> {
    nodes: &'t [NodeId],
    pub faults: Vec<&'t RecordedFault>,
}

impl<'t> Connectivity<'t> {
    /// Returns the state that one fault causes by itself.
    pub fn under(timeline: &'t Timeline, fault: &'t RecordedFault) -> Self {
        Self { nodes: &timeline.run.header.nodes, faults: vec![fault] }
    }

    /// Returns the state under the faults that may have been active at some time within the span.
    fn during(timeline: &'t Timeline, span: Span) -> Self {
        let is_active =
            |fault: &&RecordedFault| fault.felt(timeline.run_end()).meet(span).is_some();
        let faults = timeline.faults.felt().filter(is_active).collect();
        Self { nodes: &timeline.run.header.nodes, faults }
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        !self.faults.iter().any(|fault| fault.stops_node(node))
    }

    /// Returns whether no partition blocks either direction between the servers.
    fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        let mut links = self.faults.iter().flat_map(|fault| &fault.partition);
        !links.any(|link| [(one, other), (other, one)].contains(link))
    }

    /// Returns whether some server is stopped, or some link is cut.
    pub fn is_broken(&self) -> bool {
        self.faults.iter().any(|fault| fault.stops() || !fault.partition.is_empty())
    }

    /// Returns whether a majority runs within reach of this server, which need not run itself.
    pub fn reaches_majority(&self, node: NodeId) -> bool {
        let peers = self.nodes.iter().filter(|peer| self.is_up(**peer));
        peers.filter(|peer| self.is_linked(node, **peer)).count() * 2 > self.nodes.len()
    }

    /// Returns whether some running server reaches a majority.
    pub fn has_majority(&self) -> bool {
        self.nodes.iter().any(|node| self.is_up(*node) && self.reaches_majority(*node))
    }

    /// Returns the servers that are linked to this one, even if only indirectly.
    fn side_of(&self, node: NodeId) -> BTreeSet<NodeId> {
        audience(node, |from| {
            self.nodes.iter().copied().filter(|to| self.is_linked(from, *to)).collect()
        })
    }

    /// Returns the groups of servers that have no links to each other, the smallest first. A
    /// cluster that is connected, even if only indirectly, has no sides.
    pub fn sides(&self) -> Vec<Vec<NodeId>> {
        let sides: BTreeSet<_> = self.nodes.iter().map(|node| self.side_of(*node)).collect();
        let mut sides: Vec<Vec<NodeId>> = sides.into_iter().map(Vec::from_iter).collect();
        sides.sort_by_key(Vec::len);
        if sides.len() > 1 { sides } else { Vec::new() }
    }
}

/// Divides the whole run into periods with the same faults. A fault counts from the start of its
/// injection until it is healed everywhere.
pub fn periods<'t>(timeline: &'t Timeline) -> Vec<(Span, Connectivity<'t>)> {
    let end = timeline.run_end();
    let felt = timeline.faults.felt().map(|fault| fault.felt(end));
    let times: BTreeSet<u64> = felt.flat_map(|span| [span.from, span.to]).chain([0, end]).collect();
    let spans =
        times.iter().zip(times.iter().skip(1)).map(|(from, to)| Span { from: *from, to: *to });
    spans.map(|span| (span, Connectivity::during(timeline, span))).collect()
}

/// Returns the periods in which no fault began or ended, so that the state is certain.
pub fn steady_periods<'t>(timeline: &'t Timeline) -> Vec<(Span, Connectivity<'t>)> {
    let changes = timeline.faults.felt().flat_map(|fault| [Some(fault.begin), fault.end]).flatten();
    let changes: Vec<Span> = changes.collect();
    let steady =
        periods(timeline).into_iter().flat_map(|(span, _)| spans::difference(&[span], &changes));
    steady.map(|span| (span, Connectivity::during(timeline, span))).collect()
}

/// Returns the periods in which a server may have been stopped.
pub fn stopped(timeline: &Timeline, node: NodeId) -> Vec<Span> {
    let stops = timeline.faults.felt().filter(|fault| fault.stops_node(node));
    spans::union(stops.map(|fault| fault.felt(timeline.run_end())))
}

/// Returns the periods in which a partition may have blocked the link between two servers.
pub fn apart(timeline: &Timeline, one: NodeId, other: NodeId) -> Vec<Span> {
    let faults = timeline.faults.felt();
    let cuts = faults.filter(|fault| !Connectivity::under(timeline, fault).is_linked(one, other));
    spans::union(cuts.map(|fault| fault.felt(timeline.run_end())))
}
