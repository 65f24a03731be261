//! The changes made by operations, merges and this node's view. Events are made from them, and they
//! are kept with the operation for watchers that resume later.

use quorate_api::{Holder, LeaseId};

use super::operation::CurrentGrant;
use super::version_vector::OpId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantChange {
    /// A grant was added. Noted only while somebody watches.
    Added(CurrentGrant),
    /// A grant was removed; as it was.
    Removed(CurrentGrant),
    /// A grant got another meta; as it was before.
    MetaSet(CurrentGrant),
    /// A grant was changed or ended that has not arrived here yet.
    Early(OpId),
    /// A grant arrived that had been ended before.
    RemovedBefore,
    /// A lease ended, and with it these grants. They may stay until they are removed, and count
    /// nowhere.
    LeaseEnded { lease: LeaseId, grants: Vec<CurrentGrant> },
    /// There is a new record of this loser of a conflict.
    Recorded(OpId),
    /// Another grant is shown for a key, since this node counts others. Noted only while somebody
    /// watches.
    ViewChanged { before: Option<CurrentGrant>, after: Option<Holder> },
}

impl GrantChange {
    /// Returns the grants whose end watchers learn from this change.
    pub fn ended(&self) -> Vec<OpId> {
        match self {
            GrantChange::Removed(held) => vec![held.grant.id],
            GrantChange::Early(grant) => vec![*grant],
            GrantChange::LeaseEnded { grants, .. } => grants.iter().map(|held| held.grant.id).collect(),
            GrantChange::Added(_)
            | GrantChange::MetaSet(_)
            | GrantChange::RemovedBefore
            | GrantChange::Recorded(_)
            | GrantChange::ViewChanged { .. } => Vec::new(),
        }
    }

    /// Returns about how many bytes the change takes in memory.
    pub fn weight(&self) -> usize {
        match self {
            GrantChange::Added(held) | GrantChange::Removed(held) | GrantChange::MetaSet(held) => held.weight(),
            GrantChange::LeaseEnded { grants, .. } => grants.iter().map(CurrentGrant::weight).sum(),
            GrantChange::ViewChanged { before, .. } => before.as_ref().map_or(0, CurrentGrant::weight),
            GrantChange::Early(_) | GrantChange::RemovedBefore | GrantChange::Recorded(_) => 0,
        }
    }

    /// Returns whether events that are made later need this change: not if the operation itself
    /// says it, or if it was true only at that moment.
    pub fn is_kept(&self) -> bool {
        !matches!(self, GrantChange::Added(_) | GrantChange::ViewChanged { .. })
    }
}

/// The changes since they were last taken.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    /// Whether somebody watches, or has watched.
    pub is_watched: bool,
    changes: Vec<GrantChange>,
}

impl ChangeLog {
    pub fn push(&mut self, change: GrantChange) {
        self.changes.push(change);
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub fn take(&mut self) -> Vec<GrantChange> {
        std::mem::take(&mut self.changes)
    }
}
