//! History of a run, as it is recorded: one event on each line, in the order of one clock.
//!
//! The format is Jepsen's (`jepsen.history`): an invocation, then at most one completion by the
//! same process. `ok` means that the call took effect, with this result; a definite refusal is a
//! result. `fail` means that the call certainly had no effect. `info` means that the call may have
//! taken effect, or may later, and its process never returns.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use super::faults::actions::ActionName;
use super::registers::{CasResult, ReadResult, RegisterKey};
use super::watched::WatcherEvent;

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
    /// Hash of the resolved schedule. Runs with equal hashes are comparable.
    pub schedule: String,
    /// Number of processes at a time, by which a process without an answer raises its own number.
    pub concurrency: u64,
}

/// Line after the header.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HistoryEvent {
    /// 0, 1, 2 …
    pub index: u64,
    /// Nanoseconds since the run began, by a steady clock.
    pub time: u64,
    #[serde(rename = "type")]
    pub kind: EventKind,
    pub process: Process,
    #[serde(flatten)]
    pub operation: Operation,
    /// Node that a client's call went to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Side of that node when the call was invoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub side: Option<Side>,
    /// Why the call failed, or why its outcome is unknown.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Process {
    Client(u64),
    /// The referee itself, which causes faults.
    Nemesis,
    /// Observes every node's own view. Its reads are not checked for linearizability.
    Observer,
    /// Follows changes, at one node after the other.
    Watcher(u64),
    /// Guarded resource in the referee's memory. Its decisions were made when they were recorded.
    Resource,
}

/// Part of the cluster that a node was in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// No fault is in force.
    Whole,
    /// The node reaches a majority of nodes that are up, itself included, in both directions.
    Majority,
    Minority,
    /// The node is killed or paused. Its calls do not count for availability.
    Stopped,
}

/// A call, a fault or an observation: Jepsen's `f` and `value`. Results are absent in an
/// invocation, and present in an `ok` completion.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", content = "value", rename_all = "kebab-case")]
pub enum Operation {
    /// Registers a name if nobody holds it.
    Register {
        name: String,
        owner: String,
        /// Lease that the grant ends with.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<RegisterResult>,
    },
    /// Registers a name again, only if the caller still holds the same grant.
    Renew {
        name: String,
        owner: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        token: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<RegisterResult>,
    },
    /// Ends the grant with that token, or any grant if there is no token.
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
    /// Creates a lease. The caller chooses an id that was never used.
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
    /// Ends a lease with all its grants.
    Revoke {
        lease: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    /// Writes to the resource that a name guards, with the token of the client's grant.
    GuardedWrite {
        name: String,
        owner: String,
        token: String,
        /// False: the resource had seen a greater token.
        accepted: bool,
        /// Greatest token that the resource had seen before.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        greatest: Option<String>,
    },
    Watched(WatcherEvent),
    /// Beginning or end of a fault.
    Fault(FaultEvent),
    /// Peers that each node reached, after a cut or heal.
    Probe {
        #[serde(deserialize_with = "by_node")]
        reached: BTreeMap<NodeId, BTreeSet<NodeId>>,
        as_intended: bool,
    },
    /// State that one node shows, whatever others know.
    View(View),
    /// All conflict records of one node.
    Conflicts {
        records: Vec<Conflict>,
    },
    /// The referee itself did not run from `since` (nanoseconds of the run) until this event. The
    /// machine was overloaded or suspended, so the nodes may not have run either.
    Stall {
        since: u64,
    },
    /// Last event of a run. A history without it was cut short.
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
            | Operation::End
            | Operation::View(_)
            | Operation::Conflicts { .. } => ObjectKey::Other,
        }
    }

    /// Returns the lease that the call is about, or binds its grant to.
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

    /// Returns whether the call only reads. An unanswered read certainly had no effect.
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
            | Operation::End => true,
            // An unanswered keep-alive may have prolonged the lease.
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
    },
    /// The caller held the name already.
    Held {
        token: String,
    },
    Taken {
        owner: String,
        token: String,
    },
    /// Only for renewals: the grant has ended.
    Stale,
    /// The lease has ended or is unknown. Nothing was done, and nothing is known of the name.
    NoLease,
}

impl RegisterResult {
    /// Returns the token in the result, if there is one. Some systems have no tokens.
    pub fn token(&self) -> Option<&str> {
        match self {
            RegisterResult::Granted { token }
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
    Refused,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeepAliveResult {
    /// The lease lives for its time to live, counted from the sending of this call.
    Alive {
        /// Conflicts that grants of this lease have lost, without those in `seen`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        lost: Vec<Conflict>,
        /// Digest of the tokens that the lease holds at this node, if the system has one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        digest: Option<String>,
    },
    /// The lease has ended for good.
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
    /// None: nobody.
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResult {
    pub token: String,
    /// False: the member was there already.
    pub new: bool,
    /// Whether the lease has ended or is unknown. Nothing was done then, and there is no token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_lease: bool,
    /// Revision of the registry with the answer, if the system orders its revisions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersResult {
    pub members: BTreeSet<String>,
    /// Members that the answer listed more than once.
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
    /// False: the fault ends.
    pub begins: bool,
    /// Whether the fault is meant to outlast the run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lasts: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cut: Vec<(NodeId, NodeId)>,
    /// Nodes that the fault is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// Node that led just before the fault, or before its first step. None: the system has no
    /// leader, or none was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
    pub state: FaultState,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// Whether the beginning or the end of a fault has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FaultState {
    Installed,
    Skipped,
    Indeterminate,
}

/// Error of a call whose answer a fault dropped on its way to the client. No system can help that.
pub const ANSWER_DROPPED: &str = "the answer was lost on its way to the client";

/// Beginning of the error of a call whose answer the system's API does not allow for that call.
pub const MISFIT: &str = "the answer does not fit the call";

/// Words in the details of a fault's end if a server exited when it was restarted.
pub const NOT_STARTED: &str = "did not start again";
/// Words in the details of a fault's end if a server keeps rejecting its corrupted files. The
/// server is right to do so, but the rest of the run proves less.
pub const NOT_REPAIRED: &str = "could not be repaired";

/// State that one node shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub node: NodeId,
    /// All names, with owner and token.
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

/// Reads a map by node, whose keys serde does not convert behind `flatten`.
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
            _ => {
                watcher().ok_or_else(|| serde::de::Error::custom(format!("{word:?} is no process")))
            }
        }
    }
}
