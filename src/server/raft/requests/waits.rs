//! Holds the requests of waiters at the node that received them, until their turn has come
//! (protocol C21).
//!
//! The queue itself is part of the table. Each node applies the log, and so needs no message to
//! learn of a grant. The state machine wakes only the requests of the waiter that has left the
//! queue, so the cost of a handover does not depend on the length of the queue.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_api::{FailureReason, LeaseId, Name, Outcome, Owner, Rejection};
use tokio::sync::watch;

use crate::raft::log_command::CommandResult;
use crate::raft::state_machine::StateView;
use crate::raft::table::Turn;

/// The requests that wait at this node, by the ticket of their waiter. Clones share them.
///
/// A ticket is listed only while a request waits for it, and dropping its sender wakes them all.
#[derive(Clone, Default)]
pub struct WaitingRequests(Arc<Mutex<BTreeMap<u64, watch::Sender<()>>>>);

/// One request's entry in [`WaitingRequests`].
struct Subscription<'a> {
    requests: &'a WaitingRequests,
    ticket: u64,
    woken: watch::Receiver<()>,
}

impl WaitingRequests {
    /// Wakes the requests of waiters that have left their queues. Call this after publishing.
    pub fn wake(&self, tickets: &[u64]) {
        for ticket in tickets {
            self.lock().remove(ticket);
        }
    }

    /// Wakes all requests, because a snapshot may have changed any queue.
    pub fn wake_all(&self) {
        self.lock().clear();
    }

    fn subscribe(&self, ticket: u64) -> Subscription<'_> {
        let woken = self.lock().entry(ticket).or_default().subscribe();
        Subscription { requests: self, ticket, woken }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, watch::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut requests = self.requests.lock();

        // After a wake-up, the ticket may be listed again for other requests.
        let is_listed = self.woken.has_changed().is_ok();
        if is_listed && requests[&self.ticket].receiver_count() == 1 {
            requests.remove(&self.ticket);
        }
    }
}

/// Waits until a waiter has left its queue, in which it was at the revision `queued_at`. Returns
/// the outcome of its registration. This is cancel-safe.
pub async fn wait_for_turn(
    view: &StateView,
    name: &Name,
    owner: &Owner,
    lease: &LeaseId,
    queued_at: u64,
) -> Result<CommandResult, FailureReason> {
    // An older table could show a grant that this owner has released since.
    view.wait_until(|state| state.table.revision() >= queued_at).await?;

    let mut subscription = None::<Subscription>;
    let (state, turn) = loop {
        // Look again after subscribing, because the waiter may have left just before.
        let state = Arc::clone(&view.now());
        match (state.table.turn(name, owner, lease), subscription.take()) {
            (Turn::Queued { ticket, .. }, Some(mut it)) if it.ticket == ticket => {
                // A waiting request must not keep an old version of the table alive.
                drop(state);
                let _ = it.woken.changed().await;
            }
            (Turn::Queued { ticket, .. }, _) => {
                subscription = Some(view.waiting_requests().subscribe(ticket));
            }
            (turn, _) => break (state, turn),
        }
    };

    let table = &state.table;
    let any_credential = None;
    let outcome = match (turn, table.renewable(lease, any_credential), table.name(name)) {
        (Turn::Granted(entry), ..) => Outcome::Granted { entry, hides: None },
        (_, Err(rejection), _) => Outcome::Rejected(rejection),

        // Another request has withdrawn the waiter, or has already deleted its grant. Joining the
        // queue again would undo that request.
        (_, _, Some(current)) => Outcome::Rejected(Rejection::NameTaken { current }),
        (_, _, None) => return Err(FailureReason::Timeout),
    };
    Ok(CommandResult { outcome, revision: table.revision() })
}
