//! The results of the operations in a history.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RegisterResult {
    Granted {
        token: String,
        /// True if the response admitted that no other node had confirmed that the name was free.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        unreserved: bool,
    },
    /// The client already held the name.
    Held {
        token: String,
    },
    Taken {
        owner: String,
        token: String,
    },
    /// The grant that the client tried to renew no longer exists.
    Stale,
    /// The lease is expired, revoked or unknown. Nothing changed, and the result says nothing about
    /// the name.
    NoLease,
}

impl RegisterResult {
    /// Returns a grant whose response admits no doubt.
    pub fn granted(token: String) -> Self {
        RegisterResult::Granted { token, unreserved: false }
    }

    /// Returns the fencing token in the result, if any. Some systems have no fencing tokens.
    pub fn token(&self) -> Option<&str> {
        match self {
            RegisterResult::Granted { token, .. }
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
    #[serde(rename = "refused")]
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeepAliveResult {
    /// The lease is valid for its TTL, counted from when this keep-alive was sent.
    Alive {
        /// Conflicts that grants of this lease have lost, without those in `seen`.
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
    /// `None` if the name is free.
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersResult {
    pub members: BTreeSet<String>,
    /// Members that the response listed more than once.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub twice: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// The local state of one node.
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

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    pub id: String,
    pub name: String,
    pub loser: (String, String),
    pub winner: (String, String),
}
