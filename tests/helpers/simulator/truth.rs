//! Which servers run, and which disks and links work. This is read from the machines, so it holds
//! for the faults of seeds, of the referee and of scripts alike.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{NodeId, quorum_of};

use crate::machines::{Health, Machine, NameServers, Passage, PathState};

/// The true state of a cluster at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truth {
    pub servers: BTreeMap<NodeId, Health>,
    pub paths: BTreeMap<(NodeId, NodeId), PathState>,
}

impl Truth {
    pub fn of<'a>(machines: impl Iterator<Item = (NodeId, &'a Machine)> + Clone) -> Self {
        let mut servers = BTreeMap::new();
        let mut paths = BTreeMap::new();
        for (from, machine) in machines.clone() {
            servers.insert(from, machine.health());
            for (to, other) in machines.clone() {
                paths.insert((from, to), machine.path_to(other));
            }
        }
        Self { servers, paths }
    }

    /// Returns whether a server runs. A server that was added later does not.
    pub fn runs(&self, server: NodeId) -> bool {
        self.servers.get(&server).is_some_and(|health| health.runs)
    }

    /// Returns whether two servers run, and all traffic between them arrives.
    pub fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        let passes = |from, to| self.paths[&(from, to)].passage == Passage::All;
        self.runs(one) && self.runs(other) && passes(one, other) && passes(other, one)
    }

    /// Returns whether these servers run, and no fault affects their disks or their links.
    pub fn is_faultless(&self, servers: &[NodeId]) -> bool {
        let is_healthy = |health: &Health| {
            let disk_works = !health.disk_hangs
                && !health.disk_is_filled
                && !health.disk.is_failing
                && health.disk.sync_delay_ms == 0;
            disk_works
                && !health.has_blocked_connection
                && health.name_servers == NameServers::Working
                && !health.has_blocking_lookup
        };
        servers.iter().all(|one| {
            servers.iter().all(|other| self.are_linked(*one, *other))
                && is_healthy(&self.servers[one])
        })
    }

    /// Returns a server and the running servers that it may hear of, even through others.
    pub fn side_of(&self, server: NodeId) -> BTreeSet<NodeId> {
        let mut side = BTreeSet::from([server]);
        for _ in 0..self.servers.len() {
            for ((from, to), path) in &self.paths {
                if side.contains(to) && self.runs(*from) && path.passage != Passage::Nothing {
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
