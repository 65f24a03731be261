//! Events of watchers, as a history records them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Time without a change after which a watcher has got all that its node had to send.
pub const QUIET: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum WatcherEvent {
    /// A stream begins after that position. None: it begins with the state.
    Begun {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// Prefix of the keys that the watcher asks for. None: all keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prefix: Option<String>,
    },
    /// All entries that the watcher asks for, each as if it had just been granted.
    State {
        /// None, here and below: the system does not number its changes.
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
    /// Changes were missed. The watcher ends the stream, and begins the next one with the state.
    Resync,
    /// The reader was too slow, and the stream ends.
    Overflow,
    /// The stream has broken, or the watcher has ended it.
    Ended { why: String },
    /// No change came for [`QUIET`] after the last call of the run. The stream ends.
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
    /// Lease that the grant belongs to, or that ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

impl WatchedChange {
    /// Creates a change that is about no name and no group.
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
    /// A client ended the grant: the name was unregistered, or the member has left.
    Ended,
    /// The grant's lease ran out. Without one order it may live on beyond a cut, and come back.
    Expired,
    /// The grant ended with its lease, which a client revoked.
    Revoked,
    /// A better grant has taken the grant's place. It comes back if that one had ended already.
    Replaced,
    LeaseExpired,
    Conflict,
}

impl ChangeKind {
    /// Returns whether the change ends a grant.
    pub fn ends(self) -> bool {
        matches!(
            self,
            ChangeKind::Ended | ChangeKind::Expired | ChangeKind::Revoked | ChangeKind::Replaced
        )
    }

    /// Returns whether the change says that a lease has run out.
    pub fn is_expiry(self) -> bool {
        matches!(self, ChangeKind::Expired | ChangeKind::LeaseExpired)
    }
}
