//! Events that say what a client does by itself, for a program that wants to log them.

use std::fmt;
use std::sync::Arc;

use quorate_api::{Entry, Holder, LeaseId};

use super::error::Error;
use super::validity::LeaseLoss;

/// Something that a client has found or done by itself. None of them needs an action by the
/// program. See [`ClientBuilder::on_event`](crate::ClientBuilder::on_event).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientEvent {
    /// Calls go to another server from now on.
    Moved { from: String, to: String, reason: MoveReason },
    /// `ap`: the server of a lease or stream reaches no majority, and the client has found no
    /// server to move to. It stays, and reports this once each time that it happens.
    NoMajority { server: String },
    /// A lease is lost, and the client makes a new one.
    LeaseLost(LeaseLoss),
    /// No server has made the new lease so far. The client keeps trying, and reports this once.
    LeaseDelayed(Error),
    /// A member could not join its group, or change its meta. The client keeps trying, and reports
    /// the first failure, and the first one that is not [transient](Error::is_transient).
    JoinDelayed(Error),
    /// The client has a new lease, and binds its entries to it.
    LeaseReplaced(LeaseId),
    /// An entry has vanished although its lease lives. The client binds it again.
    Missing(Holder),
    /// Another process has joined later as the same member. The client joins again when that one
    /// leaves.
    Twin(Holder),
    /// The client has registered or joined again.
    Restored(Box<Entry>),
}

/// Why a client has left a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveReason {
    /// The server did not answer, or could not.
    Failed,
    /// `ap`: the server is unsure, and the other one is sure, or reaches a majority while the
    /// first does not.
    Unsure,
    /// `ap`: the server does not know the client's lease, and the other one does.
    LeaseUnknown,
}

/// The function that gets the events of a client, if there is one.
#[derive(Clone, Default)]
pub(super) struct EventHandler(Option<Arc<dyn Fn(ClientEvent) + Send + Sync>>);

impl EventHandler {
    pub fn new(handle: impl Fn(ClientEvent) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(handle)))
    }

    pub fn report(&self, event: ClientEvent) {
        tracing::debug!(?event, "the client has acted by itself");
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
