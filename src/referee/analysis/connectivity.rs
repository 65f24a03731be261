//! Determines which servers and links were really down at each time. Faults can overlap, so the
//! report and the liveness rule use this, and never the name of a fault.
//!
//! The run is divided into *periods*, in each of which the same faults were active. A partition
//! from 10 s to 30 s and a kill from 20 s to 40 s give five periods: no fault, the partition, both,
//! the kill, and no fault again. A [`Connectivity`] describes the cluster in one period.
//!
//! Two servers are *linked* if no partition blocks either direction between them. A *side* is a set
//! of servers that are linked to each other, directly or through other servers.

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
    /// The active faults.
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
        !self.faults.iter().any(|fault| fault.blocks_link(one, other))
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

    /// Returns whether this server may be linked to a majority, directly or through other servers
    /// that may run.
    fn may_reach_majority(&self, node: NodeId, may_run: impl Fn(NodeId) -> bool) -> bool {
        let reached = audience(node, |from| {
            let peers = self.nodes.iter().copied();
            peers.filter(|to| may_run(*to) && self.may_be_linked(from, *to)).collect()
        });
        reached.len() * 2 > self.nodes.len()
    }

    fn may_be_linked(&self, one: NodeId, other: NodeId) -> bool {
        // A replacement has a new id, which a partition does not block until it has joined.
        self.is_linked(one, other) || self.is_replaced(one) || self.is_replaced(other)
    }

    fn is_replaced(&self, node: NodeId) -> bool {
        self.faults.iter().any(|fault| fault.removes() && fault.nodes.contains(&node))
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
    let mut edges = BTreeSet::from([0, timeline.run_end()]);
    edges.extend(further);
    for fault in timeline.faults.felt() {
        let felt = fault.felt(timeline.run_end());
        edges.extend([felt.from, felt.to]);
    }

    let edges = Vec::from_iter(edges);
    edges.windows(2).map(|pair| Span { from: pair[0], to: pair[1] }).collect()
}

/// Returns the periods in which no fault began or ended, so that the state is certain. A restart
/// has periods of its own, because it leaves only the state of the starting servers in doubt.
pub fn steady_periods<'t>(timeline: &'t Timeline) -> Vec<(Span, Connectivity<'t>)> {
    // The state is uncertain while a fault is being injected, or healed other than by a restart.
    let mut changes = Vec::new();
    for fault in timeline.faults.felt() {
        changes.push(fault.begin);
        if fault.restart().is_none() {
            changes.extend(fault.end);
        }
    }

    // The state also changes when a server begins to start, and when it returns.
    let restarts = server_restarts(timeline);
    let mut edges = Vec::new();
    for restart in &restarts {
        edges.push(restart.starting.from);
        edges.extend(restart.returned.map(|returned| returned.from));
    }

    let mut periods = Vec::new();
    for part in divide_run(timeline, edges) {
        for span in spans::difference(&[part], &changes) {
            periods.push((span, state_with_restarts(timeline, span, &restarts)));
        }
    }
    periods
}

/// The restart of one server after a fault.
struct ServerRestart {
    node: NodeId,
    /// The period until the fault's last server was ready. The history does not record when each
    /// one was.
    starting: Span,
    /// The part of that period after the server's first acknowledged write.
    returned: Option<Span>,
}

fn server_restarts(timeline: &Timeline) -> Vec<ServerRestart> {
    let mut restarts = Vec::new();
    for fault in timeline.faults.felt() {
        let Some(starting) = fault.restart() else { continue };

        // After a disk fault, a write may still come from the old process.
        let has_exited = !matches!(fault.action, ActionName::FillDisk | ActionName::Corrupt);
        for &node in &fault.nodes {
            let written = if has_exited { first_write(timeline, node, starting) } else { None };
            let returned = written.map(|from| Span { from, to: starting.to });
            restarts.push(ServerRestart { node, starting, returned });
        }
    }
    restarts
}

fn state_with_restarts<'t>(
    timeline: &'t Timeline,
    span: Span,
    restarts: &[ServerRestart],
) -> Connectivity<'t> {
    let mut state = Connectivity::during(timeline, span);
    for restart in restarts {
        if restart.starting.meet(span).is_some() {
            state.starting.insert(restart.node);
        }
        if restart.returned.is_some_and(|returned| returned.meet(span).is_some()) {
            state.returned.insert(restart.node);
        }
    }
    state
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
    let partitions = timeline.faults.felt().filter(|fault| fault.blocks_link(one, other));
    spans::union(partitions.map(|fault| fault.felt(timeline.run_end())))
}
