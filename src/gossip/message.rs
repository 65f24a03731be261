//! The messages between nodes, and their encoding.
//!
//! | request | response | purpose |
//! |---|---|---|
//! | `Ping` | `Pong` | find out which processes are alive |
//! | `Push` | `Confirmed` | [deliver new operations](crate::pushes) |
//! | `Compare` | `Vector` | [detect missing operations](crate::sync) |
//! | `Pull` | `Operations` or `State` | [fetch missing operations](crate::pages) |
//! | `AskApplied` | `Applied` | serve quorum reads and [rounds](crate::round) |
//! | `Reserve` | `Reserved` | [reserve a free name](crate::reservations) |
//!
//! Any message may be lost, duplicated or reordered. `validate.rs` checks each one, and `peers.rs`
//! dispatches it.
//!
//! Messages are encoded with postcard, and the protocol version is negotiated in the handshake.
//! Postcard identifies variants and fields by position, so their order is part of the frozen
//! format.

use quorate_api::{Name, NodeId};
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::crdt::operation::Operation;
use crate::crdt::state::{MapDelta, StateKey};
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};

/// The size of a batch in bytes: the most operations or state that a node applies in one step.
pub const BATCH_BYTES_MAX: usize = 128 << 10;
/// Maximum number of claims in one message.
pub const CLAIMS_MAX: usize = 256;

/// A message with its route. Messages cannot contain messages, so frames cannot nest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// `None` if the message is sent directly.
    pub relay: Option<Relay>,
    /// The message for the final recipient.
    pub message: Message,
}

/// The sender and final recipient of a message that a third node relays, because the two cannot
/// reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    /// The node that created the message.
    pub from: NodeId,
    /// The node that is to handle the message.
    pub to: NodeId,
}

/// A message between two nodes. A transport only has to carry it in an [`Envelope`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Message {
    /// Asks whether the receiver is alive, and which other processes it has heard from.
    Ping(Ping),

    /// The response to a ping. The first heartbeat is the sender's own.
    Pong {
        ping: Ping,
        /// True if the sender is *sure* that it knows all live entries (protocol A15). This copy of
        /// the flag is only shown to operators, and does not affect the protocol.
        is_sure: bool,
        heartbeats: Vec<Heartbeat>,
    },

    /// New operations of the sender's own incarnation.
    Push { operations: Vec<Operation> },

    /// The response to a push: the last operation of the pushing incarnation that the sender has
    /// applied.
    Confirmed { last: OpId },

    /// Asks what the receiver has applied. `read` is the id of the quorum read that waits for the
    /// response, or `None` for a plain report. A receiver that is still starting sends only
    /// reports.
    AskApplied { read: Option<u64> },

    /// The sender's version vector and side of a partition. `read` is copied from `AskApplied`.
    Applied { read: Option<u64>, version: VersionVector, side: SideId },

    /// Anti-entropy: the hash of the sender's version vector. The receiver responds with `Vector`
    /// only if its own hash differs.
    Compare { hash: u64 },

    /// The sender's version vector. If `wants_reply` is set and the receiver has operations that
    /// the sender lacks, the receiver responds with its own vector.
    Vector { version: VersionVector, wants_reply: bool },

    /// Requests everything that this version vector does not cover. `id` matches the response to
    /// the request.
    Pull { id: u64, version: VersionVector, part: PullPart },

    /// The response to a pull of operations that the sender still has.
    Operations(OperationsPage),

    /// The response to a pull that needs a state transfer.
    State(StatePage),

    /// A placeholder that keeps the positions of the later variants. It is never sent.
    #[serde(deserialize_with = "reject")]
    Unused,

    /// Asks an arbiter, the node that decides who may grant a name, to reserve some names. Also
    /// withdraws the claims that are no longer needed (protocol A16).
    Reserve { wanted: Vec<Claim>, withdrawn: Vec<Claim> },

    /// The arbiter's response: the inquiries whose names are now reserved, and those that have to
    /// wait.
    Reserved {
        granted: Vec<u64>,
        deferred: Vec<u64>,
        /// Covers the grants of names that the arbiter has removed. The receiver has to apply these
        /// operations before it uses a reservation.
        removed: VersionVector,
    },
}

/// One registration's request for a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The id of the registration, which is unique at the sender. The response refers to it.
    pub inquiry: u64,
    pub name: Name,
}

/// Rejects a message that no release sends.
fn reject<'de, D: Deserializer<'de>>(_: D) -> Result<(), D::Error> {
    Err(de::Error::custom("this message is not in use"))
}

/// Identifies a node's side of a network partition: the set of nodes that it can reach. While the
/// id stays the same, the node has sent no operations to other sides (protocol A3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SideId {
    /// A hash of the ids of the node and its reachable peers.
    pub nodes: u64,
    /// Changes with each restart, and each contact with a peer that was down.
    pub epoch: u64,
}

/// The incarnation that sent a ping, and the send time by its own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// The random bits that identify the incarnation.
    pub incarnation: u64,
    /// The send time by the sender's clock, which the pong echoes.
    pub sent_ms: u64,
}

/// The time since a process was last known to be alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub incarnation: Incarnation,
    /// An age instead of a time, because the clocks of two nodes cannot be compared.
    pub age_ms: u64,
    /// True if the process responds directly to the sender's pings, so that the sender can relay to
    /// it.
    pub is_direct: bool,
    /// The number of the last operation that the process had created `age_ms` ago.
    pub last: u64,
}

/// Operations that a pull asked for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OperationsPage {
    /// The id of the request. If the response has several pages, only the last one has that id.
    pub id: u64,
    /// The sender's version vector.
    pub version: VersionVector,
    pub operations: Vec<Operation>,
    /// True if the sender has more operations to send.
    pub more: bool,
    /// True if the sender is sure (protocol A15).
    pub is_sure: bool,
    /// The time of the sender's hybrid logical clock.
    pub hlc: u64,
}

/// A page of the sender's state, for a pull of operations that are no longer kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatePage {
    /// The id of the request.
    pub id: u64,
    pub delta: Box<MapDelta>,
    /// The time of the sender's hybrid logical clock.
    pub hlc: u64,
}

/// The part of a pull that one request asks for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PullPart {
    /// The operations, or the first page of the state if they are no longer kept.
    Beginning,
    /// The page of the state that follows this key.
    After(StateKey),
    /// During a state transfer: the operations that this vector does not cover, which the peer has
    /// applied since it built the first page.
    Since(VersionVector),
}

/// One of the two connections to a peer. They are separate so that pushes and pings do not queue
/// behind a state transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    /// Carries pushes, pings, quorum reads and reservations, with their responses.
    Operations,
    /// Carries anti-entropy, pulls and state transfers.
    Sync,
}

impl Message {
    /// Returns the connection that should carry this message.
    pub fn channel(&self) -> Channel {
        match self {
            Message::Push { .. }
            | Message::Confirmed { .. }
            | Message::AskApplied { .. }
            | Message::Applied { .. }
            | Message::Reserve { .. }
            | Message::Reserved { .. }
            | Message::Ping(_)
            | Message::Pong { .. } => Channel::Operations,
            Message::Compare { .. }
            | Message::Vector { .. }
            | Message::Pull { .. }
            | Message::Operations(_)
            | Message::State(_)
            | Message::Unused => Channel::Sync,
        }
    }

    /// Wraps the message in an envelope for direct delivery.
    pub fn straight(self) -> Envelope {
        Envelope { relay: None, message: self }
    }
}

impl Envelope {
    /// Encodes the message. The format is frozen, so that different releases can talk.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("a message always encodes")
    }

    /// Decodes a message. Returns `None` if it is malformed, or if further bytes follow it.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (envelope, rest) = postcard::take_from_bytes(bytes).ok()?;
        rest.is_empty().then_some(envelope)
    }
}
