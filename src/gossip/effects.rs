//! The results of a step of the core: the outcome of a command, and effects for the runtime.

use quorate_api::{NodeId, Outcome, Refusal};

use crate::crdt::version_vector::{OpId, VersionVector};
use crate::message::{Message, Relay};

/// The outcome of a command. A node that has applied the operation knows of it too.
#[derive(Clone, Debug, PartialEq)]
pub struct Executed {
    pub outcome: Outcome,
    pub operation: Option<OpId>,
}

impl From<Refusal> for Executed {
    fn from(refusal: Refusal) -> Self {
        Self { outcome: Outcome::Refused(refusal), operation: None }
    }
}

/// To be carried out in order, by the runtime or by a simulation.
pub type Effects = Vec<Effect>;

/// Something that the core asks its runtime to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a message to the node at the other end of a connection, which may have to relay it.
    Send { to: NodeId, relay: Option<Relay>, message: Message },
    /// Tick again at once: there is more to do, and others had to get a turn.
    Unfinished,
    /// Wake callers: operations were applied, or other entries count here.
    Changed,
    /// Wake callers: a peer has confirmed operations, or was given up.
    Confirmed,
    /// Wake watchers: this node has become sure, or unsure.
    Certainty,
    /// A peer has answered a quorum read with what it has applied.
    Applied { from: NodeId, read: u64, version: VersionVector },
}
