//! The interface through which the HTTP API inspects and administers the cluster.
//!
//! Requests about names and groups go to one of the two registries, `cp` (Raft) or `ap` (gossip).
//! All other requests go to the [`Cluster`] trait: the status, changes of the membership, backups,
//! conflict records and fault injection.
//!
//! The file also has the types of a membership change. A [`MembershipChange`] ends in a
//! [`MembershipOutcome`] or a [`MembershipRejection`]. A node is added as a *learner*, which gets
//! the Raft log but does not vote, and is later promoted to a *voter*.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_api::{
    ClusterStatus, ConflictRecord, CredentialChangeBody, CredentialListBody, FailureReason, Faults,
    Mode, NodeId, RecordId, RegistryUsage, RelayedBody, Role, SelfCheckBody, quorum_of,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::credentials::{CredentialChange, CredentialRejection};
use crate::registry::{CommandFailure, CommandOptions};

/// The result of a change of the credentials. The inner error is a rejection. The outer one is a
/// failure, such as a timeout, and says whether the change may have been made.
pub type CredentialChangeResult =
    Result<Result<CredentialChangeBody, CredentialRejection>, CommandFailure>;

/// The operations of a node that do not belong to either registry.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns what this node currently knows about the cluster, without asking other nodes.
    fn status(&self) -> ClusterStatus;

    /// Returns the reason if a majority of the peers rejects this node, in which case its writes
    /// would not be replicated.
    fn rejected(&self) -> Option<String> {
        None
    }

    /// Returns what this node is waiting for, if it is still joining the cluster.
    fn joining(&self) -> Option<String> {
        None
    }

    /// Returns the reason if this node has suspended both modes because it may have formed a second
    /// cluster (protocol T11).
    fn suspension(&self) -> Option<String> {
        None
    }

    /// Tests whether this node can write to `cp` and open new connections to its peers (protocol
    /// T14). Fails if the write does.
    async fn check_self(&self) -> Result<SelfCheckBody, FailureReason>;

    /// Sends a `GET` to another member over the peer port.
    async fn relay(
        &self,
        to: NodeId,
        path: &str,
        deadline: Instant,
    ) -> Result<RelayedBody, FailureReason>;

    /// Applies a change to the cluster. Any node can transfer leadership, but only the leader can
    /// change the membership. Every change is idempotent.
    ///
    /// The inner error is a rejection of the change. The outer one is a failure, such as a timeout,
    /// and says whether the change may have been made.
    async fn change(
        &self,
        change: MembershipChange,
        options: &CommandOptions,
    ) -> Result<Result<MembershipOutcome, MembershipRejection>, CommandFailure>;

    /// Changes the cluster's credentials, if this node leads, and waits for the servers to confirm
    /// that. `is_allowed` is asked once all earlier changes are in effect.
    async fn change_credentials(
        &self,
        change: CredentialChange,
        is_allowed: Box<dyn FnOnce() -> bool + Send>,
        deadline: Instant,
    ) -> CredentialChangeResult;

    /// Returns the cluster's credentials, with every change that completed before this call.
    async fn list_credentials(
        &self,
        deadline: Instant,
    ) -> Result<CredentialListBody, FailureReason>;

    /// Returns the usage of a registry, computed from this node's local copy.
    async fn usage(&self, mode: Mode, deadline: Instant) -> Result<RegistryUsage, FailureReason>;

    /// Writes a snapshot of the `cp` table to disk. Returns the index of its last log entry.
    async fn take_snapshot(&self, deadline: Instant) -> Result<u64, FailureReason>;

    /// Begins a backup of the `cp` table, which has every command that completed before this call.
    async fn backup(&self, deadline: Instant) -> Result<Backup, FailureReason>;

    /// Returns up to `limit` conflict records that follow the record `after`, oldest first. Such a
    /// record says that `ap` granted a name to two owners, and which of them lost it. Fails until
    /// the node serves `ap`.
    fn conflicts(
        &self,
        after: Option<&RecordId>,
        limit: usize,
    ) -> Result<Vec<ConflictRecord>, FailureReason>;

    /// Acknowledges a conflict record on behalf of the owner that lost the name. Returns false if
    /// there is no such record.
    fn acknowledge_conflict(&self, id: &RecordId) -> Result<bool, FailureReason>;

    /// Returns the injected faults, or `None` if the node was started without fault injection.
    fn faults(&self) -> Option<Faults>;

    /// Replaces the injected faults. Returns false if the node was started without fault injection.
    fn set_faults(&self, faults: Faults) -> bool;

    /// Returns whether each peer responds before the deadline. Injected faults apply to the probes.
    async fn probe(&self, deadline: Instant) -> BTreeMap<NodeId, bool>;
}

/// A backup in progress. The node produces pieces only as fast as they are read.
#[derive(Debug)]
pub struct Backup {
    /// The revision of the `cp` table in the backup.
    pub revision: u64,
    /// The number of bytes in all pieces.
    pub len: u64,
    pub pieces: mpsc::Receiver<Bytes>,
}

/// A member as recorded in the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// Unique among the current members. Unlike an id, a name can be reused.
    pub name: String,
    /// The address for its peers, HOST:PORT.
    pub addr: String,
    /// The id of the member's data directory. A node with another directory is not this member,
    /// because it has lost the member's vote and the entries that the member acknowledged.
    pub disk: u64,
    /// If true, the leader does not promote this member automatically.
    pub stays_learner: bool,
    /// The cluster version, which limits the formats that nodes may write. All members' records
    /// have the same value. One log entry thus both raises the version and lists the nodes that
    /// must support it, so no older node can join in between (protocol V2).
    pub version: u16,
}

/// A change to the cluster. Like a `cp` command, it needs a majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a node as a learner, with a new id. `member.version` is the highest version that the
    /// node supports.
    Add { member: ClusterMember },
    /// Promotes a learner that has caught up.
    Promote { node: NodeId },
    /// Removes a node. Its id can never be used again.
    Remove { node: NodeId },
    /// Transfers leadership to a node, by default to the most up-to-date voter.
    Lead { node: Option<NodeId> },
    /// Raises the cluster version to the highest that all members support.
    Upgrade,
}

/// The result of a change. `now` is true if this request made the change, and false if the cluster
/// already was as requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipOutcome {
    /// The node is a member with this role, at the address `peer`.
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
    /// The cluster has this version.
    Version {
        version: u16,
        now: bool,
    },
}

/// The reason why a change was rejected. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipRejection {
    /// There was never a node with that id.
    Unknown { node: NodeId },
    /// The node was removed.
    Removed { node: NodeId },
    /// A node cannot be added or promoted, or blocks an upgrade. `reason` is a one-line
    /// explanation.
    Unfit { reason: String },
    /// The learner cannot be reached, or is this many log entries behind.
    Behind { node: NodeId, entries: u64 },
    /// Too few voters would be reachable after the change to form a majority.
    QuorumAtRisk { voters: usize, in_reach: usize },
    /// The node is not a voter, is unreachable, or is behind. `None` means that no other node is
    /// eligible.
    CannotLead { node: Option<NodeId> },
    /// Another change is in progress.
    UnderWay,
}

/// Returns whether one more voter raises the quorum of a cluster with this many voters. That is so
/// for an odd number: a fourth voter raises the quorum from two to three, and a fifth leaves it.
pub fn one_more_raises_quorum(voters: usize) -> bool {
    quorum_of(voters + 1) > quorum_of(voters)
}

/// Returns the message for a learner that is not promoted while a voter is down (protocol T12).
pub fn promotion_waits(learner: NodeId, down: NodeId, down_name: &str) -> String {
    format!(
        "server {learner} stays a learner, because its vote would raise the quorum while server \
         {down} ({down_name}) is down: bring that server back or, if it is gone permanently, run \
         `quorate cluster remove {down}`"
    )
}
