//! Collects the responses that a node with an empty disk gets from its seeds (protocol T4).
//!
//! A *seed* is a configured address, often a DNS name, behind which there may be several nodes. The
//! node looks for its cluster by *polling*: it asks every address of every seed for its state, over
//! and over. A [`PollRound`] holds the responses of one such pass. An [`Observation`] is the little
//! that the node remembers about another node from one round to the next.
//!
//! If all nodes turn out to be empty, they *bootstrap* (create) a cluster, and the first node of
//! the round coordinates that. They have to agree on who is first, so every node sorts the
//! responses in the same way: by seed, and then by name. For example, with the seeds `east` and
//! `west`:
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
    /// The address and the reply of each node, in the order of the seeds and then of the names.
    pub nodes: Vec<(String, SeedReply)>,
    /// The seeds at which no node responded.
    pub silent_seeds: Vec<String>,
    /// The reason that a node gave for rejecting this node's connection. If several did, the last.
    pub rejection: Option<String>,
}

impl PollRound {
    /// Adds the responses from all addresses of one seed. Seeds must be added in their configured
    /// order.
    pub fn add_survey(&mut self, seed: &str, mut survey: SeedSurvey) {
        if survey.nodes.is_empty() {
            self.silent_seeds.push(seed.to_owned());
        }

        // Sort shorter names first, so that db-9 comes before db-10.
        survey.nodes.sort_by_key(|(_, reply)| (reply.name.len(), reply.name.clone()));
        for (address, reply) in survey.nodes {
            self.add(address, reply);
        }

        // A node that has rejected the connection is running, and may be in a cluster.
        for (_, error) in survey.failures {
            if let DialError::Rejected(reason) = error {
                self.rejection = Some(reason);
            }
        }
    }

    /// Adds a response, unless the same process has already responded at another address.
    pub fn add(&mut self, address: String, reply: SeedReply) {
        let has_responded = self.address_of(reply.incarnation).is_some();
        if !has_responded {
            self.nodes.push((address, reply));
        }
    }

    /// Returns the first address at which the process with this incarnation has responded.
    pub fn address_of(&self, incarnation: u64) -> Option<&str> {
        let (address, _) = self.nodes.iter().find(|(_, reply)| reply.incarnation == incarnation)?;
        Some(address)
    }

    /// Returns whether a node with this name has responded.
    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.iter().any(|(_, reply)| reply.name == name)
    }

    /// Returns the members that a new cluster would have: the nodes with an empty disk, in the
    /// order of the round.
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
    /// The node's entry in the membership of the new cluster.
    pub member: ClusterMember,
    /// The state that the node has reported, which shows whether it agrees to the bootstrap.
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
