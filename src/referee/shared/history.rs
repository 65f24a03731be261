//! The history of a run: one event per line, ordered by a single clock.
//!
//! The format is Jepsen's (`jepsen.history`). Each invocation is followed by at most one completion
//! from the same process:
//!
//! - `ok`: the operation has a definite result, which may be a rejection such as "name taken".
//! - `fail`: the operation certainly had no effect.
//! - `info`: the operation may have taken effect, or may do so later. Its process is never reused.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use super::deployment::Regions;
use super::faults::actions::ActionName;
use super::noticed::Noticed;
use super::registers::{CasResult, ReadResult, RegisterKey};
use super::watched::WatcherEvent;

/// The format of the histories that this release writes. Format 1 had only texts for the causes of
/// failures, so its operations can still be read, but its runs cannot be judged.
pub const HISTORY_FORMAT: u32 = 2;

/// Identity of a run. The first line of a history file begins with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub format: u32,
    /// Version of Quorate that wrote the history.
    pub version: String,
    /// Name of the system in `--systems`.
    pub system: String,
    pub seed: u64,
    pub nodes: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "Regions::is_empty")]
    pub regions: Regions,
    /// Hash of the resolved schedule. Runs with equal hashes are comparable.
    pub schedule: String,
    /// Number of concurrent processes. After an unknown outcome, a client adds this to its process
    /// number.
    pub concurrency: u64,
}

/// One event, which is one line after the header.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HistoryEvent {
    /// Position in the history, starting at 0.
    pub index: u64,
    /// Nanoseconds since the run began, by a monotonic clock.
    pub time: u64,
    #[serde(rename = "type")]
    pub kind: EventKind,
    pub process: Process,
    #[serde(flatten)]
    pub operation: Operation,
    /// The node that the client sent the operation to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The side of the partition that this node was on at the invocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub side: Option<Side>,
    /// Why the operation failed, or why its outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<FailureCause>,
    /// The same for people. Nothing is decided by this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Index of the invocation that this event completes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_of: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    Invoke,
    Ok,
    Fail,
    Info,
}

/// The reason why an operation has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureCause {
    /// The node responded with an error, or refused the connection.
    Rejected,
    /// A teaching model rejected the operation, because an undecided transaction holds the name.
    Locked,
    /// The operation timed out, or lost its connection.
    NoResponse,
    /// A fault dropped the response, which is not held against the system.
    ResponseDropped,
    /// The system's API does not allow this response to this request.
    Mismatch,
}

impl FailureCause {
    /// Returns a failure with this cause, and a message for people.
    pub fn with(self, message: impl ToString) -> OpFailure {
        OpFailure { cause: self, message: message.to_string() }
    }
}

/// The failure of an operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct OpFailure {
    pub cause: FailureCause,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Process {
    Client(u64),
    /// The referee itself, which causes faults.
    Nemesis,
    /// Reads the local state of every node. Its reads are not checked for linearizability.
    Observer,
    /// Watches changes, moving from node to node.
    Watcher(u64),
    /// A fenced resource in the referee's memory. It decides and records each write atomically.
    Resource,
    /// The applications, whose requests are not in the history.
    Application,
}

/// Part of the cluster that a node was in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// No fault is active.
    Whole,
    /// The node reaches a majority of nodes that are up, itself included, in both directions.
    Majority,
    Minority,
    /// The node is killed or paused. Operations sent to it do not count towards availability.
    Stopped,
}

/// A client operation, a fault or an observation. This is Jepsen's `f` and `value`. Results are
/// absent in an invocation, and present in an `ok` completion.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", content = "value", rename_all = "kebab-case")]
pub enum Operation {
    /// Registers a name if nobody holds it.
    Register {
        name: String,
        owner: String,
        /// The lease that the grant is attached to.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<RegisterResult>,
    },
    /// Registers a name again, provided that the client still holds the same grant.
    Renew {
        name: String,
        owner: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        token: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<RegisterResult>,
    },
    /// Deletes the grant with this fencing token, or any grant if no fencing token is given.
    Unregister {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    Whereis {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<WhereisResult>,
    },
    Join {
        group: String,
        member: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<JoinResult>,
    },
    Leave {
        group: String,
        member: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    Members {
        group: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<MembersResult>,
    },
    /// Reads a register.
    Read {
        key: RegisterKey,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<ReadResult>,
    },
    /// Creates or overwrites a register.
    Write {
        key: RegisterKey,
        value: i64,
    },
    /// Sets a register to `to` if its value is `from`.
    Cas {
        key: RegisterKey,
        from: i64,
        to: i64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<CasResult>,
    },
    /// Creates a lease. The client chooses an id that has never been used.
    CreateLease {
        lease: String,
        ttl_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<CreateLeaseResult>,
    },
    KeepAlive {
        lease: String,
        /// Ids of conflict records that the client knows.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        seen: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<KeepAliveResult>,
    },
    /// Revokes a lease, which deletes all its grants.
    Revoke {
        lease: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    /// Writes to the resource that a name guards, with the client's fencing token.
    GuardedWrite {
        name: String,
        owner: String,
        token: String,
        /// False if the resource had already seen a higher fencing token.
        accepted: bool,
        /// The highest fencing token that the resource had seen before.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        greatest: Option<String>,
    },
    Watched(WatcherEvent),
    Noticed(Noticed),
    /// Beginning or end of a fault.
    Fault(FaultEvent),
    /// The peers that each node reached after a partition began or healed.
    Probe {
        #[serde(deserialize_with = "by_node")]
        reached: BTreeMap<NodeId, BTreeSet<NodeId>>,
        as_intended: bool,
    },
    /// The local state of one node.
    View(View),
    /// All conflict records of one node.
    Conflicts {
        records: Vec<Conflict>,
    },
    /// The referee itself did not run from `since` (nanoseconds of the run) until this event. The
    /// machine was overloaded or suspended, so the nodes may not have run either. An adapter counts
    /// as a part of the referee.
    Stall {
        since: u64,
    },
    /// A response arrived after its request had timed out, and did not match that request.
    LateMismatch {
        description: String,
    },
    /// The last event of a run. A history without it is truncated.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectKey<'a> {
    Name(&'a str),
    Group(&'a str),
    Register(&'a str),
    Other,
}

impl<'a> ObjectKey<'a> {
    /// Returns the name, group or register. Empty for any other key.
    pub fn as_str(self) -> &'a str {
        match self {
            ObjectKey::Name(key) | ObjectKey::Group(key) | ObjectKey::Register(key) => key,
            ObjectKey::Other => "",
        }
    }
}

impl Operation {
    pub fn key(&self) -> ObjectKey<'_> {
        match self {
            Operation::Register { name, .. }
            | Operation::Renew { name, .. }
            | Operation::Unregister { name, .. }
            | Operation::Whereis { name, .. } => ObjectKey::Name(name),
            Operation::Join { group, .. }
            | Operation::Leave { group, .. }
            | Operation::Members { group, .. } => ObjectKey::Group(group),
            Operation::Read { key, .. }
            | Operation::Write { key, .. }
            | Operation::Cas { key, .. } => ObjectKey::Register(key.label()),
            Operation::CreateLease { .. }
            | Operation::KeepAlive { .. }
            | Operation::Revoke { .. }
            | Operation::GuardedWrite { .. }
            | Operation::Watched(_)
            | Operation::Fault(_)
            | Operation::Probe { .. }
            | Operation::Stall { .. }
            | Operation::Noticed(_)
            | Operation::LateMismatch { .. }
            | Operation::End
            | Operation::View(_)
            | Operation::Conflicts { .. } => ObjectKey::Other,
        }
    }

    /// Returns the lease that the operation acts on, or attaches its grant to.
    pub fn lease(&self) -> Option<&str> {
        match self {
            Operation::Register { lease, .. }
            | Operation::Renew { lease, .. }
            | Operation::Join { lease, .. } => lease.as_deref(),
            Operation::CreateLease { lease, .. }
            | Operation::KeepAlive { lease, .. }
            | Operation::Revoke { lease, .. } => Some(lease),
            _ => None,
        }
    }

    /// Returns whether the operation changed its key. Without a result, it may have.
    pub fn changes(&self) -> bool {
        match self {
            Operation::Register { result, .. } => {
                matches!(result, None | Some(RegisterResult::Granted { .. }))
            }
            Operation::Join { result, .. } => {
                result.as_ref().is_none_or(|joined| joined.new && !joined.no_lease)
            }
            Operation::Unregister { result, .. } | Operation::Leave { result, .. } => {
                matches!(result, None | Some(EndResult::Now))
            }
            Operation::Write { .. } => true,
            Operation::Cas { result, .. } => *result != Some(CasResult::Mismatch),
            // Grants that end with a lease are counted one by one.
            _ => false,
        }
    }

    /// Returns whether the operation is read-only, so that it has no effect even if its response is
    /// lost.
    pub fn is_read(&self) -> bool {
        match self {
            Operation::Whereis { .. }
            | Operation::Members { .. }
            | Operation::Read { .. }
            | Operation::Watched(_)
            | Operation::View(_)
            | Operation::Conflicts { .. }
            | Operation::Probe { .. }
            | Operation::Stall { .. }
            | Operation::Noticed(_)
            | Operation::LateMismatch { .. }
            | Operation::End => true,
            // A keep-alive without a response may still have renewed the lease.
            Operation::Register { .. }
            | Operation::Renew { .. }
            | Operation::Unregister { .. }
            | Operation::Join { .. }
            | Operation::Leave { .. }
            | Operation::Write { .. }
            | Operation::Cas { .. }
            | Operation::CreateLease { .. }
            | Operation::KeepAlive { .. }
            | Operation::Revoke { .. }
            | Operation::GuardedWrite { .. }
            | Operation::Fault(_) => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RegisterResult {
    Granted {
        token: String,
        /// True if the response admitted that no other node had confirmed that the name was free.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        unreserved: bool,
    },
    /// The client already held the name.
    Held {
        token: String,
    },
    Taken {
        owner: String,
        token: String,
    },
    /// The grant that the client tried to renew no longer exists.
    Stale,
    /// The lease is expired, revoked or unknown. Nothing changed, and the result says nothing about
    /// the name.
    NoLease,
}

impl RegisterResult {
    /// Returns a grant whose response admits no doubt.
    pub fn granted(token: String) -> Self {
        RegisterResult::Granted { token, unreserved: false }
    }

    /// Returns the fencing token in the result, if any. Some systems have no fencing tokens.
    pub fn token(&self) -> Option<&str> {
        match self {
            RegisterResult::Granted { token, .. }
            | RegisterResult::Held { token }
            | RegisterResult::Taken { token, .. } => {
                Some(token.as_str()).filter(|token| !token.is_empty())
            }
            RegisterResult::Stale | RegisterResult::NoLease => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CreateLeaseResult {
    Made,
    /// The id is not free.
    #[serde(rename = "refused")]
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeepAliveResult {
    /// The lease is valid for its TTL, counted from when this keep-alive was sent.
    Alive {
        /// Conflicts that grants of this lease have lost, without those in `seen`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        lost: Vec<Conflict>,
        /// Digest of the lease's fencing tokens at this node, if the system provides one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        digest: Option<String>,
    },
    /// The lease has permanently expired or was revoked.
    Ended,
    /// The node does not know the lease, or no longer does.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EndResult {
    Now,
    Before,
    Absent,
    Never,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhereisResult {
    /// `None` if the name is free.
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResult {
    pub token: String,
    /// False if the member had already joined.
    pub new: bool,
    /// True if the lease is expired, revoked or unknown. The join then had no effect, and `token`
    /// is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_lease: bool,
    /// The revision in the response, if the system's revisions are totally ordered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersResult {
    pub members: BTreeSet<String>,
    /// Members that the response listed more than once.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub twice: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// Number of the fault in its schedule, which connects its beginning and its end.
    pub id: u64,
    /// Kind of fault, as in `--faults`.
    pub kind: String,
    pub action: ActionName,
    /// True for the beginning of the fault, and false for its end.
    pub begins: bool,
    /// Whether the fault is meant to outlast the run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lasts: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "cut")]
    pub partition: Vec<(NodeId, NodeId)>,
    /// The nodes that the fault targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// The leader just before the fault's first step. `None` if the system has no leader, or if no
    /// leader was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
    pub state: FaultState,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_starts: Vec<FailedStart>,
}

/// Whether the beginning or the end of a fault has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FaultState {
    Installed,
    Skipped,
    Indeterminate,
}

/// A server that exited when the end of a fault restarted it, and is down for the rest of the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedStart {
    pub node: NodeId,
    /// True if the fault had corrupted the server's files. The server is then right to exit, but
    /// the rest of the run proves less.
    pub is_corrupted: bool,
    pub last_message: String,
}

impl FailedStart {
    /// Returns the words that follow the server's name in a sentence.
    pub fn describe(&self) -> String {
        let what = if self.is_corrupted { "could not be repaired" } else { "did not start again" };
        format!("{what}: {}", self.last_message)
    }
}

/// The local state of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub node: NodeId,
    /// All names, each with its owner and fencing token.
    pub names: BTreeMap<String, (String, String)>,
    /// All groups, with their members.
    pub groups: BTreeMap<String, BTreeSet<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    pub id: String,
    pub name: String,
    pub loser: (String, String),
    pub winner: (String, String),
}

/// Deserialises a map keyed by node id. Under `flatten`, serde does not parse numeric keys itself.
fn by_node<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<NodeId, BTreeSet<NodeId>>, D::Error> {
    let named = BTreeMap::<String, BTreeSet<NodeId>>::deserialize(deserializer)?;
    let node =
        |(id, reached): (String, _)| Ok((id.parse().map_err(serde::de::Error::custom)?, reached));
    named.into_iter().map(node).collect()
}

impl Serialize for Process {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Process::Client(id) => serializer.serialize_u64(*id),
            Process::Nemesis => serializer.serialize_str("nemesis"),
            Process::Observer => serializer.serialize_str("observer"),
            Process::Watcher(id) => serializer.collect_str(&format_args!("watcher-{id}")),
            Process::Resource => serializer.serialize_str("resource"),
            Process::Application => serializer.serialize_str("application"),
        }
    }
}

impl<'de> Deserialize<'de> for Process {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Text {
            Id(u64),
            Word(String),
        }
        let word = match Text::deserialize(deserializer)? {
            Text::Id(id) => return Ok(Process::Client(id)),
            Text::Word(word) => word,
        };
        let watcher = || word.strip_prefix("watcher-")?.parse().ok().map(Process::Watcher);
        match word.as_str() {
            "nemesis" => Ok(Process::Nemesis),
            "observer" => Ok(Process::Observer),
            "resource" => Ok(Process::Resource),
            "application" => Ok(Process::Application),
            _ => watcher().ok_or_else(|| {
                serde::de::Error::custom(format!("{word:?} is not a valid process"))
            }),
        }
    }
}
