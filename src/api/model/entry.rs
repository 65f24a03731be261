//! Registrations and memberships as callers see them, and the records of conflicts.

use serde::{Deserialize, Serialize};

use super::ident::{Group, LeaseId, Member, Meta, Name, NodeId, Owner, RecordId, Revision, Token};

/// The key of an entry and who holds it. A name has one owner, a group has many members.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Holder {
    Owner(Name, Owner),
    Member(Group, Member),
}

/// One current registration or membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub holder: Holder,
    pub meta: Meta,
    /// The lease that the entry ends with, if any.
    pub lease: Option<LeaseId>,
    /// Identifies this grant. A later grant of the same key has a greater token.
    pub token: Token,
    /// The last change of the grant or its meta. The ETag of the entry.
    pub revision: Revision,
    /// The node that took the registration.
    pub node: NodeId,
    /// The time of the registration, by that node's clock.
    pub since: UnixMillis,
    /// `ap`: this node shows the entry only on request, as it hears no node that keeps its lease.
    pub hidden: bool,
}

impl Entry {
    /// Returns the text of the owner or member.
    pub fn holder_text(&self) -> &str {
        match &self.holder {
            Holder::Owner(_, owner) => owner.as_str(),
            Holder::Member(_, member) => member.as_str(),
        }
    }
}

/// `ap`: a grant that has lost its name to another one, which was made without knowing of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConflictRecord {
    /// The same on all nodes.
    pub id: RecordId,
    pub name: Name,
    pub loser: Contender,
    pub winner: Contender,
    /// By the clock of the node that ended the losing grant.
    pub at: UnixMillis,
    /// True if the loser has acknowledged the record.
    pub acknowledged: bool,
}

/// One of the two grants of a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Contender {
    pub owner: Owner,
    pub token: Token,
    pub node: NodeId,
}

/// Milliseconds since the Unix epoch, UTC.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct UnixMillis(pub u64);
