//! The description that a node gives its peers of itself, and of each connection.

use std::fmt;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

/// The newest version of all that nodes store and send which this release speaks (protocol V1).
///
/// Version 2 adds the room on a follower's disk to its response to a heartbeat, and the two-phase
/// commit of a bootstrap.
pub const PROTOCOL_VERSION: u16 = 2;
/// The oldest one: that of the release before.
const PROTOCOL_VERSION_MIN: u16 = 1;

/// This release of the program.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// In place of an id: a node that is in no cluster yet, or whichever node listens at an address.
pub const NO_ID: NodeId = 0;

/// A range of protocol versions, with both ends. The default is what this release speaks.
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
    /// Returns the highest version that both ranges have.
    pub fn common(self, other: Self) -> Option<u16> {
        Some(self.max.min(other.max)).filter(|version| *version >= self.min.max(other.min))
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

/// Marks the log entries of the next version, which test builds have to show that a cluster
/// can be upgraded. It takes no bytes, and other builds cannot decode it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "()")]
pub struct NextVersion;

impl NextVersion {
    pub const NUMBER: u16 = PROTOCOL_VERSION + 1;
}

impl TryFrom<()> for NextVersion {
    type Error = &'static str;
    fn try_from((): ()) -> Result<Self, Self::Error> {
        if crate::FLAWS { Ok(Self) } else { Err("this release has no next version") }
    }
}

/// Returns the words for a node in a message: by its id or, while it has none, by its name.
pub fn describe(node: NodeId, name: &str) -> String {
    if node == NO_ID { format!("node {}", name.escape_debug()) } else { format!("node {node}") }
}

/// The identity of a node's process. Two nodes talk only if they have the same cluster and policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Empty while the node does not know its cluster yet.
    pub cluster: String,
    /// [`NO_ID`] until then.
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
    /// Questions to a seed, mostly of a node with an empty disk.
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

/// What a node says about itself in a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's name. With TLS its certificate has this name.
    pub name: String,
    pub release: String,
    /// The versions that the node speaks, but none below the cluster version.
    pub versions: Versions,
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
