//! The history of a run: one event per line, ordered by a single clock.
//!
//! A history records everything that the clients saw, and is the evidence for all verdicts. Its
//! format is Jepsen's (`jepsen.history`). A *process* is a client that performs one operation at a
//! time. An operation appears as an *invocation* just before its request is sent, and as at most
//! one *completion*, which is one of:
//!
//! - `ok`: the operation has a definite result, which may be a rejection such as "name taken".
//! - `fail`: the operation certainly had no effect.
//! - `info`: the operation may have taken effect, or may do so later. Its process is never reused.
//!
//! For example, process 3 finds that a name is free (some fields are omitted):
//!
//! ```text
//! {"type":"invoke","process":3,"f":"whereis","value":{"name":"a"}}
//! {"type":"ok","process":3,"f":"whereis","value":{"name":"a","result":{"owner":null}}}
//! ```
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
    /// The [`HISTORY_FORMAT`] of the release that wrote the history.
    pub format: u32,
    /// Version of Quorate that wrote the history.
    pub version: String,
    /// Name of the system in `--systems`.
    pub system: String,
    pub seed: u64,
    pub nodes: Vec<NodeId>,
    /// The regions of the nodes. Empty unless a scenario defines them.
    #[serde(default, skip_serializing_if = "Regions::is_empty")]
    pub regions: Regions,
    /// Hash of the resolved schedule. Runs with equal hashes are comparable.
    pub schedule: String,
    /// Number of concurrent processes. After an unknown outcome, a client adds this to its process
    /// number, which gives it a number that no other client has used.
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
    /// The reason why the operation failed, or why its outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<FailureCause>,
    /// The same reason as a message for people. Nothing is decided by this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Index of the invocation that this event completes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_of: Option<u64>,
}

/// An invocation, or one of the three completions that the module documentation describes.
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

/// The source of an event. In a file, a client is a number, and any other source is a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Process {
    /// A client of the workload, which records invocations and completions.
    Client(u64),
    /// The part of the referee that causes faults. The name is Jepsen's.
    Nemesis,
    /// The reader of every node's local state. Its reads are not checked for linearizability.
    Observer,
    /// A client that watches changes, and moves from node to node.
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
    /// The node is up, but does not reach a majority.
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

        match Text::deserialize(deserializer)? {
            Text::Id(id) => Ok(Process::Client(id)),
            Text::Word(word) => Process::from_word(&word).ok_or_else(|| {
                serde::de::Error::custom(format!("{word:?} is not a valid process"))
            }),
        }
    }
}

impl Process {
    fn from_word(word: &str) -> Option<Self> {
        match word {
            "nemesis" => Some(Process::Nemesis),
            "observer" => Some(Process::Observer),
            "resource" => Some(Process::Resource),
            "application" => Some(Process::Application),
            _ => {
                let id = word.strip_prefix("watcher-")?.parse().ok()?;
                Some(Process::Watcher(id))
            }
        }
    }
}
