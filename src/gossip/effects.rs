//! The results of a step of the core: the outcome of a command, and effects for the runtime.

use quorate_api::{NodeId, Outcome, Rejection};

use crate::crdt::version_vector::{OpId, VersionVector};
use crate::message::{Message, Relay};

/// The result of executing a command on this node.
#[derive(Clone, Debug, PartialEq)]
pub struct Executed {
    /// The outcome to report to the client.
    pub outcome: Outcome,
    /// The operation that another node must have applied to reflect the command, so a replicated
    /// write waits for it. `None` if the command was rejected, or its target had already been
    /// deleted.
    pub operation: Option<OpId>,
}

impl From<Rejection> for Executed {
    fn from(rejection: Rejection) -> Self {
        Self { outcome: Outcome::Rejected(rejection), operation: None }
    }
}

/// The response to a *claim*, which is a request to reserve a free name before granting it. It
/// comes from the name's *arbiter*, the node that reserves the name for one claim at a time
/// (protocol A16).
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum ArbiterResponse {
    /// The name is reserved. It may be granted once this node has applied the operations `after`,
    /// which cover the grants that the arbiter has removed.
    Yes { after: VersionVector },
    /// The name is not reserved, usually because it is taken or reserved for another claim.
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
    /// Wake watchers: this node has become unsure (it may be missing live entries), or sure again.
    Certainty,
    /// The peer `from` has responded to the quorum read with the id `read`. It has applied the
    /// operations `version`.
    Applied { from: NodeId, read: u64, version: VersionVector },
    /// An arbiter has responded to a claim, not necessarily with a reservation. Pass the response
    /// to [`crate::Inquiry::record`] of the inquiry with this id.
    Reserved { inquiry: u64, response: ArbiterResponse },
}
