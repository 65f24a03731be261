//! The choice of the nodes and links that a fault hits.
//!
//! A kind of fault cannot name its nodes, because the size of the cluster and its leader differ
//! from run to run. It has a [`Target`] instead: a rule such as "the leader" or "a random
//! minority", which [`Target::choose`] turns into an action on particular nodes.
//!
//! All randomness comes from one shuffle of the nodes, and a rule just takes nodes from the front
//! of that order. The steps of one fault share a seed, so they see the same order. One step can
//! therefore kill the first node, and another step can pause the second, without ever choosing the
//! same node.

use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::actions::{DirectedLink, FaultAction, Partition};

/// A rule that chooses nodes or links, and returns the action that hits them.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// A choice that depends on the leader.
    ByLeader(fn(&Candidates, &NodeRoles) -> FaultAction),
    /// A choice that depends on the seed alone.
    BySeed(fn(&Candidates) -> FaultAction),
}

/// The nodes among which a target is chosen.
pub struct Candidates {
    /// All nodes of the cluster, in ascending order.
    pub all: Vec<NodeId>,
    /// The same nodes in random order.
    pub shuffled: Vec<NodeId>,
    /// The size of the largest minority, for example 2 of 5 or of 6 nodes.
    pub minority: usize,
    /// A random number, for actions that need one.
    pub seed: u64,
}

/// The leader that a fault assumes, and the other nodes.
pub struct NodeRoles {
    pub leader: NodeId,
    /// All other nodes, in the order of [`Candidates::shuffled`].
    pub followers: Vec<NodeId>,
}

impl Target {
    /// Applies the rule to a cluster. The same arguments always give the same action.
    pub fn choose(self, seed: u64, nodes: &[NodeId], leader: NodeId) -> FaultAction {
        let candidates = Candidates::draw(seed, nodes);
        match self {
            Target::ByLeader(rule) => rule(&candidates, &candidates.roles(leader)),
            Target::BySeed(rule) => rule(&candidates),
        }
    }
}

impl Candidates {
    fn draw(seed: u64, nodes: &[NodeId]) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut shuffled = nodes.to_vec();
        shuffled.shuffle(&mut rng);

        let minority = (nodes.len() - 1) / 2;
        Self { all: nodes.to_vec(), shuffled, minority, seed: rng.random() }
    }

    fn roles(&self, leader: NodeId) -> NodeRoles {
        let followers = self.shuffled.iter().copied().filter(|node| *node != leader).collect();
        NodeRoles { leader, followers }
    }

    /// Returns a minority of the largest size, which may or may not include the leader.
    pub fn random_minority(&self) -> &[NodeId] {
        &self.shuffled[..self.minority]
    }

    /// Returns a minority of the largest size that includes the leader, in ascending order.
    pub fn minority_with_leader(&self, roles: &NodeRoles) -> Vec<NodeId> {
        let mut nodes = roles.followers[..self.minority - 1].to_vec();
        nodes.push(roles.leader);
        nodes.sort_unstable();
        nodes
    }

    /// Returns the links between all pairs of nodes, in both directions.
    pub fn all_links(&self) -> Vec<DirectedLink> {
        self.links(|_| true)
    }

    /// Returns the links for which `is_wanted` holds. A node has no link to itself.
    fn links(&self, is_wanted: impl Fn(DirectedLink) -> bool) -> Vec<DirectedLink> {
        let mut links = Vec::new();
        for &from in &self.all {
            for &to in &self.all {
                if from != to && is_wanted((from, to)) {
                    links.push((from, to));
                }
            }
        }
        links
    }

    /// Returns a partition of the links for which `is_blocked` holds.
    pub fn partition(&self, is_blocked: impl Fn(DirectedLink) -> bool) -> FaultAction {
        Partition { links: self.links(is_blocked) }.into()
    }

    /// Returns a partition between the nodes of `side` and all others.
    pub fn separate(&self, side: &[NodeId]) -> FaultAction {
        self.partition(|(from, to)| side.contains(&from) != side.contains(&to))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::active::ActiveFaults;
    use super::super::kinds::FaultKind;
    use super::super::schedule::Fault;
    use super::*;

    /// Begins one step of a fault in a cluster of that size.
    fn begin(
        kind: FaultKind,
        turn: usize,
        step: usize,
        nodes: u64,
        leader: NodeId,
        seed: u64,
    ) -> ActiveFaults {
        let nodes = (1..=nodes).collect::<Vec<_>>();
        let steps = kind.steps(turn, 0, 10_000, &mut Xoshiro256PlusPlus::seed_from_u64(seed));
        let action = steps[step].target.choose(seed, &nodes, leader);
        let mut active = ActiveFaults::new(nodes);
        let kind = kind.to_string();
        let leader = Some(leader);
        active.begin(&Fault { id: 1, group: 1, kind, at_ms: 0, until_ms: Some(1), leader, action });
        active
    }

    fn minority(active: &ActiveFaults) -> BTreeSet<NodeId> {
        let is_small = |node: &NodeId| (active.reach(*node).len() + 1) * 2 <= active.nodes().len();
        active.nodes().iter().copied().filter(is_small).collect()
    }

    fn stopped(active: &ActiveFaults) -> Vec<NodeId> {
        active.nodes().iter().copied().filter(|node| !active.is_up(*node)).collect()
    }

    #[test]
    fn halves_have_the_leader_once_in_the_minority_and_once_in_the_majority() {
        for leader in 1..=5 {
            let [first, second] =
                [0, 1].map(|turn| minority(&begin(FaultKind::Halves, turn, 0, 5, leader, 7)));
            assert_eq!([first.len(), second.len()], [2, 2]);
            assert!(first.contains(&leader) && !second.contains(&leader));
        }
    }

    #[test]
    fn in_a_ring_each_node_reaches_a_majority_of_its_own() {
        for nodes in 4..9 {
            let active = begin(FaultKind::Ring, 0, 0, nodes, 1, 3);
            let majorities = active.nodes().iter().map(|node| {
                let mut seen = active.reach(*node);
                seen.insert(*node);
                assert!(
                    seen.len() * 2 > nodes as usize && seen.len() < nodes as usize,
                    "{nodes}: {seen:?}"
                );
                seen
            });
            assert_eq!(majorities.collect::<BTreeSet<_>>().len(), nodes as usize);
        }
    }

    #[test]
    fn over_a_bridge_one_node_sees_both_sides_and_they_do_not_see_each_other() {
        for nodes in [3, 5, 6] {
            let active = begin(FaultKind::Bridge, 0, 0, nodes, 1, 3);
            let mut reach =
                active.nodes().iter().map(|node| active.reach(*node).len() + 1).collect::<Vec<_>>();
            reach.sort_unstable();
            assert_eq!(reach.pop(), Some(nodes as usize));
            assert!(reach.iter().all(|reached| *reached <= nodes as usize / 2 + 1), "{reach:?}");
        }
    }

    #[test]
    fn a_link_that_is_blocked_in_one_direction_is_open_in_the_other() {
        let unheard = begin(FaultKind::Oneway, 0, 0, 5, 4, 1);
        assert!(unheard.heard_by(4).is_empty() && unheard.heard_by(1).contains(&4));
        let deaf = begin(FaultKind::Oneway, 1, 0, 5, 4, 1);
        assert!(deaf.heard_by(4).len() == 4 && !deaf.heard_by(1).contains(&4));
    }

    #[test]
    fn a_kill_hits_the_leader_and_leaves_a_majority() {
        for nodes in [3, 4, 5, 7] {
            let killed = stopped(&begin(FaultKind::Kill, 0, 0, nodes, 2, 1));
            assert!(killed.contains(&2) && (nodes as usize - killed.len()) * 2 > nodes as usize);
        }
    }

    #[test]
    fn nodes_outside_of_the_core_are_isolated_and_a_majority_is_left() {
        for nodes in [3, 5, 7] {
            for seed in 0..20 {
                let partition = begin(FaultKind::CoreOnly, 0, 1, nodes, 1, seed);
                let core = nodes as usize - (nodes as usize - 1) / 2;
                assert_eq!(
                    partition
                        .nodes()
                        .iter()
                        .filter(|node| partition.reach(**node).len() + 1 == core)
                        .count(),
                    core
                );
                let killed = stopped(&begin(FaultKind::CoreOnly, 0, 2, nodes, 1, seed));
                assert!(partition.reach(killed[0]).is_empty());
            }
        }
    }

    #[test]
    fn chaos_kills_one_node_and_pauses_another() {
        let [killed, paused] =
            [1, 3].map(|step| stopped(&begin(FaultKind::Chaos, 0, step, 5, 1, 9)));
        assert_ne!(killed, paused);
    }
}
