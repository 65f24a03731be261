//! The faults in a history.

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use crate::shared::faults::actions::ActionName;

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
