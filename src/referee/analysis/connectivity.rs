//! The servers and links that were really down at each time. The report and the liveness rule use
//! this, and never the name of a fault.

use std::collections::BTreeSet;

use quorate_api::NodeId;

use super::faults::{RecordedFault, Span};
use super::spans;
use super::timeline::Timeline;
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::audience;

/// The state of a cluster under some faults.
pub struct Connectivity<'t> {
    nodes: &'t [NodeId],
    pub faults: Vec<&'t RecordedFault>,
    /// The servers whose restart is under way. They may already talk to their peers, but count as
    /// down unless they have `returned`. Only [`steady_periods`] fills in these two sets.
    pub starting: BTreeSet<NodeId>,
    /// The starting servers that have acknowledged a write.
    pub returned: BTreeSet<NodeId>,
}

impl<'t> Connectivity<'t> {
    fn new(timeline: &'t Timeline, faults: Vec<&'t RecordedFault>) -> Self {
        let nodes = &timeline.run.header.nodes;
        Self { nodes, faults, starting: BTreeSet::new(), returned: BTreeSet::new() }
    }

    /// Returns the state that one fault causes by itself.
    pub fn under(timeline: &'t Timeline, fault: &'t RecordedFault) -> Self {
        Self::new(timeline, vec![fault])
    }

    /// Returns the state under the faults that may have been active at some time within the span.
    fn during(timeline: &'t Timeline, span: Span) -> Self {
        let is_active =
            |fault: &&RecordedFault| fault.felt(timeline.run_end()).meet(span).is_some();
        Self::new(timeline, timeline.faults.felt().filter(is_active).collect())
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.returned.contains(&node) || !self.faults.iter().any(|fault| fault.stops_node(node))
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

    /// Returns whether this server is linked to a majority, even if only indirectly.
    pub fn is_on_majority_side(&self, node: NodeId) -> bool {
        self.side_of(node).into_iter().any(|peer| self.reaches_majority(peer))
    }

    /// Returns whether starting servers may have given this server a majority, even indirectly.
    pub fn may_have_gained_majority(&self, node: NodeId) -> bool {
        let may_run = |peer: NodeId| self.is_up(peer) || self.starting.contains(&peer);
        !self.starting.is_empty() && self.may_reach_majority(node, may_run)
    }

    /// Returns whether partitions keep this server from a majority, even if all servers run.
    pub fn is_cut_off(&self, node: NodeId) -> bool {
        !self.may_reach_majority(node, |_| true)
    }

    fn may_reach_majority(&self, node: NodeId, may_run: impl Fn(NodeId) -> bool) -> bool {
        // A replacement has a new id, which a partition does not block until it has joined.
        let is_replaced = |node: NodeId| {
            self.faults.iter().any(|fault| fault.removes() && fault.nodes.contains(&node))
        };
        let may_reach = |from: NodeId, to: NodeId| {
            may_run(to) && (self.is_linked(from, to) || is_replaced(from) || is_replaced(to))
        };

        let reached = audience(node, |from| {
            self.nodes.iter().copied().filter(|to| may_reach(from, *to)).collect()
        });
        reached.len() * 2 > self.nodes.len()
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
    let spans = divide_run(timeline, []).into_iter();
    spans.map(|span| (span, Connectivity::during(timeline, span))).collect()
}

/// Divides the run at the outer edges of each fault, and at some further times.
fn divide_run(timeline: &Timeline, further: impl IntoIterator<Item = u64>) -> Vec<Span> {
    let end = timeline.run_end();
    let felt = timeline.faults.felt().map(|fault| fault.felt(end));
    let edges = felt.flat_map(|span| [span.from, span.to]);
    let times: BTreeSet<u64> = edges.chain([0, end]).chain(further).collect();
    times.iter().zip(times.iter().skip(1)).map(|(from, to)| Span { from: *from, to: *to }).collect()
}

/// Returns the periods in which no fault began or ended, so that the state is certain. A restart
/// has periods of its own, because it leaves only the state of the starting servers in doubt.
pub fn steady_periods<'t>(timeline: &'t Timeline) -> Vec<(Span, Connectivity<'t>)> {
    let mut changes = Vec::new();
    let mut starting = Vec::new();
    let mut returned = Vec::new();
    for fault in timeline.faults.felt() {
        changes.push(fault.begin);
        let Some(restart) = fault.restart() else {
            changes.extend(fault.end);
            continue;
        };

        // After a disk fault, a write may still come from the old process.
        let has_exited = !matches!(fault.action, ActionName::FillDisk | ActionName::Corrupt);

        // The history records only when the last server of a restart was ready.
        for node in fault.nodes.iter().copied() {
            starting.push((node, restart));
            if has_exited && let Some(from) = first_write(timeline, node, restart) {
                returned.push((node, Span { from, ..restart }));
            }
        }
    }

    let servers_within = |all: &[(NodeId, Span)], span: Span| {
        all.iter().filter(|(_, own)| own.meet(span).is_some()).map(|(node, _)| *node).collect()
    };
    let state = |span: Span| Connectivity {
        starting: servers_within(&starting, span),
        returned: servers_within(&returned, span),
        ..Connectivity::during(timeline, span)
    };
    let parts = divide_run(timeline, starting.iter().chain(&returned).map(|(_, span)| span.from));
    let steady = parts.into_iter().flat_map(|span| spans::difference(&[span], &changes));
    steady.map(|span| (span, state(span))).collect()
}

/// Returns when a server first acknowledged a change during its restart. Returns `None` for all
/// servers if any start had failed by its end, because the servers that run are then uncertain.
fn first_write(timeline: &Timeline, node: NodeId, restart: Span) -> Option<u64> {
    let mut earlier = timeline.faults.felt().filter(|fault| fault.begin.from < restart.to);
    if earlier.any(|fault| !fault.failed_starts.is_empty() || fault.is_doubtful()) {
        return None;
    }

    let first = timeline.ops.partition_point(|op| op.invoked < restart.from);
    let during = timeline.ops[first..].iter().take_while(|op| op.invoked < restart.to);
    let changes = during.filter(|op| op.node == Some(node) && op.changes());
    changes.filter_map(|op| op.acked()).filter(|acked| *acked < restart.to).min()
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
