//! Commands: the changes that clients request.
//!
//! An [`Action`] is what the client asks for.
//! Registering a name or joining a group creates a *grant*, which is identified by its
//! fencing token. Later commands can name that token, so that they cannot affect a successor's
//! grant. For example, in `cp`:
//!
//! | action | condition or token | result |
//! |---|---|---|
//! | register x for Alice | `Free` | granted, token 7 |
//! | register x for Bob | `Free` | rejected: the name is taken |
//! | register x for Bob | `Takeover` | granted, token 8 |
//! | unregister x | token 7 | Bob keeps x |
//!
//! The JSON of these types is in `wire/command.rs` and `wire/lease.rs`.

use super::ident::{CredentialName, Group, LeaseId, Member, Meta, Name, Owner};
use super::token::{Revision, Token};

/// Maximum number of commands in a batch.
pub const BATCH_LEN_MAX: usize = 1_000;
/// The longest time for which one request waits in the queue of a name, in milliseconds.
pub const WAIT_MS_MAX: u64 = 60_000;

/// The change that a command asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Action {
    /// Grants a name to an owner if the condition holds. Without a lease, the entry never expires.
    Register { name: Name, owner: Owner, meta: Meta, lease: Option<LeaseId>, condition: Condition },
    /// Deletes the grant with this fencing token, or the current grant if no token is given.
    Unregister { name: Name, token: Option<Token> },
    /// Adds a member to a group, or updates it. Without a lease, the entry never expires.
    Join { group: Group, member: Member, meta: Meta, lease: Option<LeaseId> },
    /// Deletes the membership with this fencing token, or the current one if no token is given.
    Leave { group: Group, member: Member, token: Option<Token> },
    /// Creates a lease. Does nothing if the lease exists with the same TTL and credential.
    CreateLease {
        /// If `None`, the registry chooses the id.
        lease: Option<LeaseId>,
        /// The time after which the lease expires without a keep-alive, from
        /// [`TTL_MS_MIN`](super::lease::TTL_MS_MIN) to [`TTL_MS_MAX`](super::lease::TTL_MS_MAX).
        ttl_ms: u64,
        /// The creator's credential, which is required to renew or revoke the lease. If `None`,
        /// anybody may do so.
        credential: Option<CredentialName>,
    },
    /// Revokes a lease and deletes its entries.
    RevokeLease {
        lease: LeaseId,
        /// The client's credential, or `None` if the client may revoke any lease.
        by: Option<CredentialName>,
    },
}

/// The condition of a registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The name is free, or is already held by the same owner with the same lease.
    Free,
    /// No condition: the name is taken from its current owner.
    Takeover,
    /// The current grant has this fencing token (`?token=`). Used to hand the name over to a new
    /// owner or lease.
    Token(Token),
    /// The entry is unchanged since this revision (`If-Match`).
    Unchanged(Revision),
    /// There is an entry (`If-Match: *`).
    Present,
    /// There is no entry, not even the client's own (`If-None-Match: *`).
    Absent,
}

impl Action {
    /// Returns an action that registers a name if it is free.
    pub fn register(name: Name, owner: Owner, meta: Meta, lease: Option<LeaseId>) -> Self {
        Action::Register { name, owner, meta, lease, condition: Condition::Free }
    }

    /// Replaces the condition of a registration. Other actions are returned unchanged.
    pub fn with_condition(mut self, new: Condition) -> Self {
        if let Action::Register { condition, .. } = &mut self {
            *condition = new;
        }
        self
    }

    /// Returns the metadata that the action writes.
    pub fn meta(&self) -> Option<&Meta> {
        match self {
            Action::Register { meta, .. } | Action::Join { meta, .. } => Some(meta),
            _ => None,
        }
    }

    /// Returns the lease that the action binds an entry to.
    pub fn lease_bound_to(&self) -> Option<&LeaseId> {
        match self {
            Action::Register { lease, .. } | Action::Join { lease, .. } => lease.as_ref(),
            Action::Unregister { .. }
            | Action::Leave { .. }
            | Action::CreateLease { .. }
            | Action::RevokeLease { .. } => None,
        }
    }

    /// Returns the lease that the action binds an entry to, or revokes.
    pub fn lease_used(&self) -> Option<&LeaseId> {
        match self {
            Action::RevokeLease { lease, .. } => Some(lease),
            _ => self.lease_bound_to(),
        }
    }

    /// Returns whether a client may send the action again after an unknown outcome, such as a
    /// timeout. That requires the first attempt to be harmless at any later time, because it may
    /// still be on its way when the client has made further writes (protocol C6).
    pub fn retry_is_safe(&self) -> bool {
        match self {
            // A fencing token refers to one grant, which never comes back.
            Action::Unregister { token, .. } | Action::Leave { token, .. } => token.is_some(),
            // A generated id can leave only an empty lease, which expires.
            Action::CreateLease { lease, .. } => lease.is_none(),
            Action::Register { .. } | Action::Join { .. } | Action::RevokeLease { .. } => false,
        }
    }

    /// Returns whether a client may send the action again, if it cancels out its earlier attempts
    /// under this lease. In `cp`, it does so by raising the lease's [epoch](crate::LeaseEpoch).
    pub fn retry_is_safe_under(&self, lease: &LeaseId) -> bool {
        // A retried takeover could take the name from somebody who took it over in between, and
        // any other condition could fail because of the first attempt.
        let is_conditional =
            matches!(self, Action::Register { condition, .. } if *condition != Condition::Free);
        let used = match self {
            Action::CreateLease { lease, .. } => lease.as_ref(),
            _ => self.lease_used(),
        };
        self.retry_is_safe() || (used == Some(lease) && !is_conditional)
    }
}
