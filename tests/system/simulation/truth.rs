//! Which servers run, and which disks and links work. This is read from the machines, so it holds
//! for the faults of seeds, of the referee and of scripts alike.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{NodeId, quorum_of};

use crate::cluster::Cluster;
use crate::machines::{Health, Passage};

/// The true state of a cluster at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truth {
    pub servers: BTreeMap<NodeId, Health>,
    routes: BTreeMap<(NodeId, NodeId), Passage>,
}

impl Truth {
    pub fn of(cluster: &Cluster) -> Self {
        let mut servers = BTreeMap::new();
        let mut routes = BTreeMap::new();
        for (from, node) in &cluster.nodes {
            servers.insert(*from, node.machine.health());
            for (to, other) in &cluster.nodes {
                routes.insert((*from, *to), node.machine.passage_to(&other.machine));
            }
        }
        Self { servers, routes }
    }

    /// Returns whether two servers run, and all traffic between them arrives.
    pub fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        let sends = |from, to| self.servers[&from].runs && self.routes[&(from, to)] == Passage::All;
        sends(one, other) && sends(other, one)
    }

    /// Returns a server and the running servers that it may hear of, even through others.
    pub fn side_of(&self, server: NodeId) -> BTreeSet<NodeId> {
        let mut side = BTreeSet::from([server]);
        for _ in 0..self.servers.len() {
            for ((from, to), passage) in &self.routes {
                if side.contains(to) && self.servers[from].runs && *passage != Passage::Nothing {
                    side.insert(*from);
                }
            }
        }
        side
    }

    /// Returns whether all links work on a server's side of the partitions.
    pub fn has_intact_side(&self, server: NodeId) -> bool {
        let side = self.side_of(server);
        side.iter().all(|one| side.iter().all(|other| self.are_linked(*one, *other)))
    }

    /// Returns the most voters whose disks and links all work, if they are a quorum.
    pub fn healthy_quorum(&self, voters: &[NodeId]) -> Option<Vec<NodeId>> {
        self.quorum(voters, |id| !self.servers[&id].disk_is_filled)
    }

    /// Returns whether `can-stop` may say yes (protocol T14). A filled disk may still have room.
    pub fn allows_stop(&self, voters: &[NodeId], server: NodeId) -> bool {
        self.quorum(voters, |id| id != server).is_some()
    }

    fn quorum(&self, voters: &[NodeId], counts: impl Fn(NodeId) -> bool) -> Option<Vec<NodeId>> {
        let mut cliques = vec![Vec::new()];
        for id in voters.iter().copied().filter(|id| self.servers[id].is_up() && counts(*id)) {
            let mut larger = cliques.clone();
            larger.retain(|clique| clique.iter().all(|other| self.are_linked(id, *other)));
            larger.iter_mut().for_each(|clique| clique.push(id));
            cliques.extend(larger);
        }
        let largest = cliques.into_iter().max_by_key(Vec::len);
        largest.filter(|clique| clique.len() >= quorum_of(voters.len()))
    }
}
