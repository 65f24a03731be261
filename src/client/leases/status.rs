//! The life of an entry under a lease that keeps itself alive (protocol H1, H2, H11).
//!
//! An entry is *bound* from when the application registers or joins through the lease until the
//! entry is released or lost. Meanwhile, its [`EntryStatus`] changes as follows:
//!
//! | from | to | cause |
//! |---|---|---|
//! | `Held` | `Missing` | the lease is lost, or a server lacks an entry that may be restored |
//! | `Held` | `Lost` | a server lacks an entry that must not be restored |
//! | `Missing` | `Twin` | a *later twin*, another process, has since joined as the same member |
//! | `Missing`, `Twin` | `Held` | the entry was bound again |
//! | `Missing` | `Lost` | the name has another owner by now |
//! | any | `Lost` | the application releases the entry |

use quorate_api::{ConflictRecord, Entry, Holder, Token};

/// The state of a bound entry, which the application can watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryState {
    pub status: EntryStatus,
    /// The fencing token of the latest grant.
    pub token: Token,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryStatus {
    /// The current lease holds the entry, as far as the client knows.
    Held,
    /// The entry has to be bound again.
    Missing,
    /// A later twin holds the membership. The client joins again when that twin has left.
    Twin,
    /// The entry was lost or released, and is no longer bound.
    Lost(Box<NameLoss>),
}

/// The reason why a name was lost although its owner is alive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum NameLoss {
    /// The name was taken over or unregistered. In each variant, `was` identifies the lost entry.
    #[error("the name was taken over or unregistered")]
    Ended { was: Holder },
    /// A membership from [`Group::join_once`](crate::Group::join_once) was deleted by another
    /// client.
    #[error("the member was removed from its group")]
    Removed { was: Holder },
    /// `ap`: the name was granted twice, and this grant has lost.
    #[error("the name was granted twice, and the other holder, {}, keeps it", .0.winner.owner)]
    Conflict(ConflictRecord),
    /// `ap`: the client tried to register the name again, but it has another owner now.
    #[error("the name was taken by {}", .current.holder_text())]
    Taken { was: Holder, current: Entry },
    /// `ap`: the server does not list the grant, and this lease never registers names again.
    #[error("the server that keeps the lease alive does not list the name under this owner")]
    Unconfirmed { was: Holder },
    /// `cp`: the holder of a [membership lease](crate::Client::membership_lease) was asked to
    /// yield. Only the members have moved to a new lease.
    #[error("the holder was asked to yield")]
    Yielded { was: Holder },
}

/// A client's reaction when the registry no longer has its lease, or has never seen one of its
/// names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Nothing: the loss is final, and the application has to stop.
    Never,
    /// The client creates a new lease if necessary, and binds its entries again.
    BindAgain,
}
