//! The body of `GET /v1/cluster`: the cluster as one node sees it.

use serde::{Deserialize, Serialize};

use crate::model::ident::NodeId;

/// The cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterStatus {
    /// The id of the cluster. Nodes of different clusters refuse each other.
    pub cluster: String,
    /// The node that answers.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub node: NodeId,
    /// The release of its program, such as `0.2.0`.
    pub release: String,
    /// The protocol version that the nodes may write. 0 while this node's log has no members.
    pub cluster_version: u16,
    /// The `cp` leader, as far as this node knows. Null while the node cannot reach a majority.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub leader: Option<NodeId>,
    /// True if this node reaches a majority of the voters, directly or through the leader.
    pub quorum: bool,
    /// The number of further voters that may fail before `cp` loses its quorum, as this node sees
    /// them. Release 0.2.0 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_tolerance: Option<u64>,
    /// The reason for which this node serves neither mode, if it is a cluster of one whose seeds
    /// may belong to another cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended: Option<String>,
    pub term: u64,
    /// Index of the last log entry applied here.
    pub applied: u64,
    pub committed: u64,
    pub cp: CpStatus,
    pub ap: ApStatus,
    pub disk: DiskStatus,
    pub memory: MemoryStatus,
    pub nodes: Vec<NodeStatus>,
    pub rejected: RejectedStatus,
}

impl ClusterStatus {
    /// Returns the nodes that have a vote, including the leader.
    pub fn voters(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter(|node| node.role != Role::Learner)
    }
}

/// Returns the smallest majority of so many voters.
pub fn quorum_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// The contents of the node's `cp` registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CpStatus {
    pub names: u64,
    pub members: u64,
    pub leases: u64,
    /// Size of the Raft log on disk.
    pub log_bytes: u64,
    /// The last log entry in the latest snapshot; null if there is no snapshot.
    pub snapshot: Option<u64>,
    pub snapshot_bytes: u64,
}

/// The contents of the node's `ap` registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApStatus {
    pub names: u64,
    pub members: u64,
    /// The number of live leases. Hidden ones do not count.
    pub leases: u64,
    /// False while the node reaches at most half of all servers, and for 10 s after that, after a
    /// pause, or after a start without a sure peer. Its answers may then lack live entries.
    pub sure: bool,
    /// Equal on two nodes that show the same owners and members.
    pub digest: String,
    /// The run of this process.
    pub run: String,
    /// Conflict records that the node knows.
    pub conflicts: u64,
}

/// The disk that the node writes its Raft log to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiskStatus {
    /// The median time to sync a log write in the last 10 to 20 seconds, in milliseconds. Null if
    /// nothing was written.
    pub sync_ms: Option<f64>,
    /// The longest time to sync a log write in the same period.
    pub sync_ms_max: Option<f64>,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The size of the `cp` table, as in `memory.cp_table`, for which this disk has room. Commands
    /// that add data get `registry_full` unless a majority of the voters is below its limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_limit_bytes: Option<u64>,
    /// True while `cp` stores nothing on this node, because the disk is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
}

/// The node's memory budget, and its shares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemoryStatus {
    /// The node's `--memory`.
    pub budget_bytes: u64,
    /// Entries and leases. From 80 % of the limit on, commands that add data may get
    /// `registry_full`. The limit follows the smallest budget of any member.
    pub cp_table: MemoryShare,
    pub ap_table: MemoryShare,
    /// The events from which a watch can resume. At the limit, the oldest are dropped.
    pub cp_events: MemoryShare,
    pub ap_events: MemoryShare,
    /// The latest changes, for peers that lag. At the limit, the oldest are dropped.
    pub cp_log: MemoryShare,
    pub ap_log: MemoryShare,
    /// The conflict records. At the limit, the oldest are dropped.
    #[serde(default)]
    pub ap_conflicts: MemoryShare,
}

/// One share of a node's memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemoryShare {
    /// An estimate from the number and the lengths of the items.
    pub used_bytes: u64,
    pub limit_bytes: u64,
}

impl MemoryShare {
    /// Returns whether the share is used up.
    pub fn is_full(&self) -> bool {
        self.used_bytes >= self.limit_bytes
    }

    /// Returns whether the share of a table has at most its reserve left.
    pub fn has_only_reserve(&self) -> bool {
        self.used_bytes >= without_reserve(self.limit_bytes)
    }
}

/// Returns the limit of a table without its reserve, the last fifth. From this size on, some
/// commands that add data are rejected, so that locks and members still fit.
pub fn without_reserve(limit_bytes: u64) -> u64 {
    limit_bytes - limit_bytes / 5
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeStatus {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: NodeId,
    /// Unique among the members. A node that replaces another has its name, and a new id.
    pub name: String,
    /// The release of its program. Null if the answering node has not heard from it.
    pub release: Option<String>,
    /// The highest protocol version that its program speaks. Null in the same case.
    pub version: Option<u16>,
    /// The address for peers.
    pub peer: String,
    /// The address for clients, if known.
    pub http: Option<String>,
    pub role: Role,
    /// As the answering node sees it by gossip.
    pub state: PeerState,
    /// The node's own `ap.sure`. Null if it does not answer the answering node directly.
    pub sure: Option<bool>,
    /// How many log entries the node is behind. Null if the answering node is not the leader.
    pub behind: Option<u64>,
    /// How long the node's disk has been busy with one write, if that is more than two election
    /// timeouts. A disk that hangs shows only once something is written to `cp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_stalled_ms: Option<u64>,
    /// Why the last handshake with the node was refused, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Voter,
    Learner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// The answering node itself.
    Me,
    Alive,
    /// Heard again, or restarted: the answering node is fetching what it has missed.
    CatchingUp,
    Down,
    /// Not seen since the answering node started.
    Unknown,
}

impl NodeStatus {
    /// Returns whether a quorum can count on this node: it responds, no handshake with it is
    /// rejected, and its disk does not hang.
    pub fn is_healthy(&self) -> bool {
        let responds = !matches!(self.state, PeerState::Down | PeerState::Unknown);
        responds && self.refused.is_none() && self.disk_stalled_ms.is_none()
    }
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
            PeerState::CatchingUp => "catching_up",
            PeerState::Down => "down",
            PeerState::Unknown => "unknown",
        }
    }
}

/// Connections that the node has rejected at its peer address since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RejectedStatus {
    /// Connections from unknown nodes.
    pub connections: u64,
    /// Why the last of these connections was rejected.
    pub last: Option<String>,
}
