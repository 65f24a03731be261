//! The facts that a node with an empty disk learns by polling its seeds (protocol T4).
//!
//! A *seed* is a configured address, often a DNS name, behind which there may be several nodes. In
//! each [`PollRound`], the node sends a request to every address of every seed. If the expected
//! number of empty nodes respond, they bootstrap a cluster, and the first of them coordinates that.
//!
//! All nodes must therefore put the responses in the same order: by seed, and then by name. For
//! example, with the seeds `east` and `west`:
//!
//! ```text
//! east leads to db-10 and db-9
//! west leads to db-1 and, at another address, db-9 again
//! the round has db-9, db-10, db-1, so db-9 coordinates
//! ```
//!
//! An [`Observation`] remembers a node from one round to the next.

use std::collections::BTreeMap;

use super::seeds::{EmptyNode, SeedReply, SeedSurvey};
use crate::cluster::ClusterMember;
use crate::net::shared::DialError;

/// The responses to one round of requests.
///
/// Each process appears once, even if several seeds lead to it. A process is recognised by its
/// *incarnation*, the random id that it draws at its start.
#[derive(Default)]
pub struct PollRound {
    /// The distinct nodes with their addresses, in the order of the seeds and then of their names.
    pub nodes: Vec<(String, SeedReply)>,
    /// The seeds at which no node responded.
    pub silent_seeds: Vec<String>,
    /// The reason for the last rejected handshake, if there was one.
    pub rejection: Option<String>,
}

impl PollRound {
    /// Adds the responses from all addresses of one seed. Seeds must be added in their configured
    /// order.
    pub fn add_survey(&mut self, seed: &str, mut survey: SeedSurvey) {
        if survey.nodes.is_empty() {
            self.silent_seeds.push(seed.to_owned());
        }

        // With the length first, db-9 comes before db-10.
        survey.nodes.sort_by_key(|(_, reply)| (reply.name.len(), reply.name.clone()));
        for (address, reply) in survey.nodes {
            self.add(address, reply);
        }

        for (_, error) in survey.failures {
            if let DialError::Rejected(reason) = error {
                self.rejection = Some(reason);
            }
        }
    }

    /// Adds a response, unless the same process has already responded at another address.
    pub fn add(&mut self, address: String, reply: SeedReply) {
        if self.address_of(reply.incarnation).is_none() {
            self.nodes.push((address, reply));
        }
    }

    /// Returns the first address at which the process with this incarnation has responded.
    pub fn address_of(&self, incarnation: u64) -> Option<&str> {
        let (address, _) = self.nodes.iter().find(|(_, reply)| reply.incarnation == incarnation)?;
        Some(address)
    }

    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.iter().any(|(_, reply)| reply.name == name)
    }

    /// Returns the nodes with an empty disk. The first one would coordinate their bootstrap.
    pub fn initial_members(&self) -> Vec<InitialMember> {
        let mut initial_members = Vec::new();
        for (address, reply) in &self.nodes {
            let Some(state) = reply.response.empty_node() else { continue };
            let member = ClusterMember {
                name: reply.name.clone(),
                addr: address.clone(),
                disk: state.disk,
                stays_learner: false,
                version: reply.version,
            };
            initial_members.push(InitialMember { member, state });
        }
        initial_members
    }
}

/// A node with an empty disk, as a member of the cluster that it would bootstrap.
pub struct InitialMember {
    pub member: ClusterMember,
    pub state: EmptyNode,
}

/// A node that has responded in an earlier round.
///
/// If the node disappears from DNS or behind a partition, it may be in a cluster by now.
/// Remembering it keeps the remaining nodes from bootstrapping a second cluster.
pub struct Observation {
    pub name: String,
    /// True if the node has responded as a member of a cluster.
    pub has_cluster: bool,
}

/// Observations by the address of the observed node.
pub type Observations = BTreeMap<String, Observation>;
