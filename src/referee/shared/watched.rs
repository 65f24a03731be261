//! Watch events, as a history records them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A watcher counts as caught up after this much time without a change.
pub const QUIET: Duration = Duration::from_secs(1);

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
        /// In all variants, this is `None` if the system does not number its changes.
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
    /// Everything up to that revision was reported.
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
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_group: bool,
    /// Owner or member.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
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
            key: Default::default(),
            of_group: false,
            owner: Default::default(),
            token: Default::default(),
            lease: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    /// A name was registered, or a member has joined.
    Granted,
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
    LeaseExpired,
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
