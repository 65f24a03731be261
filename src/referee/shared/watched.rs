//! The events of watches, as a history records them.
//!
//! A *watcher* opens a stream of changes at one node. When the stream ends, the watcher resumes
//! from the position that it has reached, often at another node. The history records everything
//! that the streams report, so that the referee can check whether a change was lost, repeated or
//! reordered.
//!
//! A *grant* is one registration of a name, or one membership of a group. A *revision* is a
//! position in the system's sequence of changes. It is `None` if the system does not number its
//! changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A watcher counts as caught up after this much time without a change.
pub const QUIET: Duration = Duration::from_secs(1);

/// An event in the stream of a watcher. Each stream starts with `Begun`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum WatcherEvent {
    /// A stream was opened. It resumes at `after`, or otherwise starts with the current state.
    Begun {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// The prefix of the watched keys, or `None` for all keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prefix: Option<String>,
    },
    /// All watched entries, each reported as if it had just been granted.
    State {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
        entries: Vec<WatchedChange>,
    },
    /// All changes of one revision.
    Change {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
        changes: Vec<WatchedChange>,
    },
    /// All changes up to this revision have been reported.
    Progress {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The node cannot reach a leader, so changes may not be reported.
    Stalled,
    /// Changes were missed. The watcher closes the stream, and starts again from the current state.
    Resync,
    /// The reader was too slow, and the stream ends.
    Overflow,
    /// The stream failed, or the watcher closed it.
    Ended {
        #[serde(rename = "why")]
        reason: String,
    },
    /// No change arrived for [`QUIET`] after the last operation of the run. The stream ends.
    CaughtUp,
}

/// Change of a name, group or lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedChange {
    pub kind: ChangeKind,
    /// Name or group. Empty for a lease.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// True if `key` is a group, and false if it is a name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_group: bool,
    /// Owner or member.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    /// The fencing token of the grant.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// The lease that the grant is attached to, or the lease that expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

impl WatchedChange {
    /// Creates a change without a name or a group.
    pub fn of_kind(kind: ChangeKind) -> Self {
        Self {
            kind,
            key: String::new(),
            of_group: false,
            owner: String::new(),
            token: String::new(),
            lease: None,
        }
    }
}

/// The kind of a [`WatchedChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    /// A name was registered, or a member has joined.
    Granted,
    /// An existing grant was modified.
    Updated,
    /// A client unregistered the name, or the member left.
    Ended,
    /// The grant's lease expired. Without consensus, the lease may still be alive on the other side
    /// of a partition, so the grant can come back.
    Expired,
    /// A client revoked the grant's lease.
    Revoked,
    /// The grant lost a conflict. It comes back if the winner turns out to have been removed
    /// already.
    Replaced,
    /// The lease itself expired. This change has no key.
    LeaseExpired,
    /// The system recorded that a grant had lost a conflict.
    Conflict,
}

impl ChangeKind {
    /// Returns whether the change removes a grant.
    pub fn ends(self) -> bool {
        matches!(
            self,
            ChangeKind::Ended | ChangeKind::Expired | ChangeKind::Revoked | ChangeKind::Replaced
        )
    }

    /// Returns whether the change reports the expiry of a lease.
    pub fn is_expiry(self) -> bool {
        matches!(self, ChangeKind::Expired | ChangeKind::LeaseExpired)
    }
}
