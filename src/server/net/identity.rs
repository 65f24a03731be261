//! The facts that two nodes exchange about themselves when they connect.
//!
//! - [`NodeIdentity`]: which process of which cluster this is. It is fixed for a transport.
//! - [`NodeInfo`]: the name, addresses and other details, which a node may update.
//! - [`Versions`]: the protocol versions that a node supports. A connection uses the highest common
//!   one. For example, nodes with versions 3 to 4 and 4 to 5 use version 4.
//! - [`Purpose`]: the kind of traffic that the connection will carry.
//!
//! An *incarnation* is one lifetime of a node's process. A node keeps its id when it restarts, but
//! becomes a new incarnation.

use std::fmt;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

/// The newest protocol version that this release supports. One version number covers everything
/// that nodes store and send (protocol V1).
pub const PROTOCOL_VERSION: u16 = quorate_table::VERSION_MAX;
/// The oldest version that this release speaks and writes. A cluster keeps its version until an
/// admin raises it.
pub const PROTOCOL_VERSION_MIN: u16 = 4;
/// The oldest cluster version whose data this release opens. A leader raises such a version to
/// [`PROTOCOL_VERSION_MIN`] (protocol V3).
pub const READABLE_VERSION_MIN: u16 = 3;

/// This release of the program.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A placeholder id for a node that has no cluster yet, or for whichever node listens at an
/// address.
pub const NO_ID: NodeId = 0;

/// An inclusive range of protocol versions. The default is the range that this release supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    pub min: u16,
    pub max: u16,
}

impl Default for Versions {
    fn default() -> Self {
        Self { min: PROTOCOL_VERSION_MIN, max: PROTOCOL_VERSION }
    }
}

impl Versions {
    /// Returns the highest version that is in both ranges.
    pub fn common(self, other: Self) -> Option<u16> {
        let lowest = self.min.max(other.min);
        let highest = self.max.min(other.max);
        (lowest <= highest).then_some(highest)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { min, max } if min == max => write!(f, "version {max}"),
            Self { min, max } => write!(f, "versions {min} to {max}"),
        }
    }
}

/// Describes a node for use in a message: by its id, or by its name if it has no id yet.
pub fn describe(node: NodeId, name: &str) -> String {
    if node == NO_ID { format!("server {}", name.escape_debug()) } else { format!("server {node}") }
}

/// The identity of a node's process. Two nodes talk only if they have the same policy and, except
/// for bootstrap requests, the same cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Empty while the node does not know its cluster yet.
    pub cluster: String,
    /// [`NO_ID`] while the node does not know its cluster yet.
    pub node: NodeId,
    /// The incarnation: a random number that is chosen each time the process starts.
    pub incarnation: u64,
    /// The policy that resolves `ap` conflicts. It must be the same on all nodes.
    pub policy: String,
}

/// The purpose of a connection. Each purpose has its own connections, so that bulk traffic cannot
/// cause head-of-line blocking for other traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Purpose {
    /// Raft log entries.
    Replication,
    Heartbeat,
    /// Votes, pre-votes, leader transfer.
    Election,
    /// Commands and queries that are forwarded to the leader.
    Forward,
    Snapshot,
    /// New writes to the `ap` (gossiped) registry.
    Operations,
    /// Repair of the `ap` registry: writes or state that a node has missed.
    Sync,
    /// Messages that clients send to the owner of a name, or to the members of a group.
    Messages,
    /// Tests of a link, and reports of their results.
    Probe,
    /// Bootstrap and join requests to a seed, mostly from a node with an empty data directory.
    Bootstrap,
    /// Requests about a node that a client has sent to another node.
    Relay,
    /// Comparisons of the copies of the credentials.
    Credentials,
}

impl Purpose {
    /// Returns whether all messages are short. Heartbeats are, because they carry no entries.
    pub(super) fn has_only_short_messages(self) -> bool {
        match self {
            Purpose::Heartbeat | Purpose::Election | Purpose::Probe | Purpose::Bootstrap => true,
            Purpose::Replication
            | Purpose::Forward
            | Purpose::Snapshot
            | Purpose::Operations
            | Purpose::Sync
            | Purpose::Messages
            | Purpose::Relay
            | Purpose::Credentials => false,
        }
    }
}

/// A node's description of itself in a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's name. With TLS its certificate has this name.
    pub name: String,
    /// The program's [`RELEASE`] on that node.
    pub release: String,
    /// The versions that the node supports, excluding those below the cluster version.
    pub versions: Versions,
    /// A random id that is chosen when the data directory is created. A changed id means that the
    /// node has lost its data.
    pub disk: u64,
    /// The node's incarnation. The data directory lists every incarnation that has run on it, which
    /// lets peers detect a rollback (protocol T9). `None` if there is no directory.
    pub start: Option<u64>,
    /// The URL for clients, or empty.
    pub http: String,
    /// The HOST:PORT for peers, or empty.
    pub peer: String,
    /// The memory budget in bytes, if the node reports it.
    pub memory: Option<u64>,
}
