//! Events of watchers, as a history records them.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum WatcherEvent {
    /// A stream begins after that position. None: it reports what changes from now on.
    Begun {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// Prefix of the keys that the watcher asks for. None: all keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prefix: Option<String>,
    },
    /// All changes of one revision.
    Change {
        revision: ChangeRevision,
        changes: Vec<WatchedChange>,
    },
    /// Everything up to that revision was reported.
    Progress {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The node cannot reach a leader, so changes may not be reported.
    Stalled,
    /// Changes between the requested position and the next events are not reported.
    Resync,
    /// The reader was too slow, and the stream ends.
    Overflow,
    Ended {
        why: String,
    },
    /// Nothing more came after the last call of the run, so everything was reported.
    CaughtUp,
}

/// Number of a change, as far as the system has one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeRevision {
    /// One counter for all changes.
    Number(u64),
    /// Counter of one origin's operations.
    Operation { origin: String, number: u64 },
    /// Change of the node's own view, which has no comparable number.
    Local,
}

/// Change of a name, group or lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedChange {
    pub kind: ChangeKind,
    /// Name or group. Empty for a lease.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// Lease that the grant belongs to, or that ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// For names: the present holder, as the node sees it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<(String, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    Registered,
    Updated,
    /// Somebody ended the grant of a name.
    Ended,
    /// The grant of a name ended with its lease, which ran out.
    Expired,
    Joined,
    Left,
    /// A membership ended with its lease, which ran out.
    LeftExpired,
    LeaseExpired,
    Conflict,
    /// The node no longer shows a grant, or shows it again. The grant has neither ended nor begun.
    Hidden,
    Shown,
}

impl ChangeKind {
    /// Returns whether the change leaves a grant in place. Changes without a grant do not.
    pub fn stands(self) -> bool {
        matches!(self, ChangeKind::Registered | ChangeKind::Joined | ChangeKind::Updated | ChangeKind::Shown)
    }

    pub fn is_of_group(self) -> bool {
        matches!(self, ChangeKind::Joined | ChangeKind::Left | ChangeKind::LeftExpired)
    }
}
