//! The cluster as one node sees it: its nodes, their roles, and the injected faults.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_api::{
    ClusterStatus, ConflictRecord, FailureReason, Faults, Mode, NodeId, RecordId, RegistryUsage,
    Role, quorum_of,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::registry::{CommandFailure, CommandOptions};

/// The calls to a node that are not about a registry.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    fn status(&self) -> ClusterStatus;

    /// Returns why a majority of the peers refuses this node, if so. Its writes would reach nobody.
    fn refused(&self) -> Option<String> {
        None
    }

    /// Returns what this node waits for, if it joins the cluster and does not have its role yet.
    fn joining(&self) -> Option<String> {
        None
    }

    /// Returns why this node serves neither mode, if it may be a second cluster (protocol T11).
    fn suspension(&self) -> Option<String> {
        None
    }

    /// Changes the leader of the cluster through any node, or the members through the leader. Every
    /// change is safe to repeat.
    async fn change(
        &self,
        change: MembershipChange,
        call: &CommandOptions,
    ) -> Result<Result<MembershipOutcome, ChangeRefusal>, CommandFailure>;

    /// Returns who uses a registry, by this node's own copy of it.
    async fn usage(&self, mode: Mode, deadline: Instant) -> Result<RegistryUsage, FailureReason>;

    /// Writes a snapshot of the `cp` table to disk. Returns the index of its last log entry.
    async fn take_snapshot(&self, deadline: Instant) -> Result<u64, FailureReason>;

    /// Begins a backup of the `cp` table, at least as new as this call.
    async fn backup(&self, deadline: Instant) -> Result<Backup, FailureReason>;

    /// Returns the conflict records after this one, oldest first. Fails until the node serves `ap`.
    fn conflicts(
        &self,
        after: Option<&RecordId>,
        limit: usize,
    ) -> Result<Vec<ConflictRecord>, FailureReason>;

    /// Acknowledges a conflict record for its loser. Returns false if there is no such record.
    fn acknowledge_conflict(&self, id: &RecordId) -> Result<bool, FailureReason>;

    /// Returns the injected faults. None if the node was started without fault injection.
    fn faults(&self) -> Option<Faults>;

    /// Replaces the injected faults. Returns false if the node was started without fault injection.
    fn set_faults(&self, faults: Faults) -> bool;

    /// Returns for each peer whether it answers through the injected faults before the deadline.
    async fn probe(&self, deadline: Instant) -> BTreeMap<NodeId, bool>;
}

/// A backup in progress. The node waits while no pieces are read.
#[derive(Debug)]
pub struct Backup {
    pub revision: u64,
    /// The number of bytes in all pieces.
    pub len: u64,
    pub pieces: mpsc::Receiver<Bytes>,
}

/// A member as the log has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// No two members have the same name. A name may come again, unlike an id.
    pub name: String,
    /// The address for its peers, HOST:PORT.
    pub addr: String,
    /// Id of its data directory. A node with another disk has lost its promises.
    pub disk: u64,
    /// The leader does not give this member a vote by itself.
    pub stays_learner: bool,
    /// The cluster version. It is the same for all members, so that one entry of the log decides
    /// both who has to speak a version, and that it may be written (protocol V2).
    pub version: u16,
}

/// A change of the cluster. A majority agrees on the change, as on commands of `cp`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a node as a learner, under an id that was never used. The member's version is the
    /// highest that it speaks.
    Add { member: ClusterMember },
    /// Makes a learner that has caught up a voter.
    Promote { node: NodeId },
    /// Removes a node. Its id can never be used again.
    Remove { node: NodeId },
    /// Makes a node the leader. None: the most up-to-date voter.
    Lead { node: Option<NodeId> },
    /// Raises the cluster version to the highest that all members speak.
    Upgrade,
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
    /// The cluster has this version. `now`: this call has raised it.
    Version {
        version: u16,
        now: bool,
    },
}

/// Why a change was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeRefusal {
    /// There was never a node with that id.
    Unknown { node: NodeId },
    /// The node was removed.
    Removed { node: NodeId },
    /// A node cannot be added, or keeps the cluster from being upgraded, with one line why.
    Unfit { why: String },
    /// The learner cannot be reached, or is this many log entries behind.
    Behind { node: NodeId, entries: u64 },
    /// Too few voters would be reachable after the change to form a majority.
    QuorumAtRisk { voters: usize, in_reach: usize },
    /// The node is not a voter, cannot be reached, or is behind. None: this is so for all other
    /// nodes.
    CannotLead { node: Option<NodeId> },
    /// Another change is in progress.
    UnderWay,
}

/// Returns whether one more voter raises the quorum of a cluster with so many voters.
pub fn one_more_raises_quorum(voters: usize) -> bool {
    quorum_of(voters + 1) > quorum_of(voters)
}

/// Returns the message for a learner that gets no vote while a voter is down (protocol T12).
pub fn promotion_waits(learner: NodeId, down: NodeId, down_name: &str) -> String {
    format!(
        "node {learner} stays a learner, because its vote would raise the quorum while node {down} \
         ({down_name}) is down: bring that node back or, if it is gone permanently, run `quorate \
         cluster remove {down}`"
    )
}
