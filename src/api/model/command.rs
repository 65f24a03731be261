//! Commands: the changes that callers ask for.

use serde::{Deserialize, Serialize};

use super::entry::UnixMillis;
use super::ident::{
    CredentialName, Group, LeaseId, Member, Meta, Name, NodeId, Owner, Revision, Token,
};

/// The most commands in a batch.
pub const BATCH_LEN_MAX: usize = 1_000;

/// An action with the node and time that took it, since replicas read no clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    pub action: Action,
    pub node: NodeId,
    /// The wall clock of that node.
    pub at: UnixMillis,
}

/// The change that a command asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Register {
        name: Name,
        owner: Owner,
        meta: Meta,
        lease: Option<LeaseId>,
        condition: Condition,
    },
    /// Ends the grant with this token, or the current one.
    Unregister {
        name: Name,
        token: Option<Token>,
    },
    Join {
        group: Group,
        member: Member,
        meta: Meta,
        lease: Option<LeaseId>,
    },
    /// Ends the membership with this token, or the current one.
    Leave {
        group: Group,
        member: Member,
        token: Option<Token>,
    },
    /// Creates a lease. If the lease exists with the same ttl and credential, nothing changes, so
    /// that the command can be repeated.
    CreateLease {
        /// None: the registry chooses the id.
        lease: Option<LeaseId>,
        /// Within [`TTL_MS_MIN`](super::lease::TTL_MS_MIN) and
        /// [`TTL_MS_MAX`](super::lease::TTL_MS_MAX).
        ttl_ms: u64,
        /// The creator, who alone may keep the lease alive and revoke it. None: anybody may.
        credential: Option<CredentialName>,
    },
    /// Ends a lease and its entries.
    RevokeLease {
        lease: LeaseId,
        /// The caller. None: a caller who may revoke any lease.
        by: Option<CredentialName>,
    },
}

/// The condition of a registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Nobody holds the name, or this owner and lease do.
    Free,
    /// Any. The name is taken from its owner.
    Takeover,
    /// This token is the current grant (`?token=`). The name is handed over to a new owner or
    /// lease.
    Token(Token),
    /// The entry is unchanged since this revision (`If-Match`).
    Unchanged(Revision),
    /// There is an entry (`If-Match: *`).
    Present,
    /// There is no entry, not even the caller's own (`If-None-Match: *`).
    Absent,
}

impl Action {
    /// Returns the registration of a name that is free.
    pub fn register(name: Name, owner: Owner, meta: Meta, lease: Option<LeaseId>) -> Self {
        Action::Register { name, owner, meta, lease, condition: Condition::Free }
    }

    /// Returns a registration with another condition, and any other command as it is.
    pub fn with_condition(mut self, new: Condition) -> Self {
        if let Action::Register { condition, .. } = &mut self {
            *condition = new;
        }
        self
    }

    /// Returns the lease that the command binds an entry to.
    pub fn lease_bound_to(&self) -> Option<&LeaseId> {
        match self {
            Action::Register { lease, .. } | Action::Join { lease, .. } => lease.as_ref(),
            Action::Unregister { .. }
            | Action::Leave { .. }
            | Action::CreateLease { .. }
            | Action::RevokeLease { .. } => None,
        }
    }

    /// Returns whether the command is safe to repeat after an unknown outcome.
    pub fn retry_is_safe(&self) -> bool {
        match self {
            // A takeover could undo a later one. Without a lease, the repetition could register a
            // name that its owner has given up since.
            Action::Register { lease, condition, .. } => {
                lease.is_some() && *condition == Condition::Free
            }
            // Without a token, the repetition could end a later grant.
            Action::Unregister { token, .. } | Action::Leave { token, .. } => token.is_some(),
            Action::Join { .. } | Action::RevokeLease { .. } => true,
            // Without an id, the repetition would create another lease that nobody keeps.
            Action::CreateLease { lease, .. } => lease.is_some(),
        }
    }
}
