//! The outcomes of commands.
//!
//! A command that reaches the registry has an [`Outcome`]: it took effect, there was nothing left
//! to do, or it was rejected. For example, Alice's registration of a free name is `Granted`, her
//! retry is `Held`, and Bob's attempt is `Rejected` with `NameTaken`. In `cp`, every replica
//! computes the same outcome. A request whose result is not known has a `FailureReason` instead.
//!
//! [`DeleteOutcome`] is [frozen](super#frozen-types).

use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::ident::{LeaseId, Name, Owner};
use super::token::Token;

/// The outcome of a command that the registry has executed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Outcome {
    /// A new grant. In `ap`, `hides` is a grant from the other side of a partition, if any.
    Granted { entry: Entry, hides: Option<HiddenOwner> },
    /// The same owner or member already held the key, with the same lease.
    Held { entry: Entry },
    /// A grant was deleted or a lease was revoked.
    Ended(DeleteOutcome),
    /// A new lease.
    LeaseCreated { lease: LeaseId, ttl_ms: u64 },
    /// The lease already existed, with the same TTL and credential.
    LeaseHeld { lease: LeaseId, ttl_ms: u64 },
    /// The registry rejected the command, and nothing changed.
    Rejected(Rejection),
}

/// `ap` only: a grant from the other side of a partition that the new grant hides. One of the two
/// loses the name when the partition heals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HiddenOwner {
    /// The owner on the other side of the partition.
    pub owner: Owner,
    /// The fencing token of the hidden grant.
    pub token: Token,
}

/// The result of a deletion, which succeeds even if there is nothing left to delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeleteOutcome {
    /// This command deleted it.
    Now,
    /// It had already been deleted, so this command did nothing.
    Before,
}

/// The reason why the registry rejected a command. A rejected command changes nothing. In each
/// variant, `current` is the entry that the command found.
//
// A new rejection needs an error code (see `wire/status.rs`) and, in `cp`, a new cluster version.
// Existing log commands must keep their outcomes, or replicas of different releases would diverge
// (protocol V2).
//
// A new limit rarely needs a rejection. It is simpler to check the limit before the command is
// proposed, as for `FailureReason::Full`, although concurrent commands can then exceed it. A limit
// that depends on a server's settings must be checked before proposing, because replicas with
// different settings would compute different outcomes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Rejection {
    /// The name is held by another owner, or by the same owner with another lease.
    NameTaken { current: Entry },
    /// There is no such entry.
    NotFound,
    /// The fencing token does not match the current grant.
    TokenStale { current: Option<Entry> },
    /// The entry has been changed or deleted since the revision that the condition names.
    RevisionStale { current: Option<Entry> },
    /// There is an entry, and the condition was [`Absent`](super::command::Condition::Absent).
    NameExists { current: Entry },
    /// No lease with that id is known.
    LeaseUnknown,
    /// The lease has expired or was revoked.
    LeaseExpired,
    /// The lease exists with a different TTL or credential.
    LeaseTaken,
    /// The lease belongs to another credential.
    LeaseForeign,
    /// The member is bound to a live lease, and the command tried to join it again without a lease.
    MemberLeased { current: Entry },
    /// The write has a lower [epoch](crate::LeaseEpoch) than its lease, whose epoch is `epoch`.
    EpochStale { epoch: u64 },
    /// The name is taken, and the registration has a place in its queue. Unlike after any other
    /// rejection, the name may be granted at any later time.
    Queued { current: Entry },
    /// The write's [guard](crate::Guard) on this name does not hold.
    GuardFailed { name: Name, current: Option<Entry> },
    /// One of the write's guards on a prefix does not hold.
    PrefixChanged,
    /// Another command of the same guarded batch was rejected. A client gets only that rejection.
    Aborted,
    /// The lease has [terms](crate::LeaseTerms), and would have too many entries for them.
    LeaseFull,
    /// The lease's holder was asked to yield, so the lease takes no keep-alive and no new entry. It
    /// keeps its entries until it is revoked or expires.
    LeaseYielded,
}

impl Outcome {
    /// Omits the large metadata of the outcome's entry, as the response to every write does.
    pub fn omit_large_meta(&mut self) {
        self.entry_mut().into_iter().for_each(|entry| entry.meta.omit_if_large());
    }

    /// Returns the entry that the command has written, or has found in its way.
    pub fn entry_mut(&mut self) -> Option<&mut Entry> {
        match self {
            Self::Granted { entry, .. } | Self::Held { entry } => Some(entry),
            Self::Rejected(rejection) => rejection.current_mut(),
            Self::Ended(_) | Self::LeaseCreated { .. } | Self::LeaseHeld { .. } => None,
        }
    }
}

impl Rejection {
    /// Returns the entry that the command has found.
    pub fn current_mut(&mut self) -> Option<&mut Entry> {
        match self {
            Self::NameTaken { current }
            | Self::Queued { current }
            | Self::NameExists { current }
            | Self::MemberLeased { current } => Some(current),
            Self::TokenStale { current }
            | Self::RevisionStale { current }
            | Self::GuardFailed { current, .. } => current.as_mut(),
            _ => None,
        }
    }
}
