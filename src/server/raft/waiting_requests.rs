//! Wakes the requests of a waiter when it has left its queue (protocol C21).
//!
//! The state machine wakes only the requests of that waiter, so the cost of a handover does not
//! depend on the length of the queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The requests that wait at this node, by the ticket of their waiter. Clones share them.
///
/// A ticket is listed only while a request waits for it, and dropping its sender wakes them all.
#[derive(Clone, Default)]
pub struct WaitingRequests(Arc<Mutex<BTreeMap<u64, watch::Sender<()>>>>);

/// One request's entry in [`WaitingRequests`].
pub struct Subscription<'a> {
    requests: &'a WaitingRequests,
    pub ticket: u64,
    pub woken: watch::Receiver<()>,
}

impl WaitingRequests {
    /// Wakes the requests of waiters that have left their queues. Call this after publishing.
    pub fn wake(&self, tickets: &[u64]) {
        for ticket in tickets {
            self.0.lock().remove(ticket);
        }
    }

    /// Wakes all requests, because a snapshot may have changed any queue.
    pub fn wake_all(&self) {
        self.0.lock().clear();
    }

    pub fn subscribe(&self, ticket: u64) -> Subscription<'_> {
        let woken = self.0.lock().entry(ticket).or_default().subscribe();
        Subscription { requests: self, ticket, woken }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut requests = self.requests.0.lock();

        // After a wake-up, the ticket may be listed again for other requests.
        let is_listed = self.woken.has_changed().is_ok();
        if is_listed && requests[&self.ticket].receiver_count() == 1 {
            requests.remove(&self.ticket);
        }
    }
}
