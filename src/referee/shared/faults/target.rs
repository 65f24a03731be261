//! How a fault chooses the nodes and links that it hits.

use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::actions::{DirectedLink, FaultAction, Partition};

/// A function that chooses what to hit, and returns the action that does it.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// A choice that depends on the leader. The last argument is all other nodes in random order.
    ByLeader(fn(&Candidates, NodeId, &[NodeId]) -> FaultAction),
    /// A choice that depends on the seed alone.
    BySeed(fn(&Candidates) -> FaultAction),
}

/// The nodes among which a target is chosen.
pub struct Candidates {
    pub all: Vec<NodeId>,
    /// The same nodes in random order.
    pub shuffled: Vec<NodeId>,
    /// The size of the largest minority.
    pub minority: usize,
    /// A random number, for actions that need one.
    pub seed: u64,
}

impl Target {
    /// Chooses what to hit.
    pub fn choose(self, seed: u64, nodes: &[NodeId], leader: NodeId) -> FaultAction {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut shuffled = nodes.to_vec();
        shuffled.shuffle(&mut rng);
        let others = shuffled.iter().copied().filter(|node| *node != leader).collect::<Vec<_>>();
        let minority = (nodes.len() - 1) / 2;
        let candidates = Candidates { all: nodes.to_vec(), shuffled, minority, seed: rng.random() };
        match self {
            Target::ByLeader(choose) => choose(&candidates, leader, &others),
            Target::BySeed(choose) => choose(&candidates),
        }
    }
}

impl Candidates {
    /// Returns the largest possible minority that includes the leader.
    pub fn minority_with(&self, leader: NodeId, others: &[NodeId]) -> Vec<NodeId> {
        let mut nodes = others[..self.minority - 1].to_vec();
        nodes.push(leader);
        nodes.sort_unstable();
        nodes
    }

    pub fn links(&self, wanted: impl Fn(DirectedLink) -> bool) -> Vec<DirectedLink> {
        let all = self.all.iter().flat_map(|from| self.all.iter().map(|to| (*from, *to)));
        all.filter(|link| link.0 != link.1 && wanted(*link)).collect()
    }

    pub fn partition(&self, wanted: impl Fn(DirectedLink) -> bool) -> FaultAction {
        Partition { links: self.links(wanted) }.into()
    }

    /// Returns a partition between these nodes and all others.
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
        let action = steps[step].0.choose(seed, &nodes, leader);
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
