//! Requests that wait for operations to be applied locally, or for responses from peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use quorate_api::NodeId;
use quorate_gossip::{OpId, Run, VersionVector};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// Waiters by incarnation, then by operation number and a unique id. Removing a waiter wakes it.
type ByRun = BTreeMap<Run, BTreeMap<(u64, u64), oneshot::Sender<()>>>;

/// Requests that wait until this node has applied an operation. A change wakes only the affected
/// waiters.
#[derive(Default)]
pub struct OperationWaiters {
    waiting: Mutex<ByRun>,
    last_id: AtomicU64,
}

/// One waiting request. Dropping it unregisters the waiter.
pub struct OperationWaiter<'a> {
    waiters: &'a OperationWaiters,
    run: Run,
    place: (u64, u64),
    woken: oneshot::Receiver<()>,
}

impl OperationWaiters {
    fn lock(&self) -> MutexGuard<'_, ByRun> {
        self.waiting.lock().expect("no panic while held")
    }

    pub fn add(&self, OpId { run, number }: OpId) -> OperationWaiter<'_> {
        let place = (number, self.last_id.fetch_add(1, Ordering::Relaxed));
        let (sender, woken) = oneshot::channel();
        self.lock().entry(run).or_default().insert(place, sender);
        OperationWaiter { waiters: self, run, place, woken }
    }

    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Wakes the waiters whose operations this version vector covers.
    pub fn wake(&self, version: &VersionVector) {
        self.lock().retain(|run, of_run| {
            *of_run = of_run.split_off(&(version.get(*run).saturating_add(1), 0));
            !of_run.is_empty()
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
        if let Some(of_run) = waiting.get_mut(&self.run) {
            of_run.remove(&self.place);
            if of_run.is_empty() {
                waiting.remove(&self.run);
            }
        }
    }
}

/// Pending requests of one kind, each sent to several peers.
pub struct PeerRequests<T> {
    last_id: AtomicU64,
    open: Mutex<BTreeMap<u64, ResponseCollector<T>>>,
}

struct ResponseCollector<T> {
    answers: mpsc::UnboundedSender<T>,
    /// Peers that have responded: each counts once.
    answered: BTreeSet<NodeId>,
}

/// A pending request. Dropping it discards later responses.
pub struct PendingPeerRequest<'a, T> {
    requests: &'a PeerRequests<T>,
    pub id: u64,
    answers: mpsc::UnboundedReceiver<T>,
}

impl<T> PeerRequests<T> {
    /// `first_id` must be random, so that a response to a previous incarnation cannot match a new
    /// request.
    pub fn new(first_id: u64) -> Self {
        Self { last_id: AtomicU64::new(first_id), open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, ResponseCollector<T>>> {
        self.open.lock().expect("no panic while held")
    }

    pub fn ask(&self) -> PendingPeerRequest<'_, T> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::unbounded_channel();
        self.lock().insert(id, ResponseCollector { answers: sender, answered: BTreeSet::new() });
        PendingPeerRequest { requests: self, id, answers }
    }

    /// Delivers a peer's response, if the request is still pending.
    pub fn answer(&self, from: NodeId, id: u64, answer: T) {
        if let Some(asker) = self.lock().get_mut(&id)
            && asker.answered.insert(from)
        {
            let _ = asker.answers.send(answer);
        }
    }
}

impl<T> PendingPeerRequest<'_, T> {
    /// Returns the next response, or `None` on timeout.
    pub async fn next(&mut self, until: Instant) -> Option<T> {
        timeout_at(until, self.answers.recv()).await.ok().flatten()
    }
}

impl<T> Drop for PendingPeerRequest<'_, T> {
    fn drop(&mut self) {
        self.requests.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_woken_by_its_own_operation_alone() {
        let [a, b] = [1, 2].map(|node| Run { node, bits: 7 });
        let waiters = OperationWaiters::default();
        let mut waiter = waiters.add(OpId { run: a, number: 5 });
        waiters.wake(&VersionVector::from_iter([(a, 4), (b, 9)]));
        assert_eq!(waiter.woken.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        waiters.wake(&VersionVector::from_iter([(a, 5)]));
        assert_eq!(waiter.woken.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
