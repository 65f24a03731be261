//! The outcomes of commands. Every replica computes the same outcome.

use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::ident::{LeaseId, Owner, Token};

/// The outcome of a command that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A new grant.
    Granted {
        entry: Entry,
        hides: Option<HiddenOwner>,
    },
    /// The same owner or member held the key already, with the same lease.
    Held {
        entry: Entry,
    },
    /// The end of a grant or a lease.
    Ended(EndTime),
    /// A new lease.
    LeaseCreated {
        lease: LeaseId,
        ttl_ms: u64,
    },
    /// The lease existed already, with the same ttl and credential.
    LeaseHeld {
        lease: LeaseId,
        ttl_ms: u64,
    },
    Refused(Refusal),
}

/// `ap` only: a grant from the other side of a partition that the new one hides. One of the two
/// loses after the partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenOwner {
    pub owner: Owner,
    pub token: Token,
}

/// When a grant or lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EndTime {
    /// With this command.
    Now,
    /// Before this command, which did nothing.
    Before,
}

/// Why a command was refused. It changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Somebody else holds the name, or the same owner with another lease.
    NameTaken { current: Entry },
    /// There is no such entry.
    NotFound,
    /// The token is not that of the current grant.
    TokenStale { current: Option<Entry> },
    /// The entry has changed or ended since that revision.
    RevisionStale { current: Option<Entry> },
    /// There is an entry, and the condition was [`Absent`](super::command::Condition::Absent).
    NameExists { current: Entry },
    /// There was never a lease with that id.
    LeaseUnknown,
    /// The lease has ended.
    LeaseExpired,
    /// The lease exists with another ttl or credential.
    LeaseTaken,
    /// The lease belongs to another credential.
    LeaseForeign,
}
