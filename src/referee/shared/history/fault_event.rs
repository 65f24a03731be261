//! The record of a fault in a history.
//!
//! The schedule says what the referee meant to do. These events say what it really did, because a
//! system may not support a fault, and injecting a fault may fail.

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use crate::shared::faults::actions::ActionName;

/// The beginning or the end of a fault. Each may have several events, of which the last one says
/// whether the change succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// Number of the fault in its schedule, which connects its beginning and its end.
    pub id: u64,
    /// Kind of fault, as in `--faults`.
    pub kind: String,
    pub action: ActionName,
    /// True for the beginning of the fault, and false for its end.
    pub begins: bool,
    /// True if the fault is meant to outlast the run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lasts: bool,
    /// The links that the fault blocks, each as `(from, to)`.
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
    /// An explanation for people, such as the reason why the fault was skipped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_starts: Vec<FailedStart>,
}

/// The outcome of the attempt to begin or end a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FaultState {
    /// The change has taken effect.
    Installed,
    /// The change was not made, for example because the system does not support the fault.
    Skipped,
    /// The change is still under way, or the referee could not confirm its effect.
    Indeterminate,
}

/// A server that exited when the end of a fault restarted it, and is down for the rest of the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedStart {
    pub node: NodeId,
    /// True if the fault had corrupted the server's files. The server is then right to exit, but
    /// the rest of the run proves less.
    pub is_corrupted: bool,
    /// The last message of the server before it exited.
    pub last_message: String,
}

impl FailedStart {
    /// Returns the words that follow the server's name in a sentence.
    pub fn describe(&self) -> String {
        let what = if self.is_corrupted { "could not be repaired" } else { "did not start again" };
        format!("{what}: {}", self.last_message)
    }
}
