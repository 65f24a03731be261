//! The description that a node gives its peers of itself, and of each connection.

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

/// The version of everything that nodes send to each other.
pub const PROTOCOL_VERSION: u16 = 8;

/// The identity of a node's process. Two nodes talk only if they have the same cluster and policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Empty while the node does not know its cluster yet.
    pub cluster: String,
    pub node: NodeId,
    /// One run of the process: drawn at random when it starts.
    pub run: u64,
    /// The rule by which `ap` conflicts are resolved: the same in the whole cluster.
    pub policy: String,
}

/// The purpose of a connection. Each has connections of its own, so that none waits behind the bulk
/// of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Purpose {
    Replication,
    Heartbeat,
    /// Votes, pre-votes, leader transfer.
    Election,
    /// Commands and questions for the leader.
    Forward,
    Snapshot,
    /// New operations of `ap`.
    Operations,
    /// Missing operations and state of `ap`.
    Sync,
    /// Messages to names and groups.
    Messages,
    Probe,
    /// Questions of a node with an empty disk about its cluster.
    Founding,
}

impl Purpose {
    /// Returns whether all messages are short. Heartbeats are, because they carry no entries.
    pub(super) fn is_brief(self) -> bool {
        match self {
            Purpose::Heartbeat | Purpose::Election | Purpose::Probe | Purpose::Founding => true,
            Purpose::Replication
            | Purpose::Forward
            | Purpose::Snapshot
            | Purpose::Operations
            | Purpose::Sync
            | Purpose::Messages => false,
        }
    }
}

/// The disk, the addresses and the memory of a node, as the node itself gives them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Drawn at random when the data directory was made: another number means that the node has
    /// lost its data.
    pub disk: u64,
    /// The id of this start, which the data directory has (protocol T9). None: there is no
    /// directory.
    pub start: Option<u64>,
    /// The URL for clients, or empty.
    pub http: String,
    /// The HOST:PORT for peers, or empty.
    pub peer: String,
    /// The memory budget in bytes, if the node says it.
    pub memory: Option<u64>,
}
