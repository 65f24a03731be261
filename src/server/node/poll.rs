//! What a node with an empty disk learns by polling its seeds (protocol T4).

use std::collections::BTreeMap;

use super::seeds::{EmptyNode, SeedReply};
use crate::raft::types::ClusterMember;

/// The responses to one round of requests.
#[derive(Default)]
pub struct Round {
    /// The distinct nodes with their addresses, in the order of the seeds and then of their names.
    pub nodes: Vec<(String, SeedReply)>,
    /// The seeds at which no node responded.
    pub silent_seeds: Vec<String>,
    /// The reason why a handshake was rejected.
    pub rejection: Option<String>,
}

impl Round {
    pub fn add(&mut self, address: String, reply: SeedReply) {
        if self.nodes.iter().all(|(_, known)| known.incarnation != reply.incarnation) {
            self.nodes.push((address, reply));
        }
    }

    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.iter().any(|(_, reply)| reply.name == name)
    }

    pub fn initial_members(&self) -> Vec<InitialMember> {
        let initial_member = |(address, reply): &(String, SeedReply)| {
            let state = reply.response.empty_node()?;
            let member = ClusterMember {
                name: reply.name.clone(),
                addr: address.clone(),
                disk: state.disk,
                stays_learner: false,
                version: reply.version,
            };
            Some(InitialMember { member, state })
        };
        self.nodes.iter().filter_map(initial_member).collect()
    }
}

/// A node with an empty disk, as a member of the cluster that it would bootstrap.
pub struct InitialMember {
    pub member: ClusterMember,
    pub state: EmptyNode,
}

/// A node that has responded in an earlier round. It still counts when it disappears from DNS or
/// behind a partition.
pub struct Observation {
    pub name: String,
    pub has_cluster: bool,
}

/// Observations by their addresses.
pub type Observations = BTreeMap<String, Observation>;
