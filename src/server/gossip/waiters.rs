//! Two tables in which a client's request waits until a message from a peer lets it continue.
//!
//! - [`OperationWaiters`] is for reads that need an operation which this node has not applied yet.
//!   An operation is identified by its incarnation (one lifetime of a node's process) and a
//!   sequence number. For example, a read that needs operation 7 of incarnation A sleeps until the
//!   node's version vector has reached 7 for A.
//! - [`PeerRequests`] is for clients that wait while this node sends a request of its own to peers.
//!   That *peer request* carries an id, and each response with the id is delivered to the waiter.
//!
//! Both tables return a guard that removes the entry when it is dropped, so a request that times
//! out or is cancelled leaves nothing behind. Other requests use [`wait_for`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use quorate_gossip::{Incarnation, OpId, VersionVector};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// The waiters for the operations of each incarnation. Removing a waiter wakes it.
type ByIncarnation = BTreeMap<Incarnation, BTreeMap<WaiterKey, oneshot::Sender<()>>>;

/// A waiter's key within one incarnation. Keys sort in the order in which the waiters are woken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WaiterKey {
    /// The number of the awaited operation.
    number: u64,
    /// Distinguishes the waiters for the same operation.
    id: u64,
}

/// Requests that wait until this node has applied an operation. A change wakes only the affected
/// waiters.
///
/// An incarnation is listed only while it has a waiter. The map is therefore empty when nobody
/// waits, even after clients have sent revisions with made-up incarnations.
#[derive(Default)]
pub struct OperationWaiters {
    waiting: Mutex<ByIncarnation>,
    next_id: AtomicU64,
}

/// One waiting request. Dropping it unregisters the waiter.
pub struct OperationWaiter<'a> {
    waiters: &'a OperationWaiters,
    incarnation: Incarnation,
    key: WaiterKey,
    /// Never receives a value. The waiter is woken when the sender is dropped.
    woken: oneshot::Receiver<()>,
}

impl OperationWaiters {
    fn lock(&self) -> MutexGuard<'_, ByIncarnation> {
        self.waiting.lock().expect("no panic while held")
    }

    /// Registers a waiter for an operation. The caller must hold the lock of the core, because the
    /// operation could otherwise be applied before the waiter exists.
    pub fn add(&self, OpId { incarnation, number }: OpId) -> OperationWaiter<'_> {
        let key = WaiterKey { number, id: self.next_id.fetch_add(1, Ordering::Relaxed) };
        let (sender, woken) = oneshot::channel();
        self.lock().entry(incarnation).or_default().insert(key, sender);
        OperationWaiter { waiters: self, incarnation, key, woken }
    }

    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Wakes the waiters whose operations this version vector covers.
    pub fn wake(&self, version: &VersionVector) {
        self.lock().retain(|incarnation, waiters| {
            // Keep only the waiters for missing operations. Dropping the others wakes them.
            let first_missing = version.get(*incarnation).saturating_add(1);
            *waiters = waiters.split_off(&WaiterKey { number: first_missing, id: 0 });
            !waiters.is_empty()
        });
    }
}

impl OperationWaiter<'_> {
    /// Waits for the operation. Returns false on timeout.
    pub async fn wait(&mut self, until: Instant) -> bool {
        timeout_at(until, &mut self.woken).await.is_ok()
    }
}

impl Drop for OperationWaiter<'_> {
    fn drop(&mut self) {
        let mut waiting = self.waiters.lock();
        if let Some(waiters) = waiting.get_mut(&self.incarnation) {
            waiters.remove(&self.key);
            if waiters.is_empty() {
                waiting.remove(&self.incarnation);
            }
        }
    }
}

/// Pending peer requests of one kind, each of which may get several responses.
///
/// Each request has an id of its own, so that a late response cannot be taken for the response to a
/// newer request.
pub struct PeerRequests<T> {
    next_id: AtomicU64,
    /// The channel for the responses of each pending request, by the request's id.
    open: Mutex<BTreeMap<u64, mpsc::UnboundedSender<T>>>,
}

/// A pending request. Dropping it discards later responses.
pub struct PendingPeerRequest<'a, T> {
    requests: &'a PeerRequests<T>,
    pub id: u64,
    responses: mpsc::UnboundedReceiver<T>,
}

impl<T> PeerRequests<T> {
    /// Returns an empty set of requests. `first_id` must be random, so that a response to a
    /// previous incarnation cannot match a new request.
    pub fn new(first_id: u64) -> Self {
        Self { next_id: AtomicU64::new(first_id), open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, mpsc::UnboundedSender<T>>> {
        self.open.lock().expect("no panic while held")
    }

    #[cfg(feature = "injected-bugs")]
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Begins to collect the responses to a new request. The caller sends the request itself.
    pub fn begin(&self) -> PendingPeerRequest<'_, T> {
        self.listen(self.next_id())
    }

    /// Allocates an id, for a request that may turn out not to need a response.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Begins to collect the responses to a request whose id came from [`Self::next_id`].
    pub fn listen(&self, id: u64) -> PendingPeerRequest<'_, T> {
        let (sender, responses) = mpsc::unbounded_channel();
        let replaced = self.lock().insert(id, sender);
        debug_assert!(replaced.is_none(), "request {id} already has a listener");
        PendingPeerRequest { requests: self, id, responses }
    }

    /// Delivers a peer's response, if the request is still pending.
    pub fn deliver(&self, id: u64, response: T) {
        if let Some(responses) = self.lock().get(&id) {
            let _ = responses.send(response);
        }
    }
}

impl<T> PendingPeerRequest<'_, T> {
    /// Returns the next response, or `None` on timeout.
    pub async fn next(&mut self, until: Instant) -> Option<T> {
        timeout_at(until, self.responses.recv()).await.ok().flatten()
    }
}

impl<T> Drop for PendingPeerRequest<'_, T> {
    fn drop(&mut self) {
        self.requests.lock().remove(&self.id);
    }
}

/// Waits until `condition` holds, checking after each notification. Returns false on timeout.
pub async fn wait_until(changes: &Notify, timeout: Instant, condition: impl Fn() -> bool) -> bool {
    wait_for(changes, timeout, move || condition().then_some(())).await.is_some()
}

/// Calls `check` now and after each notification, until it returns a value. Returns `None` on
/// timeout.
pub async fn wait_for<T>(
    changes: &Notify,
    timeout: Instant,
    check: impl Fn() -> Option<T>,
) -> Option<T> {
    loop {
        let notified = changes.notified();
        tokio::pin!(notified);

        // Register before checking, so that no notification is missed.
        notified.as_mut().enable();
        if let Some(value) = check() {
            return Some(value);
        }

        if timeout_at(timeout, notified).await.is_err() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_woken_by_its_own_operation_alone() {
        let [a, b] = [1, 2].map(|node| Incarnation { node, bits: 7 });
        let waiters = OperationWaiters::default();
        let mut waiter = waiters.add(OpId { incarnation: a, number: 5 });
        waiters.wake(&VersionVector::from_iter([(a, 4), (b, 9)]));
        assert_eq!(waiter.woken.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        waiters.wake(&VersionVector::from_iter([(a, 5)]));
        assert_eq!(waiter.woken.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
