//! Events that report a client's background actions, for logging.
//!
//! A client fails over, replaces leases and restores entries without involving the program. The
//! events make that visible. In `ap`, a server is *unsure* while it may be missing live entries,
//! because it has just started, or is or was partitioned.

use std::fmt;
use std::sync::Arc;

use quorate_api::{Entry, Holder, LeaseId};

use crate::error::Error;

/// Something that the client has detected or done in the background. No event requires the program
/// to act. See [`ClientBuilder::on_event`](crate::ClientBuilder::on_event).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum ClientEvent {
    /// Requests go to the server `to` instead of `from`, from now on.
    Moved { from: String, to: String, reason: MoveReason },
    /// `ap`: the server of a lease or stream cannot reach a majority, and the client has found no
    /// better server. The client stays, and reports this once per occurrence.
    NoMajority { server: String },
    /// The servers reject the access token of a keep-alive, so the lease will be lost unless that
    /// changes. The client keeps trying, and reports the first such failure after a success.
    KeepAliveRejected(Error),
    /// A lease was lost, and the client is creating a new one.
    LeaseLost(LeaseLoss),
    /// The new lease could not be created yet. The client keeps trying. It reports the first
    /// failure, and each change between a full registry and any other failure.
    LeaseDelayed(Error),
    /// A member could not join its group, or change its metadata. The client keeps trying, and
    /// reports the first failure, and each change between a [transient](Error::is_transient)
    /// failure and a rejection.
    JoinDelayed(Error),
    /// The client has a new lease, and binds its entries to it.
    LeaseReplaced(LeaseId),
    /// An entry has disappeared although its lease is alive. The client binds it again.
    Missing(Holder),
    /// Another process has since joined as the same member. The client rejoins when that process
    /// leaves.
    Twin(Holder),
    /// The client has registered or joined again.
    Restored(Box<Entry>),
}

/// The reason why a lease can no longer be relied on. Another client may acquire its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseLoss {
    /// No keep-alive succeeded in time, and the lease may expire at any moment.
    #[error("the lease could not be kept alive in time")]
    Unrenewed,
    /// The registry reports that the lease has expired or was revoked.
    #[error("the lease has ended")]
    Ended,
    /// `ap`: the server does not have the lease, for example after a restart of all servers or
    /// during a partition.
    #[error("the server does not know the lease")]
    Unknown,
    /// `cp`: an operator has asked the holder to yield. The lease is never renewed again, but its
    /// entries and guards hold for the [remaining](crate::Lease::remaining) time. Stop, save a last
    /// checkpoint, and release.
    #[error("the holder was asked to yield")]
    Yielded,
}

/// The reason why a client has left a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveReason {
    /// The server did not respond, or could not handle the request.
    Failed,
    /// `ap`: the old server is unsure. The new server is sure, or at least reaches a majority while
    /// the old server does not.
    Unsure,
    /// `ap`: the old server does not know the client's lease, and the new server does.
    LeaseUnknown,
}

/// The function that gets the events of a client, if there is one.
#[derive(Clone, Default)]
pub(crate) struct EventHandler(Option<Arc<dyn Fn(ClientEvent) + Send + Sync>>);

impl EventHandler {
    pub fn new(handle: impl Fn(ClientEvent) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(handle)))
    }

    /// Logs an event, and calls the program's function on the current task. The caller must not
    /// hold a lock, because that function may use the client.
    pub fn report(&self, event: ClientEvent) {
        tracing::debug!(?event, "client event");
        if let Some(handle) = &self.0 {
            handle(event);
        }
    }
}

impl fmt::Debug for EventHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EventHandler")
    }
}
