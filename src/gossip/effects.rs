//! The results of a step of the core: the outcome of a command, and effects for the runtime.

use quorate_api::{NodeId, Outcome, Rejection};

use crate::crdt::version_vector::{OpId, VersionVector};
use crate::message::{Message, Relay};

/// The outcome of a command, and the operation that another node must apply to reflect it.
#[derive(Clone, Debug, PartialEq)]
pub struct Executed {
    /// The outcome to report to the client.
    pub outcome: Outcome,
    /// `None` if the command was rejected, or its target had already been deleted.
    pub operation: Option<OpId>,
}

impl From<Rejection> for Executed {
    fn from(rejection: Rejection) -> Self {
        Self { outcome: Outcome::Rejected(rejection), operation: None }
    }
}

/// An arbiter's response to one claim.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum ArbiterResponse {
    /// The name is reserved, and may be granted once this node has applied the operations `after`.
    Yes { after: VersionVector },
    /// The arbiter has deferred the claim, so the name is not reserved yet.
    Wait,
}

/// Effects that the runtime or a simulation must carry out in order.
pub type Effects = Vec<Effect>;

/// Something that the core asks its runtime to do.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Effect {
    /// Send a message over the connection to the node `to`. If `relay` is set, it names the final
    /// recipient, and belongs in the message's [`Envelope`](crate::Envelope).
    Send { to: NodeId, relay: Option<Relay>, message: Message },
    /// Tick again immediately. The step yielded to other tasks before its work was done.
    Unfinished,
    /// Wake waiting requests: operations were applied, or the set of active grants has changed.
    Changed,
    /// Wake waiting requests: a peer has confirmed operations, or was marked as down.
    Confirmed,
    /// Wake watchers: this node has become sure, or unsure.
    Certainty,
    /// A peer has responded to a quorum read with its version vector.
    Applied { from: NodeId, read: u64, version: VersionVector },
    /// An arbiter has responded to a claim. Pass the response to [`crate::Inquiry::record`].
    Reserved { inquiry: u64, response: ArbiterResponse },
}
