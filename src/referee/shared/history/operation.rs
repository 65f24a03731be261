//! The operations in a history.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use super::fault_event::FaultEvent;
use super::results::{
    Conflict, CreateLeaseResult, EndResult, JoinResult, KeepAliveResult, MembersResult,
    RegisterResult, View, WhereisResult,
};
use crate::shared::noticed::Noticed;
use crate::shared::registers::{CasResult, ReadResult, RegisterKey};
use crate::shared::watched::WatcherEvent;

/// A client operation, a fault or an observation. This is Jepsen's `f` and `value`. Results are
/// absent in an invocation, and present in an `ok` completion.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", content = "value", rename_all = "kebab-case")]
pub enum Operation {
    /// Registers a name if nobody holds it.
    Register {
        name: String,
        owner: String,
        /// The lease that the grant is attached to.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<RegisterResult>,
    },
    /// Registers a name again, provided that the client still holds the same grant.
    Renew {
        name: String,
        owner: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        token: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<RegisterResult>,
    },
    /// Deletes the grant with this fencing token, or any grant if no fencing token is given.
    Unregister {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    Whereis {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<WhereisResult>,
    },
    Join {
        group: String,
        member: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<JoinResult>,
    },
    Leave {
        group: String,
        member: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    Members {
        group: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<MembersResult>,
    },
    /// Reads a register.
    Read {
        key: RegisterKey,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<ReadResult>,
    },
    /// Creates or overwrites a register.
    Write {
        key: RegisterKey,
        value: i64,
    },
    /// Sets a register to `to` if its value is `from`.
    Cas {
        key: RegisterKey,
        from: i64,
        to: i64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<CasResult>,
    },
    /// Creates a lease. The client chooses an id that has never been used.
    CreateLease {
        lease: String,
        ttl_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<CreateLeaseResult>,
    },
    KeepAlive {
        lease: String,
        /// Ids of conflict records that the client knows.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        seen: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<KeepAliveResult>,
    },
    /// Revokes a lease, which deletes all its grants.
    Revoke {
        lease: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    /// Writes to the resource that a name guards, with the client's fencing token.
    GuardedWrite {
        name: String,
        owner: String,
        token: String,
        /// False if the resource had already seen a higher fencing token.
        accepted: bool,
        /// The highest fencing token that the resource had seen before.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        greatest: Option<String>,
    },
    Watched(WatcherEvent),
    Noticed(Noticed),
    /// Beginning or end of a fault.
    Fault(FaultEvent),
    /// The peers that each node reached after a partition began or healed.
    Probe {
        #[serde(deserialize_with = "by_node")]
        reached: BTreeMap<NodeId, BTreeSet<NodeId>>,
        as_intended: bool,
    },
    /// The local state of one node.
    View(View),
    /// All conflict records of one node.
    Conflicts {
        records: Vec<Conflict>,
    },
    /// The referee itself did not run from `since` (nanoseconds of the run) until this event. The
    /// machine was overloaded or suspended, so the nodes may not have run either. An adapter counts
    /// as a part of the referee.
    Stall {
        since: u64,
    },
    /// A response arrived after its request had timed out, and did not match that request.
    LateMismatch {
        description: String,
    },
    /// The last event of a run. A history without it is truncated.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectKey<'a> {
    Name(&'a str),
    Group(&'a str),
    Register(&'a str),
    Other,
}

impl<'a> ObjectKey<'a> {
    /// Returns the name, group or register. Empty for any other key.
    pub fn as_str(self) -> &'a str {
        match self {
            ObjectKey::Name(key) | ObjectKey::Group(key) | ObjectKey::Register(key) => key,
            ObjectKey::Other => "",
        }
    }
}

impl Operation {
    pub fn key(&self) -> ObjectKey<'_> {
        match self {
            Operation::Register { name, .. }
            | Operation::Renew { name, .. }
            | Operation::Unregister { name, .. }
            | Operation::Whereis { name, .. } => ObjectKey::Name(name),
            Operation::Join { group, .. }
            | Operation::Leave { group, .. }
            | Operation::Members { group, .. } => ObjectKey::Group(group),
            Operation::Read { key, .. }
            | Operation::Write { key, .. }
            | Operation::Cas { key, .. } => ObjectKey::Register(key.label()),
            Operation::CreateLease { .. }
            | Operation::KeepAlive { .. }
            | Operation::Revoke { .. }
            | Operation::GuardedWrite { .. }
            | Operation::Watched(_)
            | Operation::Fault(_)
            | Operation::Probe { .. }
            | Operation::Stall { .. }
            | Operation::Noticed(_)
            | Operation::LateMismatch { .. }
            | Operation::End
            | Operation::View(_)
            | Operation::Conflicts { .. } => ObjectKey::Other,
        }
    }

    /// Returns the lease that the operation acts on, or attaches its grant to.
    pub fn lease(&self) -> Option<&str> {
        match self {
            Operation::Register { lease, .. }
            | Operation::Renew { lease, .. }
            | Operation::Join { lease, .. } => lease.as_deref(),
            Operation::CreateLease { lease, .. }
            | Operation::KeepAlive { lease, .. }
            | Operation::Revoke { lease, .. } => Some(lease),
            _ => None,
        }
    }

    /// Returns whether the operation changed its key. Without a result, it may have.
    pub fn changes(&self) -> bool {
        match self {
            Operation::Register { result, .. } => {
                matches!(result, None | Some(RegisterResult::Granted { .. }))
            }
            Operation::Join { result, .. } => {
                result.as_ref().is_none_or(|joined| joined.new && !joined.no_lease)
            }
            Operation::Unregister { result, .. } | Operation::Leave { result, .. } => {
                matches!(result, None | Some(EndResult::Now))
            }
            Operation::Write { .. } => true,
            Operation::Cas { result, .. } => *result != Some(CasResult::Mismatch),
            // Grants that end with a lease are counted one by one.
            _ => false,
        }
    }

    /// Returns whether the operation is read-only, so that it has no effect even if its response is
    /// lost.
    pub fn is_read(&self) -> bool {
        match self {
            Operation::Whereis { .. }
            | Operation::Members { .. }
            | Operation::Read { .. }
            | Operation::Watched(_)
            | Operation::View(_)
            | Operation::Conflicts { .. }
            | Operation::Probe { .. }
            | Operation::Stall { .. }
            | Operation::Noticed(_)
            | Operation::LateMismatch { .. }
            | Operation::End => true,
            // A keep-alive without a response may still have renewed the lease.
            Operation::Register { .. }
            | Operation::Renew { .. }
            | Operation::Unregister { .. }
            | Operation::Join { .. }
            | Operation::Leave { .. }
            | Operation::Write { .. }
            | Operation::Cas { .. }
            | Operation::CreateLease { .. }
            | Operation::KeepAlive { .. }
            | Operation::Revoke { .. }
            | Operation::GuardedWrite { .. }
            | Operation::Fault(_) => false,
        }
    }
}

/// Deserialises a map keyed by node id. Under `flatten`, serde does not parse numeric keys itself.
fn by_node<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<NodeId, BTreeSet<NodeId>>, D::Error> {
    let named = BTreeMap::<String, BTreeSet<NodeId>>::deserialize(deserializer)?;
    let node =
        |(id, reached): (String, _)| Ok((id.parse().map_err(serde::de::Error::custom)?, reached));
    named.into_iter().map(node).collect()
}
