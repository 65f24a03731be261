//! The body of `GET /v1/cluster`, and the conclusions about the cluster's health that servers and
//! tools draw from it.
//!
//! A [`ClusterStatus`] is one server's view, and two servers may disagree. It describes the
//! responding server (its registries, disk and memory), each member ([`NodeStatus`]), and the links
//! between members that do not work ([`BrokenLink`]).
//!
//! The main conclusion is how many more failures `cp` can survive. A running voter is of no use to
//! a quorum if it cannot talk to the other voters. For example, take five running voters, with a
//! broken link between nodes 1 and 2. Only one of those two counts, which leaves four healthy
//! voters. The quorum is three, so [`ClusterStatus::spare_voters`] is 1.
//!
//! The file ends with two other bodies for diagnosis: [`SelfCheckBody`] and [`RelayedBody`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::ident::{Mode, NodeId};

/// The cluster as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterStatus {
    /// The cluster id. Servers of different clusters reject each other's connections.
    pub cluster: String,
    /// The node id of the responding server.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub node: NodeId,
    /// The release that the responding server runs, such as `0.5.0`.
    pub release: String,
    /// The protocol version whose formats the servers may write. 0 while this server's log contains
    /// no membership.
    pub cluster_version: u16,
    /// The `cp` leader, as far as this server knows. Null while the server cannot reach a majority.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub leader: Option<NodeId>,
    /// True if this server can reach a majority of the voters, directly or through the leader.
    pub quorum: bool,
    /// The number of additional voters that can fail without `cp` losing its quorum, as this server
    /// sees them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_tolerance: Option<u64>,
    /// The reason why this server serves neither mode. Present only if it may be a stray cluster of
    /// one, or may have been removed from its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended: Option<String>,
    /// This server's current Raft term.
    pub term: u64,
    /// Index of the last log entry applied here.
    pub applied: u64,
    /// Index of the last log entry that this server knows to be committed.
    pub committed: u64,
    /// The contents of this server's `cp` registry.
    pub cp: CpStatus,
    /// The contents of this server's `ap` registry.
    pub ap: ApStatus,
    /// The latency and free space of the disk that holds this server's Raft log.
    pub disk: DiskStatus,
    /// This server's memory budget and its use.
    pub memory: MemoryStatus,
    /// All servers of the cluster, including learners.
    pub nodes: Vec<NodeStatus>,
    /// The peer connections that this server has rejected since it started.
    pub rejected: RejectedStatus,
    /// The settings that should be the same on all servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ServerSettings>,
    /// The lowest limit that this server knows for each registry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub table_limits: Vec<TableLimit>,
    /// The links between running servers that do not work.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_links: Vec<BrokenLink>,
    /// The flags, such as `credentials`, whose files this server could not use at its last reload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_reloads: Vec<String>,
}

impl ClusterStatus {
    /// Returns the nodes that have a vote, including the leader.
    pub fn voters(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter(|node| node.role != Role::Learner)
    }

    /// Returns the member with this id.
    pub fn member(&self, id: NodeId) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns whether a member is known to be running. A member that nobody can connect to is down
    /// according to gossip. But broken links are reported only between running servers, so being
    /// the end of one also counts.
    pub fn hears(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(NodeStatus::responds)
            || self.broken_links.iter().any(|link| [link.from, link.to].contains(&id))
    }

    /// Returns a set of healthy voters that can all reach each other. See [`fully_connected`].
    pub fn healthy_voters(&self) -> BTreeSet<NodeId> {
        let mut healthy = BTreeSet::new();
        for voter in self.voters() {
            // If this server is cut off from two voters, it cannot know whether the link between
            // those two works. It therefore counts only the voters that it reaches directly.
            let severed =
                BrokenLink { from: self.node, to: voter.id, lost: LostTraffic::Everything };
            if voter.is_healthy() && !self.broken_links.contains(&severed) {
                healthy.insert(voter.id);
            }
        }

        let broken: Vec<_> = self.broken_links.iter().map(|link| [link.from, link.to]).collect();
        fully_connected(healthy, &broken)
    }

    /// Returns how many more voters may fail before `cp` loses its quorum.
    pub fn spare_voters(&self) -> usize {
        let healthy = if self.quorum { self.healthy_voters().len() } else { 0 };
        healthy.saturating_sub(quorum_of(self.voters().count()))
    }

    /// Returns whether both servers require access tokens, and are known to accept different ones.
    pub fn has_other_credentials_than(&self, other: &Self) -> bool {
        let (Some(ours), Some(theirs)) = (self.credentials_digest(), other.credentials_digest())
        else {
            return false;
        };

        // Each digest is keyed with a secret of the member with the lowest id, which is listed
        // first. Two digests are comparable only if both servers agree on who that member is.
        let (Some(our_first), Some(their_first)) = (self.nodes.first(), other.nodes.first()) else {
            return false;
        };
        our_first.id == their_first.id && ours != theirs
    }

    fn credentials_digest(&self) -> Option<&str> {
        self.settings.as_ref()?.credentials.as_deref()
    }

    /// Returns the bytes that the entries and leases of a registry use.
    pub fn table_bytes(&self, mode: Mode) -> u64 {
        match mode {
            Mode::Cp => self.memory.cp_table.used_bytes,
            Mode::Ap => self.memory.ap_table.used_bytes,
        }
    }

    /// Returns advice for the operator if a registry is so full that it may reject writes (see
    /// [`without_reserve`]). The advice names the server and the resource that cause the limit.
    pub fn explain_full(&self, mode: Mode) -> Option<String> {
        let TableLimit { bytes, server, resource, .. } =
            self.table_limits.iter().find(|limit| limit.mode == mode)?;
        let used = self.table_bytes(mode);
        if used < without_reserve(*bytes) {
            return None;
        }

        let is_down = self.nodes.iter().any(|node| node.name == *server && !node.responds());
        let (cause, remedy) = match resource {
            LimitedResource::Memory if is_down => {
                ("--memory", "start that server with more --memory, remove it if it is gone")
            }
            LimitedResource::Memory => ("--memory", "give that server more --memory"),
            LimitedResource::Disk => ("free disk space", "make room on that disk"),
        };

        Some(format!(
            "{mode} uses {:.1} MiB, and the {cause} of server {server} limits it to {:.1} MiB, of \
             which a fifth is reserved for leases: {remedy}, or delete entries (see `quorate \
             usage`)",
            to_mib(used),
            to_mib(*bytes)
        ))
    }
}

fn to_mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns the quorum size for the given number of voters.
pub fn quorum_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// Removes nodes until no broken link is left between two of them. The node with the most broken
/// links goes first: if 1-2 and 1-3 are broken, removing node 1 keeps both 2 and 3. This is a
/// greedy choice, so the result is not always the largest possible set.
pub fn fully_connected(mut nodes: BTreeSet<NodeId>, broken: &[[NodeId; 2]]) -> BTreeSet<NodeId> {
    // Ignore the direction, so that a link that is broken both ways counts once.
    let mut broken_pairs: BTreeSet<_> = broken.iter().copied().map(BTreeSet::from).collect();

    loop {
        broken_pairs.retain(|pair| pair.is_subset(&nodes));
        if broken_pairs.is_empty() {
            return nodes;
        }

        let broken_link_count =
            |id: &NodeId| broken_pairs.iter().filter(|pair| pair.contains(id)).count();
        let Some(worst) = nodes.iter().copied().max_by_key(broken_link_count) else { return nodes };
        nodes.remove(&worst);
    }
}

/// A link from one server to another that does not work. It is displayed with advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BrokenLink {
    /// The node id of the sending server.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub from: NodeId,
    /// The node id of the receiving server.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub to: NodeId,
    /// The kind of traffic that does not arrive.
    pub lost: LostTraffic,
}

/// The traffic that a link loses. TCP needs both directions, so `everything` is reported for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LostTraffic {
    /// No traffic arrives.
    Everything,
    /// Established connections work, but new ones fail.
    NewConnections,
    /// Only small packets arrive, for example because of a wrong MTU.
    LargePackets,
}

impl fmt::Display for BrokenLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (arrow, problem) = match self.lost {
            LostTraffic::Everything => ("↔", "everything: check the routes and firewalls"),
            LostTraffic::NewConnections => {
                ("→", "new connections: check the firewalls, DNS and certificates")
            }
            LostTraffic::LargePackets => ("→", "large packets: check the MTU and the link's load"),
        };
        write!(f, "link {} {arrow} {} loses {problem}", self.from, self.to)
    }
}

/// The settings of a server that its clients notice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServerSettings {
    /// The server's `--mode`: `cp` or `ap`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub default_mode: Mode,
    /// A digest of the access tokens that only the server's own files have, or null if the server
    /// requires no token. Its key is a secret of the member with the lowest id, so it cannot be
    /// used to test a guessed access token, and it changes when that member is removed.
    pub credentials: Option<String>,
    /// True if the server requires access tokens, but other machines can join through its peer port
    /// without authentication. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub open_peer_port: bool,
}

/// The limit of a registry's entries and leases, and its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TableLimit {
    /// `cp` or `ap`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub mode: Mode,
    /// The maximum size of the entries and leases, including the reserve.
    pub bytes: u64,
    /// The node name of the server that causes the limit.
    pub server: String,
    /// The resource of that server from which the limit is derived.
    pub resource: LimitedResource,
}

/// The resource of a server that limits a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum LimitedResource {
    /// The server's `--memory` budget.
    Memory,
    /// The server's free disk space.
    Disk,
}

impl LimitedResource {
    /// Returns the name that is used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            LimitedResource::Memory => "memory",
            LimitedResource::Disk => "disk",
        }
    }
}

/// The contents of the server's `cp` registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CpStatus {
    /// The number of registered names.
    pub names: u64,
    /// The number of memberships in all groups.
    pub members: u64,
    /// The number of live leases.
    pub leases: u64,
    /// Size of the Raft log on disk.
    pub log_bytes: u64,
    /// The last log entry in the latest snapshot; null if there is no snapshot.
    pub snapshot: Option<u64>,
    /// Size of the latest snapshot on disk.
    pub snapshot_bytes: u64,
}

/// The contents of the server's `ap` registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApStatus {
    /// The number of registered names.
    pub names: u64,
    /// The number of memberships in all groups.
    pub members: u64,
    /// The number of live leases. Hidden ones do not count.
    pub leases: u64,
    /// False if the server's responses may omit live entries. That is the case while it can reach
    /// at most half of the voters, and for 10 s after it regains a majority, resumes from a pause,
    /// or starts without a sure peer.
    pub sure: bool,
    /// A digest of the visible state. It is equal on servers that show the same owners and members.
    pub digest: String,
    /// The incarnation id of this process, which changes with each restart.
    pub run: String,
    /// The number of conflict records on this server.
    pub conflicts: u64,
}

/// The disk that holds the server's Raft log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiskStatus {
    /// The median time to sync a log write in the last 10 to 20 seconds, in milliseconds. Null if
    /// nothing was written.
    pub sync_ms: Option<f64>,
    /// The longest time to sync a log write in the same period.
    pub sync_ms_max: Option<f64>,
    /// The available space on the file system.
    pub free_bytes: u64,
    /// The capacity of the file system.
    pub total_bytes: u64,
    /// The largest `cp` table that fits on this disk, measured as in `memory.cp_table`. Writes that
    /// add data are rejected with `registry_full` unless a majority of the voters are below their
    /// limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_limit_bytes: Option<u64>,
    /// True while `cp` cannot store anything on this server because the disk is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
}

/// The server's memory budget, and how it is divided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemoryStatus {
    /// The value of the server's `--memory`.
    pub budget_bytes: u64,
    /// Entries and leases. Once 80 % of the limit is used, writes that add data may be rejected
    /// with `registry_full`. The limit is derived from the smallest budget of any server.
    pub cp_table: MemoryShare,
    /// The entries and leases of `ap`. See `cp_table`.
    pub ap_table: MemoryShare,
    /// The events from which a watch can resume. At the limit, the oldest are dropped.
    pub cp_events: MemoryShare,
    /// The events from which an `ap` watch can resume. At the limit, the oldest are dropped.
    pub ap_events: MemoryShare,
    /// The latest changes, for peers that lag. At the limit, the oldest are dropped.
    pub cp_log: MemoryShare,
    /// The latest `ap` operations, for peers that lag. At the limit, the oldest are dropped.
    pub ap_log: MemoryShare,
    /// The conflict records. At the limit, the oldest are dropped.
    pub ap_conflicts: MemoryShare,
}

/// One share of a server's memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemoryShare {
    /// An estimate from the number and the lengths of the items.
    pub used_bytes: u64,
    /// The size at which the share is used up.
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

/// Returns 80 % of the limit of a table, which holds a registry's entries and leases. The last
/// fifth is the *reserve*. Once it is reached, some commands that add data are rejected, so that
/// one leaking client leaves space for the locks and members of the others (protocol M2).
pub fn without_reserve(limit_bytes: u64) -> u64 {
    limit_bytes - limit_bytes / 5
}

/// One server of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeStatus {
    /// The node id, which is never reused within the cluster.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: NodeId,
    /// The node name, which is unique in the cluster. A replacement server keeps the name but gets
    /// a new id.
    pub name: String,
    /// The release that the server runs. Null if the responding server has not heard from it.
    pub release: Option<String>,
    /// The highest protocol version that the server supports. Null if the responding server has not
    /// heard from it.
    pub version: Option<u16>,
    /// The address for peers.
    pub peer: String,
    /// The address for clients, if known.
    pub http: Option<String>,
    /// The server's Raft role, as far as the responding server knows.
    pub role: Role,
    /// The server's state, according to the responding server's gossip heartbeats.
    pub state: PeerState,
    /// The server's own `ap.sure`. Null if the responding server has no direct contact with it.
    pub sure: Option<bool>,
    /// The number of log entries by which the server lags. Null if the responding server is not the
    /// leader.
    pub behind: Option<u64>,
    /// How long the server's disk has been busy with one write, if longer than two election
    /// timeouts. A hung disk is detected only when something is written to `cp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_stalled_ms: Option<u64>,
    /// How long the server has received none of the log entries that it lacks, if longer than 5 s,
    /// because of a broken link, although it responds. Only the leader reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_stalled_ms: Option<u64>,
    /// True for a learner that is waiting to become a voter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joining: bool,
    /// The reason why the last handshake with the server was rejected, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "refused")]
    pub rejected: Option<String>,
}

impl NodeStatus {
    /// Returns whether a quorum can count on this node: it responds, no handshake with it is
    /// rejected, its disk does not hang, and log entries reach it.
    pub fn is_healthy(&self) -> bool {
        let is_stalled = self.disk_stalled_ms.is_some() || self.replication_stalled_ms.is_some();
        self.responds() && self.rejected.is_none() && !is_stalled
    }

    /// Returns whether this node responds to heartbeats, directly or through a peer.
    pub fn responds(&self) -> bool {
        !matches!(self.state, PeerState::Down | PeerState::Unknown)
    }
}

// Servers also send this enum to each other in postcard, so the order of its variants is frozen.
/// The role of a server in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The voter that orders all `cp` writes.
    Leader,
    /// A server that votes and counts towards the quorum, but is not the leader.
    Voter,
    /// A server that replicates the log, but does not vote.
    Learner,
}

impl Role {
    /// Returns the name that is used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Voter => "voter",
            Role::Learner => "learner",
        }
    }
}

/// The state of a server, according to the responding server's gossip heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// The responding server itself.
    Me,
    /// The peer responds to heartbeats, directly or through another server.
    Alive,
    /// The peer has reconnected or restarted, and the responding server is fetching the changes
    /// that it missed.
    CatchingUp,
    /// The peer has stopped responding to heartbeats.
    Down,
    /// Not seen since the responding server started.
    Unknown,
}

impl PeerState {
    /// Returns the name that is used in JSON.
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

/// Connections that the server has rejected on its peer address since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RejectedStatus {
    /// The number of connections from unknown servers.
    pub connections: u64,
    /// Why the last of these connections was rejected.
    pub last: Option<String>,
}

/// The result of a server's self-check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SelfCheckBody {
    /// The node id of the server that checked itself.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub node: NodeId,
    /// The peers with which the server could not exchange a large message over a new connection.
    /// Each key is a node id, and each value is the reason.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    pub unreachable: BTreeMap<NodeId, String>,
}

/// The response of a server to a request that another server has relayed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RelayedBody {
    /// The HTTP status.
    pub status: u16,
    /// The header `Quorate-Revision`, if the response has one.
    pub revision: Option<String>,
    /// The response body, as text.
    pub body: String,
}
