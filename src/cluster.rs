//! The cluster as one node sees it: its nodes, their roles, and the injected faults.

use std::collections::BTreeMap;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use utoipa::ToSchema;

use crate::model::entry::ConflictRecord;
use crate::model::ident::{NodeId, RecordId};
use crate::registry::{CommandFailure, CommandOptions, FailureReason};

/// What to do about a node whose directory is lost or damaged. An earlier copy of the directory is
/// no cure: the node would forget writes that it has acknowledged since, and they could be lost.
pub const REPLACE_NODE: &str = "remove the node with `quorate cluster remove`, and start it with a new --id, an empty \
    --data and --join instead of --cluster. If no majority of the nodes is left, see `quorate restore --help`";

/// The calls to a node that are not about a registry.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    fn status(&self) -> ClusterStatus;

    /// Returns why a majority of the peers refuses this node, if so. Its writes would reach nobody.
    fn refused(&self) -> Option<String> {
        None
    }

    /// Changes the leader of the cluster through any node, or the members through the leader. Every
    /// change is safe to repeat.
    async fn change(
        &self,
        change: MembershipChange,
        call: &CommandOptions,
    ) -> Result<Result<MembershipOutcome, ChangeRefusal>, CommandFailure>;

    /// Writes a snapshot of the `cp` table to disk. Returns the index of its last log entry.
    async fn take_snapshot(&self, deadline: Instant) -> Result<u64, FailureReason>;

    /// Begins a backup of the `cp` table, at least as new as this call.
    async fn backup(&self, deadline: Instant) -> Result<Backup, FailureReason>;

    /// Returns the conflict records after this one, oldest first. Fails until the node serves `ap`.
    fn conflicts(&self, after: Option<&RecordId>, limit: usize) -> Result<Vec<ConflictRecord>, FailureReason>;

    /// Acknowledges a conflict record for its loser. Returns false if there is no such record.
    fn acknowledge_conflict(&self, id: &RecordId) -> Result<bool, FailureReason>;

    /// Returns the injected faults. None if the node was started without fault injection.
    fn faults(&self) -> Option<Faults>;

    /// Replaces the injected faults. Returns false if the node was started without fault injection.
    fn set_faults(&self, faults: Faults) -> bool;

    /// Probes every peer over TCP and UDP through the injected faults, until the deadline.
    async fn probe(&self, deadline: Instant) -> BTreeMap<NodeId, Probe>;
}

/// A backup in progress. The node waits while no pieces are read.
#[derive(Debug)]
pub struct Backup {
    pub revision: u64,
    /// The number of bytes in all pieces.
    pub len: u64,
    pub pieces: mpsc::Receiver<Bytes>,
}

/// A change of the cluster. A majority agrees on the change, as on commands of `cp`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a node as a learner, which gets the log but does not vote.
    Add { node: NodeId, peer: String },
    /// Makes a learner that has caught up a voter.
    Promote { node: NodeId },
    /// Removes a node. Its id can never be used again.
    Remove { node: NodeId },
    /// Makes a node the leader. None: the most up-to-date voter.
    Lead { node: Option<NodeId> },
}

/// The result of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipOutcome {
    /// The node is a member with this role. `now`: this call made it one.
    Member {
        node: NodeId,
        peer: String,
        role: Role,
        now: bool,
    },
    Removed {
        node: NodeId,
        now: bool,
    },
    Leads {
        node: NodeId,
    },
}

/// Why a change was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeRefusal {
    /// There was never a node with that id.
    Unknown { node: NodeId },
    /// The node was removed.
    Removed { node: NodeId },
    /// Another node has the id or the address.
    Exists { node: NodeId, peer: String },
    /// The learner cannot be reached, or is this many log entries behind.
    Behind { node: NodeId, entries: u64 },
    /// Too few voters would be reachable after the change to form a majority.
    QuorumAtRisk { voters: usize, in_reach: usize },
    /// The node is not a voter, cannot be reached, or is behind. None: this is so for all other
    /// nodes.
    CannotLead { node: Option<NodeId> },
    /// Another change is in progress.
    UnderWay,
    /// No node with that id answers at that address.
    Unreachable { node: NodeId, peer: String, why: String },
}

/// The cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The id of the cluster. Nodes of different clusters refuse each other.
    pub cluster: String,
    /// The node that answers.
    #[schema(value_type = u64)]
    pub node: NodeId,
    pub version: String,
    /// The `cp` leader, as far as this node knows. Null while the node cannot reach a majority.
    #[schema(value_type = Option<u64>)]
    pub leader: Option<NodeId>,
    /// Whether this node reaches a majority of the voters, directly or through the leader.
    pub quorum: bool,
    pub term: u64,
    /// Index of the last log entry applied here.
    pub applied: u64,
    pub committed: u64,
    #[serde(default)]
    pub cp: CpStatus,
    pub ap: ApStatus,
    #[serde(default)]
    pub disk: DiskStatus,
    pub nodes: Vec<NodeStatus>,
    #[serde(default, rename = "strangers")]
    pub rejected: RejectedStatus,
}

/// The contents of the node's `cp` registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CpStatus {
    pub names: u64,
    pub members: u64,
    pub leases: u64,
    /// Size of the Raft log on disk.
    pub log_bytes: u64,
    /// The last log entry in the latest snapshot; null if there is no snapshot.
    pub snapshot: Option<u64>,
    #[serde(default)]
    pub snapshot_bytes: u64,
}

/// The contents of the node's `ap` registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApStatus {
    pub names: u64,
    pub members: u64,
    #[serde(default)]
    pub leases: u64,
    /// Equal on two nodes that show the same owners and members.
    pub digest: String,
    /// The run of this process.
    pub run: String,
    /// Conflict records that the node knows.
    pub conflicts: u64,
}

/// The disk that the node writes its Raft log to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskStatus {
    /// The median time to sync a log write in the last 10 to 20 seconds, in milliseconds. Null if
    /// nothing was written.
    pub sync_ms: Option<f64>,
    /// The longest time to sync a log write in the same period.
    pub sync_ms_max: Option<f64>,
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    #[schema(value_type = u64)]
    pub id: NodeId,
    /// The address for peers.
    pub peer: String,
    /// The address for clients, if known.
    pub http: Option<String>,
    pub role: Role,
    /// As the answering node sees it by gossip.
    pub state: PeerState,
    /// How many log entries the node is behind. Null if the answering node is not the leader.
    pub behind: Option<u64>,
    /// Why the last handshake with the node was refused, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Voter,
    Learner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PeerState {
    /// The answering node itself.
    Me,
    Alive,
    Suspect,
    Down,
    /// Not seen since the answering node started.
    Unknown,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Voter => "voter",
            Role::Learner => "learner",
        }
    }
}

impl PeerState {
    pub fn as_str(self) -> &'static str {
        match self {
            PeerState::Me => "me",
            PeerState::Alive => "alive",
            PeerState::Suspect => "suspect",
            PeerState::Down => "down",
            PeerState::Unknown => "unknown",
        }
    }
}

/// Connections and datagrams that the node has rejected at its peer address since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RejectedStatus {
    /// Connections from unknown nodes.
    pub connections: u64,
    /// Why the last of these connections was rejected.
    pub last: Option<String>,
    /// Datagrams that were damaged, forged, or meant for another node or cluster.
    pub datagrams: u64,
    /// Valid datagrams that had been received before.
    pub replayed: u64,
}

/// The faults that are injected at a node, for each peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Faults {
    #[serde(default)]
    pub peers: BTreeMap<NodeId, PeerFaults>,
}

/// The faults between a node and one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PeerFaults {
    #[serde(default)]
    pub outgoing: LinkFault,
    #[serde(default)]
    pub incoming: LinkFault,
}

/// The fault of one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LinkFault {
    /// Drops everything. Bytes of open streams arrive after the fault, as TCP would send them
    /// again.
    #[serde(default)]
    pub drop: bool,
    /// At most 60,000.
    #[serde(default)]
    #[schema(maximum = 60_000)]
    pub delay_ms: u64,
    /// The share of lost datagrams, from 0 to 1. The same share of stream frames is delayed by 200
    /// ms, the time of a retransmission.
    #[serde(default)]
    #[schema(minimum = 0, maximum = 1)]
    pub loss: f64,
}

/// Whether a peer answered through the injected faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Probe {
    pub tcp: bool,
    pub udp: bool,
}
