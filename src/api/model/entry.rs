//! Entries, which are the contents of a registry, and the records of conflicts between them.
//!
//! An entry says either that a name has an owner (`scheduler` belongs to `worker-3`), or that a
//! group has a member (`web` contains `10.0.0.5:80`). Each registration or join that creates an
//! entry is a *grant*, and has its own fencing token.
//!
//! In `ap`, two nodes that cannot reach each other may grant the same name. When they meet again,
//! one grant is removed, and a [`ConflictRecord`] lets its owner find out.
//!
//! [`Holder`] and [`UnixMillis`] are [frozen](super#frozen-types).

use serde::{Deserialize, Serialize};

use super::ident::{Group, LeaseId, Member, Meta, Name, NodeId, Owner, RecordId};
use super::token::{Revision, Token};

/// The key of an entry and who holds it. A name has one owner, a group has many members.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Holder {
    /// A name and its owner.
    Owner(Name, Owner),
    /// A group and one of its members.
    Member(Group, Member),
}

/// One current registration or membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name and its owner, or the group and the member.
    pub holder: Holder,
    /// The JSON object that the client stored with the entry.
    pub meta: Meta,
    /// The lease that the entry is bound to, if any. The entry is deleted along with the lease.
    pub lease: Option<LeaseId>,
    /// The fencing token, which identifies this grant. A later grant of the same key has a greater
    /// token.
    pub token: Token,
    /// The revision at which the grant or its metadata last changed. Used as the entry's ETag.
    pub revision: Revision,
    /// The node that received the registration.
    pub node: NodeId,
    /// The time of the registration, by that node's clock.
    pub since: UnixMillis,
    /// True if ordinary reads omit the entry. In `ap`, this node has not heard from any node that
    /// keeps the entry's lease alive. In `cp`, it is a member that joined as hidden, or lingers.
    pub hidden: bool,
    /// `cp`: true if the entry's lease has ended, and only [lingers](crate::LeaseTerms).
    pub lingering: bool,
    /// `cp`: the counters of a name that was written by an [`Edit`](crate::Edit).
    pub counters: Option<Box<Counters>>,
}

/// The counters of a value since its first edit. Any other new grant of the name discards them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The revision that created the value.
    pub created: u64,
    /// The number of times that a lease has locked the value.
    pub locks: u64,
}

impl Counters {
    /// The mark of a value that was deleted while its lease lingers, and only keeps its name taken.
    pub const DELETED: Self = Self { created: 0, locks: 0 };
}

impl Entry {
    /// Returns the owner or member as a string.
    pub fn holder_text(&self) -> &str {
        match &self.holder {
            Holder::Owner(_, owner) => owner.as_str(),
            Holder::Member(_, member) => member.as_str(),
        }
    }

    /// Returns whether this fencing token still entitles its holder to the entry.
    pub fn is_current(&self, token: Token) -> bool {
        self.token == token && !self.lingering
    }

    /// Returns whether this is a name that this owner has under this lease.
    pub fn is_held_by(&self, owner: &Owner, lease: &LeaseId) -> bool {
        matches!(&self.holder, Holder::Owner(_, own) if own == owner)
            && self.lease.as_ref() == Some(lease)
            && !self.lingering
    }
}

/// `ap`: the record of a grant that lost its name to a concurrent grant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConflictRecord {
    /// The record's id, which is the same on all nodes.
    pub id: RecordId,
    /// The name that was granted twice.
    pub name: Name,
    /// The grant that was removed.
    pub loser: Contender,
    /// The grant that kept the name.
    pub winner: Contender,
    /// The time at which the losing grant was removed, by the clock of the node that removed it.
    pub at: UnixMillis,
    /// True if a client has acknowledged the record.
    pub acknowledged: bool,
}

/// One of the two grants of a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Contender {
    /// The owner to which the name was granted.
    pub owner: Owner,
    /// The fencing token of the grant.
    pub token: Token,
    /// The node that made the grant.
    pub node: NodeId,
}

/// Milliseconds since the Unix epoch, UTC.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct UnixMillis(pub u64);
