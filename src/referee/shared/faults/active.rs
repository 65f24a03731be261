//! The currently active faults, and their combined effect on links and nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;

use super::actions::{Delay, DirectedLink, DropResponses, FaultAction, Lose, Skew};
use super::schedule::Fault;
use crate::shared::history::Side;

/// All links that are blocked, lossy or slow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokenLinks {
    pub partition: BTreeSet<DirectedLink>,
    /// Lost messages in percent.
    pub loss: BTreeMap<DirectedLink, u8>,
    /// Delays in milliseconds.
    pub delay: BTreeMap<DirectedLink, u32>,
    /// The constant one-way latency between regions, in milliseconds.
    pub latency: BTreeMap<DirectedLink, u32>,
}

impl BrokenLinks {
    /// Returns the sum of the latency and the delay of each link that has either, in milliseconds.
    pub fn total_delays(&self) -> BTreeMap<DirectedLink, u32> {
        let mut total = self.latency.clone();
        self.delay.iter().for_each(|(link, ms)| *total.entry(*link).or_default() += ms);
        total
    }

    /// Returns the time that a probe has to allow for the distance between two servers.
    pub fn longest_round_trip(&self) -> Duration {
        Duration::from_millis(2 * u64::from(self.latency.values().max().copied().unwrap_or(0)))
    }
}

/// The currently active faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveFaults {
    nodes: Vec<NodeId>,
    by_id: BTreeMap<u64, Fault>,
    /// Nodes that are running again although the fault that stopped them is still active.
    running: BTreeSet<NodeId>,
    /// Nodes that failed to restart after a fault.
    failed: BTreeSet<NodeId>,
}

impl ActiveFaults {
    pub fn new(nodes: Vec<NodeId>) -> Self {
        Self { nodes, by_id: BTreeMap::new(), running: BTreeSet::new(), failed: BTreeSet::new() }
    }

    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    pub fn begin(&mut self, fault: &Fault) {
        self.by_id.insert(fault.id, fault.clone());
    }

    pub fn end(&mut self, id: u64) {
        if let Some(fault) = self.by_id.remove(&id) {
            self.running.retain(|node| !fault.action.stops(*node));
        }
    }

    /// Records that the node is running again, although the fault that stopped it is still active.
    pub fn set_running(&mut self, node: NodeId) {
        self.running.insert(node);
    }

    /// Records that the node failed to restart, so it is down for the rest of the run.
    pub fn set_failed(&mut self, node: NodeId) {
        self.failed.insert(node);
    }

    /// Returns a node that failed to restart, if there is one.
    pub fn failed(&self) -> Option<NodeId> {
        self.failed.first().copied()
    }

    pub fn all(&self) -> Vec<Fault> {
        self.by_id.values().cloned().collect()
    }

    /// Returns true if some node is partitioned or stopped by a fault that lasts longer than this.
    pub fn separates_for(&self, ms: u64) -> bool {
        let mut long = self
            .by_id
            .values()
            .filter(|fault| fault.until_ms.is_none_or(|until| until > fault.at_ms + ms));
        long.any(|fault| {
            !fault.action.partition().is_empty()
                || self.nodes.iter().any(|node| fault.action.stops(*node))
        })
    }

    fn actions(&self) -> impl DoubleEndedIterator<Item = &FaultAction> {
        self.by_id.values().map(|fault| &fault.action)
    }

    /// Returns all faulty links. If several faults affect a link, the highest loss and delay apply.
    pub fn links(&self) -> BrokenLinks {
        let mut all = BrokenLinks::default();
        for action in self.actions() {
            match action {
                FaultAction::Lose(Lose { links, percent }) => {
                    links.iter().for_each(|link| set_worst(&mut all.loss, *link, *percent));
                }
                FaultAction::Delay(Delay { links, ms }) => {
                    links.iter().for_each(|link| set_worst(&mut all.delay, *link, *ms));
                }
                _ => all.partition.extend(action.partition()),
            }
        }
        all
    }

    /// Returns whether the links between two nodes neither lose messages nor are slow.
    pub fn has_no_loss_or_delay(&self, one: NodeId, other: NodeId) -> bool {
        let links = self.links();
        let is_bad =
            |link: &DirectedLink| links.loss.contains_key(link) || links.delay.contains_key(link);
        !is_bad(&(one, other)) && !is_bad(&(other, one))
    }

    /// Returns the percentage of a node's responses that never reach the client.
    pub fn responses_lost(&self, node: NodeId) -> u8 {
        let lost = self.actions().filter_map(|action| match action {
            FaultAction::DropResponses(DropResponses { nodes, percent })
                if nodes.contains(&node) =>
            {
                Some(*percent)
            }
            _ => None,
        });
        lost.max().unwrap_or(0)
    }

    /// Returns the offset of a node's wall clock in milliseconds. The latest fault takes
    /// precedence.
    pub fn clock_offset(&self, node: NodeId) -> i64 {
        let mut offsets = self.actions().rev().filter_map(|action| match action {
            FaultAction::Skew(Skew { offsets_ms }) => offsets_ms.iter().find(|(of, _)| *of == node),
            _ => None,
        });
        offsets.next().map_or(0, |(_, offset_ms)| *offset_ms)
    }

    fn is_partitioned(&self, link: DirectedLink) -> bool {
        self.actions().any(|action| action.partition().contains(&link))
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        let is_stopped =
            !self.running.contains(&node) && self.actions().any(|action| action.stops(node));
        !is_stopped && !self.failed.contains(&node)
    }

    /// Returns whether no partition blocks either direction between the nodes.
    pub fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        !self.is_partitioned((one, other)) && !self.is_partitioned((other, one))
    }

    /// Returns whether both a request and its response can pass between the nodes.
    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        self.is_up(from) && self.is_up(to) && self.is_linked(from, to)
    }

    /// Returns the peers that a node can exchange messages with.
    pub fn reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.nodes
            .iter()
            .copied()
            .filter(|peer| *peer != node && self.reaches(node, *peer))
            .collect()
    }

    /// Returns the peers that receive a node's messages, even if they cannot respond.
    pub fn heard_by(&self, node: NodeId) -> BTreeSet<NodeId> {
        let hears = |peer: &NodeId| {
            *peer != node && self.is_up(*peer) && !self.is_partitioned((node, *peer))
        };
        self.nodes.iter().copied().filter(hears).collect()
    }

    /// Returns the nodes that this node's writes can spread to, including the node itself.
    pub fn audience(&self, node: NodeId) -> BTreeSet<NodeId> {
        audience(node, |from| self.heard_by(from))
    }

    /// Returns whether the node is stopped, or which side of a partition it is on.
    pub fn side(&self, node: NodeId) -> Side {
        if !self.is_up(node) {
            Side::Stopped
        } else if self.by_id.is_empty() {
            Side::Whole
        } else if (self.reach(node).len() + 1) * 2 > self.nodes.len() {
            Side::Majority
        } else {
            Side::Minority
        }
    }
}

/// Returns the nodes that are transitively reachable from `node`, including `node` itself. These
/// are the nodes that its writes can spread to by gossip.
pub fn audience(node: NodeId, heard_by: impl Fn(NodeId) -> BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut known = BTreeSet::from([node]);
    let mut next = vec![node];
    while let Some(from) = next.pop() {
        next.extend(heard_by(from).into_iter().filter(|peer| known.insert(*peer)));
    }
    known
}

fn set_worst<T: Ord + Copy>(all: &mut BTreeMap<DirectedLink, T>, link: DirectedLink, new: T) {
    let worst = all.entry(link).or_insert(new);
    *worst = new.max(*worst);
}

#[cfg(test)]
mod tests {
    use super::super::actions::{Kill, Partition, Pause};
    use super::*;

    fn fault(id: u64, action: impl Into<FaultAction>) -> Fault {
        Fault {
            id,
            group: id,
            kind: "chaos".to_owned(),
            at_ms: 0,
            until_ms: Some(1),
            leader: None,
            action: action.into(),
        }
    }

    fn active(nodes: u64, actions: Vec<FaultAction>) -> ActiveFaults {
        let mut active = ActiveFaults::new((1..=nodes).collect());
        (1..).zip(actions).for_each(|(id, action)| active.begin(&fault(id, action)));
        active
    }

    #[test]
    fn a_partition_has_two_sides_until_it_heals() {
        let mut active =
            active(3, vec![Partition { links: vec![(1, 2), (2, 1), (1, 3), (3, 1)] }.into()]);
        assert_eq!(
            [1, 2, 3].map(|node| active.side(node)),
            [Side::Minority, Side::Majority, Side::Majority]
        );
        assert_eq!(active.reach(2), BTreeSet::from([3]));
        active.end(1);
        assert_eq!(active.side(1), Side::Whole);
    }

    #[test]
    fn a_link_that_is_blocked_in_one_direction_carries_no_responses() {
        let active = active(3, vec![Partition { links: vec![(1, 2)] }.into()]);
        assert!(!active.reaches(1, 2) && !active.reaches(2, 1) && active.reaches(2, 3));
        assert_eq!(
            (active.heard_by(1), active.heard_by(2)),
            (BTreeSet::from([3]), BTreeSet::from([1, 3]))
        );
    }

    #[test]
    fn the_nodes_that_are_not_stopped_are_a_majority_only_if_enough_remain() {
        let mut active = active(3, vec![Kill { nodes: vec![1] }.into()]);
        assert_eq!((active.side(1), active.side(2)), (Side::Stopped, Side::Majority));
        active.begin(&fault(2, Pause { nodes: vec![2] }));
        assert_eq!(active.side(3), Side::Minority);
    }

    #[test]
    fn a_link_that_two_faults_block_recovers_when_both_are_over() {
        let mut active = active(
            3,
            vec![
                Partition { links: vec![(1, 2), (1, 3)] }.into(),
                Partition { links: vec![(1, 2)] }.into(),
            ],
        );
        active.end(1);
        assert_eq!(active.links().partition, BTreeSet::from([(1, 2)]));
        active.end(2);
        assert_eq!(active.links(), BrokenLinks::default());
    }

    #[test]
    fn of_two_clock_faults_the_later_one_decides() {
        let skew = |offset| Skew { offsets_ms: vec![(1, offset)] }.into();
        let mut active = active(2, vec![skew(5), skew(-7)]);
        assert_eq!((active.clock_offset(1), active.clock_offset(2)), (-7, 0));
        active.end(1);
        assert_eq!(active.clock_offset(1), -7);
        active.end(2);
        assert_eq!(active.clock_offset(1), 0);
    }

    #[test]
    fn under_a_fault_without_partitions_or_stops_all_nodes_are_in_the_majority() {
        let active = active(3, vec![Lose { links: vec![(1, 2)], percent: 20 }.into()]);
        assert_eq!(active.side(1), Side::Majority);
        assert!(!active.has_no_loss_or_delay(2, 1) && active.has_no_loss_or_delay(1, 3));
    }
}
