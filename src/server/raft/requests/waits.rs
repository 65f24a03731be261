//! Holds the requests of waiters at the node that received them, until their turn has come
//! (protocol C21).
//!
//! The queue itself is part of the table. Each node applies the log, and so needs no message to
//! learn of a grant.

use std::sync::Arc;

use quorate_api::{FailureReason, LeaseId, Name, Outcome, Owner, Rejection};
use quorate_table::{CommandResult, Turn};

use crate::raft::state_machine::StateView;
use crate::raft::waiting_requests::Subscription;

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
    let mut outcome = match (turn, table.renewable(lease, any_credential), table.name(name)) {
        (Turn::Granted(entry), ..) => Outcome::Granted { entry, hides: None },
        (_, Err(rejection), _) => Outcome::Rejected(rejection),

        // Another request has withdrawn the waiter, or has already deleted its grant. Joining the
        // queue again would undo that request.
        (_, _, Some(current)) => Outcome::Rejected(Rejection::NameTaken { current }),
        (_, _, None) => return Err(FailureReason::Timeout),
    };
    outcome.omit_large_meta();
    Ok(CommandResult { outcome, revision: table.revision() })
}
