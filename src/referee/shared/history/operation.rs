//! The content of a history's events: the operations of clients, and what the referee adds to them.
//!
//! Clients act on four kinds of object:
//!
//! - A *name* has at most one owner. One registration of a name, from its creation to its deletion,
//!   is a *grant*. A grant is identified by its *fencing token*, which is the `token` in these
//!   types.
//! - A *group* has any number of members. A membership is a grant too.
//! - A *lease* lives while it receives keep-alives. When it ends, the grants attached to it end
//!   too.
//! - A *register* holds a number. Only the workload `lin-kv` uses registers.
//!
//! The same value describes a request and its response: the response repeats the request, and fills
//! in `result`.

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
    /// Looks up the owner of a name.
    Whereis {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<WhereisResult>,
    },
    /// Adds a member to a group.
    Join {
        group: String,
        member: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<JoinResult>,
    },
    /// Removes a member from a group. With a fencing token, it removes only that membership.
    Leave {
        group: String,
        member: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<EndResult>,
    },
    /// Lists the members of a group.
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
    Write { key: RegisterKey, value: i64 },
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
    /// Renews a lease for another TTL.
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
    /// An event in the stream of a watcher.
    Watched(WatcherEvent),
    /// An event of the applications, which use the system's own client library.
    Noticed(Noticed),
    /// Beginning or end of a fault.
    Fault(FaultEvent),
    /// The peers that each node reached after a partition began or healed.
    Probe {
        #[serde(deserialize_with = "deserialize_by_node")]
        reached: BTreeMap<NodeId, BTreeSet<NodeId>>,
        /// True if the nodes reached the peers that the active faults should leave them.
        as_intended: bool,
    },
    /// The local state of one node.
    View(View),
    /// All conflict records of one node.
    Conflicts { records: Vec<Conflict> },
    /// The referee itself did not run from `since` (nanoseconds of the run) until this event. The
    /// machine was overloaded or suspended, so the nodes may not have run either. An adapter counts
    /// as a part of the referee.
    Stall { since: u64 },
    /// A response arrived after its request had timed out, and did not match that request.
    LateMismatch { description: String },
    /// The last event of a run. A history without it is truncated.
    End,
}

/// The name, group or register that an operation acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectKey<'a> {
    Name(&'a str),
    Group(&'a str),
    Register(&'a str),
    /// The operation acts on a lease, or is not a client's request.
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
    /// Returns the object that the operation acts on.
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

    /// Returns whether the operation changed its name, group or register. An operation without a
    /// result may have done so, and counts as a change.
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
            // A revocation has no key of its own. The grants that end with the lease are counted
            // one by one.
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
fn deserialize_by_node<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<NodeId, BTreeSet<NodeId>>, D::Error> {
    let by_text = BTreeMap::<String, BTreeSet<NodeId>>::deserialize(deserializer)?;

    let mut by_node = BTreeMap::new();
    for (text, reached) in by_text {
        let node = text.parse().map_err(serde::de::Error::custom)?;
        by_node.insert(node, reached);
    }
    Ok(by_node)
}
