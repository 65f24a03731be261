//! The history of a name in `cp`: who has held it under a lease, and why that ended (protocol C23).
//!
//! The command that deletes a grant does not tell the whole story. A holder that exits and an
//! operator who removes it both revoke a lease, for example. An [`EndKind`] therefore says who
//! has ended the grant, and a [`PastReason`] by which command.

use serde::{Deserialize, Serialize};

use super::entry::{Entry, UnixMillis};
use super::ident::{CredentialName, Owner};
use super::token::Token;

/// The current entry of a name, and its latest grants that had a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameHistory {
    /// The grants that have ended, oldest first.
    pub past: Vec<PastGrant>,
    /// The entry, unless the name is free or only lingers.
    pub current: Option<Entry>,
    /// The entry, if it only [lingers](crate::LeaseTerms). The name is still taken.
    pub lingering: Option<Entry>,
}

/// A grant of a name that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastGrant {
    /// The owner that held the name.
    pub owner: Owner,
    /// The fencing token of the grant.
    pub token: Token,
    /// The time of the grant, by the clock of a server.
    pub since: UnixMillis,
    /// The time at which the grant ended, by the clock of a server, which may be another one.
    pub until: UnixMillis,
    /// The way in which the grant ended.
    pub reason: PastReason,
    /// The party that ended the grant.
    pub cause: EndCause,
}

/// The party that has ended a leased grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndCause {
    /// The holder, the lease's timer, or another client.
    pub kind: EndKind,
    /// The credential of the request, unless the lease expired or the servers need no credentials.
    pub credential: Option<CredentialName>,
}

/// The kinds of party that can end a leased grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum EndKind {
    /// The holder gave the name up, or handed it over.
    Release,
    /// The holder failed to renew its lease in time.
    Expiry,
    /// Another client deleted the name, took it over, revoked its lease, or asked it to yield.
    Intervention,
}

/// The ways in which a leased grant can end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum PastReason {
    /// The name was deleted.
    Unregistered,
    /// The lease was revoked.
    LeaseRevoked,
    /// The lease expired.
    LeaseExpired,
    /// A takeover or a handover created another grant.
    Replaced,
}
