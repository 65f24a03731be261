//! The history of a run: one event per line, ordered by a single clock.
//!
//! The format is Jepsen's (`jepsen.history`). Each invocation is followed by at most one completion
//! from the same process:
//!
//! - `ok`: the operation has a definite result, which may be a rejection such as "name taken".
//! - `fail`: the operation certainly had no effect.
//! - `info`: the operation may have taken effect, or may do so later. Its process is never reused.
//!
//! This file has the parts that all events share. The content of an event is defined in:
//!
//! - [`operation`]: everything that an event can describe
//! - [`results`]: the results of the operations
//! - [`fault_event`]: the beginning and the end of a fault

mod fault_event;
mod operation;
mod results;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

pub use self::fault_event::{FailedStart, FaultEvent, FaultState};
pub use self::operation::{ObjectKey, Operation};
pub use self::results::{
    Conflict, CreateLeaseResult, EndResult, JoinResult, KeepAliveResult, MembersResult,
    RegisterResult, View, WhereisResult,
};
use super::deployment::Regions;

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
