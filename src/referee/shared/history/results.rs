//! The results of operations, in a form that is the same for all systems under test.
//!
//! A rejection such as "the name is taken" is a result too, because it reveals the state of the
//! system.
//!
//! A *grant* is one registration of a name, or one membership of a group. A `token` is always the
//! fencing token that identifies a grant. It is recorded as text, because each system has its own
//! format.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

/// The result of registering a name, or of renewing its grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RegisterResult {
    /// The name was free, and the client now holds it.
    Granted {
        token: String,
        /// True if the response admitted that no other node had confirmed that the name was free.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        unreserved: bool,
    },
    /// The client already held the name.
    Held { token: String },
    /// Another owner holds the name, and nothing changed.
    Taken { owner: String, token: String },
    /// The grant that the client tried to renew no longer exists.
    Stale,
    /// The lease is expired, revoked or unknown. Nothing changed, and the result says nothing about
    /// the name.
    NoLease,
}

impl RegisterResult {
    /// Returns a grant whose response did not admit that the name was unreserved.
    pub fn granted(token: String) -> Self {
        RegisterResult::Granted { token, unreserved: false }
    }

    /// Returns the fencing token in the result, if any. Some systems have no fencing tokens.
    pub fn token(&self) -> Option<&str> {
        match self {
            RegisterResult::Granted { token, .. }
            | RegisterResult::Held { token }
            | RegisterResult::Taken { token, .. } => {
                if token.is_empty() {
                    None
                } else {
                    Some(token)
                }
            }
            RegisterResult::Stale | RegisterResult::NoLease => None,
        }
    }
}

/// The result of creating a lease with an id that the client has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CreateLeaseResult {
    Made,
    /// The id is not free.
    #[serde(rename = "refused")]
    Rejected,
}

/// The result of renewing a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeepAliveResult {
    /// The lease is valid for its TTL, counted from when this keep-alive was sent.
    Alive {
        /// Conflicts that grants of this lease have lost, without those that the request listed as
        /// `seen`.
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

/// The result of unregistering a name, leaving a group or revoking a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EndResult {
    /// This request deleted the grant or the lease.
    Now,
    /// The grant or the lease had already ended.
    Before,
    /// The node found nothing to delete.
    Absent,
    /// The node does not know the grant that the request named, so nothing changed.
    Never,
}

/// The result of looking up a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhereisResult {
    /// `None` if the name is free.
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The result of joining a group.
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

/// The result of listing a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersResult {
    pub members: BTreeSet<String>,
    /// Members that the response listed more than once.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub twice: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// The local state of one node, which may differ from that of other nodes.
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

/// A system's record that it had granted a name to two owners, and has kept only one of the grants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    pub id: String,
    pub name: String,
    /// The owner and the fencing token of the grant that was deleted.
    pub loser: (String, String),
    /// The owner and the fencing token of the grant that was kept.
    pub winner: (String, String),
}
