//! Limits and counts the open streams (watches, inboxes, long lists and waits), and
//! ends them when the server stops.
//!
//! A stream may stay open indefinitely, so the limit on concurrent requests does not cover it. Its
//! handler acquires a [`StreamPermit`] instead, which the stream holds until it ends. At the limit,
//! a new stream evicts one of the client that has the most, or is rejected if it belongs to that
//! client itself (protocol M5).

use std::sync::Arc;

use tokio::sync::watch;

use super::request_error::RequestError;
use crate::limits::{OpenConnections, StreamTicket};
use crate::service::Principal;

/// The kinds of streams, which share one limit, but are counted separately for the metrics.
#[derive(Clone, Copy, Debug)]
pub(super) enum StreamKind {
    Watch,
    Inbox,
    Wait,
    Permit,
    List,
    Shared,
}

/// A server's open streams, which last until the server stops or the client disconnects.
///
/// - A stream is counted for exactly as long as its [`StreamPermit`] exists, so a connection that
///   breaks at any point cannot leak a count.
/// - `stop` never returns to false, so a stream that is opened during shutdown cannot delay it.
pub(super) struct Streams {
    connections: Arc<OpenConnections>,
    /// Maximum number of open streams of all kinds together.
    max: usize,
    /// One counter for each [`StreamKind`]. Each permit holds a clone, so the reference count is
    /// the number of open streams plus one.
    open: [Arc<()>; 6],
    /// Becomes true when the server stops.
    stop: watch::Sender<bool>,
}

/// A permit for one open stream.
pub(super) struct StreamPermit {
    stop: watch::Receiver<bool>,
    /// The stream's entry in the table of open streams, through which it can be evicted.
    pub ticket: StreamTicket,
    /// Counts the stream until the permit is dropped.
    _open: Arc<()>,
}

impl Streams {
    pub fn new(connections: Arc<OpenConnections>, max: usize) -> Self {
        Self { connections, max, open: Default::default(), stop: watch::Sender::new(false) }
    }

    /// Returns a permit for one more stream, or rejects the request.
    pub fn acquire(
        &self,
        kind: StreamKind,
        caller: &Principal,
    ) -> Result<StreamPermit, RequestError> {
        let ticket = self.connections.open_stream(&caller.tenant(), caller.address(), self.max);
        let Some(ticket) = ticket else {
            return Err(RequestError::overloaded(if self.connections.is_nearly_full() {
                "your connections and streams fill this server's memory for them; read fewer long \
                 lists at a time, read them faster, or raise the server's --memory"
            } else {
                "this server has reached its limit of open streams; open fewer watches, wait for \
                 fewer names, or raise the server's --memory or --max-streams"
            }));
        };

        Ok(StreamPermit {
            stop: self.stop.subscribe(),
            ticket,
            _open: self.open[kind as usize].clone(),
        })
    }

    pub fn open_count(&self, kind: StreamKind) -> usize {
        Arc::strong_count(&self.open[kind as usize]) - 1
    }

    /// Ends all open streams. Streams that are opened later end immediately.
    pub fn end_all(&self) {
        self.stop.send_replace(true);
    }
}

impl StreamPermit {
    pub fn has_server_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits until the server stops. Safe to cancel.
    pub async fn server_stopped(&mut self) {
        // An error means that the server is gone.
        let _ = self.stop.wait_for(|stop| *stop).await;
    }
}
