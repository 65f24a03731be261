//! Messages between nodes, in postcard. The handshake has compared the protocol version.

use std::sync::Arc;

use quorate_api::{LeaseId, NodeId, Query};
use serde::{Deserialize, Serialize};

use super::crdt::lease_timers::LeaseTimer;
use super::crdt::operation::Operation;
use super::crdt::state::{MapDelta, StateKey};
use super::crdt::version_vector::{OpId, Run, VersionVector};

/// The texts of one message's operations, or of a page of a state, in bytes, at most.
pub const BATCH_BYTES_MAX: usize = 128 << 10;

/// A message with its way. Messages hold no messages: a frame cannot nest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// None: straight from one node to the other.
    pub relay: Option<Relay>,
    pub message: Message,
}

/// The ends of a way by one node in between, for two nodes that do not reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    pub from: NodeId,
    pub to: NodeId,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// New operations of the sender's own run.
    Push {
        operations: Vec<Operation>,
    },
    /// The last operation of that run which the sender has applied.
    Confirmed {
        last: OpId,
    },
    /// Asks what the receiver has applied.
    AskApplied,
    Applied {
        version: VersionVector,
        side: SideId,
    },
    /// Anti-entropy: the hash of the sender's version vector. Answered only on a difference, by
    /// `Vector`.
    Compare {
        hash: u64,
    },
    /// The sender's version vector. `answer`: the receiver's is wanted if it covers more.
    Vector {
        version: VersionVector,
        answer: bool,
    },
    /// Asks for what this version vector does not cover. `id` tells the answers apart.
    Pull {
        id: u64,
        version: VersionVector,
        part: PullPart,
    },
    Operations(OperationsPage),
    State(StatePage),
    /// When processes with lease timers were last heard.
    Heartbeats {
        heartbeats: Vec<Heartbeat>,
    },
    /// The sender is going, and has timers of these leases with so many milliseconds left: the
    /// receiver is to run them in its place.
    TakeOver {
        leases: Vec<(LeaseId, u64)>,
    },
    /// The sender runs these timers, for as long as it was asked to.
    TookOver {
        timers: Vec<Arc<LeaseTimer>>,
    },
    /// Asks how long a lease still lives by the receiver's timer.
    AskTimeLeft {
        id: u64,
        lease: LeaseId,
    },
    /// None: the sender has no timer for the lease.
    TimeLeft {
        id: u64,
        left_ms: Option<u64>,
    },
    /// Asks for all grants that a query is about, for a quorum read.
    AskPart {
        id: u64,
        query: Query,
    },
    /// `upto`: keys after this one are left out. None: nothing is left out.
    Part {
        id: u64,
        delta: Box<MapDelta>,
        upto: Option<String>,
    },
}

/// A node's side of a partition. While it stays the same, the node sends nothing to other sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SideId {
    /// A hash of the node and its live peers.
    pub nodes: u64,
    /// Changes with each restart, and each contact with a peer that was away.
    pub epoch: u64,
}

/// How often a process has sent heartbeats, and how long ago the last one was heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub run: Run,
    pub count: u64,
    pub age_ms: u64,
}

/// Operations that a pull asked for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OperationsPage {
    /// The pull's id.
    pub id: u64,
    /// All that the sender has applied.
    pub version: VersionVector,
    pub operations: Vec<Operation>,
    /// Whether there are more.
    pub more: bool,
    pub heartbeats: Vec<Heartbeat>,
    /// The last time that the sender has given out or seen.
    pub hlc: u64,
}

/// A page of the sender's state, for a pull of operations that are no longer kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatePage {
    /// The pull's id.
    pub id: u64,
    pub delta: Box<MapDelta>,
    /// In the first page alone.
    pub heartbeats: Vec<Heartbeat>,
    /// The last time that the sender has given out or seen.
    pub hlc: u64,
}

/// The part that a pull asks for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PullPart {
    /// The operations, or the first page of the state if they are no longer kept.
    Beginning,
    /// The page after this key.
    After(StateKey),
    /// The operations that this vector does not cover: those that were applied since the first page
    /// was made.
    Since(VersionVector),
}

/// One of the two connections to a peer. Pushes never wait behind a state transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    Operations,
    Sync,
}

impl Message {
    pub fn channel(&self) -> Channel {
        match self {
            Message::Push { .. }
            | Message::Confirmed { .. }
            | Message::AskApplied
            | Message::Applied { .. }
            | Message::Heartbeats { .. }
            | Message::TakeOver { .. }
            | Message::TookOver { .. }
            | Message::AskTimeLeft { .. }
            | Message::TimeLeft { .. }
            | Message::AskPart { .. }
            | Message::Part { .. } => Channel::Operations,
            Message::Compare { .. }
            | Message::Vector { .. }
            | Message::Pull { .. }
            | Message::Operations(_)
            | Message::State(_) => Channel::Sync,
        }
    }

    /// Returns the message on its way straight to its receiver.
    pub fn straight(self) -> Envelope {
        Envelope { relay: None, message: self }
    }
}

impl Envelope {
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("a message always encodes")
    }

    /// Decodes a message. None: it is not well formed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (envelope, rest) = postcard::take_from_bytes(bytes).ok()?;
        rest.is_empty().then_some(envelope)
    }
}
