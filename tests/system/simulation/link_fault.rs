//! A fault of some links between servers, and the truth about which links work.

use std::collections::BTreeSet;

use quorate_api::NodeId;

use crate::cluster::Cluster;

/// The traffic that a faulty route drops. [`crate::machines::Route`] has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lost {
    Everything,
    LargePackets,
    NewConnections,
    Ports,
}

impl Lost {
    pub const ALL: [Self; 4] =
        [Self::Everything, Self::LargePackets, Self::NewConnections, Self::Ports];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultyRoutes {
    pub lost: Lost,
    /// Each route leads from the first server to the second.
    pub routes: BTreeSet<(NodeId, NodeId)>,
}

impl FaultyRoutes {
    pub fn set(&self, cluster: &Cluster, is_active: bool) {
        let verb = if is_active { "BEGINS" } else { "ENDS" };
        cluster.simulation.note(&format!("FAULT {verb}: {self:?}"));
        for (from, to) in &self.routes {
            let [from, to] = [from, to].map(|id| &cluster.nodes[id].machine);
            cluster.simulation.change_route(from, to, |route| match self.lost {
                Lost::Everything => route.drops_everything = is_active,
                Lost::LargePackets => route.drops_large_packets = is_active,
                Lost::NewConnections => route.drops_new_connections = is_active,
                Lost::Ports => route.blocks_ports = is_active,
            });
        }
    }

    /// Returns whether the links between a server and each of these work, in both directions.
    pub fn reaches_all(&self, server: NodeId, others: &[NodeId]) -> bool {
        let is_faulty = |from, to| self.routes.contains(&(from, to));
        others.iter().all(|other| !is_faulty(server, *other) && !is_faulty(*other, server))
    }

    /// Returns the size of the largest subset of these servers in which all links work.
    pub fn largest_clique(&self, servers: &[NodeId]) -> usize {
        let [first, rest @ ..] = servers else { return 0 };
        let neighbours = rest.iter().copied().filter(|other| self.reaches_all(*first, &[*other]));
        self.largest_clique(rest).max(1 + self.largest_clique(&Vec::from_iter(neighbours)))
    }
}
