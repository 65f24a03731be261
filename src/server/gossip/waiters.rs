//! Callers that wait: for operations to be applied here, and for answers from peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use quorate_api::NodeId;
use quorate_gossip::{OpId, Run, VersionVector};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// By run, then by number and an id of each waiter's own. A waiter that is removed here is woken.
type ByRun = BTreeMap<Run, BTreeMap<(u64, u64), oneshot::Sender<()>>>;

/// Callers that wait until this node has applied an operation. A change wakes only those that it
/// concerns.
#[derive(Default)]
pub struct OperationWaiters {
    waiting: Mutex<ByRun>,
    last_id: AtomicU64,
}

/// A caller that waits, until it is dropped.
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

    /// Wakes those whose operations this version vector covers.
    pub fn wake(&self, version: &VersionVector) {
        self.lock().retain(|run, of_run| {
            *of_run = of_run.split_off(&(version.get(*run).saturating_add(1), 0));
            !of_run.is_empty()
        });
    }
}

impl OperationWaiter<'_> {
    /// Returns whether the operation was applied by then.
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

/// Open questions of one kind to several peers.
pub struct Questions<T> {
    last_id: AtomicU64,
    open: Mutex<BTreeMap<u64, Asker<T>>>,
}

struct Asker<T> {
    answers: mpsc::UnboundedSender<T>,
    /// Peers that have answered: each counts once.
    answered: BTreeSet<NodeId>,
}

/// An open question. Dropping it closes it.
pub struct Question<'a, T> {
    questions: &'a Questions<T>,
    pub id: u64,
    answers: mpsc::UnboundedReceiver<T>,
}

impl<T> Questions<T> {
    /// Takes a random first id: an answer to this node's former process must not fit a new
    /// question.
    pub fn new(first_id: u64) -> Self {
        Self { last_id: AtomicU64::new(first_id), open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Asker<T>>> {
        self.open.lock().expect("no panic while held")
    }

    pub fn ask(&self) -> Question<'_, T> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::unbounded_channel();
        self.lock().insert(id, Asker { answers: sender, answered: BTreeSet::new() });
        Question { questions: self, id, answers }
    }

    /// Hands a peer's answer to the asker, unless the question is closed.
    pub fn answer(&self, from: NodeId, id: u64, answer: T) {
        if let Some(asker) = self.lock().get_mut(&id)
            && asker.answered.insert(from)
        {
            let _ = asker.answers.send(answer);
        }
    }
}

impl<T> Question<'_, T> {
    /// Returns the next answer, if one comes by then.
    pub async fn next(&mut self, until: Instant) -> Option<T> {
        timeout_at(until, self.answers.recv()).await.ok().flatten()
    }
}

impl<T> Drop for Question<'_, T> {
    fn drop(&mut self) {
        self.questions.lock().remove(&self.id);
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
